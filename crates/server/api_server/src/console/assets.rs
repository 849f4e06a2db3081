//! The files of `crates/server/api_server/console`, embedded in the binary.

use bytes::Bytes;
use http::header::{HeaderValue, LOCATION};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use http_body_util::Full;

use super::{ROOT, method_not_allowed};
use crate::http::{not_found, respond, text};

macro_rules! embed {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("../../console/", $name)))),*] };
}

/// The names and contents of the files. A test compares the names with the directory.
const FILES: &[(&str, &str)] = embed![
    "components/chart.js",
    "components/data.js",
    "components/feedback.js",
    "components/icon.js",
    "components/layout.js",
    "components/shell.js",
    "components/status.js",
    "components/table.js",
    "components/theme.js",
    "components/value.js",
    "core/api.js",
    "core/bytes.js",
    "core/cluster.js",
    "core/dom.js",
    "core/format.js",
    "core/history.js",
    "core/resource.js",
    "core/route.js",
    "index.html",
    "logo.svg",
    "main.js",
    "pages/events.js",
    "pages/index.js",
    "pages/jobs.js",
    "pages/keys/detail.js",
    "pages/keys/list.js",
    "pages/keys/stream.js",
    "pages/keys/watch.js",
    "pages/leases.js",
    "pages/limits.js",
    "pages/locks.js",
    "pages/login.js",
    "pages/map/marks.js",
    "pages/map/moves.js",
    "pages/map/nodes.js",
    "pages/map/page.js",
    "pages/map/partitions.js",
    "pages/overview/load.js",
    "pages/overview/page.js",
    "pages/past/busiest.js",
    "pages/past/clients.js",
    "pages/past/prefixes.js",
    "pages/slow.js",
    "pages/tasks.js",
    "pages/top.js",
    "pages/transactions.js",
    "styles/components.css",
    "styles/keys.css",
    "styles/map.css",
    "styles/overview.css",
    "styles/shell.css",
    "styles/theme.css",
];

/// Serves a path of the console that is not a request for data.
pub(super) fn serve(request: &Parts) -> Response<Full<Bytes>> {
    if request.method != Method::GET && request.method != Method::HEAD {
        return method_not_allowed("GET, HEAD");
    }
    let Some(name) = request.uri.path().strip_prefix(ROOT).and_then(|rest| rest.strip_prefix('/')) else {
        // The pages use relative URLs, as does this redirect, so that a proxy can serve them under any prefix.
        let mut response = text(StatusCode::FOUND, "the console is at /console/\n");
        response.headers_mut().insert(LOCATION, HeaderValue::from_static("console/"));
        return response;
    };
    let name = if name.is_empty() { "index.html" } else { name };
    match FILES.iter().find(|(found, _)| *found == name).zip(content_type(name)) {
        Some(((_, content), kind)) => respond(StatusCode::OK, kind, Bytes::from_static(content.as_bytes())),
        None => not_found(),
    }
}

fn content_type(name: &str) -> Option<&'static str> {
    match name.rsplit_once('.')?.1 {
        "html" => Some("text/html; charset=utf-8"),
        "js" => Some("text/javascript; charset=utf-8"),
        "css" => Some("text/css; charset=utf-8"),
        "svg" => Some("image/svg+xml"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    #[test]
    fn every_file_of_the_directory_is_embedded() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("console");
        let (mut pending, mut found) = (vec![root.clone()], BTreeSet::new());
        while let Some(path) = pending.pop() {
            if path.is_dir() {
                pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            } else {
                found.insert(path.strip_prefix(&root).unwrap().to_str().unwrap().to_owned());
            }
        }
        found.retain(|name| content_type(name).is_some());
        let embedded: BTreeSet<String> = FILES.iter().map(|(name, _)| (*name).to_owned()).collect();
        assert_eq!(found, embedded, "left: the directory; right: FILES");
    }
}
