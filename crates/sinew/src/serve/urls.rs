//! Member URLs: comma-separated lists of `http://host:port`, `https://host:port`, `unix://path` or `unixs://path`.
//!
//! Invariant: a [`Url`] has either a host and a port, or the path of a socket. Errors show the expected form.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};

use member::config::{Address, Listen, TlsMode};
use tls::UnixUrl;

/// The default port for clients.
pub(super) const CLIENT_PORT: u16 = 2379;
/// The default port for members.
pub(super) const PEER_PORT: u16 = 2380;

/// The URLs of a member, with their defaults filled in.
#[derive(Debug)]
pub(super) struct Addresses {
    /// Its name, which may follow from its URLs.
    pub(super) name: String,
    /// The cluster to join, if any.
    pub(super) join: Vec<Url>,
    pub(super) listen_peer: Vec<Url>,
    pub(super) advertise_peer: Vec<Url>,
    pub(super) listen_client: Vec<Url>,
    pub(super) advertise_client: Vec<Url>,
}

/// One checked URL.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Url {
    /// `http://host:port`, or `https://host:port` if it is secure.
    Tcp { host: String, port: u16, is_secure: bool },
    /// `unix://path` or `unixs://path`.
    Unix(UnixUrl),
}

impl Url {
    /// The URL of an IP address and a port.
    pub(super) fn at(address: SocketAddr, is_secure: bool) -> Self {
        let host = if address.is_ipv4() { address.ip().to_string() } else { format!("[{}]", address.ip()) };
        Self::Tcp { host, port: address.port(), is_secure }
    }

    /// The URL of the port below this one on the same host; `None` for a Unix socket.
    pub(super) fn port_below(&self, is_secure: bool) -> Option<Self> {
        let Self::Tcp { host, port, .. } = self else { return None };
        Some(Self::Tcp { host: host.clone(), port: port.saturating_sub(1), is_secure })
    }

    /// The port; `None` for a Unix socket.
    pub(super) fn port(&self) -> Option<u16> {
        match self {
            Self::Tcp { port, .. } => Some(*port),
            Self::Unix(_) => None,
        }
    }

    pub(super) fn is_unix(&self) -> bool {
        matches!(self, Self::Unix(_))
    }

    /// Whether only this machine can connect to it.
    pub(super) fn is_loopback(&self) -> bool {
        self.is_unix() || self.host() == "localhost" || self.ip().is_some_and(|address| address.is_loopback())
    }

    /// What follows the scheme: `host:port`, or the path of a Unix socket.
    pub(super) fn location(&self) -> String {
        match self {
            Self::Tcp { host, port, .. } => format!("{host}:{port}"),
            Self::Unix(url) => url.path().to_owned(),
        }
    }

    /// Whether the scheme is `https` or `unixs`.
    pub(super) fn is_secure(&self) -> bool {
        match self {
            Self::Tcp { is_secure, .. } => *is_secure,
            Self::Unix(url) => url.is_secure(),
        }
    }

    /// The host name or IP address, as certificates have it.
    pub(super) fn host(&self) -> &str {
        match self {
            Self::Tcp { host, .. } => host.trim_start_matches('[').trim_end_matches(']'),
            Self::Unix(url) => url.host(),
        }
    }

    fn ip(&self) -> Option<IpAddr> {
        self.host().parse().ok().filter(|_| !self.is_unix())
    }

    /// Whether the host is the wildcard address, which other machines cannot connect to.
    pub(super) fn is_wildcard(&self) -> bool {
        self.ip().is_some_and(|address| address.is_unspecified())
    }

    /// Whether the URL is usable only for listening, because it has a wildcard address or port 0.
    pub(super) fn is_listen_only(&self) -> bool {
        self.is_wildcard() || self.has_any_port()
    }

    /// Whether the operating system chooses the port.
    pub(super) fn has_any_port(&self) -> bool {
        self.port() == Some(0)
    }

    /// The first IP address behind the URL, preferring IPv4.
    pub(super) fn resolve(&self) -> Result<SocketAddr, String> {
        if self.is_unix() {
            return Err(format!("{self} is a Unix socket"));
        }
        let found = self.location().to_socket_addrs();
        let addresses = found.map_err(|error| format!("{self}: cannot resolve the host name: {error}"))?;
        addresses.min_by_key(|address| (!address.is_ipv4(), *address)).ok_or_else(|| format!("{self} has no address"))
    }
}

