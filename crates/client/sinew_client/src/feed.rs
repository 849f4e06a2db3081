//! The stream of changes behind a watch or a cache.
//!
//! Invariant: a feed delivers whole revisions of one history, once and in order. It has its own connection, so that one
//! whose events are not taken cannot use up the flow-control window of other calls.

use std::sync::Arc;
use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest, WatchResponse};
use api::mvccpb::Event;
use api::mvccpb::event::EventType;
use bytes::Bytes;
use tokio::time::{Instant, timeout};
use tonic::{Response, Status};

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::raw::follow::complete_revision;
use crate::raw::history::{self, Dependency, Epoch, History};
use crate::raw::requests::{read_key, revision};
use crate::raw::server_error::{ServerError, is_superseded, watch_cancellation, watch_rejection};
use crate::raw::watcher::is_final;
use crate::raw::{AttemptError, Call, Connection, Kind, Session, WatchStream, unary};

/// How often an idle feed advances its revision, so that it can resume after a compaction.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// How often an idle feed checks that its member keeps up with the cluster.
const LAG_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Only an edge sends this metadata.
const STALENESS: &str = "sinew-staleness-ms";

/// The changes of a range.
pub(crate) struct Feed {
    source: Source,
    progress: Progress,
    /// The highest revision that the server has reported as complete.
    reported: i64,
    link: Option<Link>,
    /// The session from [`Feed::connect`], until the stream has been opened.
    expected: Option<Arc<Session>>,
}

/// What a feed does with progress notifications. In some releases of etcd, they may overtake events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    /// They advance its revision.
    Trusted,
    /// They only show that the member is current.
    Untrusted,
    /// It requests none.
    Unused,
}

/// Why a feed has returned no changes.
pub(crate) enum Interruption {
    /// The next call resumes it, at any member.
    Disconnected(Error),
    /// It cannot continue.
    Ended(Error),
}

/// What is needed to open the stream, or to resume it.
struct Source {
    connection: Connection,
    range: (Bytes, Bytes),
    epoch: Epoch,
    /// All events up to this revision have been returned.
    complete: i64,
    last_event: Option<Event>,
}

struct Link {
    session: Arc<Session>,
    stream: WatchStream,
    /// `None` at an edge, which would forward the checks of all its clients, and monitors its upstream itself.
    lag_checked: Option<Instant>,
}

impl Feed {
    /// Starts after a revision of this epoch. It connects when the first changes are awaited.
    pub(crate) fn new(client: &Client, range: (Bytes, Bytes), epoch: Epoch, after: i64, progress: Progress) -> Self {
        let connection = Connection::new(&client.connection().connector);
        let source = Source { connection, range, epoch, complete: after, last_event: None };
        Self { source, progress, reported: after, link: None, expected: None }
    }

    /// Connects now, so that a connection that is lost before the stream is open counts as an interruption too.
    pub(crate) async fn connect(&mut self, limit: Duration) -> Result<(), Error> {
        let call = Call::persistent(Kind::Read, Some(limit));
        let connection = &self.source.connection;
        let session = connection.run::<Arc<Session>>(&call, &|session| Box::pin(async move { Ok(session) })).await;
        self.expected = Some(session.map_err(Error::of_read)?);
        Ok(())
    }

    /// Replaces the revision after which it starts, before any changes are awaited.
    pub(crate) const fn start_after(&mut self, revision: i64) {
        self.source.complete = revision;
    }

    /// The highest revision that the server has reported as complete, which may not be trusted.
    pub(crate) fn reported(&self) -> i64 {
        self.reported.max(self.source.complete)
    }

    /// The events of zero or more whole revisions, and the revision up to which all have been returned.
    pub(crate) async fn next(&mut self) -> Result<(Vec<Event>, i64), Interruption> {
        let history = self.source.history().clone();
        let epoch = self.source.epoch;
        let received = tokio::select! {
            biased;
            () = history.ended(epoch) => Err(AttemptError::Refused(history::outdated())),
            received = self.receive() => received,
        };
        let response = received.map_err(|error| self.on_error(error))?;
        history.check(Dependency::Revisions(epoch)).map_err(|status| self.on_error(AttemptError::Refused(status)))?;
        if response.compact_revision > 0 {
            let floor = response.compact_revision;
            let message = format!("the changes before revision {floor} are compacted: list the keys and watch again");
            return Err(Interruption::Ended(Error::new(ErrorKind::Compacted, message)));
        }
        if response.canceled {
            return Err(Interruption::Ended(AttemptError::Refused(watch_cancellation(&response.cancel_reason)).into()));
        }
        let complete = complete_revision(&response);
        self.reported = self.reported.max(complete);
        let is_trusted = self.progress == Progress::Trusted || !response.events.is_empty();
        // The start of a watch may be in the future, so progress up to there proves nothing about the cluster.
        if is_trusted && complete > self.source.complete {
            history.on_received(complete);
            self.source.complete = complete;
        }
        if let Some(last) = response.events.last() {
            self.source.last_event = Some(last.clone());
        }
        Ok((response.events, self.source.complete))
    }

