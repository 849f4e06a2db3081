//! Sends calls, on one connection to each member that all client threads share.
//!
//! A stream costs about as much as a small read, so small calls share one. No call waits for others to arrive.
//!
//! Invariant: [`CallFailure::NotSent`] is returned only before the body of the call is queued on a connection. Every
//! later failure is [`CallFailure::Lost`], even if HTTP/2 reports that the stream was not processed. The same
//! boundary separates a call of a method that is not applied from one whose outcome is unknown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::NodeId;
use base::limits::ADMISSION_UNIT_BYTES;
use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use h2::client::{Connection, SendRequest};
use parking_lot::Mutex;
use procedures::remote::{CALL_BYTES_MAX, Call, CallFailure, HolderError, Reply, Service, large_page};
use tls::{Coalesced, Socket};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::task::task_tracker::{TaskTracker, TaskTrackerToken};
use tracing::debug;

use super::caller_stream::{CallerStream, Queue, Queued};
use super::handover::Dial;
use super::stream::{
    self, DRAIN_TIMEOUT, FRAME_BYTES_MAX, HEADER_BYTES_MAX, REPLY_WINDOW_BYTES, STREAMS_MAX, WINDOWS_PER_CONNECTION,
};
use super::{method_stream, record};
use crate::errors::Error;
use crate::peer::call::{self, CONNECT_TIMEOUT};

/// How long calls wait for a new connection before they go to another holder.
const CONNECT_WAIT: Duration = Duration::from_secs(1);
/// The minimum time between a failure and the next attempt to connect.
const REDIAL_BACKOFF: Duration = Duration::from_millis(100);
/// The state of a link without a connection is dropped after this time, since its member may have been removed.
const FAILED_LINK_RETENTION: Duration = Duration::from_secs(600);
/// A call with a larger body has its own stream.
const SHARED_BODY_BYTES_MAX: usize = 4096;

/// The outbound call connections of a member.
pub struct Connections {
    dials: mpsc::Sender<Dial>,
    ping_timeout: Duration,
    call_timeout: Duration,
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
    /// The threads that still serve clients.
    threads: TaskTracker,
}

/// The connection to one member.
pub(super) struct Link {
    state: watch::Sender<State>,
    /// Bounds the calls to the holder that are in flight. A large call takes several permits.
    pub(super) permits: Semaphore,
    method_permits: Semaphore,
    /// The newest stream for small calls.
    shared: Mutex<Option<Queue>>,
}

enum State {
    /// There is no connection since this time, and the member is not known to be unreachable.
    Closed(Instant),
    /// Calls to a holder wait for the connection until this time.
    Connecting(Instant),
    Open(Handle),
    /// The member was unreachable or unresponsive at this time. Calls to a holder do not wait for the next attempt.
    Failed(Instant, String),
}

/// An open connection.
type Handle = Arc<SendRequest<Bytes>>;

impl Connections {
    /// A call fails if its member leaves a ping unanswered for `ping_timeout`. One to a holder fails in any case after
    /// `call_timeout`, unless it is an inspection, whose duration grows with the store.
    pub fn new(dials: mpsc::Sender<Dial>, ping_timeout: Duration, call_timeout: Duration) -> Self {
        Self { dials, ping_timeout, call_timeout, links: Mutex::default(), threads: TaskTracker::new() }
    }

    /// Registers a thread that may make calls for its clients, until it drops the token.
    pub fn register_thread(&self) -> TaskTrackerToken {
        self.threads.token()
    }

    /// Sends a call once, and waits for the reply. Dropping the future cancels the call at the holder, once no
    /// other call of its stream is awaited.
    pub(crate) async fn call(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        // The holder would take its length for damage, after which a call is retried.
        if call.body.len() > CALL_BYTES_MAX {
            return Ok(record::refusal(HolderError::Invalid("etcdserver: request is too large".to_owned())));
        }
        let link = self.link(to);
        let cost = u32::try_from(1 + call.body.len() / ADMISSION_UNIT_BYTES).unwrap_or(u32::MAX);
        let _permit = link.permits.try_acquire_many(cost).map_err(|_| CallFailure::NotSent)?;
        let sender = self.sender(to, &link).await.ok_or(CallFailure::NotSent)?;
        let (caller, result) = oneshot::channel();
        link.send(to, &sender, (call.clone(), caller))?;
        let duration = if call.service == Service::Inspect { Duration::MAX } else { self.call_timeout };
        timeout(duration, result).await.ok().and_then(Result::ok).unwrap_or(Err(CallFailure::Lost))
    }

