//! All partitions have the members of group 0 and move their leadership to its leader, where a write needs no round
//! trip for its revision. Once the topology has rows, the planner chooses their members, and `leaders` their leaders.
//!
//! Invariant: only a node that leads both a partition and group 0 changes the partition's members. So the partition
//! goes through the memberships of group 0 in order, and a removed node never returns. A node that leads a partition
//! but not group 0 transfers it, and may first have to promote the leader of group 0 there.

use std::collections::BTreeSet;

use base::planted::{Defect, planted};
use base::{GroupId, Index, Instant, NodeId, ReplicaId};
use kernel::{Membership, Role, Status};

use crate::config::{LeaderPolicy, NodeConfig};
use crate::group::{Group, Groups};
use crate::protocol::Reconfiguration;
use crate::turn::Turn;

#[derive(Debug)]
pub(crate) struct Colocation {
    policy: LeaderPolicy,
    /// The partitions whose members differ from those of group 0, in ascending order.
    diverged: Vec<GroupId>,
}

impl Colocation {
    pub(super) fn new(config: &NodeConfig) -> Self {
        let mut colocation = Self { policy: LeaderPolicy::Manual, diverged: Vec::new() };
        colocation.on_topology(config);
        colocation
    }

    /// Takes over the policy of the current topology.
    pub(crate) fn on_topology(&mut self, config: &NodeConfig) {
        self.policy = config.leader_policy().unwrap_or(LeaderPolicy::Manual);
        if !config.topology.rows.is_empty() {
            self.diverged.clear();
        }
    }

    /// Takes the next step towards the intended members and leader in each partition that this node leads.
    pub(crate) fn reconcile(&self, turn: &mut Turn) {
        let Some(meta) = turn.groups.get(GroupId::META).filter(|_| self.policy != LeaderPolicy::Manual) else { return };
        let (now, me, leader) = (turn.now, turn.config.id, meta.replica.leader());
        let members = meta.replica.membership().clone();
        let may_change_members = meta.leading().is_some() && !members.is_joint() && members.index <= meta.applied;
        let is_member = |node| members.nodes.values().any(|member| *member == node);
        // After a restart only the membership shows the removal, because no leader contacts a removed replica.
        let is_removed = meta.replica.is_removed() || leader.is_none() && !is_member(me);
        // A removed node may never apply the raise of group 0 that its partitions need to become ready.
        let role = |group: &Group| if is_removed { group.replica.role() } else { group.role() };
        let led = |group: &Group| (role(group) == Role::Leader).then_some(group.id);
        let spreads = turn.config.spreads_leaders();
        let led: Vec<GroupId> = match (spreads || leader == Some(me)) && !is_removed {
            true => self.diverged.iter().filter_map(|id| led(turn.groups.get(*id)?)).collect(),
            false => turn.groups.partitions().filter_map(led).collect(),
        };
        // A refused change is retried at the next poll: a learner has to catch up, or another change is in progress.
        let start = |group: &mut Group, change| {
            let _ = group.reconfigure(now, me, change);
            true
        };
        for id in led {
            let Some(group) = turn.groups.get_mut(id) else { continue };
            let is_dirty = match leader {
                // A removed node gets no revisions, so any member is a better leader.
                _ if is_removed => transfer(group, now, me, is_member),
                Some(leader) if leader == me && may_change_members => {
                    next_change(group.replica.membership(), &members).is_some_and(|change| start(group, change))
                }
                Some(leader) if leader != me && is_learner(group, leader) => {
                    start(group, Reconfiguration::Promote(leader))
                }
                Some(leader) if leader != me => transfer(group, now, me, |node| node == leader),
                _ => false,
            };
            if is_dirty {
                turn.groups.mark_dirty(id);
            }
        }
    }

    /// The matching partitions may have lost their leader. Those that have elect one now: with their own random timers,
    /// the slowest of many would take nearly two election timeouts. The intended leader campaigns first, and the other
    /// nodes later, in case its log is behind. Colocated partitions wait until group 0 has a leader that is `alive`.
    pub(super) fn elect_partition_leaders(
        &self,
        turn: &mut Turn,
        alive: &BTreeSet<NodeId>,
        matches: impl Fn(&Group) -> bool,
    ) {
        let (me, spreads) = (turn.config.id, turn.config.spreads_leaders());
        let is_alive = |node: &NodeId| *node == me || alive.contains(node);
        let meta_leader = turn.groups.leader(GroupId::META).filter(is_alive);
        if self.policy == LeaderPolicy::Manual || !spreads && meta_leader.is_none() {
            return;
        }
        turn.groups.update_all(|group| {
            if group.id == GroupId::META || group.replica.is_quiesced() || !matches(group) {
                return false;
            }
            let delay_heartbeats = if spreads {
                let order = turn.leader_order.of(group.id, group.replica.membership());
                order.into_iter().filter(is_alive).take_while(|node| *node != me).count() as u32
            } else {
                u32::from(meta_leader != Some(me))
            };
            group.replica.campaign_early(turn.now, delay_heartbeats);
            true
        });
    }

