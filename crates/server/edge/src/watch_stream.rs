//! One client's watch stream at an edge. Watches that the copy can serve go to its hub, and all others to one upstream
//! stream with the client's metadata. [`WatchTable`] merges the responses.
//!
//! Invariant: the stream makes progress only when its client can receive. [`WatchAdmission`] checks the permissions
//! of its local watches before each response is taken from the hub.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use api::etcdserverpb as pb;
use api::etcdserverpb::watch_request::RequestUnion;
use api::methods::{Effect, Method};
use api_server::client_port::unary::framed;
use api_server::grpc::WatchRequests;
use api_server::grpc::input_readiness::InputReadiness;
use api_server::grpc::watch_fragments::fragments;
use base::{Revision, limits};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::StreamBody;
use member::convert;
use member::errors::{self, Error};
use member::request::PagePermit;
use member::shared::clients::ConnectionId;
use member::shared::requester::Requester;
use member::watch::{LocalHub, Stopping};
use mvcc::{EventPage, Span};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::PollSender;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;
use watch_hub::{NO_WATCH, Next, PageRead, Refused, Response, ResponseKind, StreamId, WatcherId};

use crate::admission::{self, Sender};
use crate::copy::LocalCopy;
use crate::forwarder::{self, Forwarder};
use crate::state::EdgeState;
use crate::watch_admission::{Admitted, WatchAdmission};
use crate::watch_table::{Side, WatchTable};

/// The path of the method.
const WATCH: &str = Method::Watch.declaration().path;
/// Stands in for a member's election timeout: a stream that requires a leader waits three times as long for a link.
pub(crate) const ELECTION_TIMEOUT: Duration = limits::ELECTION_TIMEOUT;
/// The maximum number of rounds in one poll, after which the stream yields to other tasks of the thread.
const ROUNDS_MAX: usize = 64;
/// Requests that may wait to be sent upstream.
const REQUESTS_AHEAD: usize = 16;

/// A page of history that is being read for a watch.
type PendingPage = BoxFuture<'static, (WatcherId, Result<(Page, Option<PagePermit>), Error>)>;
/// A page, or the compaction floor if the page is below it.
type Page = Result<EventPage, Revision>;

/// What a stream needs from its client thread.
pub(crate) struct Origin {
    pub(crate) edge: Arc<EdgeState>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) thread: usize,
    pub(crate) connection: ConnectionId,
    pub(crate) requester: Requester,
    pub(crate) sender: Sender,
    /// The client's metadata.
    pub(crate) headers: HeaderMap,
}

/// A client's stream.
pub(crate) struct WatchStream {
    origin: Origin,
    /// `None` once the client has closed its sending side.
    requests: Option<WatchRequests>,
    input: InputReadiness,
    /// A request that must wait for the responses to earlier ones.
    held: Option<RequestUnion>,
    admission: WatchAdmission,
    table: WatchTable,
    local: Option<Local>,
    upstream: Option<Upstream>,
    has_ended: bool,
    stop: BoxFuture<'static, ()>,
}

/// The stream in the hub of a copy.
struct Local {
    copy: Arc<LocalCopy>,
    hub: Arc<LocalHub>,
    stream: StreamId,
    requester: Requester,
    read: Option<PendingPage>,
    /// The memory of the last page, until it has been sent.
    page_permit: Option<PagePermit>,
    /// Completes when the edge has been cut off for too long, if the client requires a leader.
    cut_off: Option<BoxFuture<'static, ()>>,
}

impl Drop for Local {
    fn drop(&mut self) {
        self.hub.close(self.stream);
    }
}

/// The stream at the upstream.
struct Upstream {
    requests: PollSender<RequestUnion>,
    responses: BoxStream<'static, Result<pb::WatchResponse, Status>>,
}

impl WatchStream {
    pub(crate) fn new(origin: Origin, requests: WatchRequests) -> Self {
        Self {
            stop: origin.edge.stopping().boxed(),
            origin,
            requests: Some(requests),
            input: InputReadiness::new(),
            held: None,
            admission: WatchAdmission::default(),
            table: WatchTable::default(),
            local: None,
            upstream: None,
            has_ended: false,
        }
    }