    async fn receive(&mut self) -> Result<WatchResponse, AttemptError> {
        let Some(link) = &mut self.link else {
            let (link, created) = self.source.open().await?;
            let expected = self.expected.take();
            if expected.is_some_and(|session| !Arc::ptr_eq(&session, &link.session)) {
                return Err(AttemptError::Unreachable("the connection was lost before the watch began".to_owned()));
            }
            self.link = Some(link);
            return Ok(created);
        };
        let progress_interval = if self.progress == Progress::Unused { Duration::MAX } else { PROGRESS_INTERVAL };
        link.receive(progress_interval).await.map_err(|status| link.session.connector.classify(status))
    }

    fn on_error(&mut self, error: AttemptError) -> Interruption {
        let connection = &self.source.connection;
        let is_refused =
            error.status().is_some_and(|status| is_final(status) && !connection.connector.can_reauthenticate(status));
        // Opening a stream fails in this way only if no endpoint belongs to the new cluster.
        let is_left_behind = self.link.is_none() && error.status().is_some_and(is_superseded);
        if is_refused || is_left_behind || error.server_error() == Some(ServerError::Compacted) {
            return Interruption::Ended(error.into());
        }
        if let Some(link) = self.link.take() {
            connection.discard(&link.session);
            // If the client's other calls use another member, that is the best choice.
            let connector = &connection.connector;
            if connector.config.endpoints[connector.first()] != link.session.endpoint {
                self.source.connection = Connection::new(connector);
            }
        }
        Interruption::Disconnected(error.into())
    }
}

impl Link {
    async fn receive(&mut self, progress_interval: Duration) -> Result<WatchResponse, Status> {
        let response = loop {
            match timeout(progress_interval, next_response(&mut self.stream)).await {
                Ok(received) => break received?,
                Err(_) => self.stream.request_progress(),
            }
        };
        // On a slow link, the response to a check would wait behind any events.
        let is_idle = response.events.is_empty() && !response.canceled;
        if is_idle && self.lag_checked.is_some_and(|checked| checked.elapsed() >= LAG_CHECK_INTERVAL) {
            self.check_lag().await?;
            self.lag_checked = Some(Instant::now());
        }
        Ok(response)
    }

    /// A lagging member still reports progress, but cannot complete a linearizable read. This one has no rate limit.
    async fn check_lag(&mut self) -> Result<(), Status> {
        let limit = self.session.connector.config.failover.unwrap_or(Duration::MAX);
        let read = timeout(limit, self.session.read_history()).await;
        if let Err(status) = read.map_err(|_| Status::unavailable("the member lags behind the cluster"))? {
            // The stream ends by itself if the member has failed, or stays without a leader.
            tracing::debug!(%status, "cannot check the member of a watch");
        }
        Ok(())
    }
}

impl Source {
    fn history(&self) -> &History {
        &self.connection.connector.history
    }

    /// Outlasts any outage. Also returns the first response.
    async fn open(&self) -> Result<(Link, WatchResponse), AttemptError> {
        let call = Call::persistent(Kind::Read, None);
        let opened = self.connection.run(&call, &|session| Box::pin(self.open_at(session))).await;
        opened.map_err(|error| error.cause)
    }

    async fn open_at(&self, session: Arc<Session>) -> Result<(Link, WatchResponse), Status> {
        // Reverted disks keep the history ID. They show in a lower revision, or in a missing event.
        let before = self.history().known();
        let current = read(&session, RangeRequest { count_only: true, ..read_key(self.range.0.clone()) }).await?;
        let is_edge = current.as_ref().is_some_and(|response| response.metadata().contains_key(STALENESS));
        if let Some(current) = current {
            self.history().on_current(before, revision(current.into_inner().header));
        }
        self.history().check(Dependency::Revisions(self.epoch))?;
        if self.lacks_last_event(&session).await? {
            self.history().end(self.epoch);
            return Err(history::outdated());
        }
        let (key, range_end) = self.range.clone();
        let start_revision = self.complete.saturating_add(1);
        let create = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let mut stream = session.watch(vec![create], 1, usize::MAX).await?;
        let created = next_response(&mut stream).await?;
        match watch_rejection(&created) {
            Some(status) if session.connector.can_reauthenticate(&status) => Err(status),
            Some(_) | None => Ok((Link { session, stream, lag_checked: (!is_edge).then(Instant::now) }, created)),
        }
    }

    async fn lacks_last_event(&self, session: &Session) -> Result<bool, Status> {
        let Some(event) = &self.last_event else { return Ok(false) };
        let Some(pair) = &event.kv else { return Ok(false) };
        let request = RangeRequest { revision: self.complete, ..read_key(pair.key.clone()) };
        let Some(stored) = read(session, request).await? else { return Ok(false) };
        let expected = (event.r#type() == EventType::Put).then_some((pair.mod_revision, &pair.value));
        Ok(stored.get_ref().kvs.first().map(|pair| (pair.mod_revision, &pair.value)) != expected)
    }
}

/// A linearizable read; `None` if it is refused for a reason that need not affect a watch.
async fn read(session: &Session, message: RangeRequest) -> Result<Option<Response<RangeResponse>>, Status> {
    let (channel, request) = session.prepare(message);
    let response = unary(channel, request, usize::MAX).await;
    match response.as_ref().err().and_then(ServerError::of) {
        Some(ServerError::Compacted | ServerError::Own(ErrorCode::RateLimited)) => Ok(None),
        _ => response.map(Some),
    }
}

/// Cancel-safe.
async fn next_response(stream: &mut WatchStream) -> Result<WatchResponse, Status> {
    stream.responses.message().await?.ok_or_else(|| Status::unavailable("the stream ended"))
}
