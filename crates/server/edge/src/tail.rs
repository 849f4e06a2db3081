//! Applies the responses of the upstream's watch to the copy, and completes confirmations.
//!
//! Invariant: the cursor never passes an undelivered event, and readers see a confirmation only with a cursor that
//! completes it.
//!
//! A change of users or roles has no revision and no event. So while authentication is enabled, events are held back
//! until a round of `lookups` has ended that began after they arrived, and every confirmation includes such a round.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use api::mvccpb::event::EventType;
use api::mvccpb::{Event, KeyValue};
use base::{Fault, Instant, LeaseId, Revision};
use connect::follow::{Follow, Update};
use futures_util::future::try_join;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use member::clock;
use mvcc::{ImportBatcher, ImportChanges, ImportEvent};
use prost::Message as _;
use tokio::time::{self, sleep, timeout_at};
use tonic::Status;

use crate::copy::LocalCopy;
use crate::directory::Directory;
use crate::interruption::Interruption;
use crate::link::{Confirmation, Link, STALL_TIMEOUT};
use crate::lookups::{self, Scope};
use crate::permissions::Report;
use crate::standing::Unconfirmed;
use crate::state::EdgeState;

/// The cursor is confirmed at least this often, which bounds the reported staleness and detects a silent upstream.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// While a confirmation waits for the cursor, progress is requested again after this time without a response.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Responses that have arrived together are applied together, up to this many.
const RESPONSES_PER_BATCH_MAX: usize = 256;
/// While this many responses, or bytes of events, are held back, no further ones are received.
const HELD_RESPONSES_MAX: usize = 16_384;
const HELD_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Applies the responses of one watch, and completes confirmations.
pub(crate) struct Tail<'a> {
    edge: &'a EdgeState,
    copy: &'a LocalCopy,
    directory: &'a mut Directory,
    feed: Follow,
    /// The responses that are held back, oldest first.
    held: VecDeque<Held>,
    held_bytes: usize,
    batcher: ImportBatcher,
    cursor: Revision,
    unconfirmed: Unconfirmed,
    /// When the last confirmation in the journal began.
    recorded: Option<Instant>,
    /// When the upstream last sent changes, or owed none.
    progressed: Instant,
}

/// A response that waits for a round of lookups.
struct Held {
    round: u64,
    bytes: usize,
    update: Update,
}

/// The results of the reads that were sent together.
struct Reads {
    confirmation: Option<Confirmation>,
    report: Option<Report>,
}

impl<'a> Tail<'a> {
    pub(crate) fn new(edge: &'a EdgeState, copy: &'a LocalCopy, directory: &'a mut Directory, feed: Follow) -> Self {
        let (start, progressed) = (copy.store.cursor(), clock::now());
        let (batcher, unconfirmed) = (ImportBatcher::new(start), Unconfirmed::default());
        Self {
            edge,
            copy,
            directory,
            feed,
            held: VecDeque::new(),
            held_bytes: 0,
            batcher,
            cursor: start.revision,
            unconfirmed,
            recorded: None,
            progressed,
        }
    }

    pub(crate) async fn run(mut self, link: &Link<'_>, first: Confirmation) -> Result<!, Interruption> {
        let edge = self.edge;
        let has_auth = self.directory.has_auth();
        let next_heartbeat = || time::Instant::now() + HEARTBEAT_INTERVAL;
        let mut reads = pin!(stream::unfold(next_heartbeat(), |due| async move {
            let reads = read(edge, link, has_auth, due).await;
            let has_confirmed = reads.as_ref().is_ok_and(|reads| reads.confirmation.is_some());
            Some((reads, if has_confirmed { next_heartbeat() } else { due }))
        }));
        self.on_confirmation(first)?;
        loop {
            tokio::select! {
                update = self.feed.next(), if self.has_capacity() => self.on_responses(update?).await?,
                Some(reads) = reads.next() => self.on_reads(reads?).await?,
                () = sleep(PROGRESS_INTERVAL), if !self.unconfirmed.is_empty() => self.feed.request_progress(),
            }
        }
    }

    async fn on_reads(&mut self, Reads { confirmation, report }: Reads) -> Result<(), Interruption> {
        if let Some(report) = report {
            self.on_report(report).await?;
        }
        confirmation.map_or(Ok(()), |confirmation| self.on_confirmation(confirmation))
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
        self.receive(first)?;
        let mut outcome = Ok(());
        for _ in 1..RESPONSES_PER_BATCH_MAX {
            if !self.has_capacity() {
                break;
            }
            let Some(update) = self.feed.next().now_or_never() else { break };
            match update {
                Ok(update) => self.receive(update)?,
                Err(ended) => {
                    outcome = Err(ended);
                    break;
                }
            }
        }
        self.flush().await?;
        Ok(outcome?)
    }

    fn has_capacity(&self) -> bool {
        self.held.len() < HELD_RESPONSES_MAX && self.held_bytes < HELD_BYTES_MAX
    }

    /// Takes a response, or holds it back.
    fn receive(&mut self, update: Update) -> Result<(), Interruption> {
        let round = match self.held.back() {
            _ if self.directory.has_auth() && !update.events.is_empty() => self.edge.lookups.want([]),
            // A progress notification must not overtake events.
            Some(last) => last.round,
            None => return self.take(update),
        };
        let bytes = update.events.iter().map(Event::encoded_len).sum();
        self.held_bytes += bytes;
        self.held.push_back(Held { round, bytes, update });
        Ok(())
    }

    /// Records the permissions, and then applies the responses that have waited for them.
    async fn on_report(&mut self, report: Report) -> Result<(), Interruption> {
        let round = report.round;
        lookups::record(self.edge, self.directory, report)?;
        while let Some(held) = self.held.pop_front_if(|held| held.round <= round) {
            self.held_bytes -= held.bytes;
            self.take(held.update)?;
        }
        self.flush().await
    }

    /// Applies what the batcher has, and waits if the engine is overloaded.
    async fn flush(&mut self) -> Result<(), Interruption> {
        let changes = self.batcher.take();
        self.import(changes)?;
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

/// Waits until a confirmation or a round of lookups is wanted, or until the heartbeat is `due`, and sends the reads.
async fn read(edge: &EdgeState, link: &Link<'_>, has_auth: bool, due: time::Instant) -> Result<Reads, Interruption> {
    let is_confirming = tokio::select! {
        biased;
        _ = timeout_at(due, edge.confirmation_wanted.notified()) => true,
        () = edge.lookups.round_wanted.notified(), if has_auth => false,
    };
    // Taken before the round begins, so that a read that this confirms also has the permissions of that moment.
    let sent = is_confirming.then(|| edge.begin_confirmation());
    let confirming = async {
        let Some(sent) = sent else { return Ok(None) };
        link.confirm(sent).await.map(Some).map_err(Interruption::from)
    };
    let looking_up =
        async { if has_auth { lookups::run_round(edge, link, Scope::Outdated).await.map(Some) } else { Ok(None) } };
    let (confirmation, report) = try_join(confirming, looking_up).await?;
    Ok(Reads { confirmation, report })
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
