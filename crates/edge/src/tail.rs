//! Applies the responses of the upstream's watch to the copy, and completes confirmations.
//!
//! Invariant: the cursor never passes an undelivered event, and readers see a confirmation only with a cursor that
//! completes it.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use api::mvccpb::event::EventType;
use api::mvccpb::{Event, KeyValue};
use base::{Fault, Instant, LeaseId, Revision};
use connect::follow::{Ended, Follow, Update};
use connect::server_error::watch_cancellation;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use member::clock;
use mvcc::{ImportBatcher, ImportChanges, ImportEvent, ReadError};
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::copy::LocalCopy;
use crate::link::{Confirmation, Link, STALL_TIMEOUT};
use crate::standing::Unconfirmed;
use crate::state::EdgeState;

/// The cursor is confirmed at least this often, which bounds the reported staleness and detects a silent upstream.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// While a confirmation waits for the cursor, progress is requested again after this time without a response.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Responses that have arrived together are applied together, up to this many.
const RESPONSES_PER_BATCH_MAX: usize = 256;

/// The reason to reload after a compaction.
pub(crate) const COMPACTED: &str = "the upstream has compacted changes that the copy lacks";

/// Why a link has ended.
#[derive(Debug)]
pub(crate) enum Interruption {
    /// The upstream failed or refused. The next one is tried.
    Upstream(Status),
    /// The upstream cannot continue the copy, for this reason.
    Outdated(String),
    /// Authentication was disabled, so the link must become anonymous.
    AuthDisabled,
    /// The edge cannot continue.
    Fault(Fault),
}

impl From<Status> for Interruption {
    fn from(status: Status) -> Self {
        Self::Upstream(status)
    }
}

impl From<Ended> for Interruption {
    fn from(ended: Ended) -> Self {
        match ended {
            Ended::Failed(status) => status.into(),
            Ended::Closed => Status::unavailable("the watch has ended").into(),
            Ended::Compacted(_) => Self::Outdated(COMPACTED.to_owned()),
            Ended::Canceled(reason) => watch_cancellation(&reason).into(),
        }
    }
}

impl From<Fault> for Interruption {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl From<ReadError> for Interruption {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reject(reject) => Self::Outdated(format!("its changes do not continue the copy ({reject})")),
            ReadError::Fault(fault) => Self::Fault(fault),
        }
    }
}

/// Applies the responses of one watch, and completes confirmations.
pub(crate) struct Tail<'a> {
    edge: &'a EdgeState,
    copy: &'a LocalCopy,
    feed: Follow,
    batcher: ImportBatcher,
    cursor: Revision,
    unconfirmed: Unconfirmed,
    /// When the last confirmation in the journal began.
    recorded: Option<Instant>,
    /// When the upstream last sent changes, or owed none.
    progressed: Instant,
}

impl<'a> Tail<'a> {
    pub(crate) fn new(edge: &'a EdgeState, copy: &'a LocalCopy, feed: Follow) -> Self {
        let (start, progressed) = (copy.store.cursor(), clock::now());
        let (batcher, unconfirmed) = (ImportBatcher::new(start), Unconfirmed::default());
        Self { edge, copy, feed, batcher, cursor: start.revision, unconfirmed, recorded: None, progressed }
    }

    pub(crate) async fn run(mut self, link: &Link<'_>, first: Confirmation) -> Result<Infallible, Interruption> {
        let edge = self.edge;
        let mut confirmations = pin!(stream::repeat(()).then(|()| async {
            // Whichever comes first.
            let _ = timeout(HEARTBEAT_INTERVAL, edge.confirmation_wanted.notified()).await;
            link.confirm().await
        }));
        self.on_confirmation(first)?;
        loop {
            tokio::select! {
                update = self.feed.next() => self.on_responses(update?).await?,
                Some(confirmation) = confirmations.next() => self.on_confirmation(confirmation?)?,
                () = sleep(PROGRESS_INTERVAL), if !self.unconfirmed.is_empty() => self.feed.request_progress(),
            }
        }
    }

