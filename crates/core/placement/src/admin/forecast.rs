//! What the planner has yet to do, how healthy each partition is, and what keeps the planner waiting.

use std::collections::BTreeSet;
use std::fmt;

use base::{GroupId, NodeId};

use super::cluster::{Cluster, Prediction};
use super::refusal::{NoMajority, Refusal, Unconnectable};
use crate::layout::{
    Observed, Obstacle, is_drained, is_removed, needs_copy_on, permanent_learners, replica_count, voters_of,
};
use crate::topology::{Intent, Role, Row, Topology};

/// The moves that a topology implies.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Forecast {
    /// The moves, in ascending order of partitions.
    pub moves: Vec<Move>,
}

/// A replica that is to be moved, added or deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    /// The partition.
    pub partition: GroupId,
    /// The node that gives up its replica; `None` if the partition gains one.
    pub from: Option<NodeId>,
    /// The node that gets a replica; `None` if only a deletion remains.
    pub to: Option<NodeId>,
    /// The size of the copy.
    pub bytes: u64,
    /// The part of it that has arrived.
    pub copied_bytes: u64,
    /// Whether its first step has been ordered.
    pub has_started: bool,
}

/// The state of a group's replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Health {
    /// The number of its voters.
    pub voters: usize,
    /// The number of those on live nodes.
    pub live_voters: usize,
    /// Whether it has no live majority.
    pub is_unavailable: bool,
    /// Whether it has fewer live voters than it should.
    pub is_under_replicated: bool,
    /// Whether its members are changing or are due to.
    pub is_moving: bool,
}

/// Why outstanding work does not advance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Waiting {
    /// The operator has paused the planner.
    Paused,
    /// So many nodes are silent that none is declared dead.
    TooManySilent {
        /// The number of silent nodes.
        silent: usize,
        /// The number of all nodes.
        nodes: usize,
    },
    /// This member reaches no majority of group 0, so it cannot tell which nodes run.
    NoQuorum,
    /// A node runs, but accepts no new connection.
    Unconnectable(NodeId),
    /// A node that is being removed has closed its peer port, and waits for its clients to leave.
    Stopping(NodeId),
    /// A partition cannot change its members.
    NoMajority(GroupId),
    /// A node is silent, but not dead yet.
    Silent(NodeId),
    /// A node was added, but has never run.
    NotStarted(NodeId),
    /// No node can take a replica of this partition.
    NoCapacity(GroupId),
    /// No node can take a replica of this partition, but this one is drained and could.
    Drained(GroupId, NodeId),
    /// A node has too little disk space for its share of the replicas.
    NoDiskSpace(NodeId),
    /// The damaged replicas of this group may need the copy on this node, which is leaving.
    NeededCopy(GroupId, NodeId),
    /// The next split of a growth cannot start.
    Split(Obstacle),
}

impl Forecast {
    /// The bytes that have yet to be copied.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.moves.iter().fold(0, |sum, next| sum.saturating_add(next.bytes.saturating_sub(next.copied_bytes)))
    }

    /// The moves from or to a node.
    pub fn of(&self, node: NodeId) -> impl Iterator<Item = &Move> {
        self.moves.iter().filter(move |next| next.from == Some(node) || next.to == Some(node))
    }
}

/// The health of a partition with this row. Removed nodes never count as live.
pub fn health(topology: &Topology, row: &Row, is_live: impl Fn(NodeId) -> bool) -> Health {
    let is_live = |node| !is_removed(topology, node) && is_live(node);
    let health = Health::of(row.voters(), replica_count(topology), is_live);
    let is_changing = row.order().is_some() || !differences(row, &permanent_learners(topology)).is_empty();
    Health { is_moving: is_changing && !health.is_unavailable, ..health }
}

impl Health {
    fn of(voters: impl Iterator<Item = NodeId>, wanted: Option<usize>, is_live: impl Fn(NodeId) -> bool) -> Self {
        let (voters, live_voters) =
            voters.fold((0, 0), |(all, live), node| (all + 1, live + usize::from(is_live(node))));
        Self {
            voters,
            live_voters,
            is_unavailable: 2 * live_voters <= voters,
            is_under_replicated: live_voters < wanted.unwrap_or(voters),
            is_moving: false,
        }
    }
}

