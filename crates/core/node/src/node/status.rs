//! What a host reads from a node between turns, for routing, metrics and operators.
//!
//! Invariant: nothing here has an effect.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::{Ballot, GroupId, Instant, LeaseId, NodeId};
use kernel::{Replica, Status};
use placement::{Report, Topology};

use super::Node;
use crate::group::Group;
use crate::partitioned::TxnCounts;
use crate::protocol::TxnWait;
use crate::snapshot::SnapshotCounts;

impl Node {
    /// The replica of a group, for inspection.
    #[must_use]
    pub fn replica(&self, group: GroupId) -> Option<&Replica> {
        self.turn.groups.get(group).map(|group| &group.replica)
    }

    /// The status of a group's replica, for operators and routing.
    #[must_use]
    pub fn status(&self, group: GroupId) -> Option<Status> {
        self.replica(group).map(Replica::status)
    }

    /// The status of group 0, for operators. A member that does not yet vote in all partitions is shown as a learner,
    /// because it cannot replace another member. So is a removed member that some partitions still contain, because
    /// they may need its vote to remove it. Under a managed topology the roles in group 0 are internal, and every
    /// member that serves clients is shown as a voter.
    #[must_use]
    pub fn cluster_status(&self) -> Option<Status> {
        let mut status = self.status(GroupId::META)?;
        match &self.partitioned {
            _ if self.topology().is_managed => crate::elastic::show_roles(self.topology(), &mut status),
            Some(partitioned) => partitioned.colocation.merge_memberships(&self.turn, &mut status),
            None => {}
        }
        Some(status)
    }

    /// Whether the host should shut down gracefully, because the planner is about to take this node out of group 0.
    #[must_use]
    pub fn may_leave(&self) -> bool {
        crate::elastic::may_leave(&self.turn)
    }

    /// The newest topology that this node knows.
    #[must_use]
    pub const fn topology(&self) -> &Arc<Topology> {
        &self.turn.config.topology
    }

    /// The state of this node and its replicas, as the planner gets it.
    #[must_use]
    pub fn report(&self) -> Report {
        self.elastic.report(&self.turn)
    }

    /// The leader of each group that this node holds, in any role, as far as it knows.
    pub fn leaders(&self) -> impl Iterator<Item = (GroupId, Option<NodeId>)> {
        self.turn.groups.iter().map(|group| (group.id, group.replica.leader()))
    }

    /// The ballots of the leaders that this node has learned of in the partitions that it lacks.
    pub fn leader_hints(&self) -> impl Iterator<Item = (GroupId, Ballot)> {
        self.turn.hints.ballots()
    }

    /// The members that do not respond to pings.
    #[must_use]
    pub fn unresponsive(&self) -> &BTreeSet<NodeId> {
        self.pings.unresponsive()
    }

    /// A counter that changes whenever [`Node::leaders`], [`Node::leader_hints`] or [`Node::unresponsive`] may have.
    #[must_use]
    pub const fn leader_changes(&self) -> u64 {
        self.leader_changes + self.turn.hints.changes()
    }

    /// The replicas that are unreachable or far behind, in the groups that this node leads. A node that is down is also
    /// reported for group 0, whoever leads that, because the problem is not one of single partitions.
    #[must_use]
    pub fn missing_replicas(&self) -> Vec<(GroupId, NodeId)> {
        let is_connected = |node| node == self.turn.config.id || self.turn.peers.is_connected(node);
        let led = self.turn.groups.iter().filter(|group| group.leading().is_some());
        let mut missing = BTreeSet::new();
        for group in led {
            for node in group.missing_replicas(is_connected) {
                missing.insert((group.id, node));
                missing.extend((!self.turn.peers.is_alive(self.turn.now, node)).then_some((GroupId::META, node)));
            }
        }
        missing.into_iter().collect()
    }

    /// The groups in which this node votes, and has stayed behind a known leader. Must be called every few seconds.
    pub fn lagging_replicas(&mut self, now: Instant) -> Vec<GroupId> {
        let mut lagging = Vec::new();
        self.turn.groups.update_all(|Group { id, replica, lag, applied, .. }| {
            // A follower may commit entries whose commit its leader never announces.
            if !replica.is_leader() {
                lag.on_commit(replica.commit_index());
            }
            let is_voter = replica.membership().is_voter(replica.replica_id());
            if lag.check(now, *applied) && is_voter && replica.leader().is_some() {
                lagging.push(*id);
            }
            false
        });
        lagging
    }

    /// The groups whose state machines are stuck.
    #[must_use]
    pub fn stalled_replicas(&self, now: Instant) -> Vec<GroupId> {
        self.turn.groups.awake().filter(|group| group.stall.is_stuck(now, group.applied)).map(|it| it.id).collect()
    }

    /// A group whose replica has lost entries that it had acknowledged. The host must stop, and never use this data
    /// again.
    #[must_use]
    pub const fn group_with_lost_entries(&self) -> Option<GroupId> {
        self.lost_entries
    }

    /// When a lease expires by this node's timer, which is authoritative only while the node leads.
    #[must_use]
    pub fn lease_deadline(&self, group: GroupId, lease: LeaseId) -> Option<Instant> {
        self.leases.deadline(lease).filter(|_| group == GroupId::META)
    }

    /// The members to which this node has no connection, or that do not respond to its pings.
    pub fn unreachable_members(&self) -> impl Iterator<Item = NodeId> {
        let is_silent = |node| self.pings.unresponsive().contains(&node);
        let members =
            self.replica(GroupId::META).into_iter().flat_map(|meta| meta.membership().nodes.values().copied());
        members.filter(move |node| {
            *node != self.turn.config.id && (!self.turn.peers.is_connected(*node) || is_silent(*node))
        })
    }

    /// The groups whose replicas wait for a snapshot because they have lost their state.
    pub fn groups_without_state(&self) -> impl Iterator<Item = GroupId> {
        self.turn.groups.awake().filter(|group| group.replica.lacks_state()).map(|group| group.id)
    }

    /// The counters of cross-partition transactions; `None` with one partition.
    #[must_use]
    pub fn transaction_counts(&self) -> Option<TxnCounts> {
        let partitioned = self.partitioned.as_ref().filter(|_| self.turn.config.has_several_partitions());
        partitioned.map(|partitioned| partitioned.transactions.counts())
    }

    /// The longest wait for conflicting transactions in the partitions that this node leads, if it is long. This visits
    /// every waiting request, so it is too expensive for every turn.
    #[must_use]
    pub fn long_wait(&self, now: Instant) -> Option<TxnWait> {
        self.partitioned.as_ref()?.transactions.long_wait(now, self.turn.config.request_timeout)
    }

    /// The snapshot transfers in progress.
    #[must_use]
    pub const fn snapshot_counts(&self) -> SnapshotCounts {
        self.snapshots.counts()
    }
}
