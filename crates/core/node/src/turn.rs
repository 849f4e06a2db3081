//! What every handler receives: the time, the groups, the connections, and the effects collected so far.
//!
//! All other state belongs to one part of the node, and only that part's methods change it.

use base::{GroupId, Instant, NodeId};
use kernel::ReadId;
use placement::{Role, Table};

use crate::budget::Budget;
use crate::config::NodeConfig;
use crate::group::{Groups, LeaderHints, LeaderOrder, Load};
use crate::peer_liveness::Peers;
use crate::protocol::{Effect, PeerMessage, Response, Ticket};

/// The state that all handlers share. The node keeps one, sets `now` on every call, and drains `effects` after a turn.
#[derive(Debug)]
pub(crate) struct Turn {
    pub(crate) now: Instant,
    pub(crate) config: NodeConfig,
    pub(crate) groups: Groups,
    pub(crate) peers: Peers,
    /// The holders of each partition according to the topology, if that has rows.
    pub(crate) placement: Option<Table>,
    /// Empty unless there is a placement table.
    pub(crate) hints: LeaderHints,
    pub(crate) leader_order: LeaderOrder,
    /// As measured at the end of the previous turn.
    pub(crate) load: Load,
    /// Whether the state machine of any group was stuck at the last poll. The node then asks for no leadership.
    pub(crate) is_stalled: bool,
    pub(crate) budget: Budget,
    /// The id of the next leadership confirmation for reads or leases.
    pub(crate) next_read: ReadId,
    pub(crate) effects: Vec<Effect>,
}

impl Turn {
    /// The deadline of a request that arrives now.
    pub(crate) fn request_deadline(&self) -> Instant {
        self.now + self.config.request_timeout
    }

    pub(crate) fn reply(&mut self, ticket: Ticket, response: Response) {
        self.effects.push(Effect::Reply(ticket, response));
    }

    pub(crate) fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.effects.push(Effect::Send(to, message));
    }

    /// All live partitions of the cluster, whether or not this node holds them, in ascending order.
    pub(crate) fn all_partitions(&self) -> Vec<GroupId> {
        match &self.placement {
            Some(table) => table.partitions().collect(),
            None => self.groups.partitions().map(|group| group.id).collect(),
        }
    }

    /// Whether a split or a merge has moved the keys of a partition to others.
    pub(crate) fn is_retired(&self, partition: GroupId) -> bool {
        self.config.topology.role(partition) == Role::Retired
    }

    /// See [`placement::Topology::is_removed`].
    pub(crate) fn is_removed(&self, partition: GroupId) -> bool {
        self.config.topology.is_removed(partition)
    }

    /// Whether a group is a partition of the cluster of which this node has no replica that it can rely on. A replica
    /// that is joining or leaving may lag arbitrarily, so it counts only if it leads, or if it votes according to both
    /// the row and its own log, and has its state. What it has applied is still true.
    pub(crate) fn is_absent(&self, group: GroupId) -> bool {
        let Some(row) = self.config.topology.rows.get(&group) else { return false };
        let Some(replica) = self.groups.get(group).map(|group| &group.replica) else { return true };
        let id = replica.replica_id();
        let votes_in_row = row.members().iter().any(|member| member.id == id && member.is_voter);
        let votes = votes_in_row && replica.membership().is_voter(id) && !replica.is_removed();
        !(replica.is_leader() || votes && !replica.lacks_state())
    }

    /// The leader of any group, as far as this node knows. For an absent partition, it also starts a search; what was
    /// sent to the wrong node or to none is resent when that finds a new leader.
    pub(crate) fn find_leader(&mut self, group: GroupId) -> Option<NodeId> {
        if !self.is_absent(group) {
            return self.groups.leader(group);
        }
        self.hints.search(self.now);
        let replica = self.groups.get(group).map(|group| &group.replica);
        let followed = replica.filter(|replica| replica.leader().is_some()).map(kernel::Replica::ballot);
        self.hints.ballot(group).max(followed).map(|ballot| ballot.node)
    }

    /// Sends a message to the leader of a partition, if that is a connected peer. The caller resends it.
    pub(crate) fn send_to_leader(&mut self, partition: GroupId, message: PeerMessage) {
        if let Some(leader) = self.find_leader(partition).filter(|leader| self.peers.is_connected(*leader)) {
            self.send(leader, message);
        }
    }

    /// Whether the leader of group 0 is known, and is this node or connected to it.
    pub(crate) fn can_reach_oracle(&self) -> bool {
        let leader = self.groups.leader(GroupId::META);
        leader.is_some_and(|leader| leader == self.config.id || self.peers.is_connected(leader))
    }
}
