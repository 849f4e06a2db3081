//! The settings for plain HTTP: where the JSON gateway is served, and which origins and host names are accepted.

use std::collections::BTreeSet;
use std::net::IpAddr;

use http::Uri;
use http::uri::Authority;

/// How plain HTTP requests of clients are treated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpConfig {
    /// Where the JSON gateway is served.
    pub gateway: GatewayUrls,
    /// Whether a member serves the web console.
    pub console: bool,
    /// The foreign origins whose pages may send requests (`--cors`).
    pub origins: AllowList<WebOrigin>,
    /// The hosts that requests without TLS may name (`--host-whitelist`).
    pub hosts: AllowList<HostName>,
}

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            gateway: GatewayUrls::All,
            console: true,
            origins: AllowList::Only(BTreeSet::new()),
            hosts: AllowList::Any,
        }
    }
}

/// The URLs that serve the JSON gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GatewayUrls {
    /// The client URLs, and those for HTTP only.
    All,
    /// The URLs for HTTP only (`--listen-client-http-urls`).
    HttpOnly,
    /// None: the gateway is disabled.
    None,
}

/// A list of accepted values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AllowList<T> {
    /// `*`.
    Any,
    /// These values.
    Only(BTreeSet<T>),
}

impl<T: Ord> AllowList<T> {
    /// Whether `value` is listed by name.
    pub fn names(&self, value: &T) -> bool {
        matches!(self, Self::Only(values) if values.contains(value))
    }
}

/// A host name in lower case, or an IP address in its canonical form.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostName(String);

impl HostName {
    /// Parses `host` or `host:port`, and discards the port.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if let Ok(address) = text.parse::<IpAddr>() {
            return Some(Self(address.to_string()));
        }
        let authority = text.parse::<Authority>().ok().filter(|_| !text.contains(['@', '*']))?;
        let host = authority.host().trim_matches(['[', ']']);
        let host = host.parse::<IpAddr>().map_or_else(|_| host.to_ascii_lowercase(), |address| address.to_string());
        (!host.is_empty()).then_some(Self(host))
    }

    /// Whether a browser finds this host without asking a name server.
    pub fn is_independent_of_dns(&self) -> bool {
        self.0 == "localhost" || self.0.parse::<IpAddr>().is_ok()
    }
}

/// The origin of a web page (RFC 6454).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct WebOrigin {
    scheme: String,
    host: HostName,
    /// `None` for the default port of the scheme, which browsers omit and etcd's `--cors` requires.
    port: Option<u16>,
}

impl WebOrigin {
    /// Parses `scheme://host` or `scheme://host:port`. The origin `null`, which any page can assume, is not accepted.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let url = text.parse::<Uri>().ok().filter(|url| url.path() == "/" && url.query().is_none())?;
        let (scheme, authority) = (url.scheme_str()?.to_ascii_lowercase(), url.authority()?);
        let port = match (scheme.as_str(), authority.port_u16()) {
            ("http", Some(80)) | ("https", Some(443)) => None,
            (_, None) if authority.as_str() != authority.host() => return None,
            (_, port) => port,
        };
        Some(Self { scheme, host: HostName::parse(authority.as_str())?, port })
    }

    /// The host, without scheme and port.
    pub fn host(&self) -> &HostName {
        &self.host
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_origin_or_host_are_equal() {
        let origin = |text: &str| WebOrigin::parse(text).unwrap_or_else(|| panic!("{text}"));
        assert_eq!(origin("HTTPS://App.Example:443/"), origin("https://app.example"));
        assert_eq!(origin("http://[0::1]:80"), origin("http://[::1]"));
        assert_ne!(origin("http://app.example:443"), origin("https://app.example"));
        assert_ne!(origin("http://app.example:81"), origin("http://app.example"));
        assert_ne!(origin("chrome-extension://abc"), origin("http://abc"));
        for wrong in ["", "null", "*", "a", "a:1", "http://a/b", "http://u@a", "http://*.a", "http://a:99999"] {
            assert_eq!(WebOrigin::parse(wrong), None, "{wrong}");
        }
        for (text, host) in [("One.Example:2379", "one.example"), ("[0::1]:1", "::1"), ("::1", "::1")] {
            assert_eq!(HostName::parse(text), Some(HostName(host.to_owned())));
        }
        for wrong in ["", ":1", "http://a", "a b", "u@a"] {
            assert_eq!(HostName::parse(wrong), None, "{wrong}");
        }
    }
}
