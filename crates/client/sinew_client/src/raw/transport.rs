//! The client's transport: HTTP/2 settings, and the connection below them.

use std::error::Error;
use std::fmt;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::{HeaderMap, HeaderValue, Uri};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tls::dial::{Origin, Reached, UnknownServer, Verification};
use tls::{Refreshed, Socket, Stream, Tls, UnixUrl};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tonic::codegen::Service;
use tonic::transport::Endpoint;

/// An unacknowledged ping closes the connection, so that a watch does not wait forever for a failed member.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(6);
/// The flow-control window of one stream, in bytes.
const STREAM_WINDOW: u32 = 2 * 1024 * 1024;
/// The flow-control window of the connection. `h2` closes a connection that has too many unread small frames, which
/// accumulate while a watch runs a command for each event. Each frame is charged its shortfall from
/// [`SMALL_FRAME_BYTES`], and the total may reach half of this window. The window is large enough that the stream
/// window of a watch fills up first.
const CONNECTION_WINDOW: u32 = 24 * 1024 * 1024;
const SMALL_FRAME_BYTES: u32 = 256;
/// The size of an event with a one-byte key and no value.
const EVENT_BYTES_MIN: u32 = 44;
const _: () = assert!(STREAM_WINDOW / EVENT_BYTES_MIN * (SMALL_FRAME_BYTES - EVENT_BYTES_MIN) <= CONNECTION_WINDOW / 2);

/// Applies the keep-alive and window settings.
pub(crate) fn tuned(endpoint: Endpoint) -> Endpoint {
    endpoint
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
}

/// Leaves a member that has been silent for `failover`, also while no call is open.
pub(crate) fn with_fast_pings(endpoint: Endpoint, failover: Duration) -> Endpoint {
    endpoint
        .http2_keep_alive_interval(failover / 3)
        .keep_alive_timeout(failover - failover / 3)
        .keep_alive_while_idle(true)
}

/// The address of an endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    /// `host:port`.
    Tcp(String),
    /// A Unix socket.
    Unix(UnixUrl),
}

impl Address {
    /// The authority in the URL of requests.
    pub fn authority(&self) -> &str {
        match self {
            Self::Tcp(authority) => authority,
            Self::Unix(_) => "localhost",
        }
    }

    /// The name for which the server's certificate must be valid.
    fn host(&self) -> &str {
        match self {
            Self::Tcp(authority) => authority.rsplit_once(':').map_or(authority, |(host, _)| host),
            Self::Unix(url) => url.host(),
        }
    }

    /// Describes a timeout that has included [`dial`], and names a slow or failed lookup.
    pub fn describe_timeout(&self, limit: Duration) -> String {
        tls::dial::describe_timeout(self.authority(), limit)
    }

    /// Makes the next connection prefer another address of the name, because the server at the last one has failed.
    pub fn rotate(&self) {
        tls::dial::rotate(self.authority());
    }

    /// Decides from the `headers` of its first health check whether a connection may be used.
    ///
    /// # Errors
    /// A remembered address has not led to the cluster that the name had before.
    pub fn check_history(&self, origin: Origin, headers: &HeaderMap) -> Result<(), UnknownServer> {
        let reported = headers.get(api::HISTORY_METADATA).map(HeaderValue::as_bytes);
        tls::dial::check_history(self.authority(), origin, reported)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(authority) => out.write_str(authority),
            Self::Unix(url) => url.fmt(out),
        }
    }
}

/// Connects to `address`, optionally with TLS, offering `protocol` through ALPN. Certificates are reloaded if their
/// files have changed, because a command may run for longer than they are valid.
///
/// # Errors
/// The connection or the TLS handshake failed. The message is suitable for the user.
pub async fn dial(address: &Address, tls: Option<&Tls>, protocol: &[u8]) -> io::Result<Socket> {
    dial_observed(address, tls, protocol, Verification::None, |_| Ok(())).await
}

/// Like [`dial`], and passes the IP address that has accepted to `on_accepted`, before the TLS handshake.
///
/// # Errors
/// Also those of `on_accepted`.
pub async fn dial_observed(
    address: &Address,
    tls: Option<&Tls>,
    protocol: &[u8],
    verification: Verification,
    on_accepted: impl FnOnce(Reached) -> io::Result<()>,
) -> io::Result<Socket> {
    let stream = match address {
        Address::Tcp(authority) => {
            let (stream, accepted) = tls::dial::connect(authority, verification).await.map_err(io::Error::other)?;
            on_accepted(accepted)?;
            limit_unsent_bytes(stream)
        }
        Address::Unix(url) => UnixStream::connect(url.path()).await?.into(),
    };
    secure(stream, address.host(), tls, protocol).await
}

