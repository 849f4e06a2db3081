//! Ports for health and metrics alone, for clients that must not reach the data.
//!
//! Orchestrators kill a member whose probe gets no answer, so these ports take connections of their own: clients that
//! use up the client port's do not shut them out.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tracing::{debug, warn};

use crate::client_port::connection;
use crate::http::Endpoints;
use crate::shared::port::{Port, PortProtocol};

/// Connections at a time, per port; more wait until one ends.
const CONNECTIONS_MAX: usize = 256;
/// A connection must send its next request within this time.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait when the system has no socket left.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The protocols of the health and metrics ports.
const PROBES: PortProtocol =
    PortProtocol { who: "health and metrics", protocols: &[b"http/1.1"], ..connection::CLIENTS };

/// Accepts and serves until `stop` changes.
pub(crate) async fn serve(
    endpoints: Arc<Endpoints>,
    listener: TcpListener,
    port: Arc<Port>,
    mut stop: watch::Receiver<bool>,
) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let accept = async || {
        let place = Arc::clone(&places).acquire_owned().await.expect("nobody closes it");
        listener.accept().await.map(|accepted| (accepted, place))
    };
    loop {
        let accepted = tokio::select! {
            accepted = accept() => accepted,
            _ = stop.changed() => return,
        };
        match accepted {
            Ok(((stream, address), place)) => {
                let (endpoints, port) = (Arc::clone(&endpoints), Arc::clone(&port));
                tokio::spawn(async move {
                    converse(endpoints, stream, address, &port).await;
                    drop(place);
                });
            }
            Err(error) => {
                warn!(%error, "cannot accept connections for health and metrics");
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    }
}

async fn converse(endpoints: Arc<Endpoints>, stream: TcpStream, address: SocketAddr, port: &Port) {
    let Some(stream) = port.greet(stream, address, HEADER_TIMEOUT, &PROBES).await else { return };
    let service = service_fn(move |request: Request<Incoming>| {
        let endpoints = Arc::clone(&endpoints);
        async move { Ok::<_, Infallible>(endpoints.serve(&request).await) }
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).await {
        debug!(%address, %error, "connection for health and metrics ended");
    }
}
