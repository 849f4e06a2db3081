//! One client's stream of watches: requests in, responses out, at the client's pace.
//!
//! Invariant: the stream works only when the connection asks for more, which it does when the client has room. At most
//! one response is made and not yet sent; it may be in pieces.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use api::etcdserverpb as pb;
use api::etcdserverpb::watch_request::RequestUnion;
use base::{Revision, limits};
use bytes::Bytes;
use mvcc::{EventPage, Need, Right, Span, State};
use tokio_stream::Stream;
use tonic::{Status, Streaming};
use watch_hub::{Next, PageRead, ResponseKind, StreamId, WatcherId};

use super::input_readiness::InputReadiness;
use crate::errors;
use crate::grpc;
use crate::grpc::convert;
use crate::request::Gateway;
use crate::shared::clients::ConnectionId;
use crate::watch::{LocalHub, Stopping};

/// Rounds in one poll; then other tasks of the thread have their turn.
const ROUNDS_MAX: usize = 64;

/// A page of history, or the compaction floor if the page is below it.
type Page = Result<EventPage, Revision>;
/// A page on its way to a watch.
type PendingPage = Pin<Box<dyn Future<Output = (WatcherId, Result<Page, Status>)> + Send>>;

/// A watch whose creation is pending, with the revision that it starts after, if that had to be fetched. Before this
/// member refuses a watch, it catches up and checks the permission again.
type PendingVerdict = Pin<Box<dyn Future<Output = (pb::WatchCreateRequest, Result<Option<Revision>, Status>)> + Send>>;

/// A client's stream.
pub(crate) struct WatchStream {
    gateway: Arc<Gateway>,
    hub: Arc<LocalHub>,
    stream: StreamId,
    requests: Streaming<pb::WatchRequest>,
    input: InputReadiness,
    /// The client has closed its sending side, but still receives.
    is_silent: bool,
    read: Option<PendingPage>,
    verdict: Option<PendingVerdict>,
    /// The generation of users and roles that the watches were last authorized against.
    judged_at: u64,
    pieces: VecDeque<pb::WatchResponse>,
    has_ended: bool,
}

impl WatchStream {
    pub(crate) fn open(
        gateway: Arc<Gateway>,
        connection: ConnectionId,
        requests: Streaming<pb::WatchRequest>,
    ) -> Result<Self, Status> {
        let hub = Arc::clone(&gateway.hub);
        let judged_at = gateway.context.access.state.generation();
        let stream = hub.open(connection).ok_or_else(errors::too_many_watch_streams)?;
        Ok(Self {
            gateway,
            hub,
            stream,
            requests,
            input: InputReadiness::new(),
            is_silent: false,
            read: None,
            verdict: None,
            judged_at,
            pieces: VecDeque::new(),
            has_ended: false,
        })
    }

    /// Takes one request, if the client has one and its earlier ones are answered. Returns whether it did.
    fn poll_request(&mut self, task: &mut Context<'_>) -> Result<bool, Status> {
        if self.is_silent
            || self.verdict.is_some()
            || !self.input.may_have_input(task.waker())
            || !self.hub.has_room(self.stream)
        {
            return Ok(false);
        }
        match Pin::new(&mut self.requests).poll_next(&mut Context::from_waker(self.input.waker())) {
            Poll::Ready(Some(request)) => self.handle(request?).map(|()| true),
            Poll::Ready(None) => {
                self.is_silent = true;
                Ok(true)
            }
            Poll::Pending => {
                self.input.drained();
                Ok(false)
            }
        }
    }

