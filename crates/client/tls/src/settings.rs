//! The TLS settings from the flags: which certificate to present, which to trust, and which protocol versions to allow.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion, version};

/// A certificate and its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pair {
    /// PEM file with the certificate, followed by its intermediates.
    pub certificate: PathBuf,
    /// PEM file with its key.
    pub key: PathBuf,
}

/// Where the certificate of a port comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Certificate {
    /// There is none: no TLS is served.
    None,
    /// From these files.
    Files(Pair),
    /// Generated for these hosts at the first start, and kept in this directory. Peers cannot verify it.
    SelfSigned {
        /// Where `cert.pem` and `key.pem` are kept.
        directory: PathBuf,
        /// Host names and IP addresses.
        hosts: Vec<String>,
        /// For how many days.
        days: u32,
    },
}

/// Which valid certificates may connect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Allowed {
    /// All of them.
    #[default]
    All,
    /// Certificates with one of these common names.
    CommonNames(Vec<String>),
    /// Certificates for one of these hosts.
    Hosts(Vec<String>),
}

/// What one kind of port, or one client, uses.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The server certificate.
    pub certificate: Certificate,
    /// The client certificate, if it differs from the server certificate.
    pub client_certificate: Option<Pair>,
    /// The trusted authorities; without it, the system's trust store.
    pub trusted: Option<PathBuf>,
    /// Whether clients must present a certificate. As in etcd, setting `trusted` implies this.
    pub requires_certificate: bool,
    /// The certificate revocation list.
    pub revoked: Option<PathBuf>,
    /// Which valid certificates may connect.
    pub allowed: Allowed,
    /// Whether to skip server verification: traffic is encrypted, but the server is not authenticated.
    pub skip_verify: bool,
    /// The allowed protocol versions and cipher suites.
    pub suites: Suites,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            certificate: Certificate::None,
            client_certificate: None,
            trusted: None,
            requires_certificate: false,
            revoked: None,
            allowed: Allowed::All,
            skip_verify: false,
            suites: Suites::default(),
        }
    }
}

/// Versions of TLS, and cipher suites.
#[derive(Debug, Clone)]
pub struct Suites {
    pub(crate) versions: Vec<&'static SupportedProtocolVersion>,
    pub(crate) provider: Arc<CryptoProvider>,
}

impl Default for Suites {
    fn default() -> Self {
        Self { versions: vec![&version::TLS13, &version::TLS12], provider: Arc::new(aws_lc_rs::default_provider()) }
    }
}

/// Suites that Go supports and `rustls` does not. They lack forward secrecy or authenticated encryption.
const WEAK: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
];

impl Suites {
    /// From etcd's `--tls-min-version`, `--tls-max-version` and `--cipher-suites`; empty texts leave the choice open.
    /// Returns with them the suites that are left out because they are weak.
    ///
    /// # Errors
    /// What is wrong with which flag.
    pub fn parse(min: &str, max: &str, ciphers: &[String]) -> Result<(Self, Vec<String>), String> {
        let number = |flag: &str, text: &str, open: u8| match text {
            "" => Ok(open),
            "TLS1.2" => Ok(2),
            "TLS1.3" => Ok(3),
            other => Err(format!("--{flag}: '{other}' is neither TLS1.2 nor TLS1.3")),
        };
        let (min, max) = (number("tls-min-version", min, 2)?, number("tls-max-version", max, 3)?);
        if min > max {
            return Err("--tls-min-version is greater than --tls-max-version; no version is left".to_owned());
        }
        if min == 3 && !ciphers.is_empty() {
            return Err(
                "--cipher-suites: cipher suites cannot be configured when only TLS1.3 is enabled; remove the flag"
                    .to_owned(),
            );
        }
        let versions = [(3, &version::TLS13), (2, &version::TLS12)];
        let versions = versions.into_iter().filter(|(number, _)| (min..=max).contains(number));
        let mut provider = aws_lc_rs::default_provider();
        let weak = choose(&mut provider.cipher_suites, ciphers)?;
        Ok((Self { versions: versions.map(|(_, version)| version).collect(), provider: Arc::new(provider) }, weak))
    }
}

/// Keeps the named suites of TLS 1.2, in the order in which they are named; those of TLS 1.3 all stay, as in Go.
/// Returns the weak ones.
fn choose(suites: &mut Vec<SupportedCipherSuite>, names: &[String]) -> Result<Vec<String>, String> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let (new, old): (Vec<_>, Vec<_>) = suites.drain(..).partition(|suite| suite.tls13().is_some());
    let name_of = |suite: &SupportedCipherSuite| format!("{:?}", suite.suite()).replace("TLS13_", "TLS_");
    let mut weak = Vec::new();
    let mut chosen = Vec::new();
    for name in names {
        // Go knows two suites by a shorter name, too.
        let is_it = |suite: &&SupportedCipherSuite| {
            let known = name_of(suite);
            known == *name || known.strip_suffix("_SHA256").is_some_and(|short| short == name && name.ends_with("1305"))
        };
        match old.iter().find(is_it) {
            Some(suite) => chosen.push(*suite),
            None if new.iter().any(|suite| name_of(suite) == *name) => {}
            None if WEAK.contains(&name.as_str()) => weak.push(name.clone()),
            None => {
                return Err(format!("--cipher-suites: '{name}' is unknown; the names are those of Go's crypto/tls"));
            }
        }
    }
    if chosen.is_empty() && !weak.is_empty() {
        let names: Vec<String> = old.iter().map(name_of).collect();
        return Err(format!(
            "--cipher-suites: {} have no forward secrecy or no authenticated encryption, and are not supported; use \
             one of {}",
            weak.join(", "),
            names.join(", ")
        ));
    }
    suites.extend(new);
    suites.extend(chosen);
    Ok(weak)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(min: &str, max: &str, ciphers: &[&str]) -> Result<(usize, Vec<String>, usize), String> {
        let ciphers: Vec<String> = ciphers.iter().map(|name| (*name).to_owned()).collect();
        let (suites, weak) = Suites::parse(min, max, &ciphers)?;
        let old = suites.provider.cipher_suites.iter().filter(|suite| suite.tls13().is_none());
        Ok((suites.versions.len(), old.map(|suite| format!("{:?}", suite.suite())).collect(), weak.len()))
    }

    #[test]
    fn versions_and_suites_are_read_as_in_etcd() {
        let all = parse("", "", &[]).expect("the default");
        assert_eq!((all.0, all.1.len(), all.2), (2, 6, 0));
        assert_eq!(parse("TLS1.2", "TLS1.2", &[]).expect("one").0, 1);
        let good = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256";
        let weak = "TLS_RSA_WITH_AES_128_CBC_SHA";
        assert_eq!(parse("TLS1.2", "", &[good, weak]), Ok((2, vec![good.to_owned()], 1)));
        assert_eq!(parse("", "", &[good, "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256"]).expect("weak").2, 1);
        assert_eq!(parse("", "", &["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"]).expect("Go's short name").1.len(), 1);
        assert_eq!(parse("", "", &["TLS_AES_128_GCM_SHA256"]).expect("of TLS 1.3").1.len(), 0);
        for (min, max, ciphers, expected) in [
            ("TLS1.1", "", &[][..], "neither TLS1.2 nor TLS1.3"),
            ("TLS1.3", "TLS1.2", &[], "no version is left"),
            ("TLS1.3", "", &[good], "remove the flag"),
            ("", "", &["AES"], "'AES' is unknown"),
            ("", "", &[weak], "use one of"),
        ] {
            let error = parse(min, max, ciphers).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
    }
}
