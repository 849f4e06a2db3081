//! Watches the cluster, and appends segments to the archive.
//!
//! Invariant: a segment is created only if its number is free, and only as the successor of the one before it, so any
//! number of processes write one history. Before each watch the cluster must prove that it continues the archive.

use std::collections::BTreeSet;
use std::time::Duration;

use api::etcdserverpb::RangeRequest;
use api::mvccpb::KeyValue;
use archive::{Encoded, Gap, Mark, Segment, Stored, time, witness_of};
use bytes::Bytes;
use connect::Failure;
use connect::server_error::ServerError;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info};

use super::pending::{Pending, follows};
use super::process::{Backoff, Process, Tail};
use super::{IDLE_INTERVAL, LAG_MS_MAX, polls};
use crate::store::{ALL_KEYS, Error, Feed, Store, probe};

/// How often the recorder checks whether a segment is due.
const TICK: Duration = Duration::from_millis(50);
/// A watch that lacks a known revision for this long is at a member that is cut off.
const STALL_MAX: Duration = Duration::from_secs(5);
/// How long a segment waits for the TTLs of its leases, and for a witness.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a store had this pair at a revision. Without a witness, it only finds whether that is compacted.
pub(crate) async fn has_witness(store: &Store, witness: Option<&KeyValue>, revision: i64) -> Result<bool, Error> {
    // Partitions are compacted one by one.
    store.call(RangeRequest { revision, ..probe() }).await?;
    let Some(witness) = witness else { return Ok(true) };
    Ok(read_witness(store, &witness.key, revision).await?.0 == *witness)
}

/// The witness with this key, or with an empty key the first one, and the revision of the store. If there is no such
/// pair, the witness is empty.
async fn read_witness(store: &Store, key: &Bytes, revision: i64) -> Result<(KeyValue, i64), Error> {
    let (key, range_end) = if key.is_empty() { (ALL_KEYS, ALL_KEYS) } else { (key.clone(), Bytes::new()) };
    let found = store.call(RangeRequest { key, range_end, revision, limit: 1, ..RangeRequest::default() }).await?;
    Ok((found.kvs.first().map(witness_of).unwrap_or_default(), found.header.unwrap_or_default().revision))
}

/// Appends segments.
pub(super) struct Recorder<'a> {
    process: &'a Process<'a>,
    /// The successor of the last readable segment.
    next: Option<Segment>,
    /// The first free number. It is above that of `next` if the last segment is damaged.
    sequence: u64,
    /// Whether this process has found that it can write to the archive.
    has_started: bool,
    may_adopt: bool,
    /// When `sequence` was last known to be free, by the wall clock, which also runs while the machine is suspended.
    confirmed_ms: u64,
    /// The key that last replaced a deleted witness. Finding another one makes the cluster count its keys.
    spare_key: Bytes,
}

/// Why a watch has ended without an error.
enum End {
    /// The process is to stop.
    Stopped,
    /// The end of the archive, or the history of the cluster, has changed.
    Outdated,
}

impl<'a> Recorder<'a> {
    pub(super) async fn new(process: &'a Process<'a>) -> Result<Self, Error> {
        let (confirmed_ms, mut survey) = (time::now_ms(), process.archive.survey().await?);
        let (sequence, next) = (survey.catalog.next_sequence(), survey.runs.pop().map(|run| run.next));
        let (may_adopt, spare_key) = (process.arguments.adopt, Bytes::new());
        Ok(Self { process, next, sequence, has_started: false, may_adopt, confirmed_ms, spare_key })
    }

