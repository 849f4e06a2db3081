//! Rewrites certificates that etcd accepts into the stricter profile that `webpki` parses. Pure.
//!
//! Invariant: only what restricts nothing is changed, and a signature is always verified over the bytes that the issuer
//! signed. The copy never leaves this process.
//!
//! | original | copy | why that is safe |
//! |---|---|---|
//! | X.509 version 1 | version 3 without extensions | without basic constraints it cannot sign as an intermediate |
//! | a leaf with `CA:TRUE` | no basic constraints | they only say what a certificate may sign |
//! | `anyExtendedKeyUsage` | no extended key usage | both allow every purpose |
//! | certificate policies | none | every policy is acceptable here (RFC 5280, section 6.1.1 c) |

use rustls::pki_types::{AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm};
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::oid_registry::OID_X509_EXT_CERTIFICATE_POLICIES;
use x509_parser::prelude::{ParsedExtension, X509Certificate, X509Extension, X509Version};

const SEQUENCE: u8 = 0x30;
/// The tag of the extensions in a `TBSCertificate` (RFC 5280, section 4.1).
const EXTENSIONS: u8 = 0xa3;
const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];
/// Serial number, algorithm, issuer, validity, subject and key.
const VERSION_1_FIELDS: usize = 6;

/// The position of a certificate in a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Leaf,
    Intermediate,
}

/// The signed parts of the certificates of a chain: as `webpki` sees them, and as they were presented. The first entry
/// that matches counts, so the leaf is added first.
#[derive(Debug, Default)]
pub(crate) struct Rewrites(Vec<(Vec<u8>, Vec<u8>)>);

impl Rewrites {
    /// The certificate as `webpki` is to see it. One that cannot be parsed is left for `webpki` to refuse.
    pub(crate) fn normalize<'a>(&mut self, certificate: &'a CertificateDer<'_>, role: Role) -> CertificateDer<'a> {
        if let Some(copy) = self.rewrite(certificate, role) {
            return copy.into();
        }
        // It may equal the copy of a later certificate, whose signature must not count for it.
        if let Some(signed) = children(certificate).and_then(|parts| parts.first().copied()) {
            self.0.push((signed.to_vec(), signed.to_vec()));
        }
        certificate.as_ref().into()
    }

    fn rewrite(&mut self, der: &[u8], role: Role) -> Option<Vec<u8>> {
        let Ok(([], parsed)) = X509Certificate::from_der(der) else { return None };
        let [original, algorithm, signature] = children(der)?[..] else { return None };
        // No signature covers the outer header, and the copy would hide a wrong one from `webpki`.
        if encode(SEQUENCE, &[original, algorithm, signature].concat()) != der {
            return None;
        }
        let fields = children(original)?;
        let content = if parsed.version() == X509Version::V1 && fields.len() == VERSION_1_FIELDS {
            [VERSION_3, &fields.concat()].concat()
        } else {
            let (last, before) = fields.split_last().filter(|(last, _)| last.first() == Some(&EXTENSIONS))?;
            let [list] = children(last)?[..] else { return None };
            let encoded = children(list).filter(|encoded| encoded.len() == parsed.extensions().len())?;
            let all = encoded.iter().zip(parsed.extensions());
            let kept: Vec<&[u8]> = all.filter(|(_, one)| !is_dropped(one, role)).map(|(bytes, _)| *bytes).collect();
            if kept.len() == encoded.len() {
                return None;
            }
            [before.concat(), encode(EXTENSIONS, &encode(SEQUENCE, &kept.concat()))].concat()
        };
        let copy = encode(SEQUENCE, &content);
        let certificate = encode(SEQUENCE, &[&copy, algorithm, signature].concat());
        self.0.push((copy, original.to_vec()));
        Some(certificate)
    }
}

/// A signature algorithm that is given a copy and verifies the original.
#[derive(Debug)]
pub(crate) struct OverOriginal<'a> {
    pub(crate) algorithm: &'static dyn SignatureVerificationAlgorithm,
    pub(crate) rewrites: &'a Rewrites,
}

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let rewritten = self.rewrites.0.iter().find(|(copy, _)| copy == message);
        self.algorithm.verify_signature(key, rewritten.map_or(message, |(_, original)| original), signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

fn is_dropped(extension: &X509Extension<'_>, role: Role) -> bool {
    match extension.parsed_extension() {
        ParsedExtension::BasicConstraints(constraints) => constraints.ca && role == Role::Leaf,
        ParsedExtension::ExtendedKeyUsage(usage) => usage.any,
        _ => extension.critical && extension.oid == OID_X509_EXT_CERTIFICATE_POLICIES,
    }
}

/// The encoded elements inside a constructed DER element.
fn children(element: &[u8]) -> Option<Vec<&[u8]>> {
    let mut rest = Any::from_der(element).ok()?.1.data;
    let mut children = Vec::new();
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest).ok()?;
        children.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    Some(children)
}

fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    match crate::certificate::without_zeros(&length) {
        [] => vec![tag, 0],
        &[short] if short < 0x80 => [&[tag, short], content].concat(),
        long => [&[tag, 0x80 | long.len() as u8], long, content].concat(),
    }
}

#[cfg(test)]
mod tests {
    use rustls::CertificateError;
    use rustls::pki_types::UnixTime;
    use rustls::pki_types::pem::PemObject as _;

    use super::*;
    use crate::chain::{Authorities, Purpose};

    const REWRITTEN: [&[u8]; 2] =
        [include_bytes!("../tests/certificates/v1.pem"), include_bytes!("../tests/certificates/any-usage.pem")];

    fn first(pem: &[u8]) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(pem).expect("a certificate")
    }

    fn verify(leaf: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), CertificateError> {
        let mut authorities = Authorities::new(crate::Suites::default().provider.signature_verification_algorithms.all);
        authorities.add(first(include_bytes!("../tests/certificates/trusted.pem"))).expect("an authority");
        authorities.verify(leaf, intermediates, Purpose::Client, UnixTime::now())
    }

    #[test]
    fn a_copy_is_refused_even_beside_its_original() {
        for original in REWRITTEN.map(first) {
            assert_eq!(verify(&original, &[]), Ok(()));
            let copy = Rewrites::default().normalize(&original, Role::Leaf);
            assert_eq!(verify(&copy, std::slice::from_ref(&original)), Err(CertificateError::BadSignature));
        }
    }

    #[test]
    fn a_certificate_with_a_changed_byte_or_cut_short_is_refused() {
        for original in REWRITTEN.map(first) {
            for at in 0..original.len() {
                let mut changed = original.to_vec();
                changed[at] ^= 1;
                for damaged in [&changed[..], &original[..at]] {
                    assert!(
                        verify(&CertificateDer::from(damaged), std::slice::from_ref(&original)).is_err(),
                        "byte {at}"
                    );
                }
            }
        }
    }
}
