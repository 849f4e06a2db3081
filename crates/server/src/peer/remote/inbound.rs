//! Receives remote calls on a client thread, and passes each to a [`Handler`] in a task of its own.
//!
//! Invariant: the bytes of calls in progress and of unsent replies count against one budget per member. While it is
//! exhausted, new calls are refused before they are executed.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base::NodeId;
use base::limits::ANSWERS_BYTES_MAX;
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use node::remote::{CALL_BYTES_MAX, Call, HolderError, Reply};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use super::handover::{Accepted, Detached};
use super::stream::{
    self, BodyError, CONNECTION_WINDOW_BYTES, DRAIN_TIMEOUT, FRAME_BYTES_MAX, HEADER_BYTES_MAX,
    SMALL_FRAME_BUDGET_BYTES, STREAM_WINDOW_BYTES, STREAMS_MAX,
};

/// Executes remote calls.
pub(crate) trait Handler: Send + Sync + 'static {
    /// Executes a call of member `from`. The future is dropped if the caller cancels the call.
    fn handle(&self, from: NodeId, call: Call) -> impl Future<Output = Reply> + Send;
}

/// Serves inbound call connections. Its clones share the budget.
#[derive(Clone)]
pub(crate) struct Listener {
    ping_timeout: Duration,
    used_bytes: Arc<AtomicUsize>,
}

impl Listener {
    /// A connection is closed if its member leaves a ping unanswered for `ping_timeout`.
    pub(crate) fn new(ping_timeout: Duration) -> Self {
        Self { ping_timeout, used_bytes: Arc::default() }
    }

    /// Serves the connections of one client thread until `stop` changes; then lets their calls finish.
    pub(crate) async fn serve<H: Handler>(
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
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_header_list_size(HEADER_BYTES_MAX)
            .data_frame_budget(SMALL_FRAME_BUDGET_BYTES)
            .max_concurrent_streams(STREAMS_MAX as u32)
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
                    let charge = Charge { used_bytes: Arc::clone(&self.used_bytes), bytes: 0 };
                    tokio::spawn(serve_call(from, request.into_body(), respond, Arc::clone(&handler), charge));
                }
                () = &mut unresponsive => return Err("the peer is unresponsive".to_owned()),
            }
        }
    }
}

async fn serve_call<H: Handler>(
    from: NodeId,
    mut body: RecvStream,
    mut respond: SendResponse<Bytes>,
    handler: Arc<H>,
    mut charge: Charge,
) {
    let refusal = |error| Reply { leaders: Vec::new(), result: Err(error) };
    let received = stream::receive(&mut body, CALL_BYTES_MAX, |bytes| charge.add(bytes)).await;
    let reply = match received.map(Call::decode) {
        Ok(Ok(call)) => tokio::select! {
            biased;
            _ = poll_fn(|context| respond.poll_reset(context)) => return,
            reply = handler.handle(from, call) => reply,
        },
        Ok(Err(error)) => refusal(HolderError::Invalid(format!("sinew: invalid remote call: {error}"))),
        Err(BodyError::Broken) => return,
        Err(BodyError::TooLarge) => refusal(HolderError::Invalid("etcdserver: request is too large".to_owned())),
        Err(BodyError::Refused) => refusal(HolderError::Overloaded),
        Err(BodyError::Checksum) => {
            warn!(id = %format_args!("{:x}", from.0), "peer sent a call with a wrong checksum");
            refusal(HolderError::Unavailable("sinew: the request was damaged between two members".to_owned()))
        }
    };
    let mut encoded = Vec::with_capacity(reply.result.as_ref().map_or(0, Bytes::len) + 32 * (1 + reply.leaders.len()));
    reply.encode(&mut encoded);
    // The call has been executed, so its reply is sent even if it exceeds the budget.
    charge.add(encoded.len());
    let encoded = Bytes::from_owner(Unsent { bytes: stream::seal(encoded, respond.stream_id()), _charge: charge });
    let sent = respond.send_response(http::Response::new(()), false).and_then(|mut body| body.send_data(encoded, true));
    if let Err(error) = sent {
        debug!(id = %format_args!("{:x}", from.0), %error, "cannot send the reply to a remote call");
    }
}

/// The share of one call in the budget, until this is dropped.
struct Charge {
    used_bytes: Arc<AtomicUsize>,
    bytes: usize,
}

impl Charge {
    /// Adds to the share, and returns whether the budget covers it.
    fn add(&mut self, bytes: usize) -> bool {
        self.bytes += bytes;
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes <= ANSWERS_BYTES_MAX
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A reply, which counts against the budget for as long as the connection holds it.
struct Unsent {
    bytes: Vec<u8>,
    _charge: Charge,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
