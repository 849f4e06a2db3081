//! Verifies that a chain of certificates leads to a trusted authority. Pure.
//!
//! `webpki` builds the path and checks signatures, validity periods and constraints. Of a trusted certificate it knows
//! only the name, the key and the name constraints. Invariant: all other constraints of a trusted certificate are
//! enforced too, as in Go's `crypto/x509`.

use std::cell::Cell;

use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use rustls::{CertificateError, DistinguishedName, RootCertStore};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Version};

use crate::normalize::{OverOriginal, Rewrites, Role};
use crate::rejection::{Rejection, short_key_bits};

/// What the leaf is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Client,
    Server,
}

/// The certificates whose signatures are trusted.
#[derive(Debug)]
pub(crate) struct Authorities {
    store: RootCertStore,
    /// The certificates in `store`, in the same order.
    certificates: Vec<CertificateDer<'static>>,
    subjects: Vec<DistinguishedName>,
    algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
}

impl Authorities {
    pub(crate) fn new(algorithms: &'static [&'static dyn SignatureVerificationAlgorithm]) -> Self {
        Self { store: RootCertStore::empty(), certificates: Vec::new(), subjects: Vec::new(), algorithms }
    }

    pub(crate) fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), rustls::Error> {
        let (_, parsed) = X509Certificate::from_der(&certificate).map_err(|_| CertificateError::BadEncoding)?;
        self.store.add(certificate.clone())?;
        self.subjects.push(parsed.subject().as_raw().to_vec().into());
        self.certificates.push(certificate);
        Ok(())
    }

    /// The names that are sent to clients, so that they can choose a certificate.
    pub(crate) fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let mut rewrites = Rewrites::default();
        let leaf_copy = rewrites.normalize(leaf, Role::Leaf);
        let copies: Vec<_> = intermediates.iter().map(|one| rewrites.normalize(one, Role::Intermediate)).collect();
        let algorithms: Vec<_> =
            self.algorithms.iter().map(|&algorithm| OverOriginal { algorithm, rewrites: &rewrites }).collect();
        let algorithms: Vec<_> = algorithms.iter().map(|one| one as &dyn SignatureVerificationAlgorithm).collect();
        let usage = match purpose {
            Purpose::Client => KeyUsage::client_auth(),
            Purpose::Server => KeyUsage::server_auth(),
        };
        // After a refusal the search continues: the file may also hold the renewed certificate of an authority.
        let refusal = Cell::new(None);
        let check = |path: &VerifiedPath<'_>| {
            self.check_path(path, purpose, seconds(now)).map_err(|rejection| {
                refusal.set(Some(rejection));
                webpki::Error::UnknownIssuer
            })
        };
        let verified = EndEntityCert::try_from(&leaf_copy).and_then(|parsed| {
            parsed.verify_for_usage(&algorithms, &self.store.roots, &copies, now, usage, None, Some(&check)).map(drop)
        });
        verified.map_err(|error| match refusal.take() {
            Some(rejection) => rejection.into(),
            None => self.diagnose(error, leaf, intermediates),
        })
    }

    /// Checks what `webpki` leaves to its caller.
    fn check_path(&self, path: &VerifiedPath<'_>, purpose: Purpose, now: i64) -> Result<(), Rejection> {
        let at = self.store.roots.iter().position(|root| std::ptr::eq(root, path.anchor()));
        let root = parse(&self.certificates[at.expect("a path ends at one of the given roots")])?;
        check_issuer(&root)?;
        let (not_before, not_after) = (root.validity().not_before.timestamp(), root.validity().not_after.timestamp());
        if now < not_before {
            return Err(Rejection::AuthorityNotValidYet { not_before });
        }
        if now > not_after {
            return Err(Rejection::AuthorityExpired { not_after });
        }
        let length_max = root.basic_constraints().map_err(malformed)?.and_then(|found| found.value.path_len_constraint);
        if length_max.is_some_and(|max| path.intermediate_certificates().count() > max as usize) {
            return Err(Rejection::ChainTooLong);
        }
        let is_allowed = root.extended_key_usage().map_err(malformed)?.is_none_or(|usage| match purpose {
            Purpose::Client => usage.value.any || usage.value.client_auth,
            Purpose::Server => usage.value.any || usage.value.server_auth,
        });
        if !is_allowed {
            return Err(Rejection::AuthorityHasOtherPurpose);
        }
        path.intermediate_certificates().try_for_each(|one| check_issuer(&parse(&one.der())?))
    }

    /// The error for a chain that `webpki` refused.
    fn diagnose(
        &self,
        error: webpki::Error,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> CertificateError {
        use webpki::Error as E;
        let Ok(parsed) = parse(leaf) else { return CertificateError::BadEncoding };
        let validity = parsed.validity();
        match error {
            E::UnknownIssuer => CertificateError::UnknownIssuer,
            E::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
            E::CertExpired { not_after, .. } if seconds(not_after) != validity.not_after.timestamp() => {
                Rejection::AuthorityExpired { not_after: seconds(not_after) }.into()
            }
            E::CertNotValidYet { not_before, .. } if seconds(not_before) != validity.not_before.timestamp() => {
                Rejection::AuthorityNotValidYet { not_before: seconds(not_before) }.into()
            }
            E::CertExpired { .. } | E::InvalidCertValidity => CertificateError::Expired,
            E::CertNotValidYet { .. } => CertificateError::NotValidYet,
            E::EndEntityUsedAsCa => Rejection::IssuerIsNoAuthority.into(),
            E::PathLenConstraintViolated => Rejection::ChainTooLong.into(),
            E::InvalidSignatureForPublicKey => {
                self.weakness(leaf, intermediates).map_or(CertificateError::BadSignature, Into::into)
            }
            E::UnsupportedSignatureAlgorithmContext(_) => {
                self.weakness(leaf, intermediates).unwrap_or(Rejection::Library(error)).into()
            }
            other => Rejection::Library(other).into(),
        }
    }

    /// A broken hash function or a short key in the chain. Both make a correct signature fail.
    fn weakness(&self, leaf: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> Option<Rejection> {
        let chain: Vec<_> = std::iter::once(leaf).chain(intermediates).filter_map(|one| parse(one).ok()).collect();
        let roots: Vec<_> = self.certificates.iter().filter_map(|one| parse(one).ok()).collect();
        let issuing =
            roots.iter().filter(|root| chain.iter().any(|one| one.issuer().as_raw() == root.subject().as_raw()));
        let bits = chain.iter().skip(1).chain(issuing).find_map(short_key_bits);
        bits.map(|bits| Rejection::ShortAuthorityKey { bits }).or_else(|| chain.iter().find_map(Rejection::of_hash))
    }
}

/// Refuses a certificate that may not sign others.
fn check_issuer(issuer: &X509Certificate<'_>) -> Result<(), Rejection> {
    let is_authority = match issuer.basic_constraints().map_err(malformed)? {
        Some(constraints) => constraints.value.ca,
        // Version 1 has no basic constraints. Old roots are self-issued; any other such certificate is a leaf.
        None => issuer.version() == X509Version::V1 && issuer.subject().as_raw() == issuer.issuer().as_raw(),
    };
    let may_sign = issuer.key_usage().map_err(malformed)?.is_none_or(|usage| usage.value.key_cert_sign());
    if is_authority && may_sign { Ok(()) } else { Err(Rejection::IssuerIsNoAuthority) }
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Rejection> {
    X509Certificate::from_der(der).map(|(_, parsed)| parsed).map_err(malformed)
}

fn malformed<E>(_: E) -> Rejection {
    Rejection::Library(webpki::Error::BadDer)
}

fn seconds(time: UnixTime) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}