impl Cluster {
    /// The moves that remain once `topology` is stored: the present one for progress, or a proposed one for a dry run.
    #[must_use]
    pub fn forecast(&self, topology: &Topology) -> Forecast {
        let observed = self.observed();
        Forecast { moves: moves(&self.predict(topology, &observed).topology, &observed) }
    }

    /// The health of a group. One without a row has the members of group 0.
    #[must_use]
    pub fn health(&self, partition: GroupId) -> Health {
        let is_live = |node| self.reports.contains_key(&node);
        match self.topology.rows.get(&partition) {
            Some(row) => health(&self.topology, row, is_live),
            None => Health::of(voters_of(&self.members), None, is_live),
        }
    }

    /// The most serious reason why outstanding work does not advance.
    #[must_use]
    pub fn waiting(&self) -> Option<Waiting> {
        if !self.topology.is_managed {
            return None;
        }
        let observed = self.observed();
        let Prediction { topology, shortages } = self.predict(&self.topology, &observed);
        // The attempt of a target that cannot work is aborted.
        let rows = || topology.rows.iter().filter(|(group, _)| topology.role(**group) != Role::Target);
        if let Some((partition, _)) = rows().find(|(_, row)| !observed.has_majority(row.voters())) {
            let has_quorum = observed.has_majority(voters_of(&self.members));
            return Some(if has_quorum { Waiting::NoMajority(*partition) } else { Waiting::NoQuorum });
        }
        if let Some(node) = topology.nodes.keys().find(|node| self.is_unconnectable(**node)) {
            let is_leaving =
                self.topology.nodes.get(node).is_some_and(|it| matches!(it.intent, Intent::Leave | Intent::Remove));
            let is_stopping = is_leaving && is_drained(&self.topology, &self.members, *node);
            return Some(if is_stopping { Waiting::Stopping(*node) } else { Waiting::Unconnectable(*node) });
        }
        if let Some((silent, nodes)) = observed.mass_silence(&topology) {
            return Some(Waiting::TooManySilent { silent, nodes });
        }
        let is_draining =
            |node| topology.nodes.get(&node).is_some_and(|it| matches!(it.intent, Intent::Drain | Intent::Leave));
        let awaits_split = topology.growth.as_ref().is_some_and(|it| it.attempt.is_none() && !it.is_stopped());
        if topology.is_paused
            && (awaits_split || voters_of(&self.members).any(is_draining) || !moves(&topology, &observed).is_empty())
        {
            return Some(Waiting::Paused);
        }
        if let Some(obstacle) = self.growth_obstacle() {
            return Some(Waiting::Split(obstacle));
        }
        let silent = |has_started: bool| {
            let awaited = topology.nodes.iter().filter(|(_, it)| it.intent == Intent::Serve && !it.is_dead);
            let mut silent = awaited.filter(|(node, _)| !observed.is_live(**node));
            silent.find(|(_, record)| record.has_started == has_started).map(|(node, _)| *node)
        };
        let is_stuck = |row: &Row| {
            row.target.len() < replica_count(&topology).unwrap_or(0)
                || row
                    .target
                    .iter()
                    .any(|node| is_draining(*node) || topology.nodes.get(node).is_some_and(|it| it.is_dead))
        };
        let stuck = rows().find(|(_, row)| is_stuck(row)).map(|(partition, _)| *partition);
        let has_dead = topology.nodes.values().any(|it| it.is_dead);
        let idle =
            topology.nodes.iter().find(|(node, it)| has_dead && it.intent == Intent::Drain && observed.is_live(**node));
        let shortage =
            |partition| idle.map_or(Waiting::NoCapacity(partition), |(node, _)| Waiting::Drained(partition, *node));
        let needed_copy = || {
            let mut leaving = topology.nodes.iter().filter(|(node, record)| {
                is_draining(**node) || record.intent == Intent::Remove && !record.is_given_up()
            });
            let group_of = |node| needs_copy_on(&topology, &self.members, &observed, node);
            leaving.find_map(|(node, _)| Some(Waiting::NeededCopy(group_of(*node)?, *node)))
        };
        (silent(true).map(Waiting::Silent))
            .or(silent(false).map(Waiting::NotStarted))
            .or_else(needed_copy)
            .or(shortages.partitions.first().copied().or(stuck).map(shortage))
            .or(shortages.node.map(Waiting::NoDiskSpace))
    }
}

