//! One client's watch stream: handles its requests, and sends responses at the client's pace.
//!
//! Invariant: the stream makes progress only when the connection polls it, which it does when the client can receive
//! more. At most one response, possibly in fragments, is built but not yet sent.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use api::etcdserverpb as pb;
use api::etcdserverpb::watch_request::RequestUnion;
use base::{Revision, limits};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::Peekable;
use member::convert;
use member::errors::{self, Error};
use member::request::{self, Authorizer, BlockingReads, Feeds, PagePermit, RequestPath};
use member::shared::clients::ConnectionId;
use member::state::MemberState;
use member::watch::{LocalHub, Stopping};
use mvcc::{Need, Right, Span, State};
use procedures::remote::feed::Page;
use prost::Message as _;
use tokio_stream::Stream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming};
use watch_hub::{Next, PageRead, ResponseKind, StreamId, WatcherId};

use super::input_readiness::InputReadiness;
use super::watch_fragments::fragments;

/// The maximum number of rounds in one poll, after which the stream yields to other tasks of the thread.
const ROUNDS_MAX: usize = 64;

/// The bounds of the requests that are read ahead, so that they share one query to the revision oracle.
const AHEAD_REQUESTS_MAX: usize = 1024;
const AHEAD_BYTES_MAX: usize = 256 << 10;

/// The requests of a watch stream.
pub type WatchRequests = Peekable<Streaming<pb::WatchRequest>>;

/// A page of history that is being read for a watch. It has its own task, because the stream of a slow client is not
/// polled, and would keep its turn to read.
type PendingPage = AbortOnDropHandle<(WatcherId, Result<(Page, Option<PagePermit>), Error>)>;

/// What the next requests wait for.
enum Awaited {
    /// The current revision.
    Present(Result<Revision, Error>),
    /// Whether a watch is permitted, with the revision that it starts after. Before this member refuses a watch, it
    /// catches up and checks the permission again.
    Verdict(pb::WatchCreateRequest, Result<Option<Revision>, Error>),
}

/// What the watch streams of one client thread share.
pub(crate) struct WatchService {
    state: Arc<MemberState>,
    hub: Arc<LocalHub>,
    authorizer: Arc<Authorizer>,
    blocking: Arc<BlockingReads>,
    feeds: Arc<Feeds>,
}

impl WatchService {
    pub(crate) fn new(path: &RequestPath, hub: &Arc<LocalHub>) -> Self {
        Self {
            state: Arc::clone(&path.state),
            hub: Arc::clone(hub),
            authorizer: Arc::clone(&path.authorizer),
            blocking: Arc::clone(&path.blocking),
            feeds: Arc::clone(&path.feeds),
        }
    }

    /// Reads a page of history from the holders, or from the local stores if this member has no feed.
    async fn page(&self, read: &PageRead) -> Result<Page, Error> {
        loop {
            if self.hub.has_feed() {
                return self.feeds.page(&self.hub, read).await;
            }
            let (reader, request) = (Arc::clone(&self.hub), read.clone());
            match self.blocking.read_history(move || Ok(reader.read(&request)?)).await.and_then(|page| page) {
                // The feed was enabled, and a replica deleted, in the meantime.
                Err(_) if self.hub.has_feed() => {}
                page => return page,
            }
        }
    }
}

/// A client's stream.
pub(crate) struct WatchStream {
    service: Arc<WatchService>,
    context: request::Context,
    hub: Arc<LocalHub>,
    stream: StreamId,
    /// `None` once the client has closed its sending side. It still receives then.
    requests: Option<WatchRequests>,
    input: InputReadiness,
    read: Option<PendingPage>,
    /// The memory of the last page, until its response takes it.
    page_permit: Option<PagePermit>,
    /// Requests that have been read ahead, and their size.
    ahead: VecDeque<pb::WatchRequest>,
    ahead_bytes: usize,
    /// The current revision, and how many of those requests had arrived before it was requested.
    present: Option<Result<Revision, Error>>,
    covered: usize,
    awaited: Option<BoxFuture<'static, Awaited>>,
    /// The generation of users and roles that the watches were last authorized against.
    authorized_at: u64,
    pieces: VecDeque<pb::WatchResponse>,
    /// What the client's rate limits demand before the next response.
    pause: Option<BoxFuture<'static, ()>>,
    has_ended: bool,
}

