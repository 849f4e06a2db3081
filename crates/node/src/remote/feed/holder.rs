//! What the feed calls on one holder share, and the interface to its replicas.
//!
//! Invariant: losing this state costs only time, or makes a lagging watch read history. Cursors are never stored here.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, NodeId, Revision};
use mvcc::{State, View};
use watch_hub::Step;

/// The member that serves a feed call.
pub trait Replicas {
    /// Runs `with` on the state that all calls share.
    fn holder<T>(&self, with: impl FnOnce(&mut Holder) -> T) -> T;

    /// A view of a local replica, which may be sealed, or `None` if this member has no readable one.
    fn view(&self, partition: GroupId) -> Option<Box<dyn View>>;

    /// The revision up to which a local replica is complete. Views that are opened later contain all of it.
    fn complete_to(&self, partition: GroupId) -> Revision;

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
    /// The replica's newest write at that time. The compaction has removed no event above it.
    pub(super) newest: Revision,
}

/// The state that the feed calls on one member share.
#[derive(Debug, Default)]
pub struct Holder {
    /// The number of the latest fetch of each member that has one in progress.
    pub(super) latest: BTreeMap<NodeId, u64>,
    pub(super) fetches: u64,
    /// The partitions with a read barrier in progress.
    pub(super) settling: BTreeSet<GroupId>,
    compactions: BTreeMap<GroupId, Compaction>,
}

impl Holder {
    /// Records the state of a replica. Call this after a batch that has raised its compaction floor or has opened it as
    /// the target of a split, before the next.
    pub fn applied(&mut self, partition: GroupId, state: &State) {
        // A target has the floor of its source before it has the revision of the source's newest write.
        if state.compacted > self.compaction(partition).floor && !state.is_unopened() {
            self.compactions.insert(partition, Compaction { floor: state.compacted, newest: state.newest() });
        }
    }

    /// Empty steps that take the idle ones among these replicas up to their compaction floors. A host that has published
    /// their steps directly publishes these last, so that its feed does not start below a floor.
    pub fn idle_steps(&self, partitions: Vec<GroupId>) -> Vec<Step> {
        let compactions = partitions.into_iter().map(|partition| (partition, self.compaction(partition)));
        let idle = compactions.filter(|(_, compaction)| compaction.newest < compaction.floor);
        idle.map(|(partition, idle)| Step::of(partition, idle.newest, idle.floor, Some(Vec::new()))).collect()
    }

    /// Forgets a replica that was deleted. Its successor may be at another floor.
    pub fn forget(&mut self, partition: GroupId) {
        self.compactions.remove(&partition);
    }

    /// Records that a read barrier from [`Poll::take_barriers`](super::Poll::take_barriers) has passed or failed.
    pub fn barrier_ended(&mut self, partition: GroupId) {
        self.settling.remove(&partition);
    }

    pub(super) fn compaction(&self, partition: GroupId) -> Compaction {
        self.compactions.get(&partition).copied().unwrap_or_default()
    }
}