    /// A group that a split has just created elects a leader without waiting for an election timeout. Its voters
    /// campaign in the order of preference, after a pause in which the others found their replicas.
    pub(super) fn elect_first_leader(&self, turn: &mut Turn, id: GroupId) {
        let (me, is_founded) = (turn.config.id, turn.config.topology.founders(id).is_some());
        if let Some(group) = turn.groups.touch(id).filter(|_| is_founded) {
            let order = turn.leader_order.of(id, group.replica.membership());
            let rank = order.into_iter().take_while(|node| *node != me).count() as u32;
            group.replica.campaign_early(turn.now, 1 + 2 * rank);
        }
    }

    /// Whether a node may become a voter, and so the leader, of group 0. It must first be in all partitions, as a voter
    /// or a learner, or they could not follow it.
    pub(crate) fn may_promote(&self, groups: &Groups, node: NodeId) -> bool {
        self.policy == LeaderPolicy::Manual
            || groups.partitions().all(|group| {
                let members = group.replica.membership();
                members.index <= group.applied && members.nodes.values().any(|at| *at == node)
            })
    }

    /// Finds the diverged partitions, if the members of any group have changed in this turn.
    pub(super) fn compare_members(&mut self, turn: &mut Turn) {
        if turn.placement.is_some() {
            return;
        }
        let (groups, mut has_changed) = (&mut turn.groups, false);
        groups.for_each_awake(|group| {
            let index = group.replica.membership().index;
            has_changed |= std::mem::replace(&mut group.members_at, index) != index;
        });
        let Some(meta) = groups.get(GroupId::META).filter(|_| has_changed) else { return };
        let members = meta.replica.membership();
        let differs = |group: &&Group| {
            let other = group.replica.membership();
            other.voters != members.voters || other.nodes != members.nodes || other.is_joint()
        };
        self.diverged = groups.partitions().filter(differs).map(|group| group.id).collect();
    }

    /// Turns the status of group 0 into that of the cluster; see [`Node::cluster_status`](crate::Node::cluster_status).
    pub(crate) fn merge_memberships(&self, turn: &Turn, status: &mut Status) {
        let members = &mut status.membership;
        let diverged = || self.diverged.iter().filter_map(|id| Some(turn.groups.get(*id)?.replica.membership()));
        // During its promotion a member cannot replace another: decisions also need a majority of the old voters.
        let is_promoted = |other: &Membership, replica: &ReplicaId| {
            !other.is_joint() || other.outgoing.contains(replica) || planted(Defect::JointVoterListed)
        };
        let votes_everywhere =
            |replica: &ReplicaId| diverged().all(|other| other.voters.contains(replica) && is_promoted(other, replica));
        members.learners.extend(members.voters.extract_if(.., |replica| !votes_everywhere(replica)));
        for (replica, node) in diverged().flat_map(|other| &other.nodes) {
            if members.nodes.insert(*replica, *node).is_none() {
                members.learners.insert(*replica);
            }
        }
        if members.nodes.values().any(|node| *node == turn.config.id) {
            status.removed = None;
        }
    }
}

fn is_learner(group: &Group, node: NodeId) -> bool {
    let members = group.replica.membership();
    members.learners.iter().any(|learner| members.nodes.get(learner) == Some(&node))
}

/// Transfers a partition to an eligible voter that is alive and nearly up to date. Returns whether there is one.
fn transfer(group: &mut Group, now: Instant, me: NodeId, is_eligible: impl Fn(NodeId) -> bool) -> bool {
    // A new leader considers every peer alive, and may still believe that a dead node leads group 0. A transfer to that
    // node would block the partition for an election timeout, so the successor must have responded.
    let Some(successor) = group.successor(Index(1), |node| node != me && is_eligible(node)) else { return false };
    // It is refused while another transfer is in progress, and retried at the next poll.
    let _ = group.replica.transfer_leadership(now, successor);
    true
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
