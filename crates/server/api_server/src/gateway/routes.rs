//! The HTTP paths of the gRPC methods.
//!
//! etcd's paths follow no rule, so [`api::methods`] lists them. Those of Sinew's own services are derived:
//! `sinew.v1.Jobs/Submit` is `/v3/sinew/jobs/submit`.
//!
//! Invariant: every method has a path; a test checks this.

use std::collections::HashMap;
use std::sync::Arc;

use api::methods::{Effect, Method};
use http::Uri;
use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};

/// Clients that were written for etcd 3.2 and 3.3 use the last two.
const PREFIXES: [&str; 3] = ["/v3/", "/v3beta/", "/v3alpha/"];
const OWN_PREFIX: &str = "/sinew.v1.";

/// Whether `path` begins with one of the gateway's prefixes.
pub(crate) fn is_path(path: &str) -> bool {
    without_prefix(path).is_some()
}

/// A gRPC method.
#[derive(Debug)]
pub(crate) struct Route {
    /// Its gRPC path: `/etcdserverpb.KV/Put`.
    pub(super) uri: Uri,
    pub(crate) request: MessageDescriptor,
    pub(crate) response: MessageDescriptor,
    pub(super) receives_many: bool,
    pub(super) sends_many: bool,
    pub(super) effect: Effect,
    /// A call may continue indefinitely after its last request.
    pub(super) is_open_ended: bool,
}

/// The methods by path.
pub(crate) struct Routes(HashMap<String, Arc<Route>>);

impl Routes {
    pub(crate) fn new() -> Self {
        let mut routes = HashMap::new();
        for (method, descriptor) in methods() {
            let route = Arc::new(Route {
                uri: Uri::from_static(method.declaration().path),
                request: descriptor.input(),
                response: descriptor.output(),
                receives_many: descriptor.is_client_streaming(),
                sends_many: descriptor.is_server_streaming(),
                effect: Effect::of(Some(method)),
                is_open_ended: match method {
                    Method::Lock | Method::ElectionCampaign => true,
                    Method::LeaseKeepAlive => false,
                    _ => descriptor.is_server_streaming(),
                },
            });
            routes.extend(paths_of(method).into_iter().map(|path| (path, Arc::clone(&route))));
        }
        Self(routes)
    }

    /// The method that is served at an HTTP path.
    pub(crate) fn find(&self, path: &str) -> Option<&Arc<Route>> {
        self.0.get(without_prefix(path)?)
    }
}

fn without_prefix(path: &str) -> Option<&str> {
    PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))
}

/// The methods that have a descriptor: all but those of the health service.
fn methods() -> Vec<(Method, MethodDescriptor)> {
    let pool = DescriptorPool::decode(api::FILE_DESCRIPTOR_SET);
    let pool = pool.expect("the committed descriptors are valid: checked by a test");
    let with_descriptor = |&method: &Method| {
        let service = pool.get_service_by_name(method.declaration().service)?;
        Some((method, service.methods().find(|descriptor| descriptor.name() == method.declaration().name)?))
    };
    Method::ALL.iter().filter_map(with_descriptor).collect()
}

fn paths_of(method: Method) -> Vec<String> {
    match method.declaration().path.strip_prefix(OWN_PREFIX) {
        Some(name) => vec![format!("sinew/{name}").to_ascii_lowercase()],
        None => method.json_paths().iter().map(|path| (*path).to_owned()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_has_a_path_of_its_own_under_every_prefix() {
        let routes = Routes::new();
        for (method, descriptor) in methods() {
            let paths = paths_of(method);
            assert!(!paths.is_empty(), "{} has no path", descriptor.full_name());
            for path in PREFIXES.iter().flat_map(|prefix| paths.iter().map(move |path| format!("{prefix}{path}"))) {
                let found = routes.find(&path).expect("a route").uri.path();
                assert_eq!(found[1..].replace('/', "."), descriptor.full_name(), "{path}");
            }
        }
        assert!(routes.find("/v3/sinew/jobs/submit").is_some_and(|route| route.receives_many && !route.sends_many));
        for path in ["/v3/kv/put/", "/v3/", "/v2/kv/put", "/kv/put", "/v3/KV/put"] {
            assert!(routes.find(path).is_none(), "{path}");
        }
    }

    #[test]
    fn every_listed_method_exists() {
        let routes = Routes::new();
        for &method in Method::ALL {
            let is_health = matches!(method, Method::HealthCheck | Method::HealthWatch);
            let has_route = routes.0.values().any(|route| route.uri.path() == method.declaration().path);
            assert_eq!(has_route, !is_health, "{method:?}");
            assert!(method.json_paths().iter().all(|path| routes.0.contains_key(*path)), "{method:?}");
        }
    }

    #[test]
    fn the_manual_lists_the_paths_of_etcd() {
        let manual = include_str!("../../../../../docs/http.md");
        for path in Method::ALL.iter().flat_map(|method| method.json_paths()) {
            let (directory, name) = path.rsplit_once('/').unwrap_or((path, path));
            let (directory, name) = (format!("| `/v3/{directory}"), format!("{name}`"));
            assert!(manual.lines().any(|line| line.starts_with(&directory) && line.contains(&name)), "{path}");
        }
    }
}
