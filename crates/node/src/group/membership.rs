//! Changes of a group's members, one node at a time.
//!
//! Invariant: a change is refused if the remaining members would have no live quorum: then it could not even be undone.
//! A new node starts as a learner and gets a vote once it has caught up (the kernel checks that).

use std::collections::BTreeSet;

use base::{GroupId, Instant, NodeId, ReplicaId};
use kernel::{Member, Refusal, Status};

use crate::group::Group;
use crate::node::Node;
use crate::protocol::effect::{Effect, Response};
use crate::protocol::event::Ticket;

/// A change of the members of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reconfiguration {
    /// Add a node that receives the log and does not vote. Its replica has the node's number.
    AddLearner(NodeId),
    /// Give a learner a vote.
    Promote(NodeId),
    /// Remove a node from the group.
    Remove(NodeId),
}

impl Node {
    /// Starts a change, if this node leads. The answer `Done` means that the change has begun; it is complete when the
    /// status shows it.
    pub(crate) fn reconfigure(&mut self, now: Instant, ticket: Ticket, id: GroupId, change: Reconfiguration) {
        let me = self.config.id;
        let is_early = |node| id == GroupId::META && !self.is_in_partitions(node);
        let is_early = matches!(change, Reconfiguration::Promote(node) if is_early(node));
        let started = match self.touch(id) {
            Some(_) if is_early => Err(Refusal::MembershipBusy),
            Some(group) => start(group, now, me, change),
            None => Err(Refusal::NotLeader(None)),
        };
        let response = started.map_or_else(Response::Refused, |()| Response::Done);
        self.effects.push(Effect::Reply(ticket, response));
    }
}

/// Begins a change of a group that this node leads.
pub(crate) fn start(group: &mut Group, now: Instant, me: NodeId, change: Reconfiguration) -> Result<(), Refusal> {
    if !group.leads() {
        return Err(Refusal::NotLeader(group.remote_leader(me)));
    }
    // Brings the replica's clock up to date, so that silent members do not count as alive.
    group.replica.tick(now);
    let status = group.replica.status();
    let members = &status.membership;
    let find = |node: NodeId| members.nodes.iter().find(|(_, at)| **at == node).map(|(replica, _)| *replica);
    let (mut voters, mut learners) = (members.voters.clone(), members.learners.clone());
    let mut nodes = members.nodes.clone();
    match change {
        Reconfiguration::AddLearner(node) => {
            if find(node).is_some() {
                return Err(Refusal::BadMembership);
            }
            let replica = ReplicaId(node.0);
            nodes.insert(replica, node);
            learners.insert(replica);
        }
        Reconfiguration::Promote(node) => {
            let replica = find(node).filter(|replica| learners.remove(replica)).ok_or(Refusal::BadMembership)?;
            voters.insert(replica);
        }
        Reconfiguration::Remove(node) => {
            let replica = find(node).ok_or(Refusal::BadMembership)?;
            if voters.remove(&replica) && !can_decide(&status, me, &voters) {
                return Err(Refusal::MembershipBusy);
            }
            learners.remove(&replica);
        }
    }
    let placed = |set: BTreeSet<ReplicaId>| -> Vec<Member> {
        set.into_iter().map(|replica| Member { replica, node: nodes[&replica] }).collect()
    };
    let base = members.index;
    group.replica.change_membership(now, base, &placed(voters), &placed(learners)).map(drop)
}

/// Whether a majority of these voters was heard from lately.
fn can_decide(status: &Status, me: NodeId, voters: &BTreeSet<ReplicaId>) -> bool {
    let is_alive = |voter: &&ReplicaId| {
        status.membership.nodes.get(*voter) == Some(&me)
            || status.peers.iter().any(|(replica, _, alive)| replica == *voter && *alive)
    };
    voters.iter().filter(is_alive).count() > voters.len() / 2
}