    /// Polls for the next response, or for the error that terminates the stream.
    fn poll(&mut self, task: &mut Context<'_>) -> Poll<Result<pb::WatchResponse, Status>> {
        for _ in 0..ROUNDS_MAX {
            if let Some(response) = self.table.ready.pop_front() {
                return Poll::Ready(Ok(response));
            }
            // Local fragments are queued all at once, so only those of the upstream could be interrupted.
            let has_worked = match self.table.is_within_fragments() {
                true => self.poll_upstream(task)?,
                false => self.poll_request(task)? | self.poll_local(task)? | self.poll_upstream(task)?,
            };
            if !has_worked {
                ready!(self.stop.poll_unpin(task));
                return Poll::Ready(Err(errors::stopped().into()));
            }
        }
        task.waker().wake_by_ref();
        Poll::Pending
    }

    /// Handles one request, if one has arrived and may be handled. Returns whether it did.
    fn poll_request(&mut self, task: &mut Context<'_>) -> Result<bool, Status> {
        if self.held.is_none() {
            let Some(requests) = self.requests.as_mut().filter(|_| self.input.may_have_input(task.waker())) else {
                return Ok(false);
            };
            match requests.poll_next_unpin(&mut Context::from_waker(self.input.waker())) {
                Poll::Ready(Some(request)) => self.held = request?.request_union,
                Poll::Ready(None) => self.requests = None,
                Poll::Pending => {
                    self.input.drained();
                    return Ok(false);
                }
            }
        }
        // A kind of request from a later version is ignored, as in etcd.
        let Some(request) = self.held.take() else { return Ok(true) };
        let has_capacity =
            self.upstream.as_mut().is_none_or(|upstream| upstream.requests.poll_reserve(task).is_ready());
        if has_capacity && self.try_handle(&request, task)? {
            self.admission.finish();
        } else {
            self.held = Some(request);
        }
        Ok(self.held.is_none())
    }

