//! The topology: the nodes of a cluster, the replicas of each partition, and the operator's settings for both.
//!
//! Group 0 stores it as one value, which is replaced by compare-and-swap on [`Topology::version`]. So every decision is
//! checked against the state that it changes, and a deposed planner changes nothing.
//!
//! Invariant: the topology decides which replicas exist. The log of each partition decides which of them vote.
//!
//! `row` has the rules of a move, and `growth` the attempts at splits and merges. `tree` has the map that results from
//! those, and `auto` the thresholds for automatic ones.

mod auto;
mod codec;
mod factor;
mod growth;
mod invariants;
mod row;
mod tree;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, NodeId, ReplicaId};

use crate::split::PartitionSplit;
use crate::table::Table;
pub use auto::Auto;
pub use factor::{BadFactor, Factor};
pub use growth::{Attempt, Growth};
pub use row::{Recovery, Replica, Row};
pub use tree::{Replacement, Role};

/// How long a node may be silent before its replicas are rebuilt elsewhere, unless the operator sets another period.
pub const GRACE_PERIOD: Duration = Duration::from_secs(600);
/// The weight of a node that was started without one.
pub const WEIGHT: u32 = 100;
/// The first replica ID that the planner assigns. Founding replicas have the IDs of their nodes.
const FIRST_REPLICA: u64 = 1 << 20;

/// The replicated state of placement. The default is that of a cluster that has never stored one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Topology {
    /// Increases by one with each change.
    pub version: u64,
    /// Whether the planner chooses the members of all groups. Until then, `nodes` and `rows` are empty, every member
    /// holds every partition, and the partitions follow the members of group 0. It never becomes false again.
    pub is_managed: bool,
    /// `None` until it is chosen; that behaves like [`Factor::All`].
    pub factor: Option<Factor>,
    /// Whether the planner starts no more changes of members.
    pub is_paused: bool,
    /// How long a node may be silent before its replicas are rebuilt elsewhere.
    pub grace_period: Duration,
    /// The zones whose nodes are preferred as the leaders of all groups. Empty if there is no preference.
    pub leader_zones: BTreeSet<String>,
    /// The members of the cluster.
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// The replicas of each group but group 0: live partitions, retired ones, and the targets of the attempt in
    /// progress. The founding partitions have none until the leader of group 0 has recorded them.
    pub rows: BTreeMap<GroupId, Row>,
    /// The tokens that admit new nodes.
    pub tokens: Vec<JoinToken>,
    /// The inner nodes of the map, each after the one that has its source as a target.
    pub splits: Vec<PartitionSplit>,
    /// The number of finished splits and merges. Topologies with the same epoch have the same live partitions.
    pub epoch: u32,
    /// How many of those were merges.
    pub merges: u32,
    /// The finished splits and merges whose sources still exist, oldest first.
    pub replacements: Vec<Replacement>,
    /// Present if the planner splits and merges partitions by itself.
    pub auto: Option<Auto>,
    /// The number of the last attempt to split or merge that was started.
    pub attempts: u64,
    /// The splits or the merge that have been requested and are not finished.
    pub growth: Option<Growth>,
    /// The numbers of the groups that attempts have created.
    created: Range<u16>,
    next_replica: u64,
}

/// A member of a managed cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeRecord {
    /// Its failure domain; empty if it has none.
    pub zone: String,
    /// Its share of the replicas, relative to the other nodes.
    pub weight: u32,
    /// What the operator wants of it.
    pub intent: Intent,
    /// Whether it has ever caught up with group 0. Until then it gets no replica and no vote, and clients see a
    /// learner.
    pub has_started: bool,
    /// Whether it has been silent for the grace period. This is cleared if it returns. With [`Intent::Remove`], it
    /// means that the node was silent when it was removed, and is never cleared.
    pub is_dead: bool,
    /// The data directory with which it joined, so that a repeated request finds the same node.
    pub incarnation: Option<u64>,
}

/// What the operator wants of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Intent {
    /// It holds its share of the replicas, and may vote in group 0.
    Serve,
    /// It is a learner in etcd's sense: it votes nowhere, and has replicas only under [`Factor::All`].
    Learn,
    /// It gives up its replicas and its vote, and remains a member.
    Drain,
    /// It is drained and then removed.
    Leave,
    /// It leaves group 0 now, and the planner then deletes its record. Its replicas are rebuilt without its help.
    Remove,
}