impl std::fmt::Display for Url {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp { is_secure: false, .. } => write!(formatter, "http://{}", self.location()),
            Self::Tcp { is_secure: true, .. } => write!(formatter, "https://{}", self.location()),
            Self::Unix(url) => url.fmt(formatter),
        }
    }
}

/// An example URL for `flag`.
pub(super) fn example(flag: &str) -> &'static str {
    if flag.contains("client") { "http://10.0.0.1:2379" } else { "http://10.0.0.1:2380" }
}

/// Parses one URL of `flag`.
pub(super) fn parse(flag: &str, text: &str) -> Result<Url, String> {
    let text = text.trim();
    let wrong = |what: &str| format!("--{flag}: '{text}' {what}; use for example {}", example(flag));
    if text.starts_with(['"', '\'']) || text.ends_with(['"', '\'']) {
        return Err(wrong("contains literal quotes; remove them"));
    }
    let wrong_socket = |what| format!("--{flag}: '{text}' {what}; use for example unix:///run/sinew/sinew.sock");
    if let Some(url) = UnixUrl::parse(text).map_err(wrong_socket)? {
        return Ok(Url::Unix(url));
    }
    let scheme = text.split_once("://").map(|(scheme, rest)| (scheme.to_ascii_lowercase(), rest));
    let (is_secure, rest) = match scheme.as_ref().map(|(scheme, rest)| (&**scheme, *rest)) {
        Some(("http", rest)) => (false, rest),
        Some(("https", rest)) => (true, rest),
        Some(_) => return Err(wrong("has an unknown scheme")),
        None => return Err(wrong("has no scheme")),
    };
    let rest = rest.trim_suffix('/');
    if rest.contains('/') {
        return Err(wrong("must not contain a path"));
    }
    let (host, port) = rest.rsplit_once(':').ok_or_else(|| wrong("has no port"))?;
    let port = port.parse::<u16>().map_err(|_| wrong("has an invalid port (expected a number up to 65535)"))?;
    if host.is_empty() {
        return Err(wrong("has no host"));
    }
    let bracketed = host.starts_with('[') && host.ends_with(']');
    if host.contains(':') && !bracketed {
        return Err(format!("--{flag}: an IPv6 address needs brackets: use http://[::1]:2380 instead of '{text}'"));
    }
    if host.contains(['@', ' ', '?', '#']) {
        return Err(wrong("must consist only of scheme, host and port"));
    }
    Ok(Url::Tcp { host: host.to_lowercase(), port, is_secure })
}

/// Parses the comma-separated list of `flag`. The result is non-empty, sorted and free of duplicates.
pub(super) fn parse_list(flag: &str, text: &str) -> Result<Vec<Url>, String> {
    let mut urls = Vec::new();
    for item in text.split(',').filter(|item| !item.trim().is_empty()) {
        urls.push(parse(flag, item)?);
    }
    if urls.is_empty() {
        return Err(format!("--{flag} is empty; use for example {}", example(flag)));
    }
    urls.sort();
    urls.dedup();
    Ok(urls)
}

/// The addresses to bind for `urls`, preferring IPv4. URLs that resolve to the same address share a listener, which
/// accepts both TLS and plaintext if their schemes differ.
pub(super) fn listen_addresses(flag: &str, urls: &[Url]) -> Result<Vec<Listen>, String> {
    let mut bound: Vec<Listen> = Vec::new();
    for url in urls {
        let address = match url {
            Url::Tcp { .. } => Address::Tcp(url.resolve().map_err(|reason| format!("--{flag}: {reason}"))?),
            Url::Unix(url) => Address::Unix(url.path().into()),
        };
        let tls_mode = if url.is_secure() { TlsMode::Tls } else { TlsMode::Plain };
        match bound.iter_mut().find(|known| known.address == address) {
            Some(known) if known.tls_mode != tls_mode => known.tls_mode = TlsMode::Both,
            Some(_) => {}
            None => bound.push(Listen { address, tls_mode }),
        }
    }
    Ok(bound)
}

