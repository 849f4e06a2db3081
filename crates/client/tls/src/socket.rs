//! A connection, with TLS or without.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::certificate::CertificateInfo;
use crate::messages::{Side, explain};
use crate::session::Session;
use crate::stream::Stream;

/// The first byte that a TLS client sends.
pub const HANDSHAKE: u8 = 0x16;

/// A connection, with or without TLS.
#[derive(Debug)]
pub enum Socket {
    /// Not encrypted.
    Plain(Stream),
    /// Encrypted, and verified according to the settings.
    Secure(Box<Session>),
}

impl Socket {
    /// The certificate that the peer presented.
    #[must_use]
    pub fn shown(&self) -> Option<CertificateInfo> {
        let Self::Secure(session) = self else { return None };
        CertificateInfo::read(session.shown().first()?).ok()
    }
}

/// Replaces the message of a `rustls` error with an explanation for the operator.
pub(crate) fn explained(error: io::Error) -> io::Error {
    match error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()) {
        true => io::Error::new(error.kind(), explain(&error, None, Side::Dialling)),
        false => error,
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            // With TLS 1.3, a client learns only here that its certificate was rejected.
            Self::Secure(session) => session.checked()?.poll_read(context, buffer).map_err(explained),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Secure(session) => session.checked()?.poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            Self::Secure(session) => session.checked()?.poll_write_vectored(context, slices),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(context),
            Self::Secure(session) => session.checked()?.poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Secure(session) => session.checked()?.poll_shutdown(context),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}
