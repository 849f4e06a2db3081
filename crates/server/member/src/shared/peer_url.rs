//! Parses peer URLs and compares them by the address that they denote.
//!
//! Invariant: URLs are never compared as strings. `HTTP://Four:2380/` equals `http://four:2380`, and a host name equals
//! an IP address that it resolves to.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, ToSocketAddrs as _};

use tls::UnixUrl;

/// The URL at which a member accepts other members.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerUrl {
    /// A host and a port.
    Tcp(TcpUrl),
    /// The path of a Unix socket.
    Unix(UnixUrl),
}

/// An `http://host:port` or `https://host:port` URL.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TcpUrl {
    /// Lower case; an IPv6 address in brackets.
    host: String,
    port: u16,
    /// Whether the scheme is `https`.
    is_secure: bool,
}

impl PeerUrl {
    /// Parses a URL. What follows the host and port of a TCP URL is ignored.
    pub(crate) fn of(url: &str) -> Option<Self> {
        match UnixUrl::parse(url.trim()).ok()? {
            Some(url) => Some(Self::Unix(url)),
            None => TcpUrl::of(url).map(Self::Tcp),
        }
    }

    /// A name or an IP address, as certificates have it.
    pub(crate) fn host(&self) -> &str {
        match self {
            Self::Tcp(url) => url.host.trim_start_matches('[').trim_end_matches(']'),
            Self::Unix(url) => url.host(),
        }
    }

    /// Whether the scheme is `https` or `unixs`.
    pub fn is_secure(&self) -> bool {
        match self {
            Self::Tcp(url) => url.is_secure,
            Self::Unix(url) => url.is_secure(),
        }
    }

    /// Whether another member could connect to it.
    pub(crate) fn is_reachable(&self) -> bool {
        let Self::Tcp(url) = self else { return true };
        let host = self.host();
        !host.is_empty() && url.port != 0 && !host.parse().is_ok_and(|address: IpAddr| address.is_unspecified())
    }

    /// The socket that it names, regardless of TLS.
    fn socket(&self) -> String {
        match self {
            Self::Tcp(url) => url.authority(),
            Self::Unix(url) => format!("unix://{}", url.path()),
        }
    }

    /// The URL with each IP address of its host; none if the name is unknown. A Unix socket has no host to replace.
    /// Asks the system's resolver, which may take seconds.
    fn resolved(&self) -> BTreeSet<String> {
        let Self::Tcp(url) = self else { return BTreeSet::from([self.to_string()]) };
        let addresses = url.authority().to_socket_addrs().into_iter().flatten();
        addresses.map(|address| format!("{}://{address}", url.scheme())).collect()
    }
}

impl TcpUrl {
    fn of(url: &str) -> Option<Self> {
        let url: http::Uri = url.trim().parse().ok()?;
        let is_secure = match url.scheme_str()? {
            "http" => false,
            "https" => true,
            _ => return None,
        };
        let authority = url.authority()?;
        let host = authority.host().to_lowercase();
        // An IP address has several spellings, too.
        let host = match host.trim_start_matches('[').trim_end_matches(']').parse() {
            Ok(IpAddr::V6(address)) => format!("[{address}]"),
            Ok(IpAddr::V4(address)) => address.to_string(),
            Err(_) => host,
        };
        Some(Self { host, port: authority.port_u16()?, is_secure })
    }

    /// `host:port`, for the resolver.
    pub(crate) fn authority(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    fn scheme(&self) -> &'static str {
        if self.is_secure { "https" } else { "http" }
    }
}

impl fmt::Display for PeerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(url) => write!(f, "{}://{}", url.scheme(), url.authority()),
            Self::Unix(url) => url.fmt(f),
        }
    }
}

/// Parses the URLs, and drops invalid ones and duplicates.
pub fn places<'a>(urls: impl IntoIterator<Item = &'a String>) -> BTreeSet<PeerUrl> {
    urls.into_iter().filter_map(|url| PeerUrl::of(url)).collect()
}

/// Whether the lists have an address in common, with TLS or without. Does not resolve names.
pub fn overlap(one: &[String], other: &[String]) -> bool {
    let addresses = |urls| places(urls).iter().map(PeerUrl::socket).collect::<BTreeSet<_>>();
    !addresses(one).is_disjoint(&addresses(other))
}

/// Whether only the machine itself can connect to these URLs. Does not resolve names.
pub(crate) fn are_local(urls: &[String]) -> bool {
    let is_local = |url: &PeerUrl| match url {
        PeerUrl::Tcp(_) => url.host() == "localhost" || url.host().parse().is_ok_and(|ip: IpAddr| ip.is_loopback()),
        PeerUrl::Unix(_) => true,
    };
    places(urls).iter().all(|url| is_local(url) || !url.is_reachable())
}

