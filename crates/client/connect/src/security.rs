//! etcdctl's TLS flags.

use std::path::PathBuf;

use clap::Args;
use tls::{Pair, Settings};

use crate::flags::{any_file, go_bool};

pub use sinew_client::raw::security::{Security, Target};

/// TLS flags.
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

impl TlsArgs {
    /// Validates the flags and loads the files.
    ///
    /// # Errors
    /// A flag is missing, or a file is invalid. The message names it.
    pub fn security(&self) -> Result<Security, String> {
        let given = |file: &Option<PathBuf>| file.clone().filter(|file| !file.as_os_str().is_empty());
        let own = match (given(&self.cert), given(&self.key)) {
            (Some(certificate), Some(key)) => Some(Pair { certificate, key }),
            (None, None) => None,
            (Some(_), None) => return Err("--cert needs --key, the file with its private key".to_owned()),
            (None, Some(_)) => return Err("--key needs --cert, the certificate of that key".to_owned()),
        };
        let trusted = given(&self.cacert);
        let has_files = own.is_some() || trusted.is_some();
        let settings = Settings {
            client_certificate: own,
            trusted,
            skip_verify: self.insecure_skip_tls_verify,
            ..Settings::default()
        };
        let uses_tls_by_default = has_files || self.insecure_transport == Some(false);
        let security = Security::new(settings, uses_tls_by_default);
        if has_files {
            security.tls()?;
        }
        Ok(security)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_flags_are_validated() {
        let half = TlsArgs { cert: Some("a".into()), ..TlsArgs::default() };
        assert!(half.security().is_err_and(|error| error.contains("--key")));
        let missing = TlsArgs { cacert: Some("/nowhere/ca.crt".into()), ..TlsArgs::default() };
        assert!(missing.security().is_err_and(|error| error.contains("/nowhere/ca.crt")));
        let uses_tls = |security: Security| !matches!(security.target("host:1"), Ok(Target { tls: None, .. }));
        assert!(TlsArgs::default().security().is_ok_and(|security| !uses_tls(security)));
        let explicit = TlsArgs { insecure_transport: Some(false), ..TlsArgs::default() };
        assert!(explicit.security().is_ok_and(uses_tls));
    }
}
