//! With several partitions all groups have the same members, and may be led by the same node: where group 0 is led, a
//! write costs no way to the clock.
//!
//! Invariant: nodes join and leave a partition only by the hand of the node that leads it and group 0, so the partition
//! goes through the memberships of group 0 in their order, and a node that was removed never comes back. Whoever leads
//! a partition alone gives it away, for which the leader of group 0 may need a vote first.

use std::collections::BTreeSet;

use base::{GroupId, Instant, NodeId, ReplicaId};
use kernel::{Membership, Status};

use crate::group::Group;
use crate::group::membership::{self as reconfigure, Reconfiguration};
use crate::node::Node;

/// A successor may lack this many entries: it gets them before it takes over, and nothing is written meanwhile.
const LAG_MAX: u64 = 1000;
/// A replica that lacks more entries than this counts as missing.
const MISSING_LAG: u64 = 10_000;

impl Node {
    /// From now on this node has the partitions that it leads follow group 0. Without this they are the host's to
    /// look after. Only for a node with a clock.
    #[must_use]
    pub fn with_partitions_following(mut self) -> Self {
        let clock = self.clock.as_mut().expect("a node with a clock");
        clock.has_partitions_follow = true;
        self
    }

    /// Takes a step with each partition that this node leads, if one is due.
    pub(crate) fn follow_first_group(&mut self, now: Instant) {
        let is_wanted = self.clock.as_ref().is_some_and(|clock| clock.has_partitions_follow);
        let Some(first) = self.groups.get(&GroupId::META).filter(|_| is_wanted) else { return };
        let (me, leader) = (self.config.id, first.replica.leader());
        let members = first.replica.membership().clone();
        // Anything else is on its way.
        let is_settled = !members.is_joint() && members.index <= first.applied;
        let leads_first = first.leading().is_some();
        // After a restart only the membership says so: no leader talks to a removed replica.
        let is_outside = leader.is_none() && !members.nodes.values().any(|node| *node == me);
        let is_removed = first.replica.is_removed() || is_outside;
        let leads = |id: &GroupId| *id != GroupId::META && self.groups[id].leading().is_some();
        let led: Vec<GroupId> = match leader {
            // The others have its members already.
            Some(leader) if leader == me && !is_removed => self.strays.iter().copied().filter(leads).collect(),
            _ => self.groups.keys().copied().filter(leads).collect(),
        };
        for id in led {
            match leader {
                // This node gets no revisions any more. Any other can do better.
                _ if is_removed => self.hand_partition(now, id, |node| members.nodes.values().any(|at| *at == node)),
                Some(leader) if leader == me && leads_first && is_settled => self.adopt_members(now, id, &members),
                Some(leader) if leader != me && self.learns(id, leader) => {
                    self.change_members(now, id, Reconfiguration::Promote(leader));
                }
                Some(leader) if leader != me => self.hand_partition(now, id, |node| node == leader),
                _ => {}
            }
        }
    }

    /// Group 0 has elected `leader`. Partitions that have lost their leader too elect one now: with their own random
    /// timers, the slowest of many would take nearly two election timeouts. `leader` campaigns first, and the other
    /// nodes a heartbeat later, in case its log is behind.
    pub(crate) fn elect_partition_leaders(&mut self, now: Instant, leader: NodeId) {
        if !self.clock.as_ref().is_some_and(|clock| clock.has_partitions_follow) {
            return;
        }
        let delay_heartbeats = u32::from(leader != self.config.id);
        for (id, group) in self.groups.iter_mut().filter(|(id, _)| **id != GroupId::META) {
            group.replica.campaign_early(now, delay_heartbeats);
            self.dirty.insert(*id);
        }
    }

    /// Whether a node is in a partition without a vote.
    fn learns(&self, id: GroupId, node: NodeId) -> bool {
        let members = self.groups[&id].replica.membership();
        members.learners.iter().any(|learner| members.nodes.get(learner) == Some(&node))
    }

    /// Whether a node is in all partitions, with or without a vote. Before that it must not lead group 0, or a
    /// partition could not follow.
    pub(crate) fn is_in_partitions(&self, node: NodeId) -> bool {
        let is_wanted = self.clock.as_ref().is_some_and(|clock| clock.has_partitions_follow);
        !is_wanted
            || self.groups.iter().filter(|(id, _)| **id != GroupId::META).all(|(_, group)| {
                let members = group.replica.membership();
                members.index <= group.applied && members.nodes.values().any(|at| *at == node)
            })
    }

    /// Finds the partitions whose members are not those of group 0, if any group's members have changed in this turn.
    pub(crate) fn compare_members(&mut self) {
        let mut has_changed = false;
        for id in &self.awake.groups {
            let group = self.groups.get_mut(id).expect("a group of this node");
            let index = group.replica.membership().index;
            has_changed |= std::mem::replace(&mut group.members_at, index) != index;
        }
        let Some(first) = self.groups.get(&GroupId::META).filter(|_| has_changed && self.clock.is_some()) else {
            return;
        };
        let members = first.replica.membership();
        let differs = |group: &Group| {
            let other = group.replica.membership();
            other.voters != members.voters || other.nodes != members.nodes
        };
        let partitions = self.groups.iter().filter(|(id, _)| **id != GroupId::META);
        self.strays = partitions.filter(|(_, group)| differs(group)).map(|(id, _)| *id).collect();
    }