/// The URLs with host names replaced by IP addresses. Calls the system's resolver, which may take seconds.
pub(crate) fn with_ip_addresses(urls: &[String]) -> Vec<String> {
    places(urls).iter().flat_map(PeerUrl::resolved).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Whether both lists denote the same addresses with the same schemes, by host name or by IP address. May call the
/// system's resolver, which may take seconds.
#[must_use]
pub fn same_peer_urls(one: &[String], other: &[String]) -> bool {
    if places(one) == places(other) {
        return true;
    }
    let resolved = |urls: &[String]| places(urls).iter().map(PeerUrl::resolved).collect::<Vec<_>>();
    let (one, other) = (resolved(one), resolved(other));
    // A name may resolve to more addresses than the one that the other list has.
    let covers = |one: &[BTreeSet<_>], other: &[BTreeSet<_>]| {
        one.iter().all(|parsed| other.iter().any(|twin| !parsed.is_disjoint(twin)))
    };
    !one.is_empty() && !other.is_empty() && covers(&one, &other) && covers(&other, &one)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(urls: &[&str]) -> Vec<String> {
        urls.iter().map(|url| (*url).to_owned()).collect()
    }

    #[test]
    fn spellings_of_one_url_are_equal() {
        for (url, same) in [
            ("http://Four:2380", "http://four:2380"),
            ("HTTP://four:2380/", "http://four:2380"),
            ("http://four:2380/x", "http://four:2380"),
            ("http://[0:0::1]:1", "http://[::1]:1"),
            ("UNIX:/run/Four", "unix:///run/Four"),
            ("HTTPS://Four:2380", "https://four:2380"),
        ] {
            assert_eq!(PeerUrl::of(url).map(|parsed| parsed.to_string()).as_deref(), Some(same), "{url}");
        }
        for url in ["http://h", "ftp://h:1", "h:1", "nowhere", "", "unix://"] {
            assert_eq!(PeerUrl::of(url), None, "{url}");
        }
        assert!(overlap(&texts(&["http://a:1", "http://b:1"]), &texts(&["http://B:1/"])));
        assert!(!overlap(&texts(&["http://a:1"]), &texts(&["http://a:2"])));
        assert!(overlap(&texts(&["http://a:1"]), &texts(&["https://a:1"])), "one member at a time listens there");
    }

    #[test]
    fn a_host_name_equals_its_address() {
        let mean = |one: &[&str], other: &[&str]| same_peer_urls(&texts(one), &texts(other));
        assert!(mean(&["http://nobody.invalid:1"], &["http://NOBODY.invalid:1"]), "without resolving the name");
        assert!(!mean(&["http://127.0.0.1:1"], &["http://127.0.0.1:2"]));
        let localhost = with_ip_addresses(&texts(&["http://localhost:1"]));
        assert!(localhost.contains(&"http://127.0.0.1:1".to_owned()), "{localhost:?}");
        assert!(
            mean(&["http://localhost:1"], &["http://127.0.0.1:1"])
                && mean(&["http://127.0.0.1:1"], &["http://localhost:1"])
        );
        assert!(!mean(&["http://localhost:1"], &["https://127.0.0.1:1"]));
        assert!(!mean(&["http://localhost:1", "http://127.0.0.2:1"], &["http://127.0.0.1:1"]));
    }

    #[test]
    fn a_socket_file_differs_from_the_address_that_it_is_named_after() {
        let (file, address) = (texts(&["unix://localhost:1"]), texts(&["http://localhost:1"]));
        assert!(!overlap(&file, &address) && !same_peer_urls(&file, &address));
        assert!(!same_peer_urls(&file, &texts(&["unix://127.0.0.1:1"])));
        assert!(overlap(&file, &texts(&["unixs://localhost:1"])));
        assert_eq!(with_ip_addresses(&file), file);
        assert!(are_local(&texts(&["unix://far.example:1"])));
    }

    #[test]
    fn unspecified_addresses_are_unreachable() {
        let is_reachable = |url: &str| PeerUrl::of(url).is_some_and(|parsed| parsed.is_reachable());
        assert!(is_reachable("http://a:1") && is_reachable("http://[::1]:1"));
        assert!(!is_reachable("http://0.0.0.0:1") && !is_reachable("http://[::]:1") && !is_reachable("http://a:0"));
    }
}
