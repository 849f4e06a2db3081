//! The client port: one single-threaded runtime per client thread, all accepting on the same socket.
//!
//! A connection stays on the thread that accepted it, so nothing on the hot path crosses threads but the hand-over to
//! the node. gRPC (HTTP/2) and plain HTTP/1 share the port.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::{Request, Version};
use http_body_util::{BodyExt as _, Either};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use member::access::caller::CertificateName;
use member::config::{Address, Listen};
use member::shared::clients::{Connected, Connection};
use member::shared::listening::Acceptor;
use tls::{Socket, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tracing::{debug, warn};

use crate::client_port::admission::{Admission, Sender, Verdict};
use crate::client_port::body::RequestBody;
use crate::client_port::connection_limit::Permits;
use crate::client_port::ping_timer::PingTimer;
use crate::client_port::service::{Responding, Service};
use crate::client_port::{connection, console_calls, json_calls, large_response};
use crate::{console, gateway};

/// How long open requests may take to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a refusal waits for the rest of its request.
const REFUSED_BODY_TIMEOUT: Duration = Duration::from_secs(1);

/// Replaces port 0 in `urls` with the ports that the operating system assigned.
pub fn with_ports(urls: &[String], configured: &[Listen], bound: &[Address]) -> Vec<String> {
    let mut picked = configured.iter().zip(bound).filter_map(|(configured, bound)| match bound {
        Address::Tcp(bound) => configured.address.has_any_port().then_some(bound.port()),
        Address::Unix(_) => None,
    });
    let last = picked.clone().next_back();
    // In the URL of a Unix socket, `:0` is part of the file name.
    let with_port = |url: &String| match (url.strip_suffix(":0"), last) {
        (Some(host), Some(last)) if url.starts_with("http") => format!("{host}:{}", picked.next().unwrap_or(last)),
        _ => url.clone(),
    };
    urls.iter().map(with_port).collect()
}

/// Accepts and serves until `stop` changes; then lets open requests finish.
///
/// The future is boxed, because every crate that polls an `async fn` compiles it again, with all that it awaits.
pub fn serve(
    services: Arc<dyn Service>,
    listener: Acceptor,
    admission: Arc<Admission>,
    connections: Permits,
    streams_max: u32,
    stop: watch::Receiver<bool>,
) -> BoxFuture<'static, ()> {
    accept(services, listener, admission, connections, streams_max, stop).boxed()
}