    /// The status of group 0, for operators. Whoever does not vote in all partitions yet is shown as a learner: it can
    /// replace nobody. So is whoever is still to leave some of them, which may need its vote for that.
    #[must_use]
    pub fn cluster_status(&self) -> Option<Status> {
        let mut status = self.status(GroupId::META)?;
        if self.clock.is_none() {
            return Some(status);
        }
        let members = &mut status.membership;
        let late: Vec<&Membership> = self.strays.iter().map(|id| self.groups[id].replica.membership()).collect();
        let partitions = late.iter().copied();
        let votes_everywhere = |replica: &ReplicaId| partitions.clone().all(|other| other.voters.contains(replica));
        let voters = std::mem::take(&mut members.voters);
        let (voters, late): (BTreeSet<_>, BTreeSet<_>) = voters.into_iter().partition(votes_everywhere);
        members.voters = voters;
        members.learners.extend(late);
        for (replica, node) in partitions.flat_map(|other| &other.nodes) {
            if members.nodes.insert(*replica, *node).is_none() {
                members.learners.insert(*replica);
            }
        }
        if members.nodes.values().any(|node| *node == self.config.id) {
            status.removed = None;
        }
        Some(status)
    }

    /// The replicas that are silent or far behind, in the groups that this node leads.
    #[must_use]
    pub fn missing_replicas(&self) -> Vec<(GroupId, NodeId)> {
        let mut missing = Vec::new();
        for (id, group) in self.groups.iter().filter(|(_, group)| group.leading().is_some()) {
            let status = group.replica.status();
            for (replica, matched, is_alive) in &status.peers {
                let Some(node) = group.replica.node_of(*replica) else { continue };
                // A new leader takes every peer for alive at first.
                let is_gone = node != self.config.id && !self.connected.contains_key(&node);
                if !is_alive || is_gone || matched.0 + MISSING_LAG < status.commit.0 {
                    missing.push((*id, node));
                }
            }
        }
        missing
    }

    /// Begins the next change that brings a partition to the members of group 0.
    fn adopt_members(&mut self, now: Instant, id: GroupId, wanted: &Membership) {
        if let Some(change) = next_change(self.groups[&id].replica.membership(), wanted) {
            self.change_members(now, id, change);
        }
    }

    fn change_members(&mut self, now: Instant, id: GroupId, change: Reconfiguration) {
        let me = self.config.id;
        let group = self.touch(id).expect("listed by the caller");
        // A refusal is for now: a learner has to catch up, or another change is under way.
        let _ = reconfigure::start(group, now, me, change);
    }

    /// Hands a partition to such a node, if one is there and has its log.
    fn hand_partition(&mut self, now: Instant, id: GroupId, is_meant: impl Fn(NodeId) -> bool) {
        let me = self.config.id;
        let group = self.groups.get_mut(&id).expect("listed by the caller");
        let status = group.replica.status();
        let is_meant = |replica| status.membership.nodes.get(replica).is_some_and(|at| *at != me && is_meant(*at));
        let successor = status.peers.iter().find(|(replica, matched, is_alive)| {
            // A new leader takes every peer for alive, and may still take a dead node for the leader of group 0. A
            // handover to that node would block the partition for an election timeout.
            let has_responded = matched.0 > 0;
            let has_log = has_responded && matched.0 + LAG_MAX >= status.commit.0;
            is_meant(replica) && *is_alive && has_log && status.membership.voters.contains(replica)
        });
        if let Some((successor, ..)) = successor {
            // Refused while another transfer is under way: then there will be a next time.
            let _ = group.replica.transfer_leadership(now, *successor);
            self.dirty.insert(id);
        }
    }
}

/// The next change on the way from one membership to another; every node has the same number in both.
fn next_change(has: &Membership, wanted: &Membership) -> Option<Reconfiguration> {
    if has.is_joint() {
        return None;
    }
    let missing = wanted.nodes.iter().find(|(replica, _)| !has.nodes.contains_key(replica));
    let gone = has.nodes.iter().find(|(replica, _)| !wanted.nodes.contains_key(replica));
    let promoted = wanted.voters.iter().find(|replica| has.learners.contains(replica));
    let promote = || Some(Reconfiguration::Promote(*wanted.nodes.get(promoted?)?));
    let remove = || Some(Reconfiguration::Remove(*gone?.1));
    missing.map(|(_, node)| Reconfiguration::AddLearner(*node)).or_else(promote).or_else(remove)
}

#[cfg(test)]
mod tests {
    use kernel::Member;

    use super::*;

    fn members(voters: &[u64], learners: &[u64]) -> Membership {
        let member = |id: &u64| Member { replica: ReplicaId(*id), node: NodeId(*id) };
        let mut membership = Membership::initial(&voters.iter().map(member).collect::<Vec<_>>());
        for id in learners {
            membership.nodes.insert(ReplicaId(*id), NodeId(*id));
            membership.learners.insert(ReplicaId(*id));
        }
        membership
    }

    #[test]
    fn a_partition_gets_the_members_of_group_0_one_change_at_a_time() {
        let next = |has: Membership, wanted: Membership| next_change(&has, &wanted);
        assert_eq!(next(members(&[1, 2, 3], &[]), members(&[1, 2, 3], &[])), None);
        assert_eq!(next(members(&[1, 2], &[]), members(&[1, 2], &[3])), Some(Reconfiguration::AddLearner(NodeId(3))));
        assert_eq!(next(members(&[1, 2], &[3]), members(&[1, 2], &[3])), None, "it learns there, too");
        assert_eq!(next(members(&[1, 2], &[3]), members(&[1, 2, 3], &[])), Some(Reconfiguration::Promote(NodeId(3))));
        assert_eq!(next(members(&[1, 2, 3], &[]), members(&[1, 3], &[])), Some(Reconfiguration::Remove(NodeId(2))));
        // The new one first: then one can be lost on the way.
        let change = next(members(&[1, 2, 3], &[]), members(&[1, 3, 4], &[]));
        assert_eq!(change, Some(Reconfiguration::AddLearner(NodeId(4))));
    }
}