    fn on_confirmation(&mut self, confirmation: Confirmation) -> Result<(), Interruption> {
        // A load balancer may pass the watch and the reads to different servers.
        if confirmation.cluster != self.copy.cluster {
            return Err(Status::unavailable("the upstream has changed its cluster").into());
        }
        if self.unconfirmed.is_empty() {
            self.progressed = clock::now();
        } else if clock::now().since(self.progressed) > STALL_TIMEOUT {
            return Err(Status::unavailable(format!("the watch has made no progress for {STALL_TIMEOUT:?}")).into());
        }
        if confirmation.revision > self.cursor {
            self.feed.request_progress();
        }
        self.unconfirmed.push(confirmation.sent, confirmation.revision);
        Ok(self.publish(Some(confirmation.raft_term))?)
    }

    /// Applies a response, and those that have arrived with it.
    async fn on_responses(&mut self, first: Update) -> Result<(), Interruption> {
        self.take(first)?;
        let mut outcome = Ok(());
        for _ in 1..RESPONSES_PER_BATCH_MAX {
            let Some(update) = self.feed.next().now_or_never() else { break };
            match update {
                Ok(update) => self.take(update)?,
                Err(ended) => {
                    outcome = Err(ended);
                    break;
                }
            }
        }
        let changes = self.batcher.take();
        self.import(changes)?;
        outcome?;
        let delay = self.copy.store.engine.take_write_delay();
        if !delay.is_zero() {
            sleep(delay).await;
        }
        Ok(())
    }

    /// Passes a response to the batcher.
    fn take(&mut self, update: Update) -> Result<(), Interruption> {
        for event in update.events {
            let full = self.batcher.push(import_event(event));
            self.import(full)?;
        }
        self.batcher.complete(Revision(update.complete));
        Ok(())
    }

    fn import(&mut self, changes: Option<ImportChanges>) -> Result<(), Interruption> {
        let Some(changes) = changes else { return Ok(()) };
        (self.cursor, self.progressed) = (self.copy.import(changes)?, clock::now());
        Ok(self.publish(None)?)
    }

    /// Shows the cursor to readers, with the confirmations that it completes.
    fn publish(&mut self, raft_term: Option<u64>) -> Result<(), Fault> {
        let confirmed = self.unconfirmed.complete(self.cursor);
        self.edge.status.send_modify(|status| {
            status.raft_term = raft_term.unwrap_or(status.raft_term);
            status.standing.cursor = Some(self.cursor);
            status.standing.confirmed = status.standing.confirmed.max(confirmed);
        });
        let is_due = |sent: &Instant| self.recorded.is_none_or(|last| sent.since(last) >= HEARTBEAT_INTERVAL / 2);
        let Some(sent) = confirmed.filter(is_due) else { return Ok(()) };
        self.recorded = Some(sent);
        self.copy.store.record_confirmation(unix_ms_of(sent))
    }
}

fn import_event(event: Event) -> ImportEvent {
    let (kind, pair) = (event.r#type(), event.kv.unwrap_or_default());
    match kind {
        EventType::Put => put(pair),
        EventType::Delete => ImportEvent::Delete(pair.key, Revision(pair.mod_revision)),
    }
}

pub(crate) fn put(pair: KeyValue) -> ImportEvent {
    let KeyValue { key, value, version, .. } = pair;
    let (create_revision, mod_revision) = (Revision(pair.create_revision), Revision(pair.mod_revision));
    ImportEvent::Put(mvcc::KeyValue { key, value, version, create_revision, mod_revision, lease: LeaseId(pair.lease) })
}

/// The Unix time of a past moment, in milliseconds, rounded down.
pub(crate) fn unix_ms_of(moment: Instant) -> u64 {
    let unix_ms = clock::unix_ms();
    unix_ms.saturating_sub(clock::now().0.saturating_sub(moment.0).div_ceil(1000))
}
