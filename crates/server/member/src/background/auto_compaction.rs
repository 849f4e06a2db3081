//! Automatic compaction of history, as in etcd: by age, or by number of revisions.
//!
//! Invariant: history that the policy keeps is never compacted. Every member records which revision was current when,
//! in [timers](crate::timers) that survive restarts, and adopts the records of others; only the leader compacts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Instant, NodeId, Revision};
use mvcc::{Command, Compact, Reject};
use tokio::sync::watch;
use tracing::info;

use crate::config::AutoCompaction;
use crate::duties::Duty;
use crate::errors::Error;
use crate::request::{Context, Inspection, Peers, RequestPath, Writer};
use crate::state::MemberState;
use crate::timers::{AGES, Ages, RevisionTimes};

/// History is compacted once per retention, or once per this time if that is shorter.
pub(super) const PERIOD_MAX: Duration = Duration::from_secs(3600);
/// How often history is compacted if a number of revisions is kept.
const REVISIONS_INTERVAL: Duration = Duration::from_secs(300);
/// A new leader compacts within this time, and a failed compaction is retried after it.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// When to compact, and up to where.
#[derive(Debug)]
pub struct AutoCompactor {
    policy: AutoCompaction,
    compacted: Revision,
    /// No compaction before this time.
    due: Instant,
}

impl AutoCompactor {
    /// Starts to apply a retention policy. History that is already too old is compacted at once.
    pub const fn new(policy: AutoCompaction) -> Self {
        Self { policy, compacted: Revision(0), due: Instant(0) }
    }

    /// Time between two calls of `poll`.
    pub fn interval(&self) -> Duration {
        (self.period() / 10).clamp(Duration::from_millis(1), POLL_INTERVAL_MAX)
    }

    /// Time between two compactions.
    pub fn period(&self) -> Duration {
        match self.policy {
            AutoCompaction::Periodic(retention) => retention.min(PERIOD_MAX),
            AutoCompaction::Revisions(_) => REVISIONS_INTERVAL,
        }
    }

    /// Records a revision that was reached by `now`; returns the revision to compact now, if there is one.
    pub fn poll(&self, now: Instant, current: Revision, times: &mut RevisionTimes) -> Option<Revision> {
        let revision = match self.policy {
            AutoCompaction::Periodic(retention) => {
                times.add([(now, current)]);
                times.expire(now, retention)?
            }
            AutoCompaction::Revisions(kept) => Revision(current.0.saturating_sub(kept)),
        };
        // A store that replays its log or catches up may be behind the samples.
        (now >= self.due && self.compacted < revision && revision <= current).then_some(revision)
    }

    /// Records that the compaction for a `revision` that `poll` has returned is done, or was not needed.
    pub fn on_compacted(&mut self, now: Instant, revision: Revision) {
        self.compacted = revision;
        self.due = now + self.period();
    }
}

/// The task that compacts history.
pub(super) struct CompactionTask {
    state: Arc<MemberState>,
    writer: Arc<Writer>,
    inspection: Arc<Inspection>,
    peers: Arc<Peers>,
}

