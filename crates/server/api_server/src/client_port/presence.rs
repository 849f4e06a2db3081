//! Notices that an HTTP/1 client has closed its connection while it waits for a response.
//!
//! `hyper` does not read from a connection between a request and the end of its response if half-closed connections
//! are allowed, which health probes need. An idle watch or a waiting lock would then outlive its client. So during
//! such a call this wrapper reads ahead each time `hyper` flushes, which it does whenever its task is woken.
//!
//! Invariant: bytes that are read ahead reach `hyper` unchanged and in order.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// How much of pipelined requests is read ahead. Behind more, a closed connection is noticed only by the next write.
const AHEAD_BYTES_MAX: usize = 64 * 1024;
const READ_BYTES: usize = 1024;

/// A request extension: the number of calls on its connection that need their client to be present.
#[derive(Debug, Clone, Default)]
pub(crate) struct Presence(Arc<AtomicUsize>);

/// While this exists, the connection fails as soon as the client closes its side.
#[derive(Debug)]
pub(crate) struct Required(Presence);

impl Presence {
    pub(crate) fn require(self) -> Required {
        self.0.fetch_add(1, Ordering::Relaxed);
        Required(self)
    }

    fn is_required(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }
}

impl Drop for Required {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A client's connection.
#[derive(Debug)]
pub(crate) struct Monitored<S> {
    stream: S,
    presence: Presence,
    ahead: BytesMut,
}

impl<S> Monitored<S> {
    pub(crate) fn new(stream: S, presence: Presence) -> Self {
        Self { stream, presence, ahead: BytesMut::new() }
    }
}

impl<S: AsyncRead + Unpin> Monitored<S> {
    /// Fails if the client has closed its side. Otherwise the task is woken when it does.
    fn check_presence(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let mut buffer = [0; READ_BYTES];
        while self.ahead.len() < AHEAD_BYTES_MAX {
            let mut buffer = ReadBuf::new(&mut buffer);
            if Pin::new(&mut self.stream).poll_read(context, &mut buffer)?.is_pending() {
                break;
            }
            if buffer.filled().is_empty() {
                return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the client left during a call"));
            }
            self.ahead.extend_from_slice(buffer.filled());
            // `hyper` may be waiting for these bytes, and the socket will not report them again.
            context.waker().wake_by_ref();
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Monitored<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.ahead.is_empty() {
            return Pin::new(&mut this.stream).poll_read(context, buffer);
        }
        let length = this.ahead.len().min(buffer.remaining());
        buffer.put_slice(&this.ahead[..length]);
        this.ahead.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Monitored<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(Pin::new(&mut this.stream).poll_flush(context))?;
        Poll::Ready(if this.presence.is_required() { this.check_presence(context) } else { Ok(()) })
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn a_closed_connection_fails_only_while_its_client_is_required() {
        let (near, mut far) = tokio::io::duplex(1 << 16);
        let presence = Presence::default();
        let mut near = Monitored::new(near, presence.clone());
        let sent: Vec<u8> = (0..3 * READ_BYTES).map(|index| (index % 251) as u8).collect();
        far.write_all(&sent).await.expect("written");
        let required = presence.require();
        near.flush().await.expect("the client is present");
        far.shutdown().await.expect("closed");
        assert_eq!(near.flush().await.map_err(|error| error.kind()), Err(io::ErrorKind::ConnectionAborted));
        drop(required);
        near.flush().await.expect("a half-closed connection is allowed");
        let mut received = Vec::new();
        near.read_to_end(&mut received).await.expect("read");
        assert!(received == sent);
    }
}