async fn accept(
    services: Arc<dyn Service>,
    listener: Acceptor,
    admission: Arc<Admission>,
    connections: Permits,
    streams_max: u32,
    mut stop: watch::Receiver<bool>,
) {
    let tasks = tokio_util::task::TaskTracker::new();
    // The warning is logged once until a permit is available again, not once per refused client.
    let mut is_full = false;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = stop.changed() => break,
        };
        match accepted {
            Ok((stream, address)) => {
                let metrics = &services.common().metrics;
                // Without a free permit the connection is closed at once, so that the client can try another member.
                let Some(permit) = connections.try_acquire(admission.role) else {
                    metrics.client_connections_refused.add(1);
                    if !std::mem::replace(&mut is_full, true) {
                        warn!(%address, "too many client connections: new connections are refused until one is closed");
                    }
                    continue;
                };
                is_full = false;
                metrics.client_connections.add(1);
                let services = Arc::clone(&services);
                let (admission, stop) = (Arc::clone(&admission), stop.clone());
                tasks.spawn(connection(services, stream, address, permit, admission, streams_max, stop));
            }
            Err(error) => {
                // The process may be out of file descriptors, for example. Keep the listener: the next attempt may
                // succeed.
                warn!(%error, "cannot accept client connections");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
    drop(listener);
    tasks.close();
    if tokio::time::timeout(DRAIN_TIMEOUT, tasks.wait()).await.is_err() {
        warn!(open = tasks.len(), "closing connections that are still open at shutdown");
    }
}

async fn connection(
    services: Arc<dyn Service>,
    stream: Stream,
    address: SocketAddr,
    permit: OwnedSemaphorePermit,
    admission: Arc<Admission>,
    streams_max: u32,
    mut stop: watch::Receiver<bool>,
) {
    if let Err(error) = stream.set_nodelay() {
        debug!(%address, %error, "client connection is already closed");
        return;
    }
    let is_local = is_local(&stream, address);
    let greeting = admission.port.greet(stream, address, connection::HEADER_TIMEOUT, &connection::CLIENTS);
    let Some(stream) = greeting.await else { return };
    let certificate = stream.shown().map(|shown| CertificateName(shown.common_name.into()));
    if let Some(CertificateName(name)) = &certificate {
        debug!(%address, ?name, "a client with a certificate has connected");
    }
    super::planted::maybe_leak();
    let ping_timer = PingTimer::default();
    let builder = connection::builder(streams_max, services.common().client_ping, ping_timer.clone());
    let connected = services.common().clients.connected(address);
    let connection = Arc::clone(&connected.connection);
    let sender = Sender { address, uses_tls: matches!(stream, Socket::Secure(_)), is_local };
    let (io, presence) = connection::io(stream);
    let service = service_fn(|mut request: Request<Incoming>| {
        services.identify(&mut request, address, certificate.as_ref());
        ping_timer.on_call(request.uri().path());
        if request.version() < Version::HTTP_2 {
            request.extensions_mut().insert(presence.clone());
        }
        let admitted = match admission.check(&request, sender, services.awaits_authentication()) {
            Verdict::Serve(cors) => Ok((cors, respond(Arc::clone(&services), &connection, request))),
            Verdict::Respond(response) => Err(Box::pin(after_body(request.into_body(), *response))),
        };
        async move {
            let (cors, responding) = match admitted {
                Ok(admitted) => admitted,
                Err(responding) => return Ok::<_, !>(responding.await.map(Either::Right)),
            };
            let Ok(mut response) = responding.await;
            cors.add_to(response.headers_mut());
            Ok(large_response::maybe_guard(response).map(Either::Left))
        }
    });
    let io = Registered { io, _permit: permit, _connected: connected };
    let serving = builder.serve_connection_with_upgrades(TokioIo::new(io), service);
    tokio::pin!(serving);
    let ended = tokio::select! {
        ended = &mut serving => ended,
        _ = stop.changed() => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = ended {
        debug!(%address, %error, "client connection ended");
    }
}

/// Whether the client at `address` has connected to its own IP address, or to a Unix socket. Other loopback addresses
/// do not count, because a sidecar proxy forwards remote clients from those.
fn is_local(stream: &Stream, address: SocketAddr) -> bool {
    match stream {
        Stream::Tcp(stream) => {
            stream.local_addr().is_ok_and(|own| own.ip().to_canonical() == address.ip().to_canonical())
        }
        Stream::Unix(_) => true,
    }
}

/// Serves a request that was admitted.
fn respond(service: Arc<dyn Service>, connection: &Arc<Connection>, request: Request<Incoming>) -> Responding {
    if gateway::is_path(request.uri().path()) {
        json_calls::respond(service, Arc::clone(connection), request).boxed()
    } else if console::is_path(request.uri().path()) {
        console_calls::respond(service, Arc::clone(connection), request).boxed()
    } else {
        service.call(connection, request.map(RequestBody::Direct))
    }
}

/// Discards the body of a request, and then returns `response`. An earlier response resets the HTTP/2 stream or the
/// HTTP/1 connection, and clients such as curl report the reset instead of the response.
async fn after_body<R>(mut body: Incoming, response: R) -> R {
    let discard = async { while let Some(Ok(_)) = body.frame().await {} };
    if tokio::time::timeout(REFUSED_BODY_TIMEOUT, discard).await.is_err() {
        debug!("responding before the end of a refused request");
    }
    response
}

/// A socket that counts as a client connection until it is closed. After an upgrade to WebSocket, that is later than
/// the end of the HTTP connection.
struct Registered<T> {
    io: T,
    _permit: OwnedSemaphorePermit,
    _connected: Connected,
}

impl<T: AsyncRead + Unpin> AsyncRead for Registered<T> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Registered<T> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().io).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().io).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use member::config::{Address, Listen, TlsMode};

    #[test]
    fn advertised_urls_get_the_port_that_the_system_picked() {
        let address = |text: &str| Address::Tcp(text.parse().expect("an address"));
        let configured = ["127.0.0.1:2379", "127.0.0.1:0"];
        let configured = configured.map(|text| Listen { address: address(text), tls_mode: TlsMode::Plain });
        let bound = [address("127.0.0.1:2379"), address("127.0.0.1:40001")];
        let urls =
            ["unix://a:0", "http://127.0.0.1:0", "http://one.example:2379", "http://one.example:0"].map(String::from);
        let expected = ["unix://a:0", "http://127.0.0.1:40001", "http://one.example:2379", "http://one.example:40001"];
        assert_eq!(super::with_ports(&urls, &configured, &bound), expected);
        assert_eq!(
            super::with_ports(&urls, &configured[..1], &bound[..1]),
            urls,
            "the port belongs to a proxy in front of this server"
        );
    }
}
