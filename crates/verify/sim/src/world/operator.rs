//! The operator: adds, removes and replaces members with the same requests as the command-line tools, in the server's
//! order. A member is recorded before it joins the groups, is a learner before it votes, and is marked as removed after
//! it has left them. The operator changes group 0, and the partitions follow unless their policy is manual.
//!
//! Invariant: a healthy member is not removed if permanent damage could then hit a majority.

use std::collections::BTreeSet;

use base::{GroupId, NodeId};
use kernel::Membership;
use mvcc::{Command, MemberChange, MemberStep};
use node::{LeaderPolicy, Reconfiguration, Request};

use super::cluster::ClusterView;
use crate::fault::FaultKind;
use crate::machine::{Machine, MachineStatus};
use crate::members::{Directory, record};

/// The number of concurrent changes, as with two operators who do not coordinate.
const CHANGES_MAX: usize = 2;

/// A membership change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    Add(NodeId),
    Remove(NodeId),
}

/// A membership change in progress.
struct PendingChange {
    change: Change,
    /// The planned fault that caused it.
    kind: FaultKind,
    /// The ticket of its request in progress.
    ticket: Option<u64>,
}

/// The intended members, and the changes in progress.
pub(crate) struct Operator {
    open: Vec<PendingChange>,
    /// The voters after the pending removals and before the pending additions. In a managed cluster, the nodes that
    /// serve clients and are not being removed.
    members: BTreeSet<NodeId>,
    /// The nodes that may suffer permanent damage.
    victims: BTreeSet<NodeId>,
}

/// The next step of a change.
pub(super) enum Action {
    /// Send a request to this machine.
    Send(usize, Request),
    /// The member can be started.
    Start(NodeId),
    Wait,
    Done,
}

impl Operator {
    pub(crate) fn new(founders: u64, victims: BTreeSet<NodeId>) -> Self {
        Self { open: Vec::new(), members: (1..=founders).map(NodeId).collect(), victims }
    }

    pub(crate) fn start_change(&mut self, change: Change, kind: FaultKind) {
        if let Change::Remove(node) = change {
            self.members.remove(&node);
        }
        self.open.push(PendingChange { change, kind, ticket: None });
    }

    /// Whether the cluster can do without this member, even if all victims among the rest are damaged.
    pub(crate) fn can_spare(&self, node: NodeId) -> bool {
        let rest: BTreeSet<NodeId> = self.members.iter().copied().filter(|member| *member != node).collect();
        let damaged = rest.intersection(&self.victims).count();
        self.members.contains(&node) && rest.len() >= 2 && 2 * damaged < rest.len()
    }

    /// The node to contact instead of `node`: usually itself, sometimes a new member, and another one if it was
    /// removed.
    pub(crate) fn in_place_of(&self, node: NodeId, founders: u64, turn: u64) -> NodeId {
        let late: Vec<NodeId> = self.members.iter().copied().filter(|member| member.0 > founders).collect();
        let is_member = self.members.contains(&node);
        let choices = if is_member { late } else { self.members.iter().copied().collect() };
        match choices.len() as u64 {
            0 => node,
            _ if is_member && !turn.is_multiple_of(4) => node,
            len => choices[(turn / 4 % len) as usize],
        }
    }

    /// Records that the request of a change has ended, successfully or not.
    pub(crate) fn on_reply(&mut self, ticket: u64) {
        if let Some(open) = self.open.iter_mut().find(|open| open.ticket == Some(ticket)) {
            open.ticket = None;
        }
    }

    /// Removes a member if the cluster can spare it.
    pub(super) fn leave(&mut self, node: NodeId) {
        if self.can_spare(node) {
            self.start_change(Change::Remove(node), FaultKind::Leave);
        }
    }

    /// The changes that may take their next step, with their positions. Finishing one moves none that comes later here.
    pub(super) fn due(&self) -> Vec<(usize, Change)> {
        let active = self.open.iter().take(CHANGES_MAX).enumerate().rev();
        active.filter(|(_, open)| open.ticket.is_none()).map(|(position, open)| (position, open.change)).collect()
    }

