//! The ledger of replica IDs: which replicas have existed on which disks, and which of them the groups rely on.
//!
//! Invariant: a replica is created at most once, because a second one would have forgotten the votes of the first. No
//! member of a committed membership is deleted, and no deleted replica becomes one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{GroupId, NodeId, ReplicaId};
use kernel::Membership;

/// The replicas of all groups.
#[derive(Default)]
pub(crate) struct ReplicaLedger {
    created: BTreeMap<(GroupId, ReplicaId), NodeId>,
    deleted: BTreeSet<(GroupId, ReplicaId)>,
    /// The newest committed membership of each group.
    committed: BTreeMap<GroupId, Arc<Membership>>,
    /// The removed groups, which rely on no replica.
    abandoned: BTreeSet<GroupId>,
}

impl ReplicaLedger {
    /// The node whose disk has a replica, unless that was never created or is deleted.
    pub(crate) fn node_of(&self, group: GroupId, replica: ReplicaId) -> Option<NodeId> {
        self.created.get(&(group, replica)).copied().filter(|_| !self.deleted.contains(&(group, replica)))
    }

    /// Whether a node has deleted a replica of a group.
    pub(crate) fn has_left(&self, group: GroupId, node: NodeId) -> bool {
        self.deleted.iter().any(|key| key.0 == group && self.created[key] == node)
    }

    pub(crate) fn committed(&self, group: GroupId) -> Option<&Membership> {
        self.committed.get(&group).map(|membership| &**membership)
    }

    /// Records that a group is given up, so that all its replicas may be deleted.
    pub(crate) fn abandon(&mut self, group: GroupId) {
        self.abandoned.insert(group);
        self.committed.remove(&group);
    }

    /// Records that a disk lists exactly these replicas.
    pub(crate) fn on_list(&mut self, node: NodeId, replicas: &BTreeMap<GroupId, ReplicaId>) -> Result<(), String> {
        let own = self.created.iter().filter(|(_, holder)| **holder == node).map(|(key, _)| *key);
        for (group, replica) in own.filter(|(group, replica)| replicas.get(group) != Some(replica)) {
            let is_member = self.committed.get(&group).is_some_and(|members| members.contains(replica));
            if self.deleted.insert((group, replica)) && is_member {
                return Err(format!("{node} deletes {replica}, a member of the committed membership of {group}"));
            }
        }
        for (&group, &replica) in replicas {
            if *self.created.entry((group, replica)).or_insert(node) != node || self.deleted.contains(&(group, replica))
            {
                return Err(format!("{node} creates {replica} of {group}, which has existed before"));
            }
        }
        Ok(())
    }

    /// Records that a membership is committed.
    pub(crate) fn on_commit(&mut self, group: GroupId, membership: &Arc<Membership>) -> Result<(), String> {
        let is_old = self.committed.get(&group).is_some_and(|known| known.index >= membership.index);
        // A new replica has no membership until the log or a snapshot brings one.
        if is_old || membership.voters.is_empty() || self.abandoned.contains(&group) {
            return Ok(());
        }
        self.committed.insert(group, Arc::clone(membership));
        match membership.nodes.keys().find(|replica| self.deleted.contains(&(group, **replica))) {
            Some(replica) => Err(format!("{group} commits a membership with {replica}, which is deleted")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use base::Index;

    use super::*;
    use crate::machine::membership;

    const GROUP: GroupId = GroupId(1);

    fn list(ledger: &mut ReplicaLedger, replica: Option<u64>) -> Result<(), String> {
        ledger.on_list(NodeId(3), &replica.map(|id| (GROUP, ReplicaId(id))).into_iter().collect())
    }

    fn commit(ledger: &mut ReplicaLedger, index: u64, nodes: u64) -> Result<(), String> {
        ledger.on_commit(GROUP, &Arc::new(Membership { index: Index(index), ..Membership::clone(&membership(nodes)) }))
    }

    #[test]
    fn a_deleted_member_is_found() {
        let ledger = &mut ReplicaLedger::default();
        assert_eq!((list(ledger, Some(3)), commit(ledger, 0, 3)), (Ok(()), Ok(())));
        assert!(list(ledger, None).is_err());
    }

    #[test]
    fn a_replica_that_returns_to_its_disk_or_to_its_group_is_found() {
        let ledger = &mut ReplicaLedger::default();
        assert_eq!((list(ledger, Some(3)), commit(ledger, 5, 2), list(ledger, Some(7))), (Ok(()), Ok(()), Ok(())));
        assert_eq!(ledger.node_of(GROUP, ReplicaId(3)), None);
        assert_eq!(commit(ledger, 0, 3), Ok(()), "an old membership is replayed");
        assert!(commit(ledger, 6, 3).is_err());
        assert!(list(ledger, Some(3)).is_err());
    }
}
