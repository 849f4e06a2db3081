//! Watches the cluster, and appends segments to the archive.
//!
//! Invariant: a segment is created only if its number is free, and only as the successor of the one before it, so any
//! number of processes write one history. Before each watch the cluster must prove that it continues the archive.

use std::collections::BTreeSet;
use std::time::Duration;

use api::mvccpb::KeyValue;
use archive::{
    Admission, Adopt, Difference, Encoded, End, Gap, Mark, Observation, Policy, Segment, Stored, Writer,
    is_implausible, time,
};
use base::HistoryId;
use bytes::Bytes;
use connect::Failure;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info, warn};

use super::observation::{observe, read_witness};
use super::pending::{Pending, follows};
use super::process::{Backoff, POLL_INTERVAL, Process, Tail};
use super::receipt::{Receipt, Verdict};
use super::{IDLE_INTERVAL, LAG_MS_MAX, describe_retention, polls};
use crate::duties::Duty;
use crate::print::duration;
use crate::store::{Error, Feed};

/// A watch that lacks a known revision for this long is at a member that is cut off.
const STALL_MAX: Duration = Duration::from_secs(5);
/// How long a segment waits for the TTLs of its leases, and for a witness.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the archive is read while an adoption waits for its silence.
const ADOPTION_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Appends segments.
pub(super) struct Recorder<'a> {
    process: &'a Process<'a>,
    end: End,
    /// How the cluster continues the archive, until a segment has stored that.
    admission: Option<Admission>,
    /// Whether this process has found that it can write to the archive.
    has_started: bool,
    /// When the next number was last known to be free, by the wall clock, which also runs during a suspension.
    confirmed_ms: u64,
    /// The key that last replaced a deleted witness. Finding another one makes the cluster count its keys.
    spare_key: Bytes,
}

/// Why a watch has ended without an error.
enum Outcome {
    /// The process is to stop.
    Stopped,
    /// The end of the archive, the history of the cluster or the time has changed.
    Outdated,
}

impl<'a> Recorder<'a> {
    pub(super) async fn new(process: &'a Process<'a>) -> Result<Self, Error> {
        let (confirmed_ms, end) = (time::now_ms(), process.archive.end().await?);
        Ok(Self { process, end, admission: None, has_started: false, confirmed_ms, spare_key: Bytes::new() })
    }

    /// Whether any process has stored a segment.
    pub(super) const fn has_segments(&self) -> bool {
        self.end.sequence > 1
    }

