//! How the verbs speak HTTP/2: what `hyper` and `h2` would otherwise choose for us, and the connection below it.

use std::io::{self, Write as _};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use tls::{Refreshed, Socket, Tls};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tonic::codegen::Service;
use tonic::transport::Endpoint;

/// An unanswered ping ends the connection, for a watch that would otherwise wait for a member that is gone.
const PING: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(6));
/// Bytes a server may send ahead in answer to one call.
const STREAM_WINDOW: u32 = 2 * 1024 * 1024;
/// The same for the whole connection. `h2` closes it when too many small frames wait to be read, as they do while a
/// watch runs a command for each event: each counts as what it lacks to [`SMALL_FRAME_BYTES`], and together they may
/// come to half of this window. So it is large enough for the window of a watch to be full first.
const CONNECTION_WINDOW: u32 = 24 * 1024 * 1024;
const SMALL_FRAME_BYTES: u32 = 256;
/// An event of a key of one letter, without a value.
const EVENT_BYTES_MIN: u32 = 44;
const _: () = assert!(STREAM_WINDOW / EVENT_BYTES_MIN * (SMALL_FRAME_BYTES - EVENT_BYTES_MIN) <= CONNECTION_WINDOW / 2);

/// The endpoint with these settings.
pub(crate) fn tuned(endpoint: Endpoint) -> Endpoint {
    endpoint
        .http2_keep_alive_interval(PING.0)
        .keep_alive_timeout(PING.1)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
}

/// Connects to `host:port`, with TLS or without. Certificates are read again if their files have changed: a command
/// may run for longer than they are valid.
///
/// # Errors
/// What went wrong, in words for the user.
pub async fn dial(address: &str, tls: Option<&Tls>) -> io::Result<Socket> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok(Socket::Plain(stream)) };
    if let Refreshed::Failed(reason) = tls.refresh() {
        writeln!(io::stderr(), "cannot reload the certificates, using the previous ones: {reason}")?;
    }
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    tls.connect(stream, host, &[b"h2"]).await.map_err(io::Error::other)
}

/// Why a server refused a connection after it was made. With TLS 1.3 a client learns only then that its certificate is
/// no good, and the layers above keep nothing of it.
#[derive(Debug, Clone, Default)]
pub struct LastWords(Arc<Mutex<Option<String>>>);

impl LastWords {
    /// Takes them, so that they are told once.
    pub(crate) fn take(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// A connection that keeps the server's last words if they were its first: then it has not acted on anything.
#[derive(Debug)]
pub struct Line {
    socket: Socket,
    is_heard: bool,
    words: LastWords,
}

impl AsyncRead for Line {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut this.socket).poll_read(context, buffer));
        match &read {
            Ok(()) => this.is_heard |= buffer.filled().len() > before,
            // So the library marks what is wrong with TLS, and not with the network.
            Err(error) if !this.is_heard && error.kind() == io::ErrorKind::InvalidData => {
                *this.words.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(error.to_string());
            }
            Err(_) => {}
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for Line {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_shutdown(context)
    }
}

/// Makes the connections of a channel.
#[derive(Debug, Clone, Default)]
pub struct Dialler {
    tls: Option<Arc<Tls>>,
    words: LastWords,
}

impl Dialler {
    /// With TLS, if there is something to speak it with.
    pub fn new(tls: Option<Arc<Tls>>, words: LastWords) -> Self {
        Self { tls, words }
    }
}

impl Service<Uri> for Dialler {
    type Response = TokioIo<Line>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (tls, words) = (self.tls.clone(), self.words.clone());
        Box::pin(async move {
            let address = uri.authority().ok_or_else(|| io::Error::other("an endpoint without an address"))?;
            let socket = dial(address.as_str(), tls.as_deref()).await?;
            Ok(TokioIo::new(Line { socket, is_heard: false, words }))
        })
    }
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::watch_client::WatchClient;
    use api::etcdserverpb::{RangeRequest, ResponseHeader, WatchResponse, kv_client::KvClient};
    use api::mvccpb::{Event, KeyValue};
    use bytes::Bytes;
    use prost::Message as _;
    use tokio::sync::oneshot;

    use super::*;
    use fake_server::{Reply, frame, start};

    /// Says when the last frame has left the server.
    struct Last(Bytes, Option<oneshot::Sender<()>>);

    impl AsRef<[u8]> for Last {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    impl Drop for Last {
        fn drop(&mut self) {
            self.1.take().expect("dropped once").send(()).expect("the test waits");
        }
    }

    #[tokio::test]
    async fn events_may_wait_until_the_window_is_full() {
        let header = ResponseHeader { cluster_id: 1 << 62, member_id: 1 << 62, revision: 1, raft_term: 1 };
        let kv = KeyValue { key: "k".into(), create_revision: 1, mod_revision: 1, version: 1, ..Default::default() };
        let events = vec![Event { kv: Some(kv), ..Default::default() }];
        let event = WatchResponse { header: Some(header), events, ..Default::default() };
        let framed = frame(&event.encode_to_vec());
        assert_eq!(framed.len(), EVENT_BYTES_MIN as usize);
        let count = STREAM_WINDOW as usize / framed.len();
        let (sent, all_sent) = oneshot::channel();
        let mut pieces = vec![framed.clone(); count - 1];
        pieces.push(Bytes::from_owner(Last(framed, Some(sent))));
        let watched = Mutex::new(Some(pieces));
        let server = start(move |_, _| match watched.lock().expect("no panic").take() {
            Some(pieces) => Reply::Pieces(pieces, "0", ""),
            None => Reply::Message(Vec::new()),
        });
        let address = format!("http://{}", server.await);
        let channel = tuned(Endpoint::from_shared(address).expect("an address")).connect().await.expect("a connection");
        let mut watches = WatchClient::new(channel.clone());
        let mut events = watches.watch(tokio_stream::pending()).await.expect("a stream").into_inner();
        all_sent.await.expect("sent");
        // This answer comes after all that was sent before, none of which was read.
        KvClient::new(channel).range(RangeRequest::default()).await.expect("the connection goes on");
        for number in 0..count {
            let event = events.message().await;
            assert!(event.is_ok_and(|event| event.is_some()), "event {number}");
        }
    }
}
