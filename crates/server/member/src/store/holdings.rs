//! Which of this member's replicas may be read, and which of them serve new requests.
//!
//! ```text
//! filling ──read barrier──► complete ──deletion──► gone
//!                           held while the topology lists this member as a voter
//! ```
//! Invariant: a filling replica is never read, since it may lack any amount of data. A complete one stays readable
//! after it has lost its vote, so that requests in progress can finish.
//!
//! Only live partitions are tracked. The target of a split starts filling at the switch, which ends its source.

use std::collections::BTreeSet;

use base::GroupId;

/// The states of a member's replicas of the groups with clients' keys.
#[derive(Debug)]
pub(super) struct Holdings {
    /// The partitions that keys are routed to, in ascending order.
    live: Vec<GroupId>,
    complete: BTreeSet<GroupId>,
    /// The partitions in which this member votes; `None` if the topology has no rows.
    voted: Option<BTreeSet<GroupId>>,
    held: Vec<GroupId>,
}

impl Holdings {
    /// Those of `complete` that are not live are ignored.
    pub(super) fn new(live: Vec<GroupId>, complete: &[GroupId]) -> Self {
        let complete = complete.iter().copied().collect();
        let mut holdings = Self { live: Vec::new(), complete, voted: None, held: Vec::new() };
        holdings.set_live(live);
        holdings
    }

    pub(super) fn set_live(&mut self, live: Vec<GroupId>) {
        self.complete.retain(|partition| live.binary_search(partition).is_ok());
        self.live = live;
        self.update_held();
    }

    pub(super) fn is_live(&self, group: GroupId) -> bool {
        self.live.binary_search(&group).is_ok()
    }

    pub(super) fn set_voted(&mut self, voted: BTreeSet<GroupId>) {
        self.voted = Some(voted);
        self.update_held();
    }

    pub(super) fn add_complete(&mut self, partition: GroupId) {
        self.complete.insert(partition);
        self.update_held();
    }

    pub(super) fn remove(&mut self, partition: GroupId) {
        self.complete.remove(&partition);
        self.update_held();
    }

    fn update_held(&mut self) {
        self.held = self.complete.iter().copied().filter(|partition| self.votes_in(*partition)).collect();
    }

    /// Group 0 has no row in the topology: every member serves it.
    pub(super) fn votes_in(&self, partition: GroupId) -> bool {
        partition == GroupId::META || self.voted.as_ref().is_none_or(|voted| voted.contains(&partition))
    }

    pub(super) fn is_readable(&self, group: GroupId) -> bool {
        group == GroupId::META || self.complete.contains(&group)
    }

    pub(super) fn readable(&self) -> impl Iterator<Item = GroupId> {
        self.complete.iter().copied()
    }

    /// The partitions that serve new requests, in ascending order.
    pub(super) fn held(&self) -> &[GroupId] {
        &self.held
    }

    pub(super) fn holds_all(&self) -> bool {
        self.held.len() == self.live.len()
    }
}
