//! Keeps web pages from using their visitors' browsers to reach a member, and adds the CORS headers for those that may.
//!
//! A browser sends `Origin` with every POST and every WebSocket handshake, and a page cannot remove or choose it. So a
//! request without that header either comes from another kind of client, which may use any host name, or is a GET,
//! which reaches only health, version, metrics and the console's static files.
//!
//! With DNS rebinding, the page's own host name resolves to the member, so `Origin` agrees with `Host`. Such a request
//! is accepted only if no stranger can control the name: it is an IP address or `localhost`, the operator has
//! configured it, or the browser has checked it against the member's certificate. Refusing them all would break
//! WebSocket libraries, several of which send the server's address as `Origin`.
//!
//! Invariant: a request with an `Origin` passes only if `--cors` allows it or the origin is provably this member's.
//! Only the console's static files are exempt.

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Request, Response, StatusCode, Version};
use http_body_util::Full;
use member::config::{AllowList, HostName, HttpConfig, WebOrigin};

/// How much of a header value is repeated in a message, in bytes.
const QUOTED_BYTES_MAX: usize = 200;

/// Checks the `Origin` and `Host` headers of requests.
pub(crate) struct Guard {
    origins: AllowList<WebOrigin>,
    hosts: AllowList<HostName>,
    /// The advertised client URLs.
    advertised: Vec<WebOrigin>,
}

/// The value of `Access-Control-Allow-Origin` for the response to an accepted request, if it needs one.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Cors(Option<HeaderValue>);

/// Why a request is not served.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    pub(crate) reason: String,
}

impl Guard {
    pub(crate) fn new(config: &HttpConfig, advertised_urls: &[String]) -> Self {
        let advertised = advertised_urls.iter().filter_map(|url| WebOrigin::parse(url)).collect();
        Self { origins: config.origins.clone(), hosts: config.hosts.clone(), advertised }
    }

    /// Checks a request. `is_secure` is whether its connection uses TLS.
    pub(crate) fn check<B>(&self, request: &Request<B>, is_secure: bool) -> Result<Cors, Refusal> {
        self.check_whitelist(request, is_secure)?;
        if matches!(self.origins, AllowList::Any) {
            return Ok(Cors(Some(HeaderValue::from_static("*"))));
        }
        self.check_origin(request.headers(), is_secure)
    }

    /// Checks a request for the console, which only its own pages may use: `--cors '*'` does not apply, and responses
    /// get no CORS headers. An origin that `--cors` names passes, since it may be that of a proxy.
    pub(crate) fn check_console<B>(&self, request: &Request<B>, is_secure: bool) -> Result<(), Refusal> {
        self.check_whitelist(request, is_secure)?;
        // A GET reaches only the static files. Browsers send an origin for scripts too, and without these the page
        // would stay blank instead of showing why its requests are refused.
        if request.method() == Method::GET {
            return Ok(());
        }
        // An HTTP/2 request has no host name to compare with its origin. The browser reports the result of that
        // comparison in a header that pages cannot set, and has checked the name against the certificate.
        if is_secure && request.headers().get("sec-fetch-site").is_some_and(|site| site == "same-origin") {
            return Ok(());
        }
        self.check_origin(request.headers(), is_secure).map(drop)
    }

    fn check_origin(&self, headers: &HeaderMap, is_secure: bool) -> Result<Cors, Refusal> {
        let Some(value) = headers.get(header::ORIGIN) else { return Ok(Cors::default()) };
        let origin = value.to_str().ok().and_then(WebOrigin::parse).ok_or_else(|| foreign_origin(value))?;
        if self.origins.names(&origin) {
            return Ok(Cors(Some(value.clone())));
        }
        if self.advertised.contains(&origin) {
            return Ok(Cors::default());
        }
        let host = headers.get(header::HOST).filter(|host| is_same_origin(&origin, host, is_secure));
        let host = host.ok_or_else(|| foreign_origin(value))?;
        if is_secure || self.is_trusted(origin.host()) { Ok(Cors::default()) } else { Err(unknown_host(Some(host))) }
    }

    fn check_whitelist<B>(&self, request: &Request<B>, is_secure: bool) -> Result<(), Refusal> {
        // Browsers speak HTTP/2 only with TLS, and the client port discards the host name of HTTP/2 requests.
        if is_secure || request.version() == Version::HTTP_2 {
            return Ok(());
        }
        let host = request.headers().get(header::HOST);
        let name = || HostName::parse(host?.to_str().ok()?);
        match &self.hosts {
            AllowList::Any => Ok(()),
            AllowList::Only(hosts) if name().is_some_and(|name| hosts.contains(&name)) => Ok(()),
            AllowList::Only(_) => Err(unknown_host(host)),
        }
    }

    /// Whether no stranger can make this name resolve to the member. `--host-whitelist '*'` vouches for no name: it is
    /// etcd's default, and many configurations repeat it.
    fn is_trusted(&self, host: &HostName) -> bool {
        host.is_independent_of_dns() || self.hosts.names(host) || self.advertised.iter().any(|url| url.host() == host)
    }
}

impl Cors {
    /// Adds the CORS headers to those of a response.
    pub(crate) fn add_to(self, headers: &mut HeaderMap) {
        let Some(origin) = self.0 else { return };
        let value = HeaderValue::from_static;
        if origin != "*" {
            headers.append(header::VARY, value("Origin"));
        }
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, value("POST, GET, OPTIONS, PUT, DELETE"));
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, value("accept, content-type, authorization"));
        // Response metadata, such as the consistency level that was served, is in headers.
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, value("*"));
    }

    /// The response to an `OPTIONS` request with these headers. An allowed page may send any header, since request
    /// metadata is in headers.
    pub(crate) fn preflight(self, request: &HeaderMap) -> Response<Full<Bytes>> {
        let mut response = Response::new(Full::default());
        let requested = request.get(header::ACCESS_CONTROL_REQUEST_HEADERS).filter(|_| self.0.is_some());
        self.add_to(response.headers_mut());
        if let Some(requested) = requested {
            response.headers_mut().append(header::ACCESS_CONTROL_ALLOW_HEADERS, requested.clone());
        }
        response
    }
}