    pub(super) fn on_sent(&mut self, position: usize, ticket: u64) {
        self.open[position].ticket = Some(ticket);
    }

    /// Ends a change, and returns the planned fault that caused it.
    pub(super) fn finish(&mut self, position: usize) -> FaultKind {
        let PendingChange { change, kind, .. } = self.open.remove(position);
        if let Change::Add(node) = change {
            self.members.insert(node);
        }
        kind
    }

    pub(super) fn is_member(&self, node: NodeId) -> bool {
        self.members.contains(&node)
    }

    /// Follows the topology of a managed cluster. Returns whether that has changed the members.
    pub(super) fn set_member(&mut self, node: NodeId, is_member: bool) -> bool {
        if is_member { self.members.insert(node) } else { self.members.remove(&node) }
    }

    /// Whether a machine knows none of the current members, because it lost its data or was cut off during its own
    /// removal. It waits for initial members that no longer exist. It is harmless, and no member can reach it.
    pub(super) fn is_orphaned(&self, machine: &Machine) -> bool {
        let mut known = machine.directory.members.intersection(&self.members);
        let injected = machine.injected;
        (injected.wiped || injected.removed) && known.all(|member| *member == machine.id)
    }

    pub(super) const fn is_changing(&self) -> bool {
        !self.open.is_empty()
    }

    /// Describes how the members differ from the intended ones, if they do.
    pub(super) fn wrong_members(&self, cluster: ClusterView<'_>) -> Option<String> {
        if let Some(open) = self.open.first() {
            return Some(format!("{:?} is not done", open.change));
        }
        let meant = &self.members;
        for machine in cluster.running().filter(|machine| !self.is_orphaned(machine)) {
            let id = machine.id;
            if !meant.contains(&id) {
                return Some(format!("{id} was removed but is still running"));
            }
            for group in cluster.config.groups() {
                let membership = machine.process.as_ref()?.node.replica(group)?.membership();
                let voters: BTreeSet<NodeId> = membership.voters.iter().map(|voter| membership.nodes[voter]).collect();
                let is_right = voters == *meant && !membership.is_joint() && membership.learners.is_empty();
                if !is_right || machine.directory.members != *meant {
                    return Some(format!("{id} has the membership {membership:?} for {group}, expected {meant:?}"));
                }
            }
        }
        None
    }
}

/// The next step of a change. `first` leads group 0.
pub(super) fn next_action(cluster: ClusterView<'_>, first: usize, change: Change) -> Action {
    let directory = &cluster.machines[first].directory;
    let is_written = |id| directory.members.contains(id);
    let in_group = |group| match next_in(cluster, group, change) {
        Action::Send(..) if group != GroupId::META && cluster.config.leaders != LeaderPolicy::Manual => Action::Wait,
        action => action,
    };
    match change {
        Change::Add(id) if !is_written(&id) => record_change(first, directory, MemberStep::Add(record(id))),
        Change::Add(_) => {
            let mut actions: Vec<Action> = cluster.config.groups().map(in_group).collect();
            // It starts when all groups know it.
            actions.sort_by_key(|action| match action {
                Action::Send(..) => 0,
                Action::Wait => 1,
                Action::Start(_) => 2,
                Action::Done => 3,
            });
            actions.swap_remove(0)
        }
        Change::Remove(id) => {
            let mut groups: Vec<GroupId> = cluster.config.groups().collect();
            if cluster.config.leaders == LeaderPolicy::Manual {
                // A node that has left group 0 gets no revisions.
                groups.reverse();
            }
            let mut actions = groups.into_iter().map(in_group);
            match actions.find(|action| !matches!(action, Action::Done)) {
                Some(action) => action,
                None if is_written(&id) => record_change(first, directory, MemberStep::Remove(id)),
                None => Action::Done,
            }
        }
    }
}