async fn secure(stream: Stream, host: &str, tls: Option<&Tls>, protocol: &[u8]) -> io::Result<Socket> {
    stream.set_nodelay()?;
    let Some(tls) = tls else { return Ok(Socket::Plain(stream)) };
    if let Refreshed::Failed(reason) = tls.refresh() {
        writeln!(io::stderr(), "cannot reload the certificates, using the previous ones: {reason}")?;
    }
    tls.connect(stream, host, &[protocol]).await.map_err(|reason| io::Error::other(HandshakeError(reason)))
}

/// Lets a ping overtake most of a large request. The kernel would otherwise queue megabytes ahead of it, and on a slow
/// link it would time out. The bytes in flight are not limited.
fn limit_unsent_bytes(stream: TcpStream) -> Stream {
    #[cfg(target_os = "linux")]
    {
        const UNSENT_BYTES_MAX: u32 = 32 * 1024;
        if let Err(error) = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX) {
            tracing::debug!(%error, "cannot limit the unsent bytes of a connection");
        }
    }
    stream.into()
}

/// The server accepted the connection, but the TLS handshake failed.
#[derive(Debug)]
struct HandshakeError(String);

impl fmt::Display for HandshakeError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl Error for HandshakeError {}

/// Whether `error` was caused by a failed handshake in [`dial`].
pub(crate) fn is_handshake_error(error: &(dyn Error + 'static)) -> bool {
    // The `source` of an I/O error skips the error that it wraps.
    let causes = std::iter::successors(Some(error), |&cause| cause.source());
    causes.filter_map(|cause| cause.downcast_ref::<io::Error>()?.get_ref()).any(|inner| inner.is::<HandshakeError>())
}

/// The TLS error with which a server rejected an established connection. With TLS 1.3 a client learns only after the
/// handshake that its certificate was rejected, and the layers above discard the reason.
#[derive(Debug, Clone, Default)]
pub struct TlsRejection(Arc<Mutex<Option<String>>>);

impl TlsRejection {
    /// Takes the error, so that it is reported once.
    pub(crate) fn take(&self) -> Option<String> {
        self.0.lock().take()
    }
}

/// A socket that records a TLS error if it precedes all data, in which case the server has processed no request.
#[derive(Debug)]
pub struct TrackedSocket {
    socket: Socket,
    has_received: bool,
    rejection: TlsRejection,
}

impl AsyncRead for TrackedSocket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut this.socket).poll_read(context, buffer));
        match &read {
            Ok(()) => this.has_received |= buffer.filled().len() > before,
            // rustls reports TLS errors, as opposed to network errors, with this kind.
            Err(error) if !this.has_received && error.kind() == io::ErrorKind::InvalidData => {
                *this.rejection.0.lock() = Some(error.to_string());
            }
            Err(_) => {}
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for TrackedSocket {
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

/// The connector of a channel.
#[derive(Debug, Clone)]
pub struct Dialler {
    address: Address,
    tls: Option<Arc<Tls>>,
    rejection: TlsRejection,
    timeout: Duration,
    /// The IP address that has accepted the last connection.
    accepted: Arc<Mutex<Option<Reached>>>,
    /// The only address of the name that it may use.
    pinned: Option<SocketAddr>,
    verification: Verification,
    /// Whether the channel has been passed on, after which its owner checks no further connection.
    is_in_use: Arc<AtomicBool>,
    is_disabled: Arc<AtomicBool>,
}

impl Dialler {
    /// Creates a connector to `address` that uses TLS if `tls` is given. The timeout includes the lookup.
    pub fn new(address: Address, tls: Option<Arc<Tls>>, rejection: TlsRejection, timeout: Duration) -> Self {
        Self {
            address,
            tls,
            rejection,
            timeout,
            accepted: Arc::default(),
            pinned: None,
            verification: Verification::None,
            is_in_use: Arc::default(),
            is_disabled: Arc::default(),
        }
    }

    /// Lets it use remembered addresses. The caller must pass [`Self::check_history`] before it uses the channel.
    pub(crate) fn with_history_check(self) -> Self {
        Self { verification: Verification::HistoryId, ..self }
    }

    /// Restricts it to one address, if that is given. A current lookup must have confirmed it.
    pub(super) fn pinned_to(self, pinned: Option<SocketAddr>) -> Self {
        Self { pinned, ..self }
    }

    /// The IP address of the last connection, unless that has failed.
    pub(super) fn accepted(&self) -> Option<SocketAddr> {
        self.accepted.lock().map(|accepted| accepted.address)
    }

    /// Applies [`Address::check_history`] to the last connection.
    pub(crate) fn check_history(&self, headers: &HeaderMap) -> Result<(), UnknownServer> {
        let accepted = *self.accepted.lock();
        accepted.map_or(Ok(()), |accepted| self.address.check_history(accepted.origin, headers))
    }

    /// From now on, the channel reconnects only to confirmed addresses. At a remembered one its call fails without
    /// being sent, so that its owner opens a new channel, which is checked.
    pub(crate) fn begin_use(&self) {
        self.is_in_use.store(true, Ordering::Relaxed);
    }

    /// Whether the host is a name, and not an IP address or a Unix socket.
    pub(crate) fn has_name(&self) -> bool {
        matches!(&self.address, Address::Tcp(authority) if authority.parse::<SocketAddr>().is_err())
    }

    /// The number of known addresses, if the host is a name.
    pub(crate) fn address_count(&self) -> usize {
        tls::dial::address_count(self.address.authority())
    }

    /// Makes later connections avoid the address that has accepted the last one. Returns false if none has.
    pub(crate) fn demote_accepted(&self) -> bool {
        let Some(accepted) = self.accepted.lock().take() else { return false };
        tls::dial::demote(self.address.authority(), accepted.address);
        true
    }

    /// Keeps the channel from reconnecting by itself, perhaps to a server with other features.
    pub(crate) fn disable(&self) {
        self.is_disabled.store(true, Ordering::Relaxed);
    }

    async fn dial(&self) -> io::Result<Socket> {
        let on_accepted = |reached: Reached| {
            if reached.origin == Origin::Remembered && self.is_in_use.load(Ordering::Relaxed) {
                return Err(connection_lost());
            }
            *self.accepted.lock() = Some(reached);
            Ok(())
        };
        let Some(address) = self.pinned else {
            return dial_observed(&self.address, self.tls.as_deref(), b"h2", self.verification, on_accepted).await;
        };
        let stream = TcpStream::connect(address).await?;
        on_accepted(Reached { address, origin: Origin::Confirmed })?;
        secure(limit_unsent_bytes(stream), self.address.host(), self.tls.as_deref(), b"h2").await
    }
}

impl Service<Uri> for Dialler {
    type Response = TokioIo<TrackedSocket>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let dialler = self.clone();
        Box::pin(async move {
            if dialler.is_disabled.load(Ordering::Relaxed) {
                return Err(connection_lost());
            }
            let timed_out =
                |_| io::Error::new(io::ErrorKind::TimedOut, dialler.address.describe_timeout(dialler.timeout));
            let socket = tokio::time::timeout(dialler.timeout, dialler.dial()).await.map_err(timed_out)??;
            Ok(TokioIo::new(TrackedSocket { socket, has_received: false, rejection: dialler.rejection }))
        })
    }
}

fn connection_lost() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the connection was lost")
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

    /// Signals when the server has sent the last frame.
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
        let server = start(move |_, _| match watched.lock().take() {
            Some(pieces) => Reply::Pieces(pieces, "0", ""),
            None => Reply::Message(Vec::new()),
        });
        let address = format!("http://{}", server.await);
        let channel = tuned(Endpoint::from_shared(address).expect("an address")).connect().await.expect("a connection");
        let mut watches = WatchClient::new(channel.clone());
        let mut events = watches.watch(tokio_stream::pending()).await.expect("a stream").into_inner();
        all_sent.await.expect("sent");
        // This response arrives after all the events, none of which has been read.
        KvClient::new(channel).range(RangeRequest::default()).await.expect("the connection stays open");
        for number in 0..count {
            let event = events.message().await;
            assert!(event.is_ok_and(|event| event.is_some()), "event {number}");
        }
    }
}
