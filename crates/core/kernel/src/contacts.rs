//! The nodes of recent senders, so that replicas outside the known membership can be sent a response.
//!
//! Invariant: each replica appears once, in ascending order, and their number is bounded. A vector rather than a map,
//! because mostly it holds only the leader and is searched for each append.

use base::{NodeId, ReplicaId};

/// Maximum replicas remembered. Beyond it, the one with the lowest id is evicted.
const CONTACTS_MAX: usize = 32;

/// Maps recent senders to their nodes.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Contacts(Vec<(ReplicaId, NodeId)>);

impl Contacts {
    /// The node of `replica`, if it sent a message recently.
    #[inline]
    pub(crate) fn get(&self, replica: ReplicaId) -> Option<NodeId> {
        self.0.iter().find(|(id, _)| *id == replica).map(|(_, node)| *node)
    }

    /// Notes that `replica` lives at `node`.
    #[inline]
    pub(crate) fn remember(&mut self, replica: ReplicaId, node: NodeId) {
        if self.get(replica) != Some(node) {
            self.note(replica, node);
        }
    }

    fn note(&mut self, replica: ReplicaId, node: NodeId) {
        self.0.retain(|(id, _)| *id != replica);
        if self.0.len() >= CONTACTS_MAX {
            self.0.remove(0);
        }
        let place = self.0.partition_point(|(id, _)| *id < replica);
        self.0.insert(place, (replica, node));
    }

    /// Forgets all of them.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_contact_wins_and_the_lowest_id_is_evicted_at_the_limit() {
        let mut contacts = Contacts::default();
        for replica in (1..=CONTACTS_MAX as u64).rev() {
            contacts.remember(ReplicaId(replica), NodeId(replica));
        }
        contacts.remember(ReplicaId(7), NodeId(700));
        assert_eq!(contacts.get(ReplicaId(7)), Some(NodeId(700)));
        assert_eq!(contacts.get(ReplicaId(1)), Some(NodeId(1)), "an update evicts nothing");
        contacts.remember(ReplicaId(900), NodeId(9));
        assert_eq!((contacts.get(ReplicaId(1)), contacts.get(ReplicaId(900))), (None, Some(NodeId(9))));
        assert_eq!(contacts.0.len(), CONTACTS_MAX);
        assert!(contacts.0.is_sorted());
    }
}