    /// Records until the process is to stop.
    pub(super) async fn run(&mut self) -> Result<(), Error> {
        let mut backoff = Backoff::new();
        loop {
            let (before, result) = (self.end.sequence, self.record().await);
            match result {
                Ok(Outcome::Stopped) => return Ok(()),
                Ok(Outcome::Outdated) => {}
                Err(Error::Unavailable(_)) if self.has_started && self.process.stop_at.get() == Some(0) => {
                    return Ok(());
                }
                Err(error @ (Error::Unavailable(_) | Error::Compacted(_))) if self.has_started => {
                    self.process.tail.set(None);
                    if self.end.sequence > before {
                        backoff.reset();
                    }
                    if matches!(error, Error::Unavailable(_)) {
                        self.process.failed(Duty::FollowCluster, error);
                    }
                    backoff.wait().await;
                }
                Err(Error::Compacted(_)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn record(&mut self) -> Result<Outcome, Error> {
        let process = self.process;
        let observation = observe(process, &self.end).await?;
        let Some(admission) = self.admit(&observation).await? else { return Ok(Outcome::Outdated) };
        if !self.has_started || self.end.policy().is_some_and(|stored| *stored != admission.policy) {
            self.log_policy(&admission, observation.clocks.own_ms);
        }
        let gap = admission.gap;
        process.end_ms.set(self.end.unix_ms());
        self.admission = Some(admission);
        if let Some(gap) = gap {
            process.tail.set(None);
            let first = self.first_of_chain(gap).await?;
            let (before, after) = (self.end.next.as_ref().map_or(0, |next| next.after), first.after);
            process.check_history(observation.history_id).await?;
            if !self.append(first).await? {
                return Ok(Outcome::Outdated);
            }
            if gap != Gap::Start {
                process.metrics.count_gap();
                match gap {
                    Gap::Adopted => info!(from = before, to = after, "adopted the archive, which therefore has a gap"),
                    _ => error!(?gap, from = before, to = after, "the archive has a gap"),
                }
            }
            process.polled.take();
        }
        self.maybe_settle();
        polls::leases(process).await?;
        let (after, latest) = (self.publish().after, process.cluster.revision().await?);
        let feed = Feed::open(&process.cluster, after).await?;
        process.check_history(observation.history_id).await?;
        self.follow(feed, Pending::after(after, latest)).await
    }

    /// Returns `None` if the decision must be repeated. A segment of another cluster that `self.end` lacks takes the
    /// number of the adopting one, so the decision is then repeated too.
    async fn admit(&mut self, cluster: &Observation) -> Result<Option<Admission>, Error> {
        let Process { arguments, archive, writer, .. } = self.process;
        let difference = match writer.borrow().admit(&self.end, cluster) {
            Ok(admission) => return Ok(Some(admission)),
            Err(difference) => difference,
        };
        let note = match self.verdict(cluster)? {
            Verdict::Adopt(restore_id) => {
                let adopter = Writer::new(Adopt::Any, arguments.retention, arguments.snapshot_every);
                let mut admission = adopter.admit(&self.end, cluster).expect("any cluster is admitted");
                admission.policy.former_history_ids.push(restore_id);
                return Ok(Some(admission));
            }
            Verdict::Wait(remaining) => {
                info!("adopting the archive in {}, unless another cluster writes to it", duration(remaining));
                sleep(remaining.min(ADOPTION_POLL_INTERVAL)).await;
                self.end = archive.end().await?;
                return Ok(None);
            }
            Verdict::Unrelated => "",
            Verdict::Used => ". This cluster was restored from it, but the same restore has adopted it before",
            Verdict::InUse => ". This cluster was restored from it, but the other one has written to it since",
        };
        Err(self.refusal(difference, note, cluster))
    }

    fn verdict(&self, cluster: &Observation) -> Result<Verdict, Error> {
        let Some(path) = &self.process.arguments.receipt else { return Ok(Verdict::Unrelated) };
        let unreadable = |error| Error::fatal(format!("--receipt: cannot read {}: {error}", path.display()));
        let Some(receipt) = Receipt::read(path).map_err(unreadable)? else { return Ok(Verdict::Unrelated) };
        let archive = self.process.archive.location().to_string();
        Ok(receipt.verdict(&archive, &self.end, cluster.cluster_id, cluster.clocks.own_ms))
    }

    fn refusal(&self, difference: Difference, note: &str, cluster: &Observation) -> Error {
        let former = self.end.policy().map_or(&[][..], |policy| &policy.former_history_ids);
        let current = self.end.next.as_ref().and_then(Segment::history_id);
        let adopt = match cluster.history_id.filter(|id| Some(*id) != current && !former.contains(&id.get())) {
            Some(history_id) => format!("add --adopt={history_id}"),
            None => "run the command once with --adopt".to_owned(),
        };
        let mismatch = match self.process.arguments.adopt {
            Adopt::History(given) if Some(given) != cluster.history_id => {
                format!(", and the given {given} is not this cluster's history ID")
            }
            Adopt::History(_) | Adopt::Any | Adopt::No => String::new(),
        };
        Error::Fatal(Failure::Usage(format!(
            "{} is the backup of another cluster: {difference}{mismatch}{note}. If this cluster has lost its data, \
             restore it first, with `sinew backup extract` and `sinew snapshot restore`, or with restore.from in the \
             Helm chart. If it has the right data, after a restore or a switch, {adopt}. Otherwise use another \
             archive, and run `sinew backup forget` for this one",
            self.process.archive.location()
        )))
    }

    fn log_policy(&self, admission: &Admission, now_ms: u64) {
        let (arguments, retention) = (self.process.arguments, describe_retention(&admission.policy));
        if let Some(requested) = arguments.retention.filter(|it| is_implausible(*it, arguments.snapshot_every)) {
            let result = match admission.is_retention_rejected {
                true => ". It is ignored; if it is intended, lower --snapshot-every",
                false => "",
            };
            warn!(
                "--retention {} is below a tenth of --snapshot-every, so it is probably a typing error (m means \
                 minutes, and a month is 30d){result}",
                duration(requested)
            );
        }
        let hold = admission.policy.hold(now_ms).map_or_default(|hold| format!(", but {hold}"));
        info!("the retention is {retention}{hold}");
    }

    /// The policy of the next segment.
    fn policy(&self) -> Option<&Policy> {
        self.admission.as_ref().map(|admission| &admission.policy).or(self.end.policy())
    }

    /// The flags have taken effect once the archive has their policy.
    fn maybe_settle(&mut self) {
        if let Some(admission) = self.admission.take_if(|admission| self.end.policy() == Some(&admission.policy)) {
            self.process.writer.borrow_mut().on_stored(&admission);
        }
    }

    /// Whether the cluster must be admitted again although the watch works, because the clocks were corrected.
    fn is_outdated(&self) -> bool {
        self.process.writer.borrow().must_reset_time(self.end.unix_ms(), self.process.clock.estimate())
    }

    async fn first_of_chain(&self, gap: Gap) -> Result<Segment, Error> {
        let cluster = &self.process.cluster;
        let auth = cluster.auth_version().await?.ok_or_else(|| Error::fatal("the cluster is not Sinew".to_owned()))?;
        let (witness, revision) = read_witness(cluster, &Bytes::new(), 0).await?;
        Ok(Segment {
            sequence: self.end.sequence,
            chain: self.end.sequence,
            gap: gap.into(),
            cluster_id: cluster.id(),
            after: revision,
            through: revision,
            marks: vec![Mark { unix_ms: self.process.now_ms().await?, revision }],
            witness: Some(witness),
            auth_revision: auth.revision,
            auth_enabled: auth.is_enabled,
            ..Segment::default()
        })
    }

    async fn follow(&mut self, mut feed: Feed<'_>, mut pending: Pending) -> Result<Outcome, Error> {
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
                if !self.flush(&mut pending).await? || !is_last && self.is_outdated() {
                    return Ok(Outcome::Outdated);
                }
                advanced = Instant::now();
            }
            match failure {
                _ if is_stopping => return Ok(Outcome::Stopped),
                Some(error) => return Err(error),
                None => {}
            }
        }
    }

    async fn until_due(&self, pending: &Pending, flushed: Instant, advanced: Instant) {
        let is_stopping = || self.process.stop_at.get().is_some_and(|revision| pending.complete() >= revision);
        while !self.is_due(pending, flushed) && !is_stopping() && advanced.elapsed() <= STALL_MAX {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn is_due(&self, pending: &Pending, flushed: Instant) -> bool {
        !self.has_started
            || self.admission.is_some()
            || pending.is_full()
            || flushed.elapsed() >= self.process.arguments.flush_every
                && self.has_news(pending, flushed.elapsed() >= IDLE_INTERVAL)
    }

    fn has_news(&self, pending: &Pending, counts_time: bool) -> bool {
        let (next, polled) = (self.end.next.as_ref().expect("a chain has begun"), self.process.polled.borrow());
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
        self.maybe_settle();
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
        let next = self.end.next.as_ref().expect("a chain has begun");
        let Segment { sequence, chain, after, auth_revision, auth_enabled, .. } = *next;
        self.process.polled.borrow_mut().marks.retain(|mark| follows(*mark, next.last_mark()));
        let reached = Mark { revision: after, ..next.last_mark() };
        let history_id = self.policy().and_then(|policy| HistoryId::new(policy.history_id));
        let tail = Tail { sequence: sequence - 1, chain, history_id, reached, auth_revision, auth_enabled };
        self.process.tail.set(Some(tail));
        self.process.end_ms.set(reached.unix_ms);
        next
    }

    /// Stores a segment, however long that takes. Returns false if another process has taken its number.
    async fn append(&mut self, mut segment: Segment) -> Result<bool, Error> {
        segment.policy = self.policy().cloned();
        let encoded = segment.encode_object()?;
        let next = Stored { segment, digest: encoded.digest() }.successor();
        let (process, sequence, mut backoff) = (self.process, self.end.sequence, Backoff::new());
        let is_created = loop {
            if !self.has_started {
                break process.write_at_start(async || self.create(sequence, &encoded).await).await?;
            }
            match self.create(sequence, &encoded).await {
                Err(error @ Error::Unavailable(_)) => process.failed(Duty::StoreChanges, error),
                result => break result?,
            }
            backoff.wait().await;
        };
        process.succeeded(Duty::StoreChanges);
        if is_created {
            (self.end.sequence, self.end.next) = (next.sequence, Some(next));
        }
        Ok(is_created)
    }

    /// Returns whether the archive has this segment afterwards. If it has another, finds the new end.
    async fn create(&mut self, sequence: u64, encoded: &Encoded) -> Result<bool, Error> {
        let (archive, began_ms) = (&self.process.archive, time::now_ms());
        let retention_ms = self.policy().map(|policy| policy.retention_ms).filter(|retention_ms| *retention_ms > 0);
        // Another process may have written this number and deleted it again, also after shortening the retention.
        if began_ms.abs_diff(self.confirmed_ms) >= retention_ms.unwrap_or(u64::MAX).min(LAG_MS_MAX) {
            if archive.list_from(sequence).await?.next_sequence() > sequence {
                self.end = archive.end().await?;
                self.confirmed_ms = began_ms;
                return Ok(self.start(false));
            }
            // The time from before the listing counts, because the process may have been suspended since.
            self.confirmed_ms = began_ms;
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
        (self.end.sequence, self.end.next) = (free, next.or(self.end.next.take()));
        Ok(self.start(false))
    }

    /// A refused write also shows that the credentials are right, and that the store enforces the condition.
    const fn start(&mut self, result: bool) -> bool {
        self.has_started = true;
        result
    }
}
