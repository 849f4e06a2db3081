//! Compacts the oldest history before the bookkeeping of jobs and queues fills the quota, unless a retention is
//! configured (decision 0080).
//!
//! Invariant: nothing is compacted that a reporting backup or standby lacks, or while the quota has space to spare.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{ClusterVersion, Revision};
use bytes::Bytes;
use mvcc::{Command, Compact, JournalAppend, Op, OpResult, RangeRequest, Reject, Replication, Txn};
use tokio::sync::watch;
use tracing::info;

use crate::duties::Duty;
use crate::errors::Error;
use crate::request::{Context, Inspection, Kv, RequestPath, Writer};
use crate::state::MemberState;
use crate::{clock, events};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The history of this many polls is always kept, for the transactions and watches in progress.
const KEPT_POLLS: usize = 4;
/// The space that stays free, in percent of the quota: at least, and at most however fast the store grows.
const HEADROOM_PERCENT: (u64, u64) = (15, 50);
/// The store may grow this many times as much as in the kept polls, until a compaction has freed space.
const GROWTH_FACTOR: u64 = 5;
/// A compaction frees this much more than necessary, in percent of the quota.
const SLACK_PERCENT: u64 = 10;
const EVENT_INTERVAL: Duration = Duration::from_secs(3600);
/// The prefix of the definitions of jobs, queues and schedules.
const DEFINITIONS: &[u8] = b"sinew-jobs/-/";

/// The revision to compact, as if history of the same density took all space. Otherwise further compactions follow.
fn target(taken: u64, growth: u64, quota: u64, compacted: Revision, current: Revision) -> Option<Revision> {
    let percent = quota / 100;
    let headroom =
        growth.saturating_mul(GROWTH_FACTOR).clamp(percent * HEADROOM_PERCENT.0, percent * HEADROOM_PERCENT.1);
    let excess = taken.checked_sub(quota - headroom)? + percent * SLACK_PERCENT;
    let revisions = u128::from((current.0 - compacted.0).max(0).unsigned_abs());
    let share = (revisions * u128::from(excess.min(taken))).div_ceil(u128::from(taken.max(1)));
    Some(Revision(compacted.0 + i64::try_from(share).ok()?))
}

/// The task that does it. It runs on every member, because each has its own quota and partitions.
pub(super) struct QuotaCompaction {
    state: Arc<MemberState>,
    kv: Arc<Kv>,
    writer: Arc<Writer>,
    inspection: Arc<Inspection>,
    /// The stored size at the last polls.
    sizes: VecDeque<u64>,
    recorded_at: Option<Instant>,
}

