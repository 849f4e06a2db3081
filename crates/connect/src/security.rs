//! Whether a verb speaks TLS with an endpoint, and with which certificates: etcdctl's flags and rules.
//!
//! Invariant: an endpoint with a scheme is asked as the scheme says. One without is asked with TLS if any flag about
//! certificates is given.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use clap::Args;
use tls::{Pair, Settings, Tls};

use crate::flags::{any_file, go_bool};

/// Flags about certificates.
#[derive(Debug, Clone, Default, Args)]
pub struct TlsArgs {
    /// Verify server certificates against the CA certificates in this file
    #[arg(long, global = true, value_name = "FILE", value_parser = any_file())]
    cacert: Option<PathBuf>,
    /// Client certificate for TLS
    #[arg(long, global = true, value_name = "FILE", value_parser = any_file())]
    cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, global = true, value_name = "FILE", value_parser = any_file())]
    key: Option<PathBuf>,
    /// Do not verify server certificates (insecure: traffic is encrypted, but the server is not authenticated)
    #[arg(long, global = true)]
    insecure_skip_tls_verify: bool,
    /// Set to false to use TLS for endpoints without a scheme, even if no certificate is given
    #[arg(long, global = true, num_args = 0..=1, require_equals = true, value_name = "BOOL",
        default_missing_value = "true", value_parser = go_bool)]
    insecure_transport: Option<bool>,
}

/// How to speak with endpoints.
#[derive(Debug, Clone, Default)]
pub struct Security {
    /// Endpoints without a scheme are asked with TLS.
    is_default: bool,
    settings: Settings,
    /// Read when it is needed first: authorities that the system trusts are many.
    loaded: Arc<OnceLock<Result<Arc<Tls>, String>>>,
}

/// Where an endpoint is.
#[derive(Debug, Clone)]
pub struct Target {
    /// `host:port`.
    pub address: String,
    /// What to speak TLS with, if it is spoken there.
    pub tls: Option<Arc<Tls>>,
}

impl TlsArgs {
    /// Reads the files.
    ///
    /// # Errors
    /// What is wrong with which flag or file.
    pub fn security(&self) -> Result<Security, String> {
        let given = |file: &Option<PathBuf>| file.clone().filter(|file| !file.as_os_str().is_empty());
        let own = match (given(&self.cert), given(&self.key)) {
            (Some(certificate), Some(key)) => Some(Pair { certificate, key }),
            (None, None) => None,
            (Some(_), None) => return Err("--cert needs --key, the file with its key".to_owned()),
            (None, Some(_)) => return Err("--key needs --cert, the certificate that it belongs to".to_owned()),
        };
        let trusted = given(&self.cacert);
        let has_files = own.is_some() || trusted.is_some();
        let settings = Settings {
            when_dialling: own,
            trusted,
            believes_all: self.insecure_skip_tls_verify,
            ..Settings::default()
        };
        let is_default = has_files || self.insecure_transport == Some(false);
        let security = Security { is_default, settings, ..Security::default() };
        if has_files {
            security.tls()?;
        }
        Ok(security)
    }
}

impl Security {
    fn tls(&self) -> Result<Arc<Tls>, String> {
        self.loaded.get_or_init(|| Tls::load(self.settings.clone()).map(Arc::new)).clone()
    }

    /// Where an endpoint is that was given as `host:port`, `http://host:port` or `https://host:port`.
    ///
    /// # Errors
    /// It is none of these, or there is nothing to speak TLS with.
    pub fn target(&self, endpoint: &str) -> Result<Target, String> {
        if endpoint.starts_with("unix:") || endpoint.starts_with("unixs:") {
            return Err("unix sockets are not available; write host:port".to_owned());
        }
        let (is_secure, address) = match (endpoint.strip_prefix("https://"), endpoint.strip_prefix("http://")) {
            (Some(address), _) => (true, address),
            (None, Some(address)) => (false, address),
            (None, None) => (self.is_default, endpoint),
        };
        let address = address.trim_end_matches('/');
        match address.rsplit_once(':') {
            Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {}
            _ => return Err("not host:port, for example 127.0.0.1:2379".to_owned()),
        }
        let tls = is_secure.then(|| self.tls()).transpose()?;
        Ok(Target { address: address.to_owned(), tls })
    }
}

impl Target {
    /// The address as a URL.
    pub fn url(&self) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schemes_decide_and_certificates_where_there_is_none() {
        let plain = Security::default();
        let believes = Settings { believes_all: true, ..Settings::default() };
        let secure = Security { is_default: true, settings: believes.clone(), ..Security::default() };
        let asked = Security { settings: believes, ..Security::default() };
        for (security, endpoint, url) in [
            (&plain, "127.0.0.1:2379", "http://127.0.0.1:2379"),
            (&plain, "http://host:1/", "http://host:1"),
            (&plain, "[::1]:2379", "http://[::1]:2379"),
            (&secure, "host:1", "https://host:1"),
            (&secure, "http://host:1", "http://host:1"),
            (&asked, "host:1", "http://host:1"),
            (&asked, "https://host:1", "https://host:1"),
        ] {
            assert_eq!(security.target(endpoint).map(|target| target.url()), Ok(url.to_owned()), "{endpoint}");
        }
        for wrong in ["host", "host:", ":1", "host:99999", "unix:///tmp/x", "https://host"] {
            assert!(secure.target(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn files_must_fit_together() {
        let half = TlsArgs { cert: Some("a".into()), ..TlsArgs::default() };
        assert!(half.security().is_err_and(|error| error.contains("--key")));
        let missing = TlsArgs { cacert: Some("/nowhere/ca.crt".into()), ..TlsArgs::default() };
        assert!(missing.security().is_err_and(|error| error.contains("/nowhere/ca.crt")));
        assert!(TlsArgs::default().security().is_ok_and(|security| !security.is_default));
        let asked = TlsArgs { insecure_transport: Some(false), ..TlsArgs::default() };
        assert!(asked.security().is_ok_and(|security| security.is_default));
    }
}
