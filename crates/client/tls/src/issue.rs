//! Generates a certificate authority and certificates, for evaluation and for tests.
//!
//! Keys are ECDSA on the curve P-256: small, fast and widely supported.

use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
};
use rustls::pki_types::CertificateDer;
use time::OffsetDateTime;

use crate::certificate::{CertificateInfo, Expiry, now};
use crate::files;
use crate::settings::Pair;

/// The clock skew that is tolerated, in seconds.
const CLOCK_SKEW_S: i64 = 3600;
const DAY: i64 = 24 * 3600;

/// A certificate authority.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    issued: Issued,
}

/// The subject of a certificate.
#[derive(Debug, Clone)]
pub struct Subject {
    /// Its common name; a client is known by it.
    pub common_name: String,
    /// Host names and IP addresses of a server.
    pub hosts: Vec<String>,
    /// The validity period in days; a negative number yields an expired certificate.
    pub days: i32,
}

/// A certificate and its key, as PEM files have them.
#[derive(Clone)]
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// Its key.
    pub key: String,
    der: CertificateDer<'static>,
}

impl Issued {
    /// The certificate in its binary form.
    #[must_use]
    pub fn der(&self) -> CertificateDer<'static> {
        self.der.clone()
    }
}

impl Authority {
    /// Generates an authority.
    ///
    /// # Errors
    /// No randomness is available, or the name is not valid in a certificate.
    pub fn new(name: &str, days: i32) -> Result<Self, String> {
        let mut params = params(name, &[], days)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages =
            vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
        let key = KeyPair::generate().map_err(text)?;
        let certificate = params.self_signed(&key).map_err(text)?;
        let issued =
            Issued { certificate: certificate.pem(), key: key.serialize_pem(), der: certificate.der().clone() };
        Ok(Self { issuer: Issuer::new(params, key), issued })
    }

    /// Loads an authority from these files.
    ///
    /// # Errors
    /// Which file cannot be used.
    pub fn read(pair: &Pair) -> Result<Self, String> {
        let read = |file: &Path| std::fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()));
        let (certificate, key) = (read(&pair.certificate)?, read(&pair.key)?);
        let der = files::certificates(&pair.certificate)?.remove(0);
        let parsed = KeyPair::from_pem(&key).map_err(|error| format!("{}: {error}", pair.key.display()))?;
        let issuer = Issuer::from_ca_cert_der(&der, parsed);
        let issuer = issuer.map_err(|error| format!("{}: {error}", pair.certificate.display()))?;
        Ok(Self { issuer, issued: Issued { certificate, key, der } })
    }

    /// Its own certificate and key.
    #[must_use]
    pub fn own(&self) -> &Issued {
        &self.issued
    }

    /// Signs a new certificate with a new key, for both ends of a connection: etcd's members use one for both.
    ///
    /// # Errors
    /// A host name is not valid in a certificate.
    pub fn issue(&self, subject: &Subject) -> Result<Issued, String> {
        self.sign(params(&subject.common_name, &subject.hosts, subject.days)?)
    }

    /// Signs a new certificate for server authentication only. It is rejected as a client certificate.
    ///
    /// # Errors
    /// A host name is not valid in a certificate.
    pub fn issue_for_server(&self, subject: &Subject) -> Result<Issued, String> {
        let mut params = params(&subject.common_name, &subject.hosts, subject.days)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        self.sign(params)
    }

    fn sign(&self, mut params: CertificateParams) -> Result<Issued, String> {
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().map_err(text)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(text)?;
        Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem(), der: certificate.der().clone() })
    }

    /// A list that revokes these certificates, in binary form as etcd reads it.
    ///
    /// # Errors
    /// One of them is not a certificate.
    pub fn revoke(&self, certificates: &[CertificateDer<'_>]) -> Result<Vec<u8>, String> {
        let entry = |certificate: &CertificateDer<'_>| {
            let facts = CertificateInfo::read(certificate)?;
            Ok(RevokedCertParams {
                serial_number: SerialNumber::from_slice(&facts.serial),
                revocation_time: moment(now()),
                reason_code: None,
                invalidity_date: None,
            })
        };
        let list = CertificateRevocationListParams {
            this_update: moment(now() - CLOCK_SKEW_S),
            next_update: moment(now() + 365 * DAY),
            crl_number: SerialNumber::from(u64::try_from(now()).unwrap_or(1)),
            issuing_distribution_point: None,
            revoked_certs: certificates.iter().map(entry).collect::<Result<_, String>>()?,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(list.signed_by(&self.issuer).map_err(text)?.der().to_vec())
    }
}

fn moment(seconds: i64) -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

fn text(error: rcgen::Error) -> String {
    error.to_string()
}

fn params(name: &str, hosts: &[String], days: i32) -> Result<CertificateParams, String> {
    let mut params =
        CertificateParams::new(hosts.to_vec()).map_err(|error| format!("{}: {error}", hosts.join(", ")))?;
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let end = now() + i64::from(days) * DAY;
    params.not_before = moment(now().min(end) - CLOCK_SKEW_S);
    params.not_after = moment(end);
    Ok(params)
}

/// The self-signed certificate in this directory, which is generated if it is missing or has expired.
pub(crate) fn self_signed(directory: &Path, hosts: &[String], days: u32) -> Result<Pair, String> {
    let pair = Pair { certificate: directory.join("cert.pem"), key: directory.join("key.pem") };
    let still_runs = |certificate: &CertificateDer<'_>| {
        CertificateInfo::read(certificate).is_ok_and(|facts| facts.expiry(now()) == Expiry::Distant)
    };
    if pair.key.exists() && files::certificates(&pair.certificate).is_ok_and(|found| still_runs(&found[0])) {
        return Ok(pair);
    }
    let days = i32::try_from(days).map_err(|_| "--self-signed-cert-validity is too long".to_owned())?;
    let key = KeyPair::generate().map_err(text)?;
    let certificate = params("sinew", hosts, days)?.self_signed(&key).map_err(text)?;
    write(&pair, &certificate.pem(), &key.serialize_pem())?;
    Ok(pair)
}

/// Writes a certificate and its key, which only its owner can read. Each file is replaced as a whole, and durably.
///
/// # Errors
/// A file cannot be written.
pub fn write(pair: &Pair, certificate: &str, key: &str) -> Result<(), String> {
    for (file, text, mode) in [(&pair.key, key, 0o600), (&pair.certificate, certificate, 0o644)] {
        let directory = file.parent().map_or(Ok(()), |directory| durable::create_directories(directory, 0o700));
        let written = directory.and_then(|()| durable::write(file, text.as_bytes(), mode));
        written.map_err(|error| format!("{}: {error}", file.display()))?;
    }
    Ok(())
}