    /// Sends the call of a gRPC method once, and returns the encoded response.
    pub(crate) fn call_method<'a>(
        &'a self,
        to: NodeId,
        method: &'a str,
        message: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(async move {
            let link = self.link(to);
            let _permit = link.method_permits.try_acquire().map_err(|_| Error::Foreign(call::overloaded()))?;
            let sender = self.handle(to, &link).await.map_err(Error::unavailable)?;
            let response = method_stream::send(&sender, method, &message).map_err(|error| {
                link.close(Arc::as_ptr(&sender), State::Closed(Instant::now()));
                Error::unavailable(format!("sinew: member {:x} accepts no more calls: {error}", to.0))
            })?;
            call::await_response(method_stream::receive(response), timeout).await
        })
    }

    /// Opens the connection to a member, unless it is open.
    pub(crate) fn open(&self, to: NodeId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move { self.handle(to, &self.link(to)).await.map(drop) })
    }

    /// Waits until all threads have stopped serving and no call is in flight, for at most `DRAIN_TIMEOUT`. A thread
    /// does this before it stops, because it may drive a connection or a stream that the calls of other threads use.
    pub async fn drain(&self, thread: TaskTrackerToken) {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        drop(thread);
        self.threads.close();
        drop(timeout_at(deadline, self.threads.wait()).await);
        let links: Vec<_> = self.links.lock().values().cloned().collect();
        for link in links {
            drop(timeout_at(deadline, link.permits.acquire_many(STREAMS_MAX as u32)).await);
        }
    }

    pub(super) fn link(&self, to: NodeId) -> Arc<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(&to) {
            return Arc::clone(link);
        }
        links.retain(|_, link| match *link.state.borrow() {
            State::Closed(since) | State::Failed(since, _) => since.elapsed() < FAILED_LINK_RETENTION,
            State::Connecting(_) | State::Open(_) => true,
        });
        let state = watch::Sender::new(State::Closed(Instant::now()));
        let (permits, method_permits) = (Semaphore::new(STREAMS_MAX), Semaphore::new(method_stream::CALLS_MAX));
        let link = Link { state, permits, method_permits, shared: Mutex::default() };
        Arc::clone(links.entry(to).or_insert(Arc::new(link)))
    }

    /// The handle of an open connection. Starts to connect if there is none.
    async fn sender(&self, to: NodeId, link: &Arc<Link>) -> Option<Handle> {
        if let Some(sender) = link.sender() {
            return Some(sender);
        }
        if let Some(until) = self.maybe_connect(to, link).filter(|until| *until > Instant::now()) {
            let mut state = link.state.subscribe();
            drop(timeout_at(until, state.wait_for(|state| !matches!(state, State::Connecting(_)))).await);
        }
        link.sender()
    }

    /// Like [`Self::sender`], but waits for a new attempt even after a failure: no other member can take the call.
    async fn handle(&self, to: NodeId, link: &Arc<Link>) -> Result<Handle, String> {
        let failed_at = match &*link.state.borrow() {
            State::Open(handle) => return Ok(Arc::clone(handle)),
            State::Failed(at, _) => Some(*at),
            State::Closed(_) | State::Connecting(_) => None,
        };
        if let Some(at) = failed_at {
            sleep_until(at + REDIAL_BACKOFF).await;
        }
        self.maybe_connect(to, link);
        let mut state = link.state.subscribe();
        drop(timeout(CONNECT_TIMEOUT, state.wait_for(|state| !matches!(state, State::Connecting(_)))).await);
        match &*link.state.borrow() {
            State::Open(handle) => Ok(Arc::clone(handle)),
            State::Failed(_, reason) => Err(reason.clone()),
            State::Closed(_) => Err(String::from("closed by the peer")),
            State::Connecting(_) => Err(format!("no connection within {CONNECT_TIMEOUT:?}")),
        }
    }

    /// Starts to connect if that is due. Returns until when a call waits for the attempt in progress, if there is one.
    fn maybe_connect(&self, to: NodeId, link: &Arc<Link>) -> Option<Instant> {
        let (now, mut until) = (Instant::now(), None);
        let is_dialling = link.state.send_if_modified(|state| {
            let (wait_until, is_dialling) = match *state {
                State::Closed(_) => (now + CONNECT_WAIT, true),
                State::Failed(at, _) if now >= at + REDIAL_BACKOFF => (now, true),
                State::Connecting(until) => (until, false),
                State::Failed(..) | State::Open(_) => return false,
            };
            (*state, until) = (State::Connecting(wait_until), Some(wait_until));
            is_dialling
        });
        if is_dialling {
            tokio::spawn(run(to, Arc::clone(link), self.dials.clone(), self.ping_timeout));
        }
        until
    }
}

/// Tests connect before their first call, which would otherwise race with [`CONNECT_WAIT`].
#[cfg(test)]
impl Connections {
    pub(super) fn start_connecting(&self, to: NodeId) {
        self.maybe_connect(to, &self.link(to));
    }

    pub(super) fn is_open(&self, to: NodeId) -> bool {
        self.link(to).sender().is_some()
    }
}

impl Link {
    /// Queues a call on the shared stream if that accepts it, and otherwise on a new one.
    fn send(&self, to: NodeId, sender: &Handle, call: Queued) -> Result<(), CallFailure> {
        if !may_share_stream(&call.0) {
            return self.open_stream(to, sender, call).map(drop);
        }
        let mut shared = self.shared.lock();
        let pushed = match &mut *shared {
            Some(queue) => queue.push(call),
            None => Err(call),
        };
        if let Err(call) = pushed {
            *shared = Some(self.open_stream(to, sender, call)?);
        }
        Ok(())
    }