impl QuotaCompaction {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            kv: Arc::clone(&path.kv),
            writer: Arc::clone(&path.writer),
            inspection: Arc::clone(&path.inspection),
            sizes: VecDeque::new(),
            recorded_at: None,
        }
    }

    /// Runs until `stop` changes.
    pub(super) async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let Some(quota) = self.state.quota.quota_bytes else { return };
        let compacting = async {
            loop {
                clock::next_poll(POLL_INTERVAL).await;
                let result = self.maybe_compact(quota).await;
                self.state.duties.record(Duty::CompactHistory, &result);
            }
        };
        tokio::select! {
            () = compacting => {}
            _ = stop.changed() => {}
        }
    }

    async fn maybe_compact(&mut self, quota: u64) -> Result<(), Error> {
        let taken = self.state.quota.sizes.taken();
        let earlier = if self.sizes.len() == KEPT_POLLS { self.sizes.pop_front() } else { None };
        self.sizes.push_back(taken);
        let growth = taken.saturating_sub(earlier.unwrap_or(taken));
        let is_short = target(taken, growth, quota, Revision(0), Revision(0)).is_some();
        let may_write = self.state.member_list.cluster_version() >= ClusterVersion::COMPACT_TASKS
            && self.state.node_status.has_leader()
            && !self.state.node_status.is_learner();
        if !is_short || !may_write || !self.has_jobs().await? {
            return Ok(());
        }
        let compacted = self.state.stores.held_state()?.compacted.max(Revision(0));
        let current = self.inspection.revision().await?;
        let Some(wanted) = target(taken, growth, quota, compacted, current).filter(|it| *it > compacted) else {
            return Ok(());
        };
        let copies = Replication::load(&*self.state.stores.cluster())?.backups;
        // A copy that has nothing yet begins with a snapshot.
        let slowest = copies.into_iter().filter(|(_, copy)| copy.revision.0 > 0).min_by_key(|(_, copy)| copy.revision);
        let revision = slowest.as_ref().map_or(wanted, |(_, copy)| wanted.min(copy.revision));
        if let Some((name, _)) = slowest.filter(|_| revision <= compacted) {
            return Err(Error::precondition(format!(
                "the quota is nearly used up by history that {name} has yet to copy: let it catch up, or if it is \
                 retired, run `sinew backup forget {name}`"
            )));
        }
        // Most of the history may be recent.
        if revision.0 > current.0.midpoint(compacted.0) {
            tokio::time::sleep(POLL_INTERVAL * KEPT_POLLS as u32).await;
        }
        self.compact(revision).await
    }

    async fn has_jobs(&self) -> Result<bool, Error> {
        let key = Bytes::from_static(DEFINITIONS);
        let range_end = mvcc::end_of_prefix(&key);
        let any = RangeRequest { key, range_end, limit: 1, keys_only: true, skips_count: true, ..Default::default() };
        let (_, result) =
            self.kv.txn(&Context::MEMBER, Txn { success: vec![Op::Range(any)], ..Txn::default() }).await?;
        Ok(result.responses.iter().any(|it| matches!(&it.result, OpResult::Range(found) if !found.kvs.is_empty())))
    }

    /// Returns once the stored size shows the effect.
    async fn compact(&mut self, revision: Revision) -> Result<(), Error> {
        match self.writer.write(&Context::MEMBER, &Command::Compact(Compact { revision })).await {
            Ok(_) => self.record(revision).await?,
            // Another member was first.
            Err(Error::Rejected(Reject::Compacted)) => {}
            Err(error) => return Err(error),
        }
        let MemberState { maintenance, quota, stores, .. } = &*self.state;
        while maintenance.swept_to() < revision && stores.held_state()?.compacted > maintenance.swept_to() {
            tokio::time::sleep(POLL_INTERVAL / 10).await;
        }
        // A measurement that began earlier may be under way.
        let measured = quota.sizes.measurements() + 2;
        while quota.sizes.measurements() < measured {
            maintenance.flush();
            tokio::time::sleep(POLL_INTERVAL / 10).await;
        }
        self.sizes.clear();
        Ok(())
    }

    async fn record(&mut self, revision: Revision) -> Result<(), Error> {
        const REASON: &str = "jobs or queues exist, and no --auto-compaction-retention is set";
        info!(%revision, reason = REASON, "history compacted to stay within the quota");
        if self.recorded_at.is_some_and(|at| at.elapsed() < EVENT_INTERVAL) {
            return Ok(());
        }
        let name = self.state.member_list.me().name.clone();
        let text = format!("{name} compacted the history up to revision {revision}, to stay within its quota");
        let entries = vec![events::entry(clock::unix_ms(), "compaction", &text, REASON)];
        let append = Command::Journal(Box::new(JournalAppend { entries, observation: None }));
        self.writer.write(&Context::MEMBER, &append).await?;
        self.recorded_at = Some(Instant::now());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_share_of_the_history_is_compacted_that_the_headroom_needs() {
        let of = |taken, growth| target(taken, growth, 1000, Revision(100), Revision(1100)).map(|it| it.0);
        assert_eq!([of(849, 0), of(850, 0), of(1000, 0)], [None, Some(218), Some(350)]);
        assert_eq!([of(600, 50), of(600, 100), of(499, u64::MAX)], [None, Some(434), None]);
        assert_eq!(of(u64::MAX / 2, 0), Some(1100));
    }
}