    /// Handles a request, unless its response could overtake another. Returns whether it did.
    fn try_handle(&mut self, request: &RequestUnion, task: &mut Context<'_>) -> Result<bool, Status> {
        match request {
            RequestUnion::CreateRequest(create) if !self.table.is_taken(create.watch_id) => {
                return self.try_create(create, task);
            }
            RequestUnion::CreateRequest(_) | RequestUnion::CancelRequest(_) if !self.table.is_settled() => {
                return Ok(false);
            }
            RequestUnion::CreateRequest(_) => {
                let refusal = self.response(ResponseKind::Refused(Refused::DuplicateId));
                self.table.ready.push_back(refusal);
            }
            RequestUnion::CancelRequest(cancel) => match self.table.cancel(cancel.watch_id, self.header()) {
                Some((Side::Local, number)) => self.with_hub(|hub, stream, state| hub.cancel(stream, number, state))?,
                Some((Side::Upstream, watch_id)) => {
                    self.send_upstream(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
                }
                None => {}
            },
            RequestUnion::ProgressRequest(_) => {
                self.with_hub(|hub, stream, state| hub.progress(stream, state))?;
                self.send_upstream(request.clone());
            }
        }
        Ok(true)
    }

    fn try_create(&mut self, create: &pb::WatchCreateRequest, task: &mut Context<'_>) -> Result<bool, Status> {
        let local = match self.poll_admit(create, task)? {
            Poll::Ready(Admitted::Local(copy)) => self.copy_for(create, copy)?,
            Poll::Ready(Admitted::Forwarded) => None,
            Poll::Ready(Admitted::Denied) if self.table.is_settled() => {
                let refusal = convert::watch_refused(Some(self.header()), &admission::denied());
                self.table.ready.push_back(refusal);
                return Ok(true);
            }
            Poll::Ready(Admitted::Denied) | Poll::Pending => return Ok(false),
        };
        let side = if local.is_some() { Side::Local } else { Side::Upstream };
        if !self.table.may_add(side) {
            return Ok(false);
        }
        let Some((copy, floor)) = local else {
            let upstream = self.upstream.get_or_insert_with(|| Upstream::open(&self.origin));
            if upstream.requests.poll_reserve(task).is_pending() {
                return Ok(false);
            }
            let watch_id = self.table.add(create.watch_id, side);
            self.send_upstream(RequestUnion::CreateRequest(pb::WatchCreateRequest { watch_id, ..create.clone() }));
            return Ok(true);
        };
        if (1..=floor.0).contains(&create.start_revision) {
            if !self.table.is_settled() {
                return Ok(false);
            }
            // Reported as the first revision from which the client can resume.
            let (last, header) = (self.response(ResponseKind::Compacted(Revision(floor.0 + 1))), self.header());
            let number = self.table.add(create.watch_id, side);
            self.table.end(number, header, last);
            return Ok(true);
        }
        if self.local.as_ref().is_some_and(|local| !Arc::ptr_eq(&local.copy, &copy)) {
            self.end_replaced()?;
        }
        let local = match &mut self.local {
            Some(local) => local,
            absent => absent.insert(Local::open(&self.origin, copy)?),
        };
        let create = watch_hub::Create { id: self.table.add(create.watch_id, side), ..convert::watch_create(create) };
        local.hub.create(local.stream, &create, None).map_err(Error::from)?;
        Ok(true)
    }

    /// Polls for the verdict on the keys of a watch.
    fn poll_admit(&mut self, create: &pb::WatchCreateRequest, task: &mut Context<'_>) -> Poll<Result<Admitted, Error>> {
        let Origin { edge, sender, .. } = &self.origin;
        let span = Span::new(&create.key, &create.range_end);
        if !edge.prefix.covers(&span) {
            return Poll::Ready(Ok(Admitted::Forwarded));
        }
        self.admission.poll_admit(edge, sender, span, task)
    }

    /// The copy that serves an admitted watch, and its compaction floor; `None` if it must be forwarded.
    fn copy_for(
        &self,
        create: &pb::WatchCreateRequest,
        copy: Option<Arc<LocalCopy>>,
    ) -> Result<Option<(Arc<LocalCopy>, Revision)>, Error> {
        let Origin { edge, sender: Sender { caller, .. }, .. } = &self.origin;
        edge.check_switch()?;
        // Forwarding instead of these errors would burden the cluster for as long as the watch lasts.
        let copy = copy.ok_or_else(|| Error::unavailable("sinew: the edge has not loaded its copy yet"))?;
        if caller.needs_leader && !edge.leadership.is_known() {
            return Err(errors::no_leader());
        }
        // A copy lacks the deletions of the revision at which it was loaded, so the floor itself cannot be watched.
        let floor = copy.state()?.compacted;
        let is_forwarded = (1..=floor.0).contains(&create.start_revision) && edge.standing().forwards_history(*caller);
        Ok((!is_forwarded).then_some((copy, floor)))
    }

    /// Takes the next action of the hub. Returns whether there was one.
    fn poll_local(&mut self, task: &mut Context<'_>) -> Result<bool, Status> {
        let Some(local) = &mut self.local else { return Ok(false) };
        if let Some(Poll::Ready((watcher, page))) = local.read.as_mut().map(|read| read.poll_unpin(task)) {
            local.read = None;
            let (page, permit) = page?;
            local.page_permit = permit;
            local.hub.page(local.stream, watcher, page);
        }
        let Origin { edge, sender, .. } = &self.origin;
        let (next, header) = {
            let status = edge.status.borrow();
            self.admission.cancel_forbidden(&status, sender, &local.hub, local.stream)?;
            (local.hub.next(local.stream, task.waker()), edge.header(&status))
        };
        edge.check_switch()?;
        if !matches!(next, Ok(Next::Response(_))) {
            local.page_permit = None;
        }
        match next {
            Err(Stopping) => self.end_replaced()?,
            Ok(Next::Response(response)) => {
                let may_split = matches!(response.kind, ResponseKind::Events { fragment: true, .. });
                let (revision, cluster_id) = (response.revision.0, local.copy.cluster);
                let response =
                    convert::watch_response(Some(pb::ResponseHeader { revision, cluster_id, ..header }), response);
                if may_split {
                    let pieces = fragments(response, edge.config.max_request_bytes + limits::GRPC_OVERHEAD_BYTES);
                    pieces.into_iter().for_each(|piece| self.table.on_response(Side::Local, piece));
                } else {
                    self.table.on_response(Side::Local, response);
                }
            }
            Ok(Next::Read(read)) => local.start_read(edge, read),
            Ok(Next::Yield) => {}
            Ok(Next::Wait) if !self.table.uses(Side::Local) => self.local = None,
            Ok(Next::Wait) => {
                let is_cut_off = local.cut_off.as_mut().is_some_and(|cut_off| cut_off.poll_unpin(task).is_ready());
                return if is_cut_off { Err(errors::no_leader().into()) } else { Ok(false) };
            }
        }
        Ok(true)
    }

    /// Takes a response of the upstream. Returns whether there was one.
    fn poll_upstream(&mut self, task: &mut Context<'_>) -> Result<bool, Status> {
        if !self.table.uses(Side::Upstream) {
            // Its failure must not end the local watches.
            return Ok(self.upstream.take().is_some());
        }
        let Some(upstream) = &mut self.upstream else { return Ok(false) };
        let Poll::Ready(response) = upstream.responses.poll_next_unpin(task) else { return Ok(false) };
        let response =
            response.ok_or_else(|| Error::unavailable("sinew: the upstream has ended the watch stream"))??;
        self.table.on_response(Side::Upstream, response);
        Ok(true)
    }

    /// Sends a request for which capacity is reserved, if there is an upstream stream.
    fn send_upstream(&mut self, request: RequestUnion) {
        if let Some(upstream) = &mut self.upstream {
            // If the stream has ended, its responses report why.
            let _ = upstream.requests.send_item(request);
        }
    }

    fn with_hub(&self, act: impl FnOnce(&LocalHub, StreamId, &mvcc::State)) -> Result<(), Error> {
        let Some(local) = &self.local else { return Ok(()) };
        act(&local.hub, local.stream, &local.hub.state()?);
        Ok(())
    }

    /// Cancels the watches on a copy that is no longer the current one.
    fn end_replaced(&mut self) -> Result<(), Error> {
        let copy = self.origin.edge.copy().ok_or_else(errors::stopped)?;
        self.end_local(ResponseKind::Compacted(copy.state()?.compacted));
        Ok(())
    }

    fn end_local(&mut self, kind: ResponseKind) {
        let last = self.response(kind);
        self.table.end_local(self.header(), &last);
        self.local = None;
    }

    /// A response of the edge itself.
    fn response(&self, kind: ResponseKind) -> pb::WatchResponse {
        let header = self.header();
        convert::watch_response(Some(header), Response { id: NO_WATCH, revision: Revision(header.revision), kind })
    }

    fn header(&self) -> pb::ResponseHeader {
        self.origin.edge.header(&self.origin.edge.status.borrow())
    }
}

impl Stream for WatchStream {
    type Item = Result<(pb::WatchResponse, Option<PagePermit>), Status>;

