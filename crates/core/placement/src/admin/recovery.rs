//! Founds a partition again after it has lost its majority, which may lose acknowledged writes.
//!
//! Invariant: every replica of the old group is on a live node, which deletes it, or on a node that has left the
//! cluster. So the old group can never form a majority again. The survivor is usable, and no other replica is ahead of
//! it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use base::{GroupId, Index, NodeId, ReplicaId, Revision};

use super::cluster::Cluster;
use super::growth::abort_if_involved;
use super::refusal::Refusal;
use crate::layout::{Observed, is_removed, is_serving, memberships, voters_of};
use crate::topology::{Recovery, Row, Topology};

/// How far the new log starts beyond the longest known one. The lost replicas may have been ahead by any number of
/// entries that a cluster can write.
pub const INDEX_GAP: u64 = 1 << 40;

/// What the recovery of a partition keeps and gives up.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Loss {
    /// The node with the most advanced remaining replica; `None` if all data of the partition is lost.
    pub survivor: Option<NodeId>,
    /// The end of the survivor's log. Later writes are lost.
    pub last_index: Index,
    /// The size of the survivor's replica.
    pub bytes: u64,
    /// The removed nodes that had a voter.
    pub lost: Vec<NodeId>,
    /// The other nodes with a replica, which is deleted.
    pub discarded: Vec<NodeId>,
    /// The node of the only voter of the new group.
    pub node: NodeId,
}

impl Cluster {
    /// Founds a partition again from its most advanced usable replica. `revision` must be fresh from the oracle.
    pub fn recover_partition(&self, partition: GroupId, revision: Revision) -> Result<(Topology, Loss), Refusal> {
        let topology = &self.topology;
        let row = topology.rows.get(&partition).ok_or(Refusal::UnknownPartition(partition))?;
        let observed = self.observed();
        // Its replica may be the best one, or even lead.
        if let Some(replica) = row.listed().find(|replica| self.is_unconnectable(replica.node)) {
            return Err(Refusal::Unconnectable(replica.node));
        }
        if !is_lost(partition, row, &observed) {
            return Err(Refusal::HasMajority(partition));
        }
        let listed = row.listed().filter(|replica| topology.nodes.contains_key(&replica.node));
        let remaining: BTreeMap<NodeId, ReplicaId> = listed.map(|replica| (replica.node, replica.id)).collect();
        if let Some(node) = remaining.keys().find(|node| !observed.is_live(**node) || is_removed(topology, **node)) {
            return Err(Refusal::NotRemoved { partition, node: *node });
        }

        let states = remaining.iter().filter_map(|(node, id)| {
            let replicas = &observed.report(*node)?.replicas;
            Some((*node, replicas.iter().find(|replica| replica.partition == partition && replica.id == *id)?))
        });
        // A learner that has never been filled has no state to continue from.
        let is_filled = |node: NodeId, last: Index| last > Index(0) || row.voters().any(|voter| voter == node);
        let filled = states.filter(|(node, replica)| is_filled(*node, replica.last.1));
        let usable = filled.filter(|(node, _)| observed.is_usable(*node, partition));
        let best = usable.max_by_key(|(node, replica)| (replica.last, Reverse(*node)));
        // This includes a replica with an older ID, from which an earlier recovery could not continue.
        let is_ahead = |node: &NodeId| {
            let replicas = observed.report(*node).into_iter().flat_map(|report| &report.replicas);
            let mut own = replicas.filter(|replica| replica.partition == partition);
            own.any(|replica| replica.last > best.map_or_default(|(_, best)| best.last))
        };
        if let Some(node) = remaining.keys().find(|node| observed.is_impaired(**node, partition) && is_ahead(node)) {
            return Err(Refusal::DamagedSurvivor { partition, node: *node });
        }
        // An earlier recovery has stopped the survivor's replica, and has not finished.
        if best.is_none()
            && row.recovery().is_some_and(|recovery| recovery.survivor.is_some())
            && let Some(node) = row.voters().find(|voter| remaining.contains_key(voter))
        {
            return Err(Refusal::DamagedSurvivor { partition, node });
        }
        let survivor = best.map(|(node, _)| node);
        let node = survivor.or_else(|| emptiest_node(topology, &observed)).ok_or(Refusal::NoLiveNode)?;
        let (last_index, bytes) = best.map_or((Index(0), 0), |(_, replica)| (replica.last.1, replica.bytes));

        let mut next = topology.next();
        let index = Index(row.index().max(last_index).0.saturating_add(INDEX_GAP));
        let recovery = Recovery { survivor: best.map(|(_, replica)| replica.id), revision };
        let recovered = Row::recovered(index, next.new_replica(node), node, recovery);
        next.rows.insert(partition, recovered);
        // The copy may have writes that the source has lost, or the reverse.
        abort_if_involved(&mut next, partition, "one of its partitions was recovered");
        let lost = row.voters().filter(|voter| !remaining.contains_key(voter)).collect();
        let discarded = remaining.into_keys().filter(|other| Some(*other) != survivor).collect();
        Ok((next, Loss { survivor, last_index, bytes, lost, discarded, node }))
    }
}

fn is_lost(partition: GroupId, row: &Row, observed: &Observed) -> bool {
    // A replaced order may have taken effect, with any of the learners as voters.
    let silent = row.members().iter().filter(|member| !observed.is_live(member.node)).count();
    let may_be_stuck = row.order().is_some() && 2 * silent > row.voters().count();
    let lacks_majority = memberships(row).any(|members| !observed.has_majority(voters_of(members)));
    let lacks_copy = observed.lacks_copy(partition, row.voters());
    observed.leader(partition).is_none() && (may_be_stuck || lacks_majority || lacks_copy)
}

fn emptiest_node(topology: &Topology, observed: &Observed) -> Option<NodeId> {
    let ready = topology.nodes.iter().filter(|(node, record)| is_serving(record) && observed.is_ready(**node, record));
    ready.map(|(node, _)| *node).min_by_key(|node| topology.replicas_on(*node).count())
}