impl CompactionTask {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            writer: Arc::clone(&path.writer),
            inspection: Arc::clone(&path.inspection),
            peers: Arc::clone(&path.peers),
        }
    }

    /// Compacts by the policy until `stop` changes.
    pub(super) async fn run(self, policy: AutoCompaction, mut stop: watch::Receiver<bool>) {
        let mut compactor = AutoCompactor::new(policy);
        let mut adopted = BTreeSet::new();
        loop {
            let result = self.maybe_compact(&mut compactor).await;
            self.state.duties.record(Duty::CompactHistory, &result);
            if matches!(policy, AutoCompaction::Periodic(_)) {
                self.adopt_ages(&mut adopted).await;
            }
            tokio::select! {
                () = tokio::time::sleep(compactor.interval()) => {}
                _ = stop.changed() => return,
            }
        }
    }

    /// Fetches the ages of revisions once from each voter. They cover the time before this member joined, and that in
    /// which it was down. A voter that does not respond is tried again in the next call.
    async fn adopt_ages(&self, adopted: &mut BTreeSet<NodeId>) {
        let voters = self.state.other_voters(GroupId::META);
        adopted.retain(|id| voters.contains(id));
        for id in voters {
            if adopted.contains(&id) || !self.state.metrics.traffic.is_connected(id) {
                continue;
            }
            let responses: Vec<Ages> = self.peers.call_each(BTreeSet::from([id]), AGES, &()).await;
            if let Some(ages) = responses.first() {
                self.state.timers.adopt_revisions(ages);
                adopted.insert(id);
            }
        }
    }

    async fn maybe_compact(&self, compactor: &mut AutoCompactor) -> Result<(), Error> {
        let MemberState { me, node_status, timers, .. } = &*self.state;
        // An outdated revision only retains more.
        let current = self.inspection.revision().await?;
        let due = timers.with(|times| compactor.poll(timers.now(), current, &mut times.revisions));
        let Some(due) = due else { return Ok(()) };
        if node_status.look(|status| status.leader != Some(*me)) {
            return Ok(());
        }
        let revision = match compactor.policy {
            AutoCompaction::Periodic(_) => Some(due),
            // With several partitions revisions have gaps, which must not count as retained revisions.
            AutoCompaction::Revisions(kept) => self.inspection.revision_before_last(kept).await?,
        };
        if let Some(revision) = revision {
            match self.writer.write(&Context::MEMBER, &Command::Compact(Compact { revision })).await {
                Ok(_) => info!(%revision, "history compacted, see --auto-compaction-retention"),
                Err(Error::Rejected(Reject::Compacted)) => {}
                Err(error) => return Err(error),
            }
        }
        compactor.on_compacted(timers.now(), due);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls ten times per period, with `per_poll` new revisions each time; returns the time and revision of
    /// each compaction.
    fn compactions(policy: AutoCompaction, polls: u32, per_poll: i64) -> Vec<(u64, i64)> {
        let start = Instant::default();
        let mut compactor = AutoCompactor::new(policy);
        let mut times = RevisionTimes::default();
        let mut found = Vec::new();
        for poll in 0..polls {
            let now = start + compactor.period() / 10 * poll;
            if let Some(revision) = compactor.poll(now, Revision(1 + i64::from(poll) * per_poll), &mut times) {
                found.push((now.since(start).as_secs(), revision.0));
                compactor.on_compacted(now, revision);
            }
        }
        found
    }

    #[test]
    fn only_history_older_than_the_retention_is_compacted() {
        let minute = AutoCompaction::Periodic(Duration::from_secs(60));
        // A poll every six seconds, ten revisions each: at second 120 revision 101 is 60 seconds old.
        assert_eq!(compactions(minute, 31, 10), [(60, 1), (120, 101), (180, 201)]);
    }

    #[test]
    fn long_retentions_are_kept_and_compacted_every_hour() {
        let day = AutoCompaction::Periodic(Duration::from_secs(24 * 3600));
        let found = compactions(day, 10 * 27, 10);
        let hour = 3600;
        assert_eq!(found, [(24 * hour, 1), (25 * hour, 101), (26 * hour, 201)]);
    }

    #[test]
    fn a_number_of_revisions_is_kept() {
        let found = compactions(AutoCompaction::Revisions(1000), 46, 40);
        assert_eq!(found, [(750, 1), (1050, 401), (1350, 801)]);
    }

    #[test]
    fn a_restarted_store_is_compacted_as_soon_as_it_has_replayed_its_log() {
        let compactor = AutoCompactor::new(AutoCompaction::Periodic(PERIOD_MAX));
        let mut times = RevisionTimes::default();
        times.add([(Instant(0), Revision(50))]);
        let due = [1, 70].map(|current| compactor.poll(Instant(0) + PERIOD_MAX, Revision(current), &mut times));
        assert_eq!(due, [None, Some(Revision(50))]);
    }

    #[test]
    fn without_writes_nothing_is_compacted_twice() {
        assert_eq!(compactions(AutoCompaction::Periodic(Duration::from_secs(60)), 100, 0), [(60, 1)]);
    }
}
