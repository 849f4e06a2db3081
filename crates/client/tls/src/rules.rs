//! Access rules beyond a valid certificate chain: revocation and allowed names. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use crate::certificate::CertificateInfo;
use crate::settings::Allowed;

/// What is checked of a certificate after its chain.
#[derive(Debug, Default)]
pub(crate) struct Rules {
    /// Certificates that are trusted, as they were read.
    pub(crate) trusted: Vec<CertificateDer<'static>>,
    pub(crate) revoked: BTreeSet<Vec<u8>>,
    pub(crate) allowed: Allowed,
}

impl Rules {
    /// Rejects a chain whose leaf or intermediate certificates are revoked.
    pub(crate) fn check_revoked<'a>(
        &self,
        shown: impl IntoIterator<Item = &'a CertificateDer<'a>>,
    ) -> Result<(), CertificateError> {
        if self.revoked.is_empty() {
            return Ok(());
        }
        for certificate in shown {
            let facts = CertificateInfo::read(certificate).map_err(|_| CertificateError::BadEncoding)?;
            if self.revoked.contains(&facts.serial) {
                return Err(CertificateError::Revoked);
            }
        }
        Ok(())
    }

    /// Refuses certificates without an allowed name.
    pub(crate) fn check_allowed(&self, certificate: &CertificateDer<'_>) -> Result<(), CertificateError> {
        let is_allowed = match &self.allowed {
            Allowed::All => true,
            Allowed::CommonNames(names) => {
                let facts = CertificateInfo::read(certificate).map_err(|_| CertificateError::BadEncoding)?;
                names.contains(&facts.common_name)
            }
            Allowed::Hosts(hosts) => hosts.iter().any(|host| is_for(certificate, host)),
        };
        if is_allowed { Ok(()) } else { Err(CertificateError::ApplicationVerificationFailure) }
    }

    /// Whether the certificate itself is trusted and so needs no chain, for example a self-signed one. It must not have
    /// expired.
    pub(crate) fn is_trusted_itself(&self, certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let is_current = |facts: CertificateInfo| facts.not_before <= now && now <= facts.not_after;
        self.trusted.iter().any(|trusted| trusted == certificate)
            && CertificateInfo::read(certificate).is_ok_and(is_current)
    }
}

/// Whether the certificate is for this host name or IP address.
pub(crate) fn is_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return false };
    let Ok(Some(names)) = parsed.subject_alternative_name() else { return false };
    let address = host.parse::<IpAddr>().ok();
    names.value.general_names.iter().any(|name| match (name, address) {
        (GeneralName::IPAddress(bytes), Some(IpAddr::V4(address))) => **bytes == address.octets(),
        (GeneralName::IPAddress(bytes), Some(IpAddr::V6(address))) => **bytes == address.octets(),
        (GeneralName::DNSName(pattern), None) => matches(pattern, host),
        _ => false,
    })
}

/// A wildcard stands for the whole first label. Unlike `webpki`, Go lets a single label follow it (`*.store`), which is
/// how the pods of a headless Kubernetes service are named.
fn matches(pattern: &str, host: &str) -> bool {
    let host = host.trim_suffix('.');
    match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((first, rest))) => !first.is_empty() && domain.eq_ignore_ascii_case(rest),
        _ => pattern.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::issue::{Authority, Subject};

    #[test]
    fn a_wildcard_matches_exactly_one_label() {
        let subject = Subject { common_name: "m1".into(), hosts: vec!["*.store".into(), "::1".into()], days: 1 };
        let certificate = Authority::new("ca", 1).expect("made").issue(&subject).expect("made").der();
        for host in ["m1.store", "M1.Store.", "::1"] {
            assert!(is_for(&certificate, host), "{host}");
        }
        for host in ["m1", "store", ".store", "a.m1.store", "m1.store.example", "m1.restore", "::2", "0.0.0.1"] {
            assert!(!is_for(&certificate, host), "{host}");
        }
    }

    #[test]
    fn names_and_serial_numbers_decide() {
        let authority = Authority::new("ca", 1).expect("made");
        let issued = authority.issue(&Subject {
            common_name: "one".into(),
            hosts: vec!["*.a.example".into(), "10.0.0.1".into()],
            days: 1,
        });
        let shown = issued.expect("made").der();
        let serial = CertificateInfo::read(&shown).expect("read").serial;
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let allowed = |allowed| Rules { allowed, ..Rules::default() }.check_allowed(&shown).is_ok();
        assert!(allowed(Allowed::All));
        assert!(allowed(Allowed::CommonNames(names(&["two", "one"]))));
        assert!(!allowed(Allowed::CommonNames(names(&["two"]))));
        assert!(allowed(Allowed::Hosts(names(&["x.a.example"]))) && allowed(Allowed::Hosts(names(&["10.0.0.1"]))));
        assert!(!allowed(Allowed::Hosts(names(&["a.example"]))), "a wildcard stands for one label");
        let revoked = |revoked| Rules { revoked, ..Rules::default() }.check_revoked([&shown]);
        assert_eq!(revoked(BTreeSet::from([serial])), Err(CertificateError::Revoked));
        assert_eq!(revoked(BTreeSet::from([vec![1]])), Ok(()));
    }
}
