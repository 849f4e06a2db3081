//! Chooses the target of a leadership transfer.

use base::{NodeId, ReplicaId};
use kernel::Status;

use super::Group;

impl Group {
    /// The replica on the node `to`, or else the live and connected voter with the longest log.
    pub(crate) fn transfer_target(
        &self,
        to: Option<NodeId>,
        is_connected: impl Fn(NodeId) -> bool,
    ) -> Option<ReplicaId> {
        let Status { membership, peers, .. } = self.replica.status();
        if let Some(to) = to {
            return membership.nodes.iter().find(|(_, node)| **node == to).map(|(replica, _)| *replica);
        }
        let is_connected = |replica| membership.nodes.get(replica).is_some_and(|node| is_connected(*node));
        peers
            .iter()
            .filter(|(replica, _, alive)| *alive && is_connected(replica) && membership.voters.contains(replica))
            .max_by_key(|(_, matched, _)| *matched)
            .map(|(replica, ..)| *replica)
    }
}
