//! The limits of administrative changes, and the reasons for refusing one.

use std::fmt;
use std::time::Duration;

use base::{GroupId, NodeId};

use crate::cut::BOUND_BYTES_MAX;
use crate::layout::Obstacle;
use crate::map::BadRules;
use crate::partition::{PARTITIONS_MAX, PartitionId};
use crate::rule::Rule;
use crate::split::BadSplit;

/// The most nodes in a cluster.
pub const NODES_MAX: usize = 100;
/// The most join tokens that are valid at once.
pub const TOKENS_MAX: usize = 64;
/// The longest lifetime of a join token.
pub const TOKEN_TTL_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// The longest name of a zone.
pub const ZONE_BYTES_MAX: usize = 63;
/// The highest weight of a node.
pub const WEIGHT_MAX: u32 = 10_000;
/// The shortest grace period.
pub const GRACE_PERIOD_MIN: Duration = Duration::from_secs(1);
/// The longest grace period.
pub const GRACE_PERIOD_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// Why a change is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    /// No member has this ID.
    #[error("node {:x} is not a member of the cluster: see `sinew node list`", .0.0)]
    UnknownNode(NodeId),
    /// A member has this ID already.
    #[error("node {:x} is already a member of the cluster", .0.0)]
    NodeExists(NodeId),
    /// The cluster has [`NODES_MAX`] nodes.
    #[error("the cluster has reached the limit of {NODES_MAX} nodes: remove a node first")]
    TooManyNodes,
    /// The name of a zone is invalid.
    #[error("invalid zone {0:?}: use at most {ZONE_BYTES_MAX} letters, digits and the characters - _ . : /")]
    BadZone(String),
    /// No member is in this zone.
    #[error("no node is in zone {0:?}: `sinew node list` shows the zones, which `sinew serve --zone` sets")]
    UnknownZone(String),
    /// A weight is out of range.
    #[error("invalid weight {0}: use 1 to {WEIGHT_MAX}")]
    BadWeight(u32),
    /// A grace period is out of range.
    #[error("invalid grace period {0:?}: use 1 second to 30 days")]
    BadGracePeriod(Duration),
    /// A new token has expired already, or outlives [`TOKEN_TTL_MAX`].
    #[error("invalid lifetime of a join token: use more than 0 seconds and at most 365 days")]
    BadTokenTtl,
    /// A token is unknown or has expired.
    #[error("the join token is invalid or has expired: create one with `sinew node token`")]
    BadToken,
    /// There are [`TOKENS_MAX`] valid tokens.
    #[error("the limit of {TOKENS_MAX} valid join tokens is reached: reuse one, or wait until one expires")]
    TooManyTokens,
    /// Only a learner can be promoted.
    #[error("node {:x} is not a learner", .0.0)]
    NotLearner(NodeId),
    /// A learner cannot be drained.
    #[error("node {:x} is a learner and has no vote to hand over: remove it instead", .0.0)]
    IsLearner(NodeId),
    /// The learner is silent or has not caught up.
    #[error("learner {:x} has not caught up: start it, and retry", .0.0)]
    LearnerNotReady(NodeId),
    /// There is no drain to cancel.
    #[error("node {:x} is not being drained", .0.0)]
    NotDraining(NodeId),
    /// The removal of the node cannot be undone.
    #[error("node {:x} is being removed, which cannot be undone: join it again with an empty data directory", .0.0)]
    BeingRemoved(NodeId),
    /// No serving node would remain.
    #[error("node {:x} is the last serving node: add another node first", .0.0)]
    LastNode(NodeId),
    /// A group would have no live majority without the node.
    #[error(
        "{} would have no live majority without node {:x}: start or remove the nodes that are down, or move the \
         replicas first with `sinew node drain`", Group(*.group), .node.0
    )]
    LosesMajority {
        /// The group.
        group: GroupId,
        /// The node that was to go.
        node: NodeId,
    },
    /// Without the silent node, a partition could never form a majority again.
    #[error(
        "partition {} could never regain its majority without node {:x}: start the node, or if it is lost for good, \
         run `sinew node remove --unsafe` and then `sinew partition recover`, which may lose writes",
        .partition.0, .node.0
    )]
    Irreversible {
        /// The partition.
        partition: GroupId,
        /// The node that was to go.
        node: NodeId,
    },
    /// A group would have too few usable replicas without the node.
    #[error(
        "{} has damaged replicas, and may need the copy on node {:x} to repair them: run that node until `sinew \
         status` reports no damage, or if it is lost for good, use `sinew node remove --unsafe`", Group(*.group), .node.0
    )]
    NeededCopy {
        /// The group.
        group: GroupId,
        /// The node that was to go.
        node: NodeId,
    },
    /// A group cannot change its members.
    #[error("{}", NoMajority(*.0))]
    NoMajority(GroupId),
    /// The replication factor needs more nodes.
    #[error(
        "replication factor {factor} needs {factor} serving nodes, but the cluster would have {nodes}: add a node \
         first, or choose a lower factor with `sinew node set --replication-factor`"
    )]
    TooFewNodes {
        /// The serving nodes after the change.
        nodes: usize,
        /// The replication factor.
        factor: usize,
    },
    /// A replica would fit on no node.
    #[error(
        "a replica of partition {} ({bytes} bytes) would fit into no node's storage quota or disk: add a node, raise \
         --quota-backend-bytes, free disk space or delete data", .partition.0
    )]
    QuotaExceeded {
        /// The partition.
        partition: GroupId,
        /// Its size.
        bytes: u64,
    },
    /// The topology has no row for this partition.
    #[error(
        "the cluster does not place a partition {}: see `sinew partition list`; if the whole cluster has lost its \
         majority, use `sinew recover`", .0.0
    )]
    UnknownPartition(GroupId),
    /// The partition can repair itself.
    #[error("partition {} has a live majority and needs no recovery", .0.0)]
    HasMajority(GroupId),
    /// A lost replica could still return.
    #[error(
        "node {:x} has a replica of partition {} and could return: start it, or remove it with `sinew node remove \
         --unsafe` and wait until it is gone", .node.0, .partition.0
    )]
    NotRemoved {
        /// The partition.
        partition: GroupId,
        /// The silent node.
        node: NodeId,
    },
    /// A recovery would delete a damaged replica that has writes which no usable one has.
    #[error(
        "the most advanced replica of partition {}, on node {:x}, is damaged or under repair: to keep its keys, stop all \
         members and run `sinew recover` with their data directories; to give them up, stop that node and run `sinew \
         node remove --unsafe` first", .partition.0, .node.0
    )]
    DamagedSurvivor {
        /// The partition.
        partition: GroupId,
        /// The node of that replica.
        node: NodeId,
    },
    /// The state of a running node is unknown.
    #[error("{}", Unconnectable(*.0))]
    Unconnectable(NodeId),
    /// No node can take a recovered partition.
    #[error("no serving node can take the partition: start or add a node first")]
    NoLiveNode,
    /// A growth splits every partition into the same number.
    #[error("{}", NotMultiple(*.count, *.to))]
    NotMultiple {
        /// The present number of partitions.
        count: u16,
        /// The requested number.
        to: u16,
    },
    /// The cluster would have this many partitions.
    #[error("the cluster would have {0} partitions: at most {PARTITIONS_MAX} are allowed")]
    TooManyPartitions(u32),
    /// A directory cannot be spread over this many partitions.
    #[error("--into {0} spreads nothing: use 2 or more")]
    TooFewTargets(u16),
    /// A rule was given with the present number of partitions.
    #[error(
        "the cluster has this many partitions already, so {0} would not take effect: choose a higher number, or use \
         `sinew partition split`"
    )]
    RuleWithoutGrowth(Rule),
    /// The rules of a split are not allowed.
    #[error(transparent)]
    Rules(#[from] BadRules),
    /// A split of one directory names none.
    #[error("{0} is for all keys, not for one directory: use `sinew partition grow --to N --rule {0}`")]
    NoPrefix(Rule),
    /// The keys of the rule's prefix are not all in one partition.
    #[error(
        "the keys of {0} are spread over several partitions already: choose the prefix of one directory (see `sinew \
         partition show`), or use `sinew partition grow` with this rule"
    )]
    AlreadySpread(Rule),
    /// The rule makes one directory of its prefix.
    #[error("{0} keeps all keys of its prefix together: take at least one more part, or keys")]
    SpreadsNothing(Rule),
    /// No key is below the bound of a split.
    #[error("no key is below this one, so a partition would stay empty: choose a higher key")]
    EmptyBound,
    /// The bound of a split has this many bytes.
    #[error("the key has {0} bytes: choose a prefix of it with at most {BOUND_BYTES_MAX}")]
    LongBound(usize),
    /// The bound of a split is among the keys of jobs.
    #[error("the key is under sinew-jobs/, whose keys stay beside the directories of their jobs: choose another key")]
    BoundInJobs,
    /// The bounds of a split are in these two partitions, and perhaps in others.
    #[error("the keys are in different partitions, such as {0} and {1}: run one command for each partition")]
    BoundsApart(PartitionId, PartitionId),
    /// Another growth, to this number of partitions, has not finished.
    #[error(
        "a different growth, to {0} partitions, has not finished: wait for it, repeat its command to resume it, or \
         drop it with `sinew partition grow --cancel`"
    )]
    Growing(u16),
    /// Another merge has not finished.
    #[error("a different merge has not finished: wait for it, or drop it with `sinew partition merge --cancel`")]
    Merging,
    /// No partition has ever had this number.
    #[error("the cluster has no partition {0}: see `sinew partition list`")]
    NoSuchPartition(PartitionId),
    /// The partition is no longer live.
    #[error("partition {0} has been split or merged: see `sinew partition list` for those that replace it")]
    Replaced(PartitionId),
    /// The partitions are not neighbouring ranges.
    #[error(
        "partitions {0} and {1} are not adjacent: choose two ranges of which one ends where the other starts (see \
         `sinew partition list`); hashed partitions cannot be merged"
    )]
    NotAdjacent(PartitionId, PartitionId),
    /// A merge would leave one partition.
    #[error("the cluster keeps at least two partitions: only restoring a snapshot leads back to one")]
    LastPartitions,
    /// Keys are not hashed while the planner chooses the partitions.
    #[error(
        "the cluster splits and merges its partitions by itself, and hashed keys could not be merged again: run \
         `sinew partition auto --off` first"
    )]
    Automatic,
    /// A setting of automatic splits is out of range.
    #[error("{0}")]
    BadAuto(&'static str),
    /// There is no growth to cancel.
    #[error("no growth is in progress")]
    NotGrowing,
    /// A partition cannot be split now.
    #[error(transparent)]
    Split(#[from] Obstacle),
    /// The map does not belong to the topology.
    #[error(transparent)]
    Map(#[from] BadSplit),
}

/// The classes of refusals, for status codes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RefusalKind {
    /// An argument is invalid in any state.
    Invalid,
    /// The node or the partition does not exist.
    NotFound,
    /// The caller is not admitted.
    Denied,
    /// The state of the cluster does not allow the change.
    Precondition,
}

impl Refusal {
    /// The class of this refusal.
    #[must_use]
    pub const fn kind(&self) -> RefusalKind {
        match self {
            Self::BadZone(_)
            | Self::UnknownZone(_)
            | Self::BadWeight(_)
            | Self::BadGracePeriod(_)
            | Self::BadTokenTtl
            | Self::TooFewTargets(_)
            | Self::NoPrefix(_)
            | Self::SpreadsNothing(_)
            | Self::EmptyBound
            | Self::LongBound(_)
            | Self::BoundInJobs
            | Self::BoundsApart(..)
            | Self::BadAuto(_)
            | Self::NotAdjacent(..)
            | Self::Rules(_) => RefusalKind::Invalid,
            Self::UnknownNode(_) | Self::UnknownPartition(_) | Self::NoSuchPartition(_) | Self::Replaced(_) => {
                RefusalKind::NotFound
            }
            Self::BadToken => RefusalKind::Denied,
            Self::NodeExists(_)
            | Self::TooManyNodes
            | Self::TooManyTokens
            | Self::NotLearner(_)
            | Self::IsLearner(_)
            | Self::LearnerNotReady(_)
            | Self::NotDraining(_)
            | Self::BeingRemoved(_)
            | Self::LastNode(_)
            | Self::LosesMajority { .. }
            | Self::Irreversible { .. }
            | Self::NeededCopy { .. }
            | Self::NoMajority(_)
            | Self::TooFewNodes { .. }
            | Self::QuotaExceeded { .. }
            | Self::HasMajority(_)
            | Self::NotRemoved { .. }
            | Self::DamagedSurvivor { .. }
            | Self::Unconnectable(_)
            | Self::NotMultiple { .. }
            | Self::TooManyPartitions(_)
            | Self::RuleWithoutGrowth(_)
            | Self::AlreadySpread(_)
            | Self::Growing(_)
            | Self::Merging
            | Self::LastPartitions
            | Self::Automatic
            | Self::NotGrowing
            | Self::Split(_)
            | Self::Map(_)
            | Self::NoLiveNode => RefusalKind::Precondition,
        }
    }
}

/// The name of a group in messages.
struct Group(GroupId);

impl fmt::Display for Group {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == GroupId::META { out.write_str("group 0") } else { write!(out, "partition {}", self.0.0) }
    }
}

/// The message for a growth from the first number of partitions to the second.
struct NotMultiple(u16, u16);

impl fmt::Display for NotMultiple {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(count, to) = *self;
        if to < count {
            return write!(out, "the cluster has {count} already, and only restoring a snapshot leads to fewer");
        }
        write!(out, "{to} is not a multiple of the {count} partitions that the cluster has: ")?;
        match to.next_multiple_of(count).min(PARTITIONS_MAX / count * count) {
            nearest if nearest > count => write!(out, "use --to {nearest}, for example"),
            _ => out.write_str("spread one directory with `sinew partition split` instead"),
        }
    }
}

/// The message for a partition that has lost its majority.
pub(super) struct NoMajority(pub(super) GroupId);

impl fmt::Display for NoMajority {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "partition {0} has no live majority: start its nodes, or remove them and run `sinew partition recover {0} \
             --unsafe`",
            self.0.0
        )
    }
}

/// The message for a node that sends messages, but accepts no new connection.
pub(super) struct Unconnectable(pub(super) NodeId);

impl fmt::Display for Unconnectable {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "node {:x} runs, but new connections to its peer address fail: check that address, the peer certificates \
             and the firewall",
            self.0.0
        )
    }
}