impl Refusal {
    /// The reason as plain text.
    pub(crate) fn response(&self) -> Response<Full<Bytes>> {
        let mut response = super::text(self.status, &format!("{}\n", self.reason));
        // The text repeats a part of the request.
        response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        response
    }
}

/// Whether a request for `host` goes to `origin`. A plaintext request may have passed a proxy that terminates TLS.
fn is_same_origin(origin: &WebOrigin, host: &HeaderValue, is_secure: bool) -> bool {
    let Ok(host) = host.to_str() else { return false };
    let has_scheme = |scheme: &str| WebOrigin::parse(&format!("{scheme}://{host}")).as_ref() == Some(origin);
    has_scheme("https") || !is_secure && has_scheme("http")
}

fn foreign_origin(origin: &HeaderValue) -> Refusal {
    let reason = format!("the origin {} is not allowed; to allow it, add it to --cors", quoted(origin.as_bytes()));
    Refusal { status: StatusCode::FORBIDDEN, reason }
}

fn unknown_host(host: Option<&HeaderValue>) -> Refusal {
    let reason = format!(
        "the Host header {} is not recognized, so this may be a DNS rebinding attack; use TLS, or add the host name to \
         --host-whitelist",
        quoted(host.map_or(&[], HeaderValue::as_bytes))
    );
    Refusal { status: StatusCode::MISDIRECTED_REQUEST, reason }
}

fn quoted(value: &[u8]) -> String {
    format!("'{}'", value[..value.len().min(QUOTED_BYTES_MAX)].escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guard(origins: &[&str], hosts: &[&str]) -> Guard {
        fn list<T: Ord>(items: &[&str], parse: fn(&str) -> Option<T>) -> AllowList<T> {
            match items {
                ["*"] => AllowList::Any,
                _ => AllowList::Only(items.iter().map(|item| parse(item).unwrap()).collect()),
            }
        }
        let (origins, hosts) = (list(origins, WebOrigin::parse), list(hosts, HostName::parse));
        Guard::new(&HttpConfig { origins, hosts, ..HttpConfig::default() }, &["http://one.example:2379".to_owned()])
    }

    /// The status of a POST to `url`, which has an `Origin` header unless `origin` is empty.
    fn check(guard: &Guard, url: &str, origin: &str) -> u16 {
        let (scheme, host) = url.split_once("://").unwrap();
        let mut request = Request::post("/").header(header::HOST, host).body(()).unwrap();
        if !origin.is_empty() {
            request.headers_mut().insert(header::ORIGIN, origin.parse().unwrap());
        }
        guard.check(&request, scheme == "https").map_or_else(|refusal| refusal.status.as_u16(), |_| 200)
    }

    #[test]
    fn by_default_only_origins_that_are_provably_the_members_pass() {
        let guard = guard(&[], &["*"]);
        for (url, origin, status) in [
            ("http://any.example:2379", "", 200),
            ("http://127.0.0.1:2379", "http://page.example", 403),
            ("http://127.0.0.1:2379", "http://127.0.0.1:8080", 403),
            ("http://127.0.0.1:2379", "http://127.0.0.1", 403),
            ("http://127.0.0.1:2379", "null", 403),
            ("http://one.example:2379", "http://one.example", 403),
            ("http://127.0.0.1:2379", "http://127.0.0.1:2379", 200),
            ("http://[::1]:2379", "http://[::1]:2379", 200),
            ("http://LOCALHOST:2379", "http://localhost:2379", 200),
            ("http://one.example:2379", "http://one.example:2379", 200),
            ("http://one.example", "https://one.example", 200),
            ("http://page.example:2379", "http://page.example:2379", 421),
            ("http://127.0.0.1.page.example:2379", "http://127.0.0.1.page.example:2379", 421),
            ("http://localhost.page.example:2379", "http://localhost.page.example:2379", 421),
            ("https://any.example:2379", "https://any.example:2379", 200),
            ("https://any.example:2379", "http://any.example:2379", 403),
            ("https://any.example:2379", "https://page.example", 403),
        ] {
            assert_eq!(check(&guard, url, origin), status, "{url} from {origin}");
        }
    }

    #[test]
    fn the_whitelist_applies_to_every_request_without_tls() {
        let guard = guard(&["https://app.example"], &["two.example", "::1"]);
        for (url, origin, status) in [
            ("http://two.example:2379", "", 200),
            ("http://[::1]:2379", "", 200),
            ("http://two.example:2379", "http://two.example:2379", 200),
            ("http://two.example:2379", "https://app.example", 200),
            ("http://two.example:2379", "http://app.example", 403),
            ("http://127.0.0.1:2379", "", 421),
            ("http://one.example:2379", "https://app.example", 421),
            ("http://", "", 421),
            ("https://any.example:2379", "", 200),
        ] {
            assert_eq!(check(&guard, url, origin), status, "{url} from {origin}");
        }
    }

    #[test]
    fn a_wildcard_allows_every_origin_but_does_not_lift_the_whitelist() {
        assert_eq!(check(&guard(&["*"], &["*"]), "http://page.example:1", "null"), 200);
        assert_eq!(check(&guard(&["*"], &["two.example"]), "http://page.example:1", "null"), 421);
    }
}