impl WatchStream {
    pub(crate) fn open(
        service: Arc<WatchService>,
        context: request::Context,
        connection: ConnectionId,
        requests: WatchRequests,
    ) -> Result<Self, Error> {
        Self::new(service, context, Some(connection), Some(requests))
    }

    /// A stream with one watch, for a call that a client has made on `connection`.
    pub(crate) fn single(
        service: Arc<WatchService>,
        context: request::Context,
        connection: Option<ConnectionId>,
        create: pb::WatchCreateRequest,
    ) -> Result<Self, Error> {
        let mut stream = Self::new(service, context, connection, None)?;
        stream.put_first(create);
        Ok(stream)
    }

    fn new(
        service: Arc<WatchService>,
        context: request::Context,
        connection: Option<ConnectionId>,
        requests: Option<WatchRequests>,
    ) -> Result<Self, Error> {
        let hub = Arc::clone(&service.hub);
        let authorized_at = service.authorizer.generation();
        let stream = hub.open(connection).ok_or_else(errors::too_many_watch_streams)?;
        Ok(Self {
            service,
            context,
            hub,
            stream,
            requests,
            input: InputReadiness::new(),
            read: None,
            page_permit: None,
            ahead: VecDeque::new(),
            ahead_bytes: 0,
            covered: 0,
            present: None,
            awaited: None,
            authorized_at,
            pieces: VecDeque::new(),
            pause: None,
            has_ended: false,
        })
    }

    /// Handles one request, if one has arrived and the earlier ones have their responses. Returns whether it did.
    fn poll_request(&mut self, task: &mut Context<'_>) -> Result<bool, Error> {
        if self.awaited.is_some() {
            self.read_ahead(task)?;
            return Ok(false);
        }
        let may_have_input = !self.ahead.is_empty() || self.may_receive(task);
        if !may_have_input || !self.hub.has_capacity(self.stream) {
            return Ok(false);
        }
        match self.covered.checked_sub(1) {
            Some(covered) => self.covered = covered,
            None => self.present = None,
        }
        let request = if let Some(request) = self.ahead.pop_front() {
            self.ahead_bytes -= request.encoded_len();
            request
        } else {
            let Some(request) = self.receive()? else { return Ok(false) };
            request
        };
        self.handle(request, task).map(|()| true)
    }

    fn put_first(&mut self, create: pb::WatchCreateRequest) {
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.ahead_bytes += request.encoded_len();
        self.ahead.push_front(request);
    }

    fn read_ahead(&mut self, task: &Context<'_>) -> Result<(), Error> {
        while self.ahead.len() < AHEAD_REQUESTS_MAX
            && self.ahead_bytes < AHEAD_BYTES_MAX
            && self.may_receive(task)
            && let Some(request) = self.receive()?
        {
            self.ahead_bytes += request.encoded_len();
            self.ahead.push_back(request);
        }
        Ok(())
    }

    fn may_receive(&mut self, task: &Context<'_>) -> bool {
        self.requests.is_some() && self.input.may_have_input(task.waker())
    }

    /// Takes the next request from the connection, if it has arrived.
    fn receive(&mut self) -> Result<Option<pb::WatchRequest>, Error> {
        let Some(requests) = &mut self.requests else { return Ok(None) };
        match Pin::new(requests).poll_next(&mut Context::from_waker(self.input.waker())) {
            Poll::Ready(Some(request)) => return request.map(Some).map_err(Error::Foreign),
            Poll::Ready(None) => self.requests = None,
            Poll::Pending => self.input.drained(),
        }
        Ok(None)
    }