    fn handle(&mut self, request: pb::WatchRequest) -> Result<(), Status> {
        let state = || self.hub.state();
        let handled = match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                let wanted = convert::watch_create(&create);
                let needs_present = self.hub.needs_present(&wanted).map_err(|fault| errors::fault(&fault))?;
                if !needs_present && self.gateway.try_allow(&needs_of(&create)).is_ok() {
                    return self.create(&create, None);
                }
                let (gateway, hub) = (Arc::clone(&self.gateway), Arc::clone(&self.hub));
                self.verdict = Some(Box::pin(async move {
                    let present = if needs_present { hub.present(&wanted).await } else { Ok(None) };
                    // Authorize last, since permissions may have changed during the wait.
                    let verdict = gateway.allow(|| needs_of(&create)).await;
                    (create, verdict.and(present))
                }));
                return Ok(());
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                state().map(|state| self.hub.cancel(self.stream, cancel.watch_id, &state))
            }
            Some(RequestUnion::ProgressRequest(_)) => state().map(|state| self.hub.progress(self.stream, &state)),
            // A kind of request from a later version: etcd goes on, too.
            None => Ok(()),
        };
        handled.map_err(|fault| errors::fault(&fault))
    }

    fn create(&self, create: &pb::WatchCreateRequest, present: Option<Revision>) -> Result<(), Status> {
        let created = self.hub.create(self.stream, &convert::watch_create(create), present);
        created.map_err(|fault| errors::fault(&fault))
    }

    /// Creates or refuses the watch that had to wait for a verdict, if it is there. Returns whether it was.
    fn poll_verdict(&mut self, task: &mut Context<'_>) -> Result<bool, Status> {
        let Some(verdict) = &mut self.verdict else { return Ok(false) };
        let Poll::Ready((create, verdict)) = verdict.as_mut().poll(task) else { return Ok(false) };
        self.verdict = None;
        match verdict {
            Ok(present) => self.create(&create, present)?,
            Err(refused) => {
                let header = grpc::header(&self.gateway.context, self.state()?.revision);
                self.pieces.push_back(convert::watch_refused(header, &refused));
            }
        }
        Ok(true)
    }

    /// Ends the watches that users and roles do not allow any more. This comes before anything is sent, so the client
    /// hears of no change that was made after its permission was taken away.
    fn check_access_again(&mut self) -> Result<(), Status> {
        let generation = self.gateway.context.access.state.generation();
        if std::mem::replace(&mut self.judged_at, generation) != generation {
            let is_allowed = |span: &Span| self.gateway.may_keep_watching(span);
            self.hub.forbid(self.stream, &is_allowed, &self.state()?);
        }
        Ok(())
    }

    fn state(&self) -> Result<State, Status> {
        self.hub.state().map_err(|fault| errors::fault(&fault))
    }

    /// Brings a page of history to the hub, if one was asked for and is there. Returns whether it did.
    fn poll_read(&mut self, task: &mut Context<'_>) -> Result<bool, Status> {
        let Some(read) = &mut self.read else { return Ok(false) };
        let Poll::Ready((watcher, page)) = read.as_mut().poll(task) else { return Ok(false) };
        self.read = None;
        self.hub.page(self.stream, watcher, page?);
        Ok(true)
    }

    fn start_read(&mut self, read: PageRead) {
        let (context, hub) = (Arc::clone(&self.gateway.context), Arc::clone(&self.hub));
        context.metrics.watch_history_reads.add(1);
        self.read = Some(Box::pin(async move {
            let watcher = read.watcher;
            let Ok(place) = Arc::clone(&context.history_reads).acquire_owned().await else {
                return (watcher, Err(errors::stopped()));
            };
            let page = tokio::task::spawn_blocking(move || {
                let page = hub.read(&read);
                // The permit is held until the read ends, even if its client goes away, to keep the limit.
                drop(place);
                page.map_err(|fault| errors::fault(&fault))
            });
            (watcher, page.await.unwrap_or_else(|_| Err(errors::stopped())))
        }));
    }

    /// The next response, if there is one and nothing ends the stream.
    fn poll(&mut self, task: &mut Context<'_>) -> Poll<Result<pb::WatchResponse, Status>> {
        for _ in 0..ROUNDS_MAX {
            if let Some(piece) = self.pieces.pop_front() {
                return Poll::Ready(Ok(piece));
            }
            let asked = self.poll_request(task)? | self.poll_verdict(task)?;
            let read = self.poll_read(task)?;
            // After the page of history: it may hold changes that the client must not hear of any more.
            self.check_access_again()?;
            let next = self.hub.next(self.stream, task.waker()).map_err(|Stopping| errors::stopped())?;
            match next {
                Next::Response(response) => {
                    let may_split = matches!(response.kind, ResponseKind::Events { fragment: true, .. });
                    let header = grpc::header(&self.gateway.context, response.revision);
                    let response = convert::watch_response(header, response);
                    if may_split {
                        let bytes_max = self.gateway.context.max_request_bytes + limits::GRPC_OVERHEAD_BYTES;
                        self.pieces = convert::fragments(response, bytes_max);
                    } else {
                        return Poll::Ready(Ok(response));
                    }
                }
                Next::Read(read) => self.start_read(read),
                Next::Yield => break,
                // What was just taken in may have an answer, or the next request may be there already.
                Next::Wait if asked || read => {}
                // Users changed before this stream could be woken by it.
                Next::Wait if self.judged_at != self.gateway.context.access.state.generation() => {}
                Next::Wait => return Poll::Pending,
            }
        }
        task.waker().wake_by_ref();
        Poll::Pending
    }
}

impl Stream for WatchStream {
    type Item = Result<pb::WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        self.poll(task).map(|response| {
            self.has_ended = response.is_err();
            Some(response)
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
