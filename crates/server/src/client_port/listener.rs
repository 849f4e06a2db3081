//! The client port: one single-threaded runtime per client thread, all accepting on the same socket.
//!
//! A connection stays on the thread that accepted it, so nothing on the hot path crosses threads but the hand-over to
//! the node. gRPC (HTTP/2) and plain HTTP/1 share the port.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base::limits;
use http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tracing::{debug, warn};

use crate::access::caller::{CertificateName, Origin};
use crate::client_port::connection;
use crate::client_port::dispatch::Services;
use crate::config::Listen;
use crate::shared::port::Port;

/// How long open requests may take to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Binds an address and listens. Without SO_REUSEPORT, so that a second server on the same port fails to start.
pub(crate) fn bind(address: SocketAddr) -> std::io::Result<std::net::TcpListener> {
    let socket = socket2::Socket::new(socket2::Domain::for_address(address), socket2::Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    if address.is_ipv6() {
        // "::" must not take the IPv4 address away from another listener.
        socket.set_only_v6(true)?;
    }
    socket.bind(&address.into())?;
    // All clients may reconnect at once; the kernel caps the backlog at its own limit.
    socket.listen(limits::CONNECTIONS_MAX as i32)?;
    Ok(socket.into())
}

/// Replaces port 0 in `urls` with the ports that the operating system assigned.
pub(crate) fn with_ports(urls: &[String], configured: &[Listen], bound: &[SocketAddr]) -> Vec<String> {
    let mut picked = configured
        .iter()
        .zip(bound)
        .filter(|(configured, _)| configured.address.port() == 0)
        .map(|(_, bound)| bound.port());
    let last = picked.clone().next_back();
    let with_port = |url: &String| match (url.strip_suffix(":0"), last) {
        (Some(host), Some(last)) => format!("{host}:{}", picked.next().unwrap_or(last)),
        _ => url.clone(),
    };
    urls.iter().map(with_port).collect()
}

/// Accepts and serves until `stop` changes; then lets open requests finish.
pub(crate) async fn serve(
    services: Arc<Services>,
    listener: TcpListener,
    port: Arc<Port>,
    connections: Arc<Semaphore>,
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
                let metrics = &services.metrics;
                // Without a free permit the connection is closed at once, so that the client can try another member.
                let Ok(permit) = Arc::clone(&connections).try_acquire_owned() else {
                    metrics.client_connections_refused.add(1);
                    if !std::mem::replace(&mut is_full, true) {
                        warn!(%address, "too many client connections: new connections are refused until one is closed");
                    }
                    continue;
                };
                is_full = false;
                metrics.client_connections.add(1);
                let services = Arc::clone(&services);
                let (port, stop) = (Arc::clone(&port), stop.clone());
                tasks.spawn(async move {
                    connection(services, stream, address, &port, streams_max, stop).await;
                    drop(permit);
                });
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
    services: Arc<Services>,
    stream: TcpStream,
    address: SocketAddr,
    port: &Port,
    streams_max: u32,
    mut stop: watch::Receiver<bool>,
) {
    if let Err(error) = stream.set_nodelay(true) {
        debug!(%address, %error, "client connection is already closed");
        return;
    }
    let greeting = port.greet(stream, address, connection::HEADER_TIMEOUT, &connection::CLIENTS);
    let Some(stream) = greeting.await else { return };
    let certificate = stream.shown().map(|shown| CertificateName(shown.common_name.into()));
    if let Some(CertificateName(name)) = &certificate {
        debug!(%address, ?name, "a client with a certificate has connected");
    }
    let builder = connection::builder(streams_max, services.client_ping);
    let certificate = certificate.filter(|_| services.access.certificates_name_users);
    let connected = services.clients.connected(address);
    let service = service_fn(|mut request: Request<Incoming>| {
        if services.access.is_on() {
            let call = request.uri().path().into();
            request.extensions_mut().insert(Origin { address, call });
            if let Some(certificate) = &certificate {
                request.extensions_mut().insert(certificate.clone());
            }
        }
        Arc::clone(&services).respond(&connected.connection, request)
    });
    let serving = builder.serve_connection(TokioIo::new(connection::io(stream)), service);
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

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use crate::config::{Listen, TlsMode};

    #[test]
    fn clients_are_told_the_port_that_the_system_picked() {
        let address = |text: &str| text.parse::<SocketAddr>().expect("an address");
        let configured = ["127.0.0.1:2379", "127.0.0.1:0"];
        let configured = configured.map(|text| Listen { address: address(text), tls_mode: TlsMode::Plain });
        let bound = [address("127.0.0.1:2379"), address("127.0.0.1:40001")];
        let urls = ["http://127.0.0.1:0", "http://one.example:2379", "http://one.example:0"].map(String::from);
        let expected = ["http://127.0.0.1:40001", "http://one.example:2379", "http://one.example:40001"];
        assert_eq!(super::with_ports(&urls, &configured, &bound), expected);
        assert_eq!(
            super::with_ports(&urls, &configured[..1], &bound[..1]),
            urls,
            "the port belongs to a proxy in front of this server"
        );
    }
}
