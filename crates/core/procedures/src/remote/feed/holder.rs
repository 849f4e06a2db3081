//! What the feed calls on one holder share, and the interface to its replicas.
//!
//! Invariant: losing this state costs only time, or makes a lagging watch read history. Cursors are never stored here.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Fault, GroupId, Instant, NodeId, Revision};
use mvcc::{EventBudget, EventCache, ReadError, State, View};

use super::poll::Barrier;
use crate::remote::HolderError;

/// The events to examine in one read of a partition, and the bytes to return in one response. Writes of 5 MB/s
/// yield twice that with their previous values, and under authentication a fetch may take three round trips of 50 ms.
pub(super) const BUDGET: EventBudget = EventBudget { events_max: 4096, bytes_max: 2 * 1024 * 1024 };

/// A transaction that has held back a replica's revision for this long is passed. That costs read barriers, and reads
/// of history, which a transaction that finishes normally must not cause.
const BLOCKED_TIMEOUT: Duration = Duration::from_millis(500);

/// The member that serves a feed call.
pub trait Replicas {
    /// Runs `with` on the state that all calls share.
    fn holder<T>(&self, with: impl FnOnce(&mut Holder) -> T) -> T;

    /// A view of a local replica, which may be sealed, or `None` if this member has no readable one.
    fn view(&self, partition: GroupId) -> Option<Box<dyn View>>;

    /// The events that have recently been read from the local replicas.
    fn event_cache(&self) -> &EventCache;

    /// The revision up to which a local replica is complete, for these keys or for all. Views that are opened later
    /// contain all of it.
    fn complete_to(&self, partition: GroupId, keys: Option<&[txn::Span]>) -> Revision;

    /// The member's monotonic clock.
    fn now(&self) -> Instant;

    /// The groups whose local replicas know no leader, which may include group 0.
    fn leaderless(&self) -> BTreeSet<GroupId>;

    /// The number of the newest partition rule that any local replica has applied.
    fn newest_rule(&self) -> u32;

    /// Whether the local replica of group 0 has authentication enabled.
    fn checks_permissions(&self) -> bool;
}

/// The last compaction that a replica has applied.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Compaction {
    pub(super) floor: Revision,
    /// The replica's newest revision before it, or a later one. The compaction has removed no event above it.
    pub(super) newest: Revision,
}

/// The state that the feed calls on one member share.
#[derive(Debug, Default)]
pub struct Holder {
    /// The number of the latest fetch of each member that has one in progress.
    pub(super) latest: BTreeMap<NodeId, u64>,
    pub(super) fetches: u64,
    /// The read barriers in progress: their partitions, and whether they pass open transactions.
    pub(super) settling: BTreeSet<(GroupId, bool)>,
    compactions: BTreeMap<GroupId, Compaction>,
    /// The last state of each replica.
    states: BTreeMap<GroupId, State>,
    /// Since when an open transaction has kept each replica at its revision.
    held_back: BTreeMap<GroupId, Instant>,
}

impl Holder {
    /// Records the state of a replica after each batch or snapshot, before the next. If every command of the batch was
    /// stamped, `first_stamp` is the revision of the first.
    pub fn applied(&mut self, now: Instant, partition: GroupId, state: &State, first_stamp: Option<Revision>) {
        let before = self.states.insert(partition, *state);
        if state.ahead == 0 {
            self.held_back.remove(&partition);
        } else if before.is_none_or(|before| before.ahead == 0 || before.revision != state.revision) {
            self.held_back.insert(partition, now);
        }
        // A target has the floor of its source before it has the revision of the source's newest write.
        if state.compacted <= self.compaction(partition).floor || state.is_unopened() {
            return;
        }
        // The compaction itself has a revision above the floor, which must not count as a write.
        let has_no_earlier_event = |before: &State| before.ahead == 0 && first_stamp > Some(state.compacted);
        let newest = before.filter(has_no_earlier_event).unwrap_or(*state).newest();
        self.compactions.insert(partition, Compaction { floor: state.compacted, newest });
    }

    /// Forgets a replica that was deleted. Its successor may be at another floor.
    pub fn forget(&mut self, partition: GroupId) {
        self.compactions.remove(&partition);
        self.states.remove(&partition);
        self.held_back.remove(&partition);
    }

    /// Records that a read barrier from [`Poll::take_barriers`](super::Poll::take_barriers) has passed or failed.
    pub fn barrier_ended(&mut self, barrier: &Barrier) {
        self.settling.remove(&(barrier.partition, barrier.passes_transactions));
    }

    /// The newest revision of a replica, if an open transaction has held it back for too long.
    pub(super) fn blocked(&self, now: Instant, partition: GroupId) -> Option<Revision> {
        let since = *self.held_back.get(&partition)?;
        (now >= since + BLOCKED_TIMEOUT).then(|| self.states[&partition].newest())
    }

    pub(super) fn compaction(&self, partition: GroupId) -> Compaction {
        self.compactions.get(&partition).copied().unwrap_or_default()
    }
}

pub(super) fn open(replicas: &impl Replicas, partition: GroupId) -> Result<(Box<dyn View>, State), HolderError> {
    let view = replicas.view(partition).ok_or(HolderError::NotHere)?;
    let state = mvcc::state(&*view).map_err(|fault| damaged(&fault))?;
    Ok((view, state))
}

pub(super) fn unavailable() -> HolderError {
    HolderError::Unavailable("sinew: a partition of the watch is unavailable".to_owned())
}

pub(super) fn damaged(fault: &Fault) -> HolderError {
    HolderError::Fault(fault.to_string())
}

pub(super) fn read_error(error: ReadError) -> HolderError {
    match error {
        ReadError::Fault(fault) => damaged(&fault),
        ReadError::Reject(reject) => HolderError::Rejected(reject),
    }
}
