//! Reasons to reject a certificate for which `rustls` has no error of its own. Pure.

use std::fmt;
use std::sync::Arc;

use rustls::{CertificateError, OtherError};
use x509_parser::oid_registry::{OID_PKCS1_MD5WITHRSAENC, OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::{FromDer as _, X509Certificate};
use x509_parser::public_key::PublicKey;

use crate::certificate::{date, without_zeros};

const RSA_BITS_MIN: usize = 2048;
/// The object identifier of `ecdsa-with-SHA1`, 1.2.840.10045.4.1.
const ECDSA_WITH_SHA1: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 1];

/// What is wrong with a certificate or its chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Rejection {
    ShortKey { bits: usize },
    ShortAuthorityKey { bits: usize },
    BrokenHash(&'static str),
    IssuerIsNoAuthority,
    AuthorityExpired { not_after: i64 },
    AuthorityNotValidYet { not_before: i64 },
    AuthorityHasOtherPurpose,
    ChainTooLong,
    Library(webpki::Error),
}

impl Rejection {
    /// Rejects a certificate whose own key is too short.
    pub(crate) fn of_key(der: &[u8]) -> Option<Self> {
        short_key_bits(&X509Certificate::from_der(der).ok()?.1).map(|bits| Self::ShortKey { bits })
    }

    /// Rejects a certificate that is signed with a broken hash function.
    pub(crate) fn of_hash(certificate: &X509Certificate<'_>) -> Option<Self> {
        let oid = &certificate.signature_algorithm.algorithm;
        let is_sha1 = [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(oid) || oid.as_bytes() == ECDSA_WITH_SHA1;
        let name = if is_sha1 { Some("SHA-1") } else { (*oid == OID_PKCS1_MD5WITHRSAENC).then_some("MD5") };
        name.map(Self::BrokenHash)
    }
}

/// The size of an RSA key that is too short.
pub(crate) fn short_key_bits(certificate: &X509Certificate<'_>) -> Option<usize> {
    let Ok(PublicKey::RSA(key)) = certificate.public_key().parsed() else { return None };
    Some(without_zeros(key.modulus).len() * 8).filter(|bits| *bits < RSA_BITS_MIN)
}

impl fmt::Display for Rejection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ShortKey { bits } => {
                write!(out, "its RSA key has only {bits} bits; reissue it with a key of at least {RSA_BITS_MIN} bits")
            }
            Self::ShortAuthorityKey { bits } => write!(
                out,
                "the RSA key of an authority in its chain has only {bits} bits; use one of at least {RSA_BITS_MIN}"
            ),
            Self::BrokenHash(name) => {
                write!(out, "its chain has a signature with {name}, which can be forged; sign it again with SHA-256")
            }
            Self::IssuerIsNoAuthority => out.write_str(
                "it is signed by a certificate that is not an authority: an issuer needs CA:TRUE, and keyCertSign if \
                 it has a key usage",
            ),
            Self::AuthorityExpired { not_after } => {
                write!(out, "an authority in its chain expired on {}; renew that certificate", date(*not_after))
            }
            Self::AuthorityNotValidYet { not_before } => {
                write!(out, "an authority in its chain is not valid before {}; check the clock", date(*not_before))
            }
            Self::AuthorityHasOtherPurpose => out.write_str(
                "the extended key usage of its authority excludes this side of a connection (clientAuth or serverAuth)",
            ),
            Self::ChainTooLong => out.write_str("its chain is longer than the path length of an authority allows"),
            Self::Library(webpki::Error::UnsupportedCriticalExtension) => out.write_str(
                "its chain has a critical extension that is not supported; reissue it without that extension",
            ),
            Self::Library(webpki::Error::NameConstraintViolation) => {
                out.write_str("it has a name that the name constraints of its authority exclude")
            }
            Self::Library(
                webpki::Error::UnsupportedSignatureAlgorithmContext(_)
                | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_),
            ) => out.write_str(
                "the signature algorithm is not supported, or does not fit the key of the trusted authority; use RSA, \
                 ECDSA or Ed25519 with SHA-256 or stronger",
            ),
            Self::Library(other) => write!(out, "its chain is malformed or not supported ({other})"),
        }
    }
}

impl std::error::Error for Rejection {}

impl From<Rejection> for CertificateError {
    fn from(rejection: Rejection) -> Self {
        Self::Other(OtherError(Arc::new(rejection)))
    }
}
