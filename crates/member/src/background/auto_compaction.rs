//! Automatic compaction of history, as in etcd: by age, or by number of revisions.
//!
//! Invariant: history that the policy keeps is never compacted. Every member records which revision was current when,
//! so that a new leader knows how old revisions are; only the leader compacts.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use base::{Instant, Revision};
use mvcc::{Command, Compact, Reject};
use tokio::sync::watch;
use tracing::{debug, info};

use crate::clock;
use crate::config::AutoCompaction;
use crate::errors::Error;
use crate::request::{Context, Inspection, RequestPath, Writer};
use crate::state::MemberState;

/// History is compacted once per retention, or once per this time if that is shorter. Revisions are recorded ten times
/// as often.
pub(super) const PERIOD_MAX: Duration = Duration::from_secs(3600);
/// How often the number of revisions is checked.
const REVISIONS_INTERVAL: Duration = Duration::from_secs(300);

/// When to compact, and up to where.
#[derive(Debug)]
pub struct AutoCompactor {
    policy: AutoCompaction,
    /// The revisions that were recorded, oldest first, as far back as the retention.
    samples: VecDeque<Revision>,
    compacted: Revision,
    /// No compaction before this time.
    due: Instant,
}

impl AutoCompactor {
    /// Starts to apply a retention policy at `now`.
    pub fn new(policy: AutoCompaction, now: Instant) -> Self {
        let first = match policy {
            AutoCompaction::Periodic(retention) => retention,
            AutoCompaction::Revisions(_) => Duration::ZERO,
        };
        Self { policy, samples: VecDeque::new(), compacted: Revision(0), due: now + first }
    }

    /// Time between two calls of `poll`.
    pub fn interval(&self) -> Duration {
        match self.policy {
            AutoCompaction::Periodic(retention) => (retention.min(PERIOD_MAX) / 10).max(Duration::from_millis(1)),
            AutoCompaction::Revisions(_) => REVISIONS_INTERVAL,
        }
    }

    /// Records the current revision; returns the revision to compact now, if there is one.
    pub fn poll(&mut self, now: Instant, current: Revision) -> Option<Revision> {
        let revision = match self.policy {
            AutoCompaction::Periodic(retention) => {
                let polls = retention.as_nanos() / self.interval().as_nanos();
                self.samples.push_back(current);
                // Keep one more sample than there are intervals, so that the oldest is a full retention period old.
                if self.samples.len() as u128 > polls + 1 {
                    self.samples.pop_front();
                }
                self.samples[0]
            }
            AutoCompaction::Revisions(kept) => Revision(current.0.saturating_sub(kept)),
        };
        (now >= self.due && revision.0 > 0 && revision > self.compacted).then_some(revision)
    }

    /// Records that `revision` has been compacted, by this member or by a client.
    pub fn on_compacted(&mut self, now: Instant, revision: Revision) {
        self.compacted = revision;
        if let AutoCompaction::Periodic(retention) = self.policy {
            self.due = now + retention.min(PERIOD_MAX);
        }
    }
}

/// The task that compacts history.
pub(super) struct CompactionTask {
    state: Arc<MemberState>,
    writer: Arc<Writer>,
    inspection: Arc<Inspection>,
}

impl CompactionTask {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            writer: Arc::clone(&path.writer),
            inspection: Arc::clone(&path.inspection),
        }
    }

    /// Compacts by the policy until `stop` changes.
    pub(super) async fn run(self, policy: AutoCompaction, mut stop: watch::Receiver<bool>) {
        let me = self.state.me;
        let mut compactor = AutoCompactor::new(policy, clock::now());
        loop {
            // A fault of the engine is reported elsewhere, and stops the node. An outdated revision only retains more.
            if let Ok(current) = self.inspection.revision().await {
                let due = compactor.poll(clock::now(), current);
                let is_leader = self.state.node_status.look(|status| status.leader == Some(me));
                if let Some(due) = due.filter(|_| is_leader)
                    && let Some(revision) = self.without_gaps(policy, due).await
                {
                    match self.writer.write(&Context::MEMBER, &Command::Compact(Compact { revision })).await {
                        Ok(_) => {
                            info!(%revision, "history compacted, see --auto-compaction-retention");
                            compactor.on_compacted(clock::now(), revision);
                        }
                        Err(Error::Rejected(Reject::Compacted)) => {
                            compactor.on_compacted(clock::now(), revision);
                        }
                        // Retried in the next iteration.
                        Err(status) => debug!(%status, %revision, "cannot compact history"),
                    }
                }
            }
            tokio::select! {
                () = tokio::time::sleep(compactor.interval()) => {}
                _ = stop.changed() => return,
            }
        }
    }

    /// The revision to compact in place of `due`. With several partitions revisions have gaps, which must not count as
    /// retained revisions.
    async fn without_gaps(&self, policy: AutoCompaction, due: Revision) -> Option<Revision> {
        let AutoCompaction::Revisions(kept) = policy else { return Some(due) };
        let counted = self.inspection.revision_before_last(kept);
        // Retried in the next iteration.
        counted.await.inspect_err(|status| debug!(%status, "cannot count revisions")).ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls at the compactor's interval, with `per_poll` new revisions each time; returns the time and revision of
    /// each compaction.
    fn compactions(policy: AutoCompaction, polls: u32, per_poll: i64) -> Vec<(u64, i64)> {
        let start = Instant::default();
        let mut compactor = AutoCompactor::new(policy, start);
        let mut found = Vec::new();
        for poll in 0..polls {
            let now = start + compactor.interval() * poll;
            if let Some(revision) = compactor.poll(now, Revision(1 + i64::from(poll) * per_poll)) {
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
        let found = compactions(AutoCompaction::Revisions(1000), 5, 400);
        assert_eq!(found, [(900, 201), (1200, 601)]);
    }

    #[test]
    fn without_writes_nothing_is_compacted_twice() {
        assert_eq!(compactions(AutoCompaction::Periodic(Duration::from_secs(60)), 100, 0), [(60, 1)]);
    }
}
