//! Ports that serve only health and metrics, for clients that must not reach the data.
//!
//! Orchestrators kill a member whose probe gets no response, so these ports have their own connection limit: clients
//! that exhaust the client port's limit do not block probes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use member::shared::listening::Acceptor;
use member::shared::port::{Port, PortProtocol};
use tls::Stream;
use tokio::sync::{Semaphore, watch};
use tracing::{debug, warn};

use crate::client_port::connection;
use crate::http::HttpEndpoints;

/// The maximum number of concurrent connections per port; further ones wait until one is closed.
pub(super) const CONNECTIONS_MAX: usize = 256;
/// A connection must send its next request within this time.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait after `accept` fails, for example for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The protocols of the health and metrics ports.
const PROBES: PortProtocol =
    PortProtocol { who: "health and metrics", protocols: &[b"http/1.1"], ..connection::CLIENTS };

/// Accepts and serves until `stop` changes.
pub async fn serve(
    endpoints: Arc<impl HttpEndpoints>,
    listener: Acceptor,
    port: Arc<Port>,
    mut stop: watch::Receiver<bool>,
) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let accept = async || {
        let permit = Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
        listener.accept().await.map(|accepted| (accepted, permit))
    };
    loop {
        let accepted = tokio::select! {
            accepted = accept() => accepted,
            _ = stop.changed() => return,
        };
        match accepted {
            Ok(((stream, address), permit)) => {
                let (endpoints, port) = (Arc::clone(&endpoints), Arc::clone(&port));
                tokio::spawn(async move {
                    serve_connection(endpoints, stream, address, &port).await;
                    drop(permit);
                });
            }
            Err(error) => {
                warn!(%error, "cannot accept connections for health and metrics");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

async fn serve_connection(endpoints: Arc<impl HttpEndpoints>, stream: Stream, address: SocketAddr, port: &Port) {
    let Some(stream) = port.greet(stream, address, HEADER_TIMEOUT, &PROBES).await else { return };
    let service = service_fn(move |request: Request<Incoming>| {
        let endpoints = Arc::clone(&endpoints);
        async move { Ok::<_, !>(endpoints.serve(&request.map(drop)).await) }
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).await {
        debug!(%address, %error, "connection for health and metrics ended");
    }
}