    fn open_stream(&self, to: NodeId, sender: &Handle, first: Queued) -> Result<Queue, CallFailure> {
        let (stream, mut queue) = CallerStream::open(SendRequest::clone(sender)).map_err(|error| {
            // The peer is shutting down, or the connection has used up its stream IDs.
            debug!(id = %format_args!("{:x}", to.0), %error, "a call connection accepts no more calls");
            self.close(Arc::as_ptr(sender), State::Closed(Instant::now()));
            CallFailure::NotSent
        })?;
        queue.push(first).map_err(|_| CallFailure::NotSent)?;
        tokio::spawn(stream.run().unwrap_or_else(move |error| {
            debug!(id = %format_args!("{:x}", to.0), %error, "a stream of remote calls ended early");
        }));
        Ok(queue)
    }

    fn sender(&self) -> Option<Handle> {
        match &*self.state.borrow() {
            State::Open(handle) => Some(Arc::clone(handle)),
            State::Closed(_) | State::Connecting(_) | State::Failed(..) => None,
        }
    }

    /// Stops using the connection with this handle, unless a newer one has replaced it.
    fn close(&self, handle: *const SendRequest<Bytes>, next: State) {
        self.state.send_if_modified(|state| {
            let is_current = matches!(state, State::Open(open) if Arc::as_ptr(open) == handle);
            if is_current {
                *state = next;
            }
            is_current
        });
    }
}

/// Calls that run for a long time have their own streams, so that each can be cancelled. So does one for a large
/// page, which would delay the later replies of a shared stream.
fn may_share_stream(call: &Call) -> bool {
    match call.service {
        Service::Write | Service::Procedure => call.body.len() <= SHARED_BODY_BYTES_MAX,
        Service::Read => call.body.len() <= SHARED_BODY_BYTES_MAX && large_page(call).is_none(),
        Service::Feed | Service::Inspect | Service::Snapshot | Service::Split => false,
    }
}

/// Opens a connection and drives it until it ends, which fails the calls that are in flight on it.
async fn run(to: NodeId, link: Arc<Link>, dials: mpsc::Sender<Dial>, ping_timeout: Duration) {
    let id = format!("{:x}", to.0);
    let (open, mut connection) = match connect(to, &dials).await {
        Ok(opened) => opened,
        Err(error) => {
            // The transport, which has dialled, reports this to the operator.
            debug!(%id, %error, "cannot open a call connection");
            link.state.send_replace(State::Failed(Instant::now(), error));
            return;
        }
    };
    // A weak handle lets the connection close after its last call, once the link has stopped using it.
    let handle = Arc::downgrade(&open);
    link.state.send_replace(State::Open(open));
    let pings = connection.ping_pong();
    let next = tokio::select! {
        ended = &mut connection => {
            debug!(%id, ?ended, "call connection ended");
            State::Closed(Instant::now())
        }
        () = stream::until_unresponsive(pings, ping_timeout) => {
            debug!(%id, "closing the call connection to an unresponsive peer");
            State::Failed(Instant::now(), format!("no response within {ping_timeout:?}"))
        }
    };
    link.close(handle.as_ptr(), next);
}

async fn connect(to: NodeId, dials: &mpsc::Sender<Dial>) -> Result<(Handle, Connection<Coalesced<Socket>>), String> {
    let (result, dialled) = oneshot::channel();
    dials.try_send(Dial { to, result }).map_err(|error| error.to_string())?;
    let socket = dialled.await.map_err(|_| "this member is stopping")??;
    let socket = socket.attach().map_err(|error| error.to_string())?;
    let handshake = h2::client::Builder::new()
        .initial_window_size(REPLY_WINDOW_BYTES)
        .initial_connection_window_size(WINDOWS_PER_CONNECTION * REPLY_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        // `h2` never refunds a small frame of a cancelled stream, so any limit would close the connection in the end.
        .data_frame_budget(usize::MAX / 2)
        .enable_push(false)
        // Many clients may cancel at once, and the replies to their calls still arrive.
        .max_concurrent_reset_streams(STREAMS_MAX)
        .max_local_error_reset_streams(None)
        .handshake(socket);
    let (sender, connection) = handshake.await.map_err(|error| error.to_string())?;
    Ok((Arc::new(sender), connection))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_page_has_its_own_stream() {
        let shares = |size: &[u8]| {
            let body = [b"\x01\x0a\x02\x01\x01", size, b"\0\x01a\x01b\x04\0\0\0\0\0\0\0"].concat().into();
            may_share_stream(&Call { service: Service::Read, partitions: Vec::new(), body })
        };
        assert!(shares(b"\x80\x80\x10"), "256 KiB");
        assert!(!shares(b"\x80\x80\x20"), "512 KiB");
    }
}