/// A token that admits any number of nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JoinToken {
    /// The SHA-256 hash of the token.
    pub hash: [u8; 32],
    /// When it expires, in milliseconds since the Unix epoch.
    pub expires_unix_ms: u64,
}

impl Default for Topology {
    fn default() -> Self {
        Self {
            version: 0,
            is_managed: false,
            factor: None,
            is_paused: false,
            grace_period: GRACE_PERIOD,
            leader_zones: BTreeSet::new(),
            nodes: BTreeMap::new(),
            rows: BTreeMap::new(),
            tokens: Vec::new(),
            splits: Vec::new(),
            epoch: 0,
            merges: 0,
            replacements: Vec::new(),
            auto: None,
            attempts: 0,
            growth: None,
            created: 0..0,
            next_replica: FIRST_REPLICA,
        }
    }
}

impl Default for NodeRecord {
    /// A serving node that has started.
    fn default() -> Self {
        let zone = String::new();
        Self { zone, weight: WEIGHT, intent: Intent::Serve, has_started: true, is_dead: false, incarnation: None }
    }
}

impl NodeRecord {
    /// Whether it was silent when it was removed, so that no partition waits for it. This is final.
    pub(crate) fn is_given_up(&self) -> bool {
        self.intent == Intent::Remove && self.is_dead
    }

    /// The record of a member that was added to group 0 while the cluster was unmanaged.
    pub(crate) fn of_member(member: &Replica) -> Self {
        let intent = if member.is_voter { Intent::Serve } else { Intent::Learn };
        Self { intent, has_started: member.is_voter, ..Self::default() }
    }
}

/// Whether a node may keep its replicas and its vote.
pub(crate) fn is_serving(record: &NodeRecord) -> bool {
    record.intent == Intent::Serve && !record.is_dead
}

impl Topology {
    /// The first topology of a cluster whose founders hold the partitions as `table` says.
    pub fn of_table(founders: impl IntoIterator<Item = NodeId>, table: &Table, factor: Factor) -> Self {
        Self {
            version: 1,
            is_managed: true,
            factor: Some(factor),
            nodes: founders.into_iter().map(|node| (node, NodeRecord::default())).collect(),
            rows: table.partitions().map(|partition| (partition, Row::founding(table.holders(partition)))).collect(),
            ..Self::default()
        }
    }

    /// A copy with the next version, to be changed and proposed.
    #[must_use]
    pub fn next(&self) -> Self {
        Self { version: self.version + 1, ..self.clone() }
    }

    /// The members that serve each group; `None` if there are no rows. While the only partition is being split, the
    /// table has the holders of the targets, but no partition.
    #[must_use]
    pub fn table(&self) -> Option<Table> {
        let holders = self.rows.iter().map(|(group, row)| (*group, row.holders()));
        let live = self.live_rows().map(|(group, _)| group);
        (!self.rows.is_empty()).then(|| Table::new(holders, live, self.retired_numbers(), self.outlying_nodes()))
    }

    /// The nodes outside the [leader zones](Self::leader_zones). There are none unless some node serves in those zones.
    #[must_use]
    pub fn outlying_nodes(&self) -> BTreeSet<NodeId> {
        let is_preferred = |record: &NodeRecord| self.leader_zones.contains(&record.zone);
        if !self.nodes.values().any(|record| is_preferred(record) && is_serving(record)) {
            return BTreeSet::new();
        }
        self.nodes.iter().filter(|(_, record)| !is_preferred(record)).map(|(node, _)| *node).collect()
    }

    /// The replicas that must exist on a node, in ascending order of partitions.
    pub fn replicas_on(&self, node: NodeId) -> impl Iterator<Item = (GroupId, ReplicaId)> {
        self.rows.iter().filter_map(move |(partition, row)| Some((*partition, row.replica_on(node)?)))
    }

    /// An ID for a new replica on `node`. It is never used twice, because a replica that returned under its old ID
    /// would have forgotten its votes.
    pub fn new_replica(&mut self, node: NodeId) -> ReplicaId {
        if planted(Defect::ReplicaIdIsNodeId) {
            return ReplicaId(node.0);
        }
        while self.nodes.contains_key(&NodeId(self.next_replica)) {
            self.next_replica += 1;
        }
        self.next_replica += 1;
        ReplicaId(self.next_replica - 1)
    }
}