/// Whether two addresses cannot be bound at the same time.
pub(super) fn collide(one: &Address, other: &Address) -> bool {
    let (Address::Tcp(one), Address::Tcp(other)) = (one, other) else { return one == other };
    let everywhere = |address: &SocketAddr| address.ip().is_unspecified();
    let same_family = one.is_ipv4() == other.is_ipv4();
    one.port() != 0
        && one.port() == other.port()
        && (one.ip() == other.ip() || same_family && (everywhere(one) || everywhere(other)))
}

/// The loopback URL with `port`.
pub(super) fn loopback(port: u16) -> Url {
    Url::Tcp { host: Ipv4Addr::LOCALHOST.to_string(), port, is_secure: false }
}

/// The URL etcd advertises by default.
pub(super) fn localhost(port: u16) -> Url {
    Url::Tcp { host: "localhost".to_owned(), port, is_secure: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_shows_an_address_for_that_flag() {
        for (flag, port) in [("listen-client-urls", "2379"), ("listen-peer-urls", "2380")] {
            for text in ["", "ftp://x:1"] {
                let refusal = parse_list(flag, text).expect_err("no URL");
                assert!(refusal.ends_with(&format!("http://10.0.0.1:{port}")), "{refusal}");
            }
        }
    }

    #[test]
    fn urls_are_normalised() {
        let show = |text: &str| parse("flag", text).map(|url| url.to_string());
        assert_eq!(show("http://127.0.0.1:2379"), Ok("http://127.0.0.1:2379".to_owned()));
        assert_eq!(show(" HTTP://Host.Example:1/ "), Ok("http://host.example:1".to_owned()));
        assert_eq!(show("http://[::1]:2379"), Ok("http://[::1]:2379".to_owned()));
        assert_eq!(show("unix:/run/A"), Ok("unix:///run/A".to_owned()));
        assert!(!parse("flag", "unix://0.0.0.0:0").expect("a file name").is_listen_only());
    }

    #[test]
    fn wrong_urls_say_what_to_write() {
        for (text, expected) in [
            ("127.0.0.1:2379", "no scheme"),
            ("unix:///tmp/", "does not name a socket file"),
            ("ftp://a:1", "unknown scheme"),
            ("http://a", "no port"),
            ("http://a:x", "up to 65535"),
            ("http://a:70000", "up to 65535"),
            ("\"http://a:1\"", "quotes"),
            ("http://:1", "no host"),
            ("http://a:1/path", "path"),
            ("http://::1:1", "brackets"),
            ("http://u@a:1", "scheme, host and port"),
        ] {
            let error = parse("flag", text).expect_err(text);
            assert!(error.contains(expected) && error.starts_with("--flag: "), "{text}: {error}");
        }
        assert_eq!(parse_list("flag", "http://a:1,http://a:1").map(|urls| urls.len()), Ok(1));
        assert!(parse_list("flag", " , ").expect_err("nothing").contains("empty"));
    }

    #[test]
    fn hosts_are_resolved_ipv4_first() {
        let url = parse("flag", "http://localhost:2379").expect("fine");
        let addresses = listen_addresses("flag", &[url]).expect("localhost resolves");
        let address = Address::Tcp("127.0.0.1:2379".parse().expect("address"));
        assert_eq!(addresses, [Listen { address: address.clone(), tls_mode: TlsMode::Plain }]);
        let both = parse_list("flag", "https://127.0.0.1:2379,http://localhost:2379").expect("fine");
        assert_eq!(listen_addresses("flag", &both), Ok(vec![Listen { address, tls_mode: TlsMode::Both }]));
        assert!(parse("flag", "http://0.0.0.0:1").expect("fine").is_wildcard());
        assert!(parse("flag", "http://[::]:1").expect("fine").is_wildcard());
        assert!(!parse("flag", "http://0.0.0.1:1").expect("fine").is_wildcard());
    }

    #[test]
    fn wildcards_collide_with_everything_on_their_port() {
        let address = |text: &str| Address::Tcp(text.parse().expect("address"));
        assert!(collide(&address("0.0.0.0:1"), &address("127.0.0.1:1")));
        assert!(collide(&address("127.0.0.1:1"), &address("127.0.0.1:1")));
        assert!(!collide(&address("127.0.0.1:1"), &address("127.0.0.1:2")));
        assert!(!collide(&address("127.0.0.1:1"), &address("127.0.0.2:1")));
        assert!(!collide(&address("127.0.0.1:0"), &address("127.0.0.1:0")), "the system picks two ports");
    }
}
