//! The verifiers that `rustls` calls: they check the chain of a certificate, then our rules.
//!
//! Each connection gets its own verifier, which keeps the certificate that it rejected: the error from `rustls` does
//! not identify it, and the log must.

use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::certificate::CertificateInfo;
use crate::chain::{Authorities, Purpose};
use crate::normalize::{Rewrites, Role};
use crate::rejection::Rejection;
use crate::rules::{Rules, is_for};

/// The certificate that the peer presented.
#[derive(Debug, Default)]
pub(crate) struct PeerCertificate(Mutex<Option<CertificateInfo>>);

impl PeerCertificate {
    fn note(&self, certificate: &CertificateDer<'_>) {
        *self.0.lock() = CertificateInfo::read(certificate).ok();
    }

    pub(crate) fn take(&self) -> Option<CertificateInfo> {
        self.0.lock().take()
    }
}

/// Verifies client certificates.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) authorities: Arc<Authorities>,
    pub(crate) provider: Arc<CryptoProvider>,
    pub(crate) rules: Arc<Rules>,
    pub(crate) shown: Arc<PeerCertificate>,
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.authorities.subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.shown.note(certificate);
        check_key(certificate)?;
        if !self.rules.is_trusted_itself(certificate, now) {
            self.authorities.verify(certificate, intermediates, Purpose::Client, now)?;
        }
        self.rules.check_revoked(std::iter::once(certificate).chain(intermediates))?;
        self.rules.check_allowed(certificate)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = Rewrites::default().normalize(certificate, Role::Leaf);
        verify_tls12_signature(message, &certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = Rewrites::default().normalize(certificate, Role::Leaf);
        verify_tls13_signature(message, &certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Verifies server certificates.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    /// Without it, any server is accepted.
    pub(crate) authorities: Option<Arc<Authorities>>,
    pub(crate) provider: Arc<CryptoProvider>,
    pub(crate) rules: Arc<Rules>,
    pub(crate) shown: Arc<PeerCertificate>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.shown.note(certificate);
        check_key(certificate)?;
        let Some(authorities) = &self.authorities else { return Ok(ServerCertVerified::assertion()) };
        if !self.rules.is_trusted_itself(certificate, now) {
            authorities.verify(certificate, intermediates, Purpose::Server, now)?;
        }
        if !is_for(certificate, &name.to_str()) {
            let (expected, presented) = (name.to_owned(), Vec::new());
            return Err(CertificateError::NotValidForNameContext { expected, presented }.into());
        }
        self.rules.check_revoked(std::iter::once(certificate).chain(intermediates))?;
        // Another cluster's member may answer at this host, with a certificate of the same authority.
        self.rules.check_allowed(certificate)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = Rewrites::default().normalize(certificate, Role::Leaf);
        verify_tls12_signature(message, &certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = Rewrites::default().normalize(certificate, Role::Leaf);
        verify_tls13_signature(message, &certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Refuses a short key by name. Otherwise the signature of the handshake would fail, which looks like a forgery.
fn check_key(certificate: &CertificateDer<'_>) -> Result<(), CertificateError> {
    Rejection::of_key(certificate).map_or(Ok(()), |rejection| Err(rejection.into()))
}
