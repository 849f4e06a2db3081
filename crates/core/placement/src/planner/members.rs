//! The steps by which the membership of group 0 follows the topology. There a replica has the ID of its node.
//!
//! Learners and voters change in separate steps, because the kernel refuses a promotion while the learner lags, and
//! that must not delay a node that joins.

use base::{GroupId, NodeId, ReplicaId};

use crate::layout::{
    Observed, choose_voters, is_majority, is_removed, is_serving, memberships, needs_copy_on, voters_of,
};
use crate::topology::{Intent, Replica, Topology};

/// Adds the nodes that are not members yet.
pub(super) fn add_learners(topology: &Topology, members: &[Replica]) -> Option<Vec<Replica>> {
    let is_new = |node: &NodeId| !is_removed(topology, *node) && members.iter().all(|member| member.node != *node);
    let learner = |node: NodeId| Replica { id: ReplicaId(node.0), node, is_voter: false };
    let mut next: Vec<Replica> = topology.nodes.keys().copied().filter(is_new).map(learner).collect();
    next.extend(members);
    next.sort_unstable();
    (next.len() > members.len()).then_some(next)
}

/// Takes out the learners that are being removed.
pub(super) fn remove_learners(topology: &Topology, members: &[Replica], observed: &Observed) -> Option<Vec<Replica>> {
    let leaves = |member: &Replica| {
        !member.is_voter && is_being_removed(topology, member.node) && !is_needed(topology, observed, member.node)
    };
    let next: Vec<Replica> = members.iter().copied().filter(|member| !leaves(member)).collect();
    (next.len() < members.len()).then_some(next)
}

/// Promotes and demotes members, if the new voters have a live majority and keep enough usable replicas.
///
/// The `nominee` votes in addition to the chosen voters. It could not replace one: the leader may have the only vote of
/// their zone, and must keep it to transfer the leadership.
pub(super) fn change_voters(
    topology: &Topology,
    members: &[Replica],
    observed: &Observed,
    leader: NodeId,
    nominee: Option<NodeId>,
) -> Option<Vec<Replica>> {
    let is_recorded = |member: &Replica| {
        let zone = observed.report(member.node).map(|report| &report.zone);
        topology.nodes.get(&member.node).is_some_and(|record| zone.is_none_or(|zone| *zone == record.zone))
    };
    let is_paused = topology.is_paused && !voters_of(members).any(|voter| is_being_removed(topology, voter));
    if is_paused || !members.iter().all(is_recorded) {
        return None;
    }
    let mut voters = choose_voters(topology, members, observed, Some(leader));
    let may_lead = |node: &NodeId| {
        let is_member = members.iter().any(|member| member.node == *node);
        is_member && topology.nodes.get(node).is_some_and(|it| is_serving(it) && observed.is_ready(*node, it))
    };
    if let Some(node) = nominee.filter(may_lead)
        && !voters.contains(&node)
    {
        voters.push(node);
    }
    let next: Vec<Replica> = members.iter().map(|it| Replica { is_voter: voters.contains(&it.node), ..*it }).collect();
    let is_kept_or_given_up = |node| voters.contains(&node) || topology.nodes[&node].is_given_up();
    let copies = observed.copies(GroupId::META, voters_of(members));
    let keeps_copies =
        voters_of(members).all(is_kept_or_given_up) || observed.keeps_copies(GroupId::META, copies, voters_of(&next));
    (next != members && observed.has_majority(voters) && keeps_copies).then_some(next)
}

fn is_being_removed(topology: &Topology, node: NodeId) -> bool {
    topology.nodes.get(&node).is_some_and(|record| record.intent == Intent::Remove)
}

/// Whether a partition has a majority only with the help of removed nodes such as `node`, now or once its silent voters
/// return. One of two voters, for example, must take part in its own removal, even if it restarts meanwhile.
/// The node is also needed while it may have the copy from which the others repair theirs.
fn is_needed(topology: &Topology, observed: &Observed, node: NodeId) -> bool {
    let may_return = |voter| topology.nodes.get(&voter).is_some_and(|record| !record.is_given_up());
    let is_live = |voter| observed.is_live(voter);
    let depends_on_removed = |members: &[Replica], counts: &dyn Fn(NodeId) -> bool| {
        counts(node)
            && is_majority(voters_of(members), counts)
            && !is_majority(voters_of(members), |voter| counts(voter) && !is_removed(topology, voter))
    };
    let mut held = topology.rows.values().flat_map(memberships).filter(|it| voters_of(it).any(|voter| voter == node));
    let is_needed_for_majority = held.any(|it| depends_on_removed(it, &may_return) || depends_on_removed(it, &is_live));
    may_return(node) && (is_needed_for_majority || needs_copy_on(topology, &[], observed, node).is_some())
}