    fn poll_next(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let response = ready!(self.poll(task));
        self.has_ended = response.is_err();
        Poll::Ready(Some(response.map(|response| {
            let memory =
                self.local.as_mut().and_then(|local| PagePermit::for_response(&mut local.page_permit, &response));
            (response, memory)
        })))
    }
}

impl Local {
    fn open(origin: &Origin, copy: Arc<LocalCopy>) -> Result<Self, Error> {
        let hub = copy.hub(origin.thread);
        let stream = hub.open(Some(origin.connection)).ok_or_else(errors::too_many_watch_streams)?;
        let cut_off =
            origin.sender.caller.needs_leader.then(|| origin.edge.leadership.is_missed(ELECTION_TIMEOUT).boxed());
        Ok(Self { copy, hub, stream, requester: origin.requester.clone(), read: None, page_permit: None, cut_off })
    }

    fn start_read(&mut self, edge: &Arc<EdgeState>, read: PageRead) {
        let (edge, hub, watcher) = (Arc::clone(edge), Arc::clone(&self.hub), read.watcher);
        let reading = async move { edge.permits.read_page(&read, read_copy(&edge, hub, read.clone())).await };
        // On its own task, because the stream of a slow client is not polled, and would keep its turn to read.
        let task = AbortOnDropHandle::new(tokio::spawn(self.requester.clone().scope(reading)));
        self.read = Some(Box::pin(async move { (watcher, task.await.unwrap_or_else(|_| Err(errors::stopped()))) }));
    }
}

/// Reads a page of history from the copy that `hub` belongs to.
async fn read_copy(edge: &EdgeState, hub: Arc<LocalHub>, read: PageRead) -> Result<Page, Error> {
    edge.permits.read_history(move || hub.read(&read)).await?.map_err(Error::from)
}

impl Upstream {
    fn open(origin: &Origin) -> Self {
        let (requests, outgoing) = mpsc::channel(REQUESTS_AHEAD);
        let frame = |request| framed(&pb::WatchRequest { request_union: Some(request) }).map(Frame::data);
        let body = Body::new(StreamBody::new(ReceiverStream::new(outgoing).map(frame)));
        let (forwarder, headers) = (Arc::clone(&origin.forwarder), origin.headers.clone());
        let opening = async move { forwarder::messages(forwarder.call(WATCH, headers, body, Effect::Read).await?) };
        Self { requests: PollSender::new(requests), responses: stream::once(opening).try_flatten().boxed() }
    }
}