    /// Records until the process is to stop.
    pub(super) async fn run(&mut self) -> Result<(), Error> {
        let mut backoff = Backoff::new();
        loop {
            let (before, result) = (self.sequence, self.record().await);
            match result {
                Ok(End::Stopped) => return Ok(()),
                Ok(End::Outdated) => {}
                Err(Error::Unavailable(_)) if self.has_started && self.process.stop_at.get() == Some(0) => {
                    return Ok(());
                }
                Err(error @ (Error::Unavailable(_) | Error::Compacted(_))) if self.has_started => {
                    self.process.tail.set(None);
                    if self.sequence > before {
                        backoff = Backoff::new();
                    }
                    if matches!(error, Error::Unavailable(_)) {
                        self.process.failed("follow the cluster", error);
                    }
                    backoff.wait().await;
                }
                Err(Error::Compacted(_)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn record(&mut self) -> Result<End, Error> {
        if let Some(gap) = self.check_cluster().await? {
            let first = self.first_of_chain(gap).await?;
            let (before, after) = (self.next.as_ref().map_or(0, |next| next.after), first.after);
            if !self.append(first).await? {
                return Ok(End::Outdated);
            }
            if gap != Gap::Start {
                self.process.metrics.count_gap();
                error!(?gap, from = before, to = after, "the archive has a gap; this is expected after a restore");
            }
            self.process.polled.take();
        }
        self.may_adopt = false;
        polls::leases(self.process).await?;
        let (after, latest) = (self.publish().after, self.process.cluster.revision().await?);
        let feed = Feed::open(&self.process.cluster, after, false).await?;
        self.follow(feed, Pending::after(after, latest)).await
    }

    /// Whether the cluster continues the archive, or after which kind of gap.
    async fn check_cluster(&self) -> Result<Option<Gap>, Error> {
        let cluster = &self.process.cluster;
        let latest = cluster.revision().await?;
        let difference = match &self.next {
            None if self.sequence == 1 => return Ok(Some(Gap::Start)),
            None => "it has no readable segment that names its cluster".to_owned(),
            Some(next) if next.cluster_id != cluster.id() => {
                format!("it is of cluster {:x}, and this is cluster {:x}", next.cluster_id, cluster.id())
            }
            Some(next) if self.may_adopt && next.last_mark().unix_ms > time::now_ms() + LAG_MS_MAX => {
                return Ok(Some(Gap::Adopted));
            }
            Some(next) if latest < next.after => {
                format!("it reaches revision {}, and this cluster only {latest}", next.after)
            }
            Some(next) => match has_witness(cluster, next.witness.as_ref(), next.after).await {
                Ok(true) => return Ok((next.sequence < self.sequence).then_some(Gap::Damaged)),
                Ok(false) => format!("a key of this cluster differs from it at revision {}", next.after),
                Err(error) if error.is(ServerError::Compacted) => return Ok(Some(Gap::Compacted)),
                Err(error) => return Err(error),
            },
        };
        if self.may_adopt {
            return Ok(Some(Gap::Adopted));
        }
        Err(Error::Fatal(Failure::Usage(format!(
            "{} is the backup of another cluster: {difference}. If this one was restored from it or has taken over, \
             run the command once with --adopt; the retention then deletes the old backups as they age. If this \
             cluster has lost its data, restore it first. Otherwise use another archive",
            self.process.archive.location()
        ))))
    }

    async fn first_of_chain(&self, gap: Gap) -> Result<Segment, Error> {
        let cluster = &self.process.cluster;
        let auth = cluster.auth_version().await?.ok_or_else(|| Error::fatal("the cluster is not Sinew".to_owned()))?;
        let (witness, revision) = read_witness(cluster, &Bytes::new(), 0).await?;
        Ok(Segment {
            sequence: self.sequence,
            chain: self.sequence,
            gap: gap.into(),
            cluster_id: cluster.id(),
            after: revision,
            through: revision,
            marks: vec![Mark { unix_ms: time::now_ms(), revision }],
            witness: Some(witness),
            auth_revision: auth.revision,
            auth_enabled: auth.is_enabled,
            ..Segment::default()
        })
    }

    async fn follow(&mut self, mut feed: Feed<'_>, mut pending: Pending) -> Result<End, Error> {
        let process = self.process;
        let (mut flushed, mut advanced) = (Instant::now(), Instant::now());
        loop {
            // The feed is not interrupted at each tick, because it requests progress only after a time without events.
            let update = tokio::select! {
                update = feed.next() => Some(update),
                () = self.until_due(&pending, flushed, advanced) => None,
            };
            let before = pending.complete();
            // One revision may take long to arrive.
            let has_events = update.iter().flatten().any(|update| !update.events.is_empty());
            let failure = update.and_then(|update| update.map(|update| pending.push(update)).err());
            let is_behind = process.polled.borrow().marks.back().is_some_and(|mark| mark.revision > pending.complete());
            if has_events || pending.complete() > before || !is_behind {
                advanced = Instant::now();
            }
            let stalled = || Error::Unavailable(format!("the watch has had no change for {STALL_MAX:?}"));
            let failure = failure.or_else(|| (advanced.elapsed() > STALL_MAX).then(stalled));
            let is_stopping = process.stop_at.get().is_some_and(|revision| pending.complete() >= revision);
            // What has arrived is stored even if the cluster has failed, since it may never return.
            let is_last = (failure.is_some() || is_stopping) && self.has_news(&pending, true);
            if is_last || self.is_due(&pending, flushed) {
                flushed = Instant::now();
                if !self.flush(&mut pending).await? {
                    return Ok(End::Outdated);
                }
                advanced = Instant::now();
            }
            match failure {
                _ if is_stopping => return Ok(End::Stopped),
                Some(error) => return Err(error),
                None => {}
            }
        }
    }

    async fn until_due(&self, pending: &Pending, flushed: Instant, advanced: Instant) {
        let is_stopping = || self.process.stop_at.get().is_some_and(|revision| pending.complete() >= revision);
        while !self.is_due(pending, flushed) && !is_stopping() && advanced.elapsed() <= STALL_MAX {
            sleep(TICK).await;
        }
    }

    fn is_due(&self, pending: &Pending, flushed: Instant) -> bool {
        !self.has_started
            || pending.is_full()
            || flushed.elapsed() >= self.process.arguments.flush_every
                && self.has_news(pending, flushed.elapsed() >= IDLE_INTERVAL)
    }

    fn has_news(&self, pending: &Pending, counts_time: bool) -> bool {
        let (next, polled) = (self.next.as_ref().expect("a chain has begun"), self.process.polled.borrow());
        pending.has_changes(next, &polled) || counts_time && pending.has_marks(next, &polled)
    }

    /// Returns false if another process has continued the archive.
    async fn flush(&mut self, pending: &mut Pending) -> Result<bool, Error> {
        let Process { cluster, polled, .. } = self.process;
        let unknown: BTreeSet<_> =
            pending.named_leases().filter(|id| !polled.borrow().leases.contains_key(id)).collect();
        // Without them the segment is still useful, and the next poll supplies them.
        if let Ok(Ok(ttls)) = timeout(READ_TIMEOUT, cluster.granted_ttls(unknown.into_iter())).await {
            polled.borrow_mut().leases.extend(ttls);
        }
        let next = self.publish().clone();
        let mut segment = pending.close(next, &polled.borrow());
        // No put has survived, so any pair at the end of the segment was there at its start. Likewise optional.
        if segment.witness_at(segment.through).is_none()
            && let Ok(Ok(witness)) = timeout(READ_TIMEOUT, self.spare_witness(segment.through)).await
        {
            segment.witness = Some(witness);
        }
        if !self.append(segment).await? {
            return Ok(false);
        }
        self.publish();
        Ok(true)
    }

    async fn spare_witness(&mut self, revision: i64) -> Result<KeyValue, Error> {
        let mut witness = read_witness(&self.process.cluster, &self.spare_key, revision).await?.0;
        if witness.key.is_empty() && !self.spare_key.is_empty() {
            witness = read_witness(&self.process.cluster, &Bytes::new(), revision).await?.0;
        }
        self.spare_key = witness.key.clone();
        Ok(witness)
    }

    /// Shows the end of the archive to the other parts, and returns the next segment.
    fn publish(&self) -> &Segment {
        let next = self.next.as_ref().expect("a chain has begun");
        let Segment { sequence, chain, after, auth_revision, auth_enabled, .. } = *next;
        self.process.polled.borrow_mut().marks.retain(|mark| follows(*mark, next.last_mark()));
        let reached = Mark { revision: after, ..next.last_mark() };
        self.process.tail.set(Some(Tail { sequence: sequence - 1, chain, reached, auth_revision, auth_enabled }));
        next
    }

    /// Stores a segment, however long that takes. Returns false if another process has taken its number.
    async fn append(&mut self, segment: Segment) -> Result<bool, Error> {
        let encoded = segment.encode_object()?;
        let next = Stored { segment, digest: encoded.digest() }.successor();
        let (sequence, mut backoff) = (self.sequence, Backoff::new());
        loop {
            match self.create(sequence, &encoded).await {
                Ok(true) => break,
                Ok(false) => return Ok(false),
                Err(error @ Error::Unavailable(_)) if self.has_started => self.process.failed("store changes", error),
                Err(error) => return Err(error),
            }
            backoff.wait().await;
        }
        (self.sequence, self.next) = (next.sequence, Some(next));
        Ok(true)
    }

    /// Returns whether the archive has this segment afterwards. If it has another, finds the new end.
    async fn create(&mut self, sequence: u64, encoded: &Encoded) -> Result<bool, Error> {
        let (archive, retention, began_ms) = (&self.process.archive, self.process.arguments.retention, time::now_ms());
        // Another process may have written this number, and deleted it again.
        if !retention.is_zero() && Duration::from_millis(began_ms.saturating_sub(self.confirmed_ms)) >= retention {
            let current = Self::new(self.process).await?;
            if current.sequence > sequence {
                *self = Self { has_started: true, may_adopt: self.may_adopt, ..current };
                return Ok(false);
            }
        }
        if archive.create_segment(sequence, encoded).await? {
            self.confirmed_ms = began_ms;
            // The same bytes again do no harm if the store ignores the condition.
            if !self.has_started && archive.create_segment(sequence, encoded).await? {
                return Err(Error::Fatal(Failure::Usage(format!(
                    "{} ignores If-None-Match, so two processes would overwrite each other's segments: upgrade the \
                     server, or use another one",
                    archive.location()
                ))));
            }
            self.has_started = true;
            return Ok(true);
        }
        let (mut free, mut next) = (sequence, None);
        loop {
            match archive.find_segment(free).await {
                // An attempt with an unknown outcome has succeeded.
                Ok(Some(stored)) if stored.digest == encoded.digest() => return Ok(self.start(true)),
                Ok(Some(stored)) => next = Some(stored.successor()),
                Ok(None) if free == sequence => {
                    return Err(Error::Unavailable("a segment is being written".to_owned()));
                }
                Ok(None) => break,
                Err(archive::Error::Damaged(damage)) => error!(%damage, "the archive is damaged"),
                Err(error) => return Err(error.into()),
            }
            free += 1;
        }
        if !self.has_started {
            info!("another process writes to the archive too");
        }
        (self.sequence, self.next) = (free, next.or(self.next.take()));
        Ok(self.start(false))
    }

    /// A refused write also shows that the credentials are right, and that the store enforces the condition.
    const fn start(&mut self, result: bool) -> bool {
        self.has_started = true;
        result
    }
}
