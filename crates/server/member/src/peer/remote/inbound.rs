//! Serves inbound call connections on a client thread, with one task for each stream.
//!
//! Invariant: at shutdown, the streams that are open get [`DRAIN_TIMEOUT`] to finish.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base::NodeId;
use futures_util::TryFutureExt as _;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use super::budget::Budget;
use super::handover::{Accepted, Detached};
use super::holder_stream::{self, Handler};
use super::method_stream::{self, Methods};
use super::stream::{
    self, CALL_WINDOW_BYTES, DRAIN_TIMEOUT, FRAME_BYTES_MAX, HEADER_BYTES_MAX, SMALL_FRAME_BUDGET_BYTES, STREAMS_MAX,
    WINDOWS_PER_CONNECTION,
};
use crate::peer::call::Incoming;
use crate::shared::member_list::MemberList;

/// Serves inbound call connections. Its clones share the limits.
#[derive(Clone)]
pub struct Listener {
    ping_timeout: Duration,
    pub(super) budget: Budget,
    pub(super) methods: Arc<Methods>,
}

impl Listener {
    /// A connection is closed if its member leaves a ping unanswered for `ping_timeout`.
    pub fn new(ping_timeout: Duration, member_list: Arc<MemberList>, incoming_calls: mpsc::Sender<Incoming>) -> Self {
        Self { ping_timeout, budget: Budget::default(), methods: Arc::new(Methods::new(member_list, incoming_calls)) }
    }

    /// Serves the connections of one client thread until `stop` changes; then lets their calls finish.
    pub async fn serve<H: Handler>(
        self,
        mut accepted: mpsc::UnboundedReceiver<Accepted>,
        handler: Arc<H>,
        stop: watch::Receiver<bool>,
    ) {
        let (tasks, mut stopping) = (TaskTracker::new(), stop.clone());
        loop {
            let Accepted { from, socket, permit } = tokio::select! {
                Some(next) = accepted.recv() => next,
                _ = stopping.changed() => break,
            };
            let serving = self.clone().serve_connection(from, socket, Arc::clone(&handler), stop.clone());
            tasks.spawn(async move {
                let ended = serving.await;
                debug!(id = %format_args!("{:x}", from.0), ?ended, "inbound call connection ended");
                drop(permit);
            });
        }
        drop(accepted);
        tasks.close();
        if timeout(DRAIN_TIMEOUT, tasks.wait()).await.is_err() {
            warn!(open = tasks.len(), "closing call connections that are still open at shutdown");
        }
    }

    async fn serve_connection<H: Handler>(
        self,
        from: NodeId,
        socket: Detached,
        handler: Arc<H>,
        mut stop: watch::Receiver<bool>,
    ) -> Result<(), String> {
        let handshake = h2::server::Builder::new()
            .initial_window_size(CALL_WINDOW_BYTES)
            .initial_connection_window_size(WINDOWS_PER_CONNECTION * CALL_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_header_list_size(HEADER_BYTES_MAX)
            .data_frame_budget(SMALL_FRAME_BUDGET_BYTES)
            .max_concurrent_streams((STREAMS_MAX + method_stream::CALLS_MAX) as u32)
            // Many clients of the caller may cancel at once, which must not fail the calls of the others.
            .max_pending_accept_reset_streams(STREAMS_MAX)
            .max_local_error_reset_streams(None)
            .handshake(socket.attach().map_err(|error| error.to_string())?);
        let handshake = timeout(self.ping_timeout, handshake).await.map_err(|_| "no HTTP/2 preface")?;
        let mut connection = handshake.map_err(|error| error.to_string())?;
        let mut unresponsive = pin!(stream::until_unresponsive(connection.ping_pong(), self.ping_timeout));
        let mut is_stopping = false;
        loop {
            tokio::select! {
                biased;
                _ = stop.changed(), if !is_stopping => {
                    is_stopping = true;
                    connection.graceful_shutdown();
                }
                next = connection.accept() => {
                    let Some(next) = next else { return Ok(()) };
                    let (request, respond) = next.map_err(|error| error.to_string())?;
                    let log = move |error: h2::Error| {
                        debug!(id = %format_args!("{:x}", from.0), %error, "cannot reply to remote calls");
                    };
                    if request.uri().path() == method_stream::PATH {
                        let serving = Arc::clone(&self.methods).serve(from, request.into_body(), respond);
                        tokio::spawn(serving.unwrap_or_else(log));
                    } else {
                        let (handler, budget) = (Arc::clone(&handler), self.budget.clone());
                        let serving = holder_stream::serve(from, request.into_body(), respond, handler, budget);
                        tokio::spawn(serving.unwrap_or_else(log));
                    }
                }
                () = &mut unresponsive => return Err("the peer is unresponsive".to_owned()),
            }
        }
    }
}
