//! The three steps of a move that happen outside the planner: a leader carries out an order, a leader reports a
//! membership, and a node creates or deletes a replica. The node and the model checker both call them.
//!
//! Invariant: each step is safe with a topology of any age. See [`placement::Row`] for the rules of orders.

use base::planted::{Defect, planted};
use base::{GroupId, Index, Instant, NodeId, ReplicaId};
use kernel::{Mark, Member, Membership, Refusal};
use placement::{Recovery, Replica, Role, Row, Topology};

/// What a node must do so that its replica of a partition is the one that the topology lists.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ReplicaChange {
    /// Create an empty replica. It receives its membership and its data from the leader.
    Create(ReplicaId),
    /// Create an empty replica as one of the first voters of a group that a split has added. The host stores
    /// [`founding_mark`] durably before it lists the replica, because the row changes later.
    Found(ReplicaId),
    /// Delete the replica, with its log and its rows.
    Delete,
    /// Found the partition again, with a new replica as its only voter. This replaces the survivor, if there is one.
    Recover {
        /// The new replica.
        replica: ReplicaId,
        /// The log index of its membership.
        index: Index,
        /// Where its state comes from.
        recovery: Recovery,
    },
}

/// Whether a node that follows `followed` must now follow `applied`. After a restart, group 0 is replayed from an
/// earlier state, and its old topologies would delete a live voter or create a deleted one again.
#[must_use]
pub fn is_newer(applied: &Topology, followed: &Topology) -> bool {
    applied.version > followed.version || planted(Defect::OldTopologyFollowed)
}

/// The next change of the replica that `node` has of `partition`, which is `held`.
#[must_use]
pub fn replica_change(
    topology: &Topology,
    node: NodeId,
    partition: GroupId,
    held: Option<ReplicaId>,
) -> Option<ReplicaChange> {
    let Some(row) = topology.rows.get(&partition) else {
        // The rows of the founding partitions may not be recorded yet.
        return held.filter(|_| topology.role(partition) != Role::Live).map(|_| ReplicaChange::Delete);
    };
    let is_founder = |replica| topology.founders(partition).is_some_and(|all| all.iter().any(|it| it.id == replica));
    let listed = row.replica_on(node);
    let recovery = row.recovery().filter(|_| row.voters().any(|voter| voter == node));
    match (held, listed, recovery) {
        _ if held == listed => None,
        (_, Some(replica), Some(recovery)) if held == recovery.survivor => {
            Some(ReplicaChange::Recover { replica, index: row.index(), recovery })
        }
        (Some(_), ..) => Some(ReplicaChange::Delete),
        // A replica with the ID of its node exists only from the first start on, so this one may have been deleted.
        (None, Some(replica), _) if replica.0 == node.0 && !planted(Defect::ReplicaIdIsNodeId) => None,
        (None, Some(replica), _) if is_founder(replica) => Some(ReplicaChange::Found(replica)),
        (None, listed, _) => listed.map(ReplicaChange::Create),
    }
}

/// The mark with which a [`ReplicaChange::Found`] of this topology starts: an empty log, and the first voters.
#[must_use]
pub fn founding_mark(topology: &Topology, partition: GroupId) -> Mark {
    let founders = topology.founders(partition).into_iter().flatten();
    let voters: Vec<Member> = founders.map(|founder| Member { replica: founder.id, node: founder.node }).collect();
    Mark { membership: Membership::initial(&voters).into(), ..Mark::default() }
}

/// The order of `row` that this replica has yet to carry out, if it leads.
#[must_use]
pub fn open_order<'a>(row: &'a Row, replica: &kernel::Replica) -> Option<&'a [Replica]> {
    row.order().filter(|_| row.index() == replica.membership().index || planted(Defect::OrderWithoutBase))
}

/// Starts to replace the membership in effect by `next`, such as the [`open_order`].
///
/// # Errors
/// The kernel's refusal, for example because a learner still lags. The caller retries later.
pub fn change_members(now: Instant, replica: &mut kernel::Replica, next: &[Replica]) -> Result<(), Refusal> {
    let members = |is_voter: bool| -> Vec<Member> {
        let chosen = next.iter().filter(|member| member.is_voter == is_voter);
        chosen.map(|member| Member { replica: member.id, node: member.node }).collect()
    };
    replica.change_membership(now, replica.membership().index, &members(true), &members(false)).map(drop)
}

/// The membership that a replica reports to the planner, with its index: the committed one, unless that is joint.
#[must_use]
pub fn reportable(replica: &kernel::Replica) -> Option<(Index, Vec<Replica>)> {
    let committed = &*replica.mark().membership;
    let membership = if planted(Defect::ReportedWhenAppended) { replica.membership() } else { committed };
    (!membership.is_joint() && membership.is_sound()).then(|| (membership.index, replicas(membership)))
}

/// The members of a membership, by replica ID.
#[must_use]
pub fn replicas(membership: &Membership) -> Vec<Replica> {
    let replica =
        |(id, node): (&ReplicaId, &NodeId)| Replica { id: *id, node: *node, is_voter: membership.is_voter(*id) };
    membership.nodes.iter().map(replica).collect()
}
