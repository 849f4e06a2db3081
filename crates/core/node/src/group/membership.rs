//! Membership changes, one node at a time.
//!
//! Invariant: a change is refused if the remaining members would have no live quorum, because it could then not be
//! undone. A new node starts as a learner and may be promoted once it has caught up, which the kernel checks.

use std::collections::BTreeSet;

use base::{Instant, NodeId, ReplicaId};
use kernel::{Member, Refusal, Status};

use super::Group;
use crate::protocol::Reconfiguration;

/// A replica that lacks more entries than this counts as missing.
const MISSING_LAG: u64 = 10_000;

impl Group {
    /// Starts a membership change, if this node leads the group.
    pub(crate) fn reconfigure(&mut self, now: Instant, me: NodeId, change: Reconfiguration) -> Result<(), Refusal> {
        if !self.leads() {
            return Err(Refusal::NotLeader(self.remote_leader(me)));
        }
        // Brings the replica's clock up to date, so that silent members do not count as alive.
        self.replica.tick(now);
        let status = self.replica.status();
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
                if voters.remove(&replica) && !has_live_quorum(&status, me, &voters) {
                    return Err(Refusal::MembershipBusy);
                }
                learners.remove(&replica);
            }
        }
        let placed = |set: BTreeSet<ReplicaId>| -> Vec<Member> {
            set.into_iter().map(|replica| Member { replica, node: nodes[&replica] }).collect()
        };
        let base = members.index;
        self.replica.change_membership(now, base, &placed(voters), &placed(learners)).map(drop)
    }

    /// On the leader: the nodes whose replicas are unreachable, far behind or need a snapshot, or learners that have no
    /// data yet.
    pub(crate) fn missing_replicas(&self, is_connected: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let status = self.replica.status();
        let missing = status.peers.iter().filter_map(|(replica, matched, is_alive)| {
            let node = self.replica.node_of(*replica)?;
            // A new leader initially considers every peer alive, so the connection counts too.
            let is_empty = matched.0 == 0 && !status.membership.is_voter(*replica);
            let is_behind = matched.0 + MISSING_LAG < status.commit.0 || self.needs_snapshot(*replica);
            (!is_alive || !is_connected(node) || is_empty || is_behind).then_some(node)
        });
        missing.collect()
    }
}

/// Whether a majority of these voters has responded recently.
fn has_live_quorum(status: &Status, me: NodeId, voters: &BTreeSet<ReplicaId>) -> bool {
    let is_alive = |voter: &&ReplicaId| {
        status.membership.nodes.get(*voter) == Some(&me)
            || status.peers.iter().any(|(replica, _, alive)| replica == *voter && *alive)
    };
    voters.iter().filter(is_alive).count() > voters.len() / 2
}
