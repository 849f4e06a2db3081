//! Chooses the target of a leadership transfer.

use std::collections::BTreeSet;

use base::{Index, NodeId, ReplicaId};
use kernel::Status;

use super::Group;

/// A successor may lack this many entries. It receives them before it takes over, and writes pause meanwhile.
const LAG_MAX: u64 = 1000;

impl Group {
    /// A voter on an eligible node that is alive, nearly up to date, and has the log at least up to `required`.
    pub(crate) fn successor(&self, required: Index, is_eligible: impl Fn(NodeId) -> bool) -> Option<ReplicaId> {
        let Status { membership, peers, commit, .. } = self.replica.status();
        let successor = peers.into_iter().find(|(replica, matched, is_alive)| {
            let has_log = *matched >= required && matched.0 + LAG_MAX >= commit.0;
            let is_eligible = membership.nodes.get(replica).is_some_and(|node| is_eligible(*node));
            is_eligible && *is_alive && has_log && self.can_lead(*replica)
        });
        successor.map(|(replica, ..)| replica)
    }

    /// The replica on the node `to`, or else the live and connected voter with the longest log. Among equals, one
    /// in the leader zones is chosen.
    pub(crate) fn transfer_target(
        &self,
        to: Option<NodeId>,
        outlying: &BTreeSet<NodeId>,
        is_connected: impl Fn(NodeId) -> bool,
    ) -> Option<ReplicaId> {
        let Status { membership, peers, .. } = self.replica.status();
        if let Some(to) = to {
            return membership.nodes.iter().find(|(_, node)| **node == to).map(|(replica, _)| *replica);
        }
        let is_connected = |replica| membership.nodes.get(replica).is_some_and(|node| is_connected(*node));
        let is_preferred = |replica| membership.nodes.get(&replica).is_some_and(|node| !outlying.contains(node));
        peers
            .iter()
            .filter(|(replica, _, alive)| *alive && is_connected(replica) && self.can_lead(*replica))
            .max_by_key(|(replica, matched, _)| (*matched, is_preferred(*replica)))
            .map(|(replica, ..)| *replica)
    }

    fn can_lead(&self, follower: ReplicaId) -> bool {
        self.replica.membership().voters.contains(&follower) && !self.needs_snapshot(follower)
    }
}
