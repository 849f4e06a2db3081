//! An established TLS connection, which fails once the certificate of its other end is revoked.
//!
//! Invariant: after a revocation list is loaded, no read or write succeeds on a connection that the list would have
//! refused. A gRPC connection can stay open for months, so a check of the handshake alone would exclude nobody.

use std::io;
use std::pin::Pin;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use tokio_rustls::TlsStream;

use crate::rules::Rules;
use crate::stream::Stream;

/// An established TLS connection.
#[derive(Debug)]
pub struct Session {
    stream: TlsStream<Stream>,
    /// Has changed if the files were reloaded since the certificates were last checked.
    rules: watch::Receiver<Arc<Rules>>,
    is_revoked: bool,
}

impl Session {
    /// `rules` must have been subscribed to before the handshake, so that no reload is missed.
    pub(crate) fn new(stream: impl Into<TlsStream<Stream>>, rules: watch::Receiver<Arc<Rules>>) -> Self {
        Self { stream: stream.into(), rules, is_revoked: false }
    }

    /// The connection below TLS.
    pub fn transport_mut(&mut self) -> &mut Stream {
        self.stream.get_mut().0
    }

    /// The certificates that the other end presented, beginning with its own.
    pub(crate) fn shown(&self) -> &[CertificateDer<'static>] {
        self.stream.get_ref().1.peer_certificates().unwrap_or_default()
    }

    /// The stream, unless a certificate of the other end has been revoked.
    pub(crate) fn checked(&mut self) -> io::Result<Pin<&mut TlsStream<Stream>>> {
        // The error means that the configuration was dropped, and cannot change any more.
        if self.rules.has_changed().unwrap_or(false) {
            let rules = Arc::clone(&self.rules.borrow_and_update());
            self.is_revoked |= rules.check_revoked(self.shown()).is_err();
        }
        if self.is_revoked {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "its certificate has been revoked"));
        }
        Ok(Pin::new(&mut self.stream))
    }
}