impl fmt::Display for Waiting {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Paused => out.write_str("moves are paused: continue with `sinew node resume`"),
            Self::TooManySilent { silent, nodes } => write!(
                out,
                "{silent} of {nodes} nodes do not respond, so none is replaced automatically: check the network, or \
                 remove the lost nodes with `sinew node remove`"
            ),
            Self::NoQuorum => out.write_str(
                "this member reaches no majority of group 0: start the nodes that are down; if they run, check the \
                 network and the peer certificates",
            ),
            Self::Unconnectable(node) => Unconnectable(*node).fmt(out),
            Self::Stopping(node) => write!(out, "node {:x} is stopping", node.0),
            Self::NoMajority(partition) => NoMajority(*partition).fmt(out),
            Self::Silent(node) => write!(
                out,
                "node {:x} does not respond: start it, remove it, or wait for the end of the grace period",
                node.0
            ),
            Self::NotStarted(node) => write!(out, "node {:x} has never started: start it or remove it", node.0),
            Self::NoDiskSpace(node) => write!(
                out,
                "node {:x} has too little disk space for its share of the replicas: free space, enlarge the disk, or \
                 lower its --weight",
                node.0
            ),
            Self::NeededCopy(group, node) => Refusal::NeededCopy { group: *group, node: *node }.fmt(out),
            Self::Split(obstacle) => obstacle.fmt(out),
            Self::Drained(partition, node) => write!(
                out,
                "{}, or return node {:x} to service with `sinew node drain --cancel`",
                Self::NoCapacity(*partition),
                node.0
            ),
            Self::NoCapacity(partition) => {
                write!(out, "no node can take a replica of partition {}: add a node or free disk space", partition.0)
            }
        }
    }
}

/// Pairs of a node that is to lose its replica and a node that is to get one. Demoted replicas have been replaced.
fn differences(row: &Row, permanent_learners: &[NodeId]) -> Vec<(Option<NodeId>, Option<NodeId>)> {
    let is_wanted = |node: &NodeId| row.target.contains(node) || permanent_learners.contains(node);
    let is_voter = |node: &NodeId| row.voters().any(|voter| voter == *node);
    let mut outgoing = row.voters().filter(|node| !is_wanted(node));
    let incoming = row.target.iter().filter(|node| !is_voter(node));
    let mut pairs: Vec<_> = incoming.map(|to| (outgoing.next(), Some(*to))).collect();
    let learners: BTreeSet<NodeId> = row.listed().map(|replica| replica.node).filter(|node| !is_voter(node)).collect();
    pairs.extend(outgoing.chain(learners.into_iter().filter(|node| !is_wanted(node))).map(|from| (Some(from), None)));
    pairs
}

fn moves(topology: &Topology, observed: &Observed) -> Vec<Move> {
    let permanent_learners = permanent_learners(topology);
    let mut moves = Vec::new();
    for (partition, row) in topology.rows.iter().filter(|(group, _)| topology.role(**group) != Role::Target) {
        for (from, to) in differences(row, &permanent_learners) {
            let bytes = to.map_or(0, |_| observed.bytes(*partition));
            let replicas = to.and_then(|to| observed.report(to)).map_or(&[][..], |report| &report.replicas);
            let copied_bytes = replicas.iter().find(|it| it.partition == *partition).map_or(0, |it| it.bytes);
            let has_started = match to {
                Some(to) => row.replica_on(to).is_some(),
                None => row.voters().all(|voter| Some(voter) != from),
            };
            moves.push(Move { partition: *partition, from, to, bytes, copied_bytes, has_started });
        }
    }
    moves
}