    /// Fetches the current revision for a watch, and for all that have arrived behind it.
    fn fetch_present(&mut self, create: pb::WatchCreateRequest, task: &Context<'_>) -> Result<(), Error> {
        self.put_first(create);
        self.read_ahead(task)?;
        self.covered = self.ahead.len();
        let hub = Arc::clone(&self.hub);
        self.awaited = Some(Box::pin(async move { Awaited::Present(hub.present().await) }));
        Ok(())
    }

    fn on_create_request(&mut self, create: pb::WatchCreateRequest, task: &Context<'_>) -> Result<(), Error> {
        let wanted = convert::watch_create(&create);
        let present = match (self.hub.needs_present(&wanted)?, &self.present) {
            (false, _) => Ok(None),
            (true, Some(present)) => self.hub.present_for(&wanted, present.clone()),
            (true, None) => return self.fetch_present(create, task),
        };
        // Authorize last, since permissions may have changed during the wait.
        if let Ok(present) = present
            && self.service.authorizer.try_allow(&self.context, &needs_of(&create)).is_ok()
        {
            return self.create(&create, present);
        }
        let (service, context) = (Arc::clone(&self.service), self.context.clone());
        self.awaited = Some(Box::pin(async move {
            let verdict = service.authorizer.allow(&context, || needs_of(&create)).await;
            Awaited::Verdict(create, verdict.and(present))
        }));
        Ok(())
    }

