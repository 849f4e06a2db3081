//! Certificates, keys and revocation lists, read from the files that the flags name. Errors name the file.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, SubjectPublicKeyInfoDer};
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

use crate::certificate::without_zeros;

fn read(path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))
}

/// All certificates of a file, in their order.
///
/// # Errors
/// The file cannot be read, or has none.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let bytes = read(path)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(format!("{}: no certificate in it (-----BEGIN CERTIFICATE-----)", path.display())),
        Err(error) => Err(format!("{}: not a PEM file: {error}", path.display())),
    }
}

/// The key of a file.
///
/// # Errors
/// The file cannot be read, or has none without a password.
pub fn key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    private_key(&read(path)?).map_err(|problem| format!("{}: {problem}", path.display()))
}

/// The first private key in PEM text. As in Go, its content decides the format, not its label.
///
/// # Errors
/// There is none without a password.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, &'static str> {
    let labelled = PrivateKeyDer::from_pem_slice(pem).map_err(|_| {
        let is_locked = String::from_utf8_lossy(pem).contains("ENCRYPTED");
        if is_locked { "the key is encrypted; store it without a password" } else { "no private key in it" }
    })?;
    Ok(PrivateKeyDer::try_from(labelled.secret_der().to_vec()).unwrap_or(labelled))
}

/// The public key in PEM text, or that of the first certificate in it, as a DER `SubjectPublicKeyInfo`.
#[must_use]
pub fn public_key(pem: &[u8]) -> Option<Vec<u8>> {
    if let Ok(key) = SubjectPublicKeyInfoDer::from_pem_slice(pem) {
        return Some(key.to_vec());
    }
    let certificate = CertificateDer::from_pem_slice(pem).ok()?;
    X509Certificate::from_der(&certificate).ok().map(|(_, parsed)| parsed.public_key().raw.to_vec())
}

/// The serial numbers on all revocation lists (CRL) of a file, which is in binary form as etcd reads it, or PEM.
///
/// # Errors
/// The file cannot be read, or one of the lists is damaged.
pub fn revoked(path: &Path) -> Result<BTreeSet<Vec<u8>>, String> {
    let bytes = read(path)?;
    let invalid = |error: &dyn Display| format!("{}: not a certificate revocation list: {error}", path.display());
    let blocks: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&bytes).collect();
    let blocks: Vec<u8> = blocks.map_err(|error| invalid(&error))?.iter().flat_map(|der| der.iter().copied()).collect();
    let mut rest = if blocks.is_empty() { &bytes[..] } else { &blocks[..] };
    let mut serials = BTreeSet::new();
    loop {
        let (after, list) = CertificateRevocationList::from_der(rest).map_err(|error| invalid(&error))?;
        serials.extend(list.iter_revoked_certificates().map(|entry| without_zeros(entry.raw_serial()).to_vec()));
        rest = after.trim_ascii_start();
        if rest.is_empty() {
            return Ok(serials);
        }
    }
}
