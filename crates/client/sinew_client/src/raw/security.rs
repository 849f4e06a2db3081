//! The TLS settings of a client, with etcdctl's rules.
//!
//! Invariant: the scheme of an endpoint determines whether TLS is used. An endpoint without a scheme uses TLS if any
//! certificate flag is given. As in etcdctl, so does a `unix://` endpoint.

use std::sync::{Arc, OnceLock};

use tls::{Settings, Tls, UnixUrl};

use super::transport::Address;

/// The validated TLS settings.
#[derive(Debug, Clone, Default)]
pub struct Security {
    /// Whether endpoints without a scheme use TLS.
    uses_tls_by_default: bool,
    /// Whether Unix sockets follow gRPC instead: only `unixs://` uses TLS, with a certificate for `localhost`.
    pub(crate) has_grpc_sockets: bool,
    settings: Settings,
    /// Loaded on first use, because the system's trust store is large.
    loaded: Arc<OnceLock<Result<Arc<Tls>, String>>>,
}

/// A parsed endpoint.
#[derive(Debug, Clone)]
pub struct Target {
    /// Where to connect.
    pub address: Address,
    /// The TLS configuration, if the endpoint uses TLS.
    pub tls: Option<Arc<Tls>>,
}

impl Security {
    /// The files in `settings` are loaded when an endpoint first needs them.
    pub fn new(settings: Settings, uses_tls_by_default: bool) -> Self {
        Self { uses_tls_by_default, settings, ..Self::default() }
    }

    /// The TLS configuration. The error names the file that is invalid.
    pub fn tls(&self) -> Result<Arc<Tls>, String> {
        self.loaded.get_or_init(|| Tls::load(self.settings.clone()).map(Arc::new)).clone()
    }

    /// Parses `host:port`, `http://host:port`, `https://host:port`, `unix://path` or `unixs://path`.
    ///
    /// # Errors
    /// The endpoint has another form, or the TLS configuration cannot be loaded.
    pub fn target(&self, endpoint: &str) -> Result<Target, String> {
        if let Some(url) = UnixUrl::parse(endpoint).map_err(|problem| format!("the URL {problem}"))? {
            let is_secure = url.is_secure() || self.uses_tls_by_default && !self.has_grpc_sockets;
            let tls = is_secure.then(|| self.tls()).transpose()?;
            let url = if self.has_grpc_sockets { url.at_localhost() } else { url };
            return Ok(Target { address: Address::Unix(url), tls });
        }
        let (is_secure, address) = match (endpoint.strip_prefix("https://"), endpoint.strip_prefix("http://")) {
            (Some(address), _) => (true, address),
            (None, Some(address)) => (false, address),
            (None, None) => (self.uses_tls_by_default, endpoint),
        };
        let address = address.trim_end_matches('/');
        match address.rsplit_once(':') {
            Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {}
            _ => return Err("expected host:port, for example 127.0.0.1:2379".to_owned()),
        }
        let tls = is_secure.then(|| self.tls()).transpose()?;
        Ok(Target { address: Address::Tcp(address.to_owned()), tls })
    }
}

impl Target {
    /// The URL of requests.
    pub fn url(&self) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.address.authority())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheme_takes_precedence_over_certificate_flags() {
        let plain = Security::default();
        let insecure = Settings { skip_verify: true, ..Settings::default() };
        let secure = Security { uses_tls_by_default: true, settings: insecure.clone(), ..Security::default() };
        let explicit = Security { settings: insecure, ..Security::default() };
        for (security, endpoint, url) in [
            (&plain, "127.0.0.1:2379", "http://127.0.0.1:2379"),
            (&plain, "http://host:1/", "http://host:1"),
            (&plain, "[::1]:2379", "http://[::1]:2379"),
            (&secure, "host:1", "https://host:1"),
            (&secure, "http://host:1", "http://host:1"),
            (&explicit, "host:1", "http://host:1"),
            (&explicit, "https://host:1", "https://host:1"),
            (&plain, "unix:///run/a", "http://localhost"),
            (&secure, "unix://a:1", "https://localhost"),
            (&explicit, "unixs:a", "https://localhost"),
        ] {
            assert_eq!(security.target(endpoint).map(|target| target.url()), Ok(url.to_owned()), "{endpoint}");
        }
        for wrong in ["host", "host:", ":1", "host:99999", "unix://", "https://host"] {
            assert!(secure.target(wrong).is_err(), "{wrong}");
        }
    }
}