/// The next step of a change in one group.
fn next_in(cluster: ClusterView<'_>, group: GroupId, change: Change) -> Action {
    let Some(index) = cluster.leader(group) else { return Action::Wait };
    let leader = &cluster.machines[index];
    let Some(replica) = leader.process.as_ref().and_then(|process| process.node.replica(group)) else {
        return Action::Wait;
    };
    let membership = replica.membership();
    let is_settled = !membership.is_joint() && membership.index <= replica.status().commit;
    let is_in = |id: NodeId| membership.nodes.values().any(|node| *node == id);
    let reconfigure = |change| Action::Send(index, Request::Reconfigure { group, change });
    match change {
        Change::Add(id) if !is_in(id) && !has_other_learner(cluster, id) => {
            reconfigure(Reconfiguration::AddLearner(id))
        }
        Change::Add(id) if !is_in(id) => Action::Wait,
        Change::Add(id) if cluster.machine(id).status == MachineStatus::Spare => match is_settled {
            true => Action::Start(id),
            false => Action::Wait,
        },
        Change::Add(id) if is_learner(membership, id) => reconfigure(Reconfiguration::Promote(id)),
        Change::Add(_) if !is_settled => Action::Wait,
        Change::Add(_) => Action::Done,
        // The server transfers leadership first, but a group must also work without that.
        Change::Remove(id) if is_in(id) && leader.id == id && (cluster.now / 100_000).is_multiple_of(2) => {
            Action::Send(index, Request::TransferLeadership { group, to: None })
        }
        Change::Remove(id) if is_in(id) && cluster.gather(leader).is_none_or(|it| it.check_copies(id).is_err()) => {
            Action::Wait
        }
        Change::Remove(id) if is_in(id) => reconfigure(Reconfiguration::Remove(id)),
        Change::Remove(_) if !is_settled => Action::Wait,
        Change::Remove(_) => Action::Done,
    }
}

/// Whether another new member is a learner in some group. Members are added one at a time, because two could
/// otherwise deadlock, each in a group that the other needs.
fn has_other_learner(cluster: ClusterView<'_>, id: NodeId) -> bool {
    let is_learner = |group| {
        let leader = cluster.leader(group).and_then(|leader| cluster.machines[leader].process.as_ref());
        leader.and_then(|process| process.node.replica(group)).is_none_or(|replica| {
            let membership = replica.membership();
            membership.learners.iter().any(|learner| membership.nodes.get(learner) != Some(&id))
        })
    };
    cluster.config.groups().any(is_learner)
}

/// Whether a member is a learner.
fn is_learner(membership: &Membership, id: NodeId) -> bool {
    membership.learners.iter().any(|replica| membership.nodes.get(replica) == Some(&id))
}

fn record_change(first: usize, directory: &Directory, step: MemberStep) -> Action {
    let payload = Command::Member(MemberChange { founders: directory.records(), step }).encode();
    Action::Send(first, Request::Propose { group: GroupId::META, payload })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_member_is_removed_if_the_rest_could_lose_its_majority() {
        let mut operator = Operator::new(3, BTreeSet::from([NodeId(3)]));
        assert!(!operator.can_spare(NodeId(1)), "one of the remaining two may fail");
        assert!(operator.can_spare(NodeId(3)), "the others are sound");
        operator.members.insert(NodeId(4));
        assert!(operator.can_spare(NodeId(1)));
        operator.start_change(Change::Remove(NodeId(1)), FaultKind::Leave);
        assert!(!operator.can_spare(NodeId(2)), "a member that is being removed does not count");
    }

    #[test]
    fn requests_avoid_removed_members_and_reach_new_ones() {
        let mut operator = Operator::new(3, BTreeSet::new());
        assert!((0..8).all(|turn| operator.in_place_of(NodeId(2), 3, turn) == NodeId(2)));
        operator.members = BTreeSet::from([NodeId(1), NodeId(3), NodeId(4)]);
        assert!((0..40).all(|turn| operator.in_place_of(NodeId(2), 3, turn) != NodeId(2)));
        let request: BTreeSet<_> = (0..8).map(|turn| operator.in_place_of(NodeId(1), 3, turn)).collect();
        assert_eq!(request, BTreeSet::from([NodeId(1), NodeId(4)]));
    }
}