    fn handle(&mut self, request: pb::WatchRequest, task: &Context<'_>) -> Result<(), Error> {
        let state = || self.hub.state();
        let handled = match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => return self.on_create_request(create, task),
            Some(RequestUnion::CancelRequest(cancel)) => {
                state().map(|state| self.hub.cancel(self.stream, cancel.watch_id, &state))
            }
            Some(RequestUnion::ProgressRequest(_)) => state().map(|state| self.hub.progress(self.stream, &state)),
            // A kind of request from a later version: etcd ignores it too.
            None => Ok(()),
        };
        handled.map_err(Error::from)
    }

    fn create(&self, create: &pb::WatchCreateRequest, present: Option<Revision>) -> Result<(), Error> {
        let created = self.hub.create(self.stream, &convert::watch_create(create), present);
        created.map_err(Error::from)
    }

    /// Takes what the next requests wait for, if it has arrived. Returns whether it has.
    fn poll_awaited(&mut self, task: &mut Context<'_>) -> Result<bool, Error> {
        let Some(awaited) = &mut self.awaited else { return Ok(false) };
        let Poll::Ready(awaited) = awaited.poll_unpin(task) else { return Ok(false) };
        self.awaited = None;
        match awaited {
            Awaited::Present(present) => self.present = Some(present),
            Awaited::Verdict(create, Ok(present)) => self.create(&create, present)?,
            Awaited::Verdict(_, Err(refused)) => {
                let header = self.service.state.header(self.state()?.revision);
                self.pieces.push_back(convert::watch_refused(header, &refused));
            }
        }
        Ok(true)
    }

    /// Cancels the watches that users and roles do not allow any more. This runs before anything is sent, so the client
    /// receives no change that was made after its permission was revoked.
    fn check_access_again(&mut self) -> Result<(), Error> {
        let generation = self.service.authorizer.generation();
        if std::mem::replace(&mut self.authorized_at, generation) != generation {
            let is_allowed = |span: &Span| self.service.authorizer.may_keep_watching(&self.context, span);
            self.hub.forbid(self.stream, &is_allowed, &self.state()?);
        }
        Ok(())
    }

    fn state(&self) -> Result<State, Error> {
        self.hub.state().map_err(Error::from)
    }

    /// Passes a requested page of history to the hub, if it has arrived. Returns whether it did.
    fn poll_read(&mut self, task: &mut Context<'_>) -> Result<bool, Error> {
        let Some(read) = &mut self.read else { return Ok(false) };
        let Poll::Ready(read) = read.poll_unpin(task) else { return Ok(false) };
        let (watcher, page) = read.map_err(|_| errors::stopped())?;
        self.read = None;
        let (page, permit) = page?;
        self.page_permit = permit;
        self.hub.page(self.stream, watcher, page);
        Ok(true)
    }

    fn start_read(&mut self, read: PageRead) {
        let service = Arc::clone(&self.service);
        self.service.state.metrics.watch_history_reads.add(1);
        let reading = self.context.requester.clone().scope(async move {
            let page = service.blocking.read_page(&read, service.page(&read)).await;
            (read.watcher, page)
        });
        self.read = Some(AbortOnDropHandle::new(tokio::spawn(reading)));
    }

    /// Polls for the next response, or for the error that terminates the stream.
    fn poll(&mut self, task: &mut Context<'_>) -> Poll<Result<pb::WatchResponse, Error>> {
        for _ in 0..ROUNDS_MAX {
            if let Some(piece) = self.pieces.pop_front() {
                return Poll::Ready(Ok(piece));
            }
            let handled = self.poll_request(task)? | self.poll_awaited(task)?;
            let read = self.poll_read(task)?;
            // Checked after the page of history, which may contain changes that the client may not receive any more.
            self.check_access_again()?;
            let next = self.hub.next(self.stream, task.waker()).map_err(|Stopping| errors::stopped())?;
            // Checked after the stream has registered for a wakeup, so that it cannot miss the commit of a switch.
            self.service.authorizer.check_switch(&self.context)?;
            if !matches!(next, Next::Response(_)) {
                self.page_permit = None;
            }
            match next {
                Next::Response(response) => {
                    let may_split = matches!(response.kind, ResponseKind::Events { fragment: true, .. });
                    let header = self.service.state.header(response.revision);
                    let response = convert::watch_response(header, response);
                    if may_split {
                        let bytes_max = self.service.state.config.max_request_bytes + limits::GRPC_OVERHEAD_BYTES;
                        self.pieces = fragments(response, bytes_max);
                    } else {
                        return Poll::Ready(Ok(response));
                    }
                }
                Next::Read(read) => self.start_read(read),
                Next::Yield => break,
                // The input just handled may have a response, or the next request may have arrived.
                Next::Wait if handled || read => {}
                // Users changed before this stream could be woken by it.
                Next::Wait if self.authorized_at != self.service.authorizer.generation() => {}
                Next::Wait => return Poll::Pending,
            }
        }
        task.waker().wake_by_ref();
        Poll::Pending
    }
}

impl Stream for WatchStream {
    type Item = Result<(pb::WatchResponse, Option<PagePermit>), Status>;

    fn poll_next(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.poll_unpin(task));
            self.pause = None;
        }
        self.poll(task).map(|response| {
            self.has_ended = response.is_err();
            if let Some(response) = response.as_ref().ok().filter(|response| !response.events.is_empty()) {
                let mut charges = self.service.state.limits.of_watch(&self.context.requester);
                if !charges.is_empty() && !self.service.authorizer.remains_exempt(&self.context) {
                    self.pause = charges.pay(|| response.encoded_len());
                }
            }
            let response = response.map(|response| {
                let memory = PagePermit::for_response(&mut self.page_permit, &response);
                (response, memory)
            });
            Some(response.map_err(|error| self.service.state.read_error(error).into()))
        })
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.hub.close(self.stream);
    }
}

/// The permissions required for this watch.
fn needs_of(create: &pb::WatchCreateRequest) -> Vec<Need> {
    // As in the hub, an empty key means the smallest key.
    let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key.clone() };
    vec![Need::Keys(Right::Read, Span::new(&key, &create.range_end))]
}
