//! The configuration of a node, and the durable state that it starts from.

use std::sync::Arc;
use std::time::Duration;

use base::{ClusterVersion, GroupId, NodeId, Revision};
use placement::Topology;

/// The identity and the limits of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This node.
    pub id: NodeId,
    /// A random number. Ids that are sent to other nodes start here, so that they are not reused after a restart.
    pub seed: u64,
    /// How long a request may wait for its response (etcd: 5 s + 2 election timeouts).
    pub request_timeout: Duration,
    /// The number of committed but unapplied entries per group above which proposals are refused.
    pub apply_backlog_max: u64,
    /// Log bytes retained behind the applied index, by all groups together, even if no member is known to lag.
    pub log_retained_bytes: u64,
    /// The highest cluster version that this node supports: [`ClusterVersion::LATEST`], unless it simulates an older
    /// release.
    pub version_max: ClusterVersion,
    /// The format of the data directory when the node starts. All nodes support this cluster version, even if group 0
    /// has lost the record of that with its state.
    pub data_format: ClusterVersion,
    /// Set if the cluster was founded with several partitions, which are the groups from 1 on. Otherwise each group is
    /// a store of its own, unless a split has created it.
    pub partitions: Option<PartitionConfig>,
    /// The newest topology that the node has: the one that it last followed, the one in the state of group 0, or the
    /// default. [`Event::TopologyChanged`](crate::Event::TopologyChanged) replaces it.
    pub topology: Arc<Topology>,
    /// The node's failure domain; empty if it has none.
    pub zone: String,
    /// The node's share of the replicas, relative to the other nodes.
    pub weight: u32,
}

impl NodeConfig {
    /// Whether the keys are in the groups from 1 on, as far as this node has followed the topology.
    pub(crate) fn has_several_partitions(&self) -> bool {
        self.partitions.is_some() || !self.topology.splits.is_empty()
    }

    /// The policy in effect; `None` if there are neither several partitions nor targets of a split. Those of an
    /// aborted one may have survived a restart.
    pub(crate) fn leader_policy(&self) -> Option<LeaderPolicy> {
        let has_groups = self.has_several_partitions() || !self.topology.rows.is_empty() || self.topology.attempts > 0;
        has_groups.then(|| self.partitions.map_or(LeaderPolicy::Colocated, |it| it.leaders))
    }

    /// Under a placement table no node needs to hold all partitions, so their leaders cannot be colocated.
    pub(crate) fn spreads_leaders(&self) -> bool {
        !self.topology.rows.is_empty() && self.leader_policy() == Some(LeaderPolicy::Colocated)
    }

    /// Clears the leader priority of partitions if their leaders are spread, because it would undo the spreading.
    pub(crate) fn restrict_leader_priority(&self, groups: &mut [GroupStart]) {
        if self.spreads_leaders() {
            for start in groups.iter_mut().filter(|start| start.config.group != GroupId::META) {
                start.config.leader_priority = 0;
            }
        }
    }
}

/// The configuration of a node with several partitions, which get their revisions from the leader of group 0.
#[derive(Clone, Copy, Debug)]
pub struct PartitionConfig {
    /// The revision of group 0's store, which no client writes to. It is the same on all nodes and never changes.
    pub start: Revision,
    /// Revisions per window of the oracle, the same on all nodes. Tests use less than
    /// [`WINDOW`](crate::revision_oracle::WINDOW), so that windows run out often.
    pub window: u64,
    /// Who chooses the members and the leaders of the partitions.
    pub leaders: LeaderPolicy,
}

/// How the members and the leaders of the partitions are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderPolicy {
    /// The host changes the members of each partition, and any voter may lead it.
    Manual,
    /// Partitions follow the membership and the leader of group 0, until there is a placement table. Their leaders are
    /// then spread over their voters, and the leader priority applies to group 0 only.
    Colocated,
}

/// A group as found on disk at startup.
#[derive(Debug)]
pub struct GroupStart {
    /// The replica's configuration.
    pub config: kernel::Config,
    /// Its durable state.
    pub recovered: kernel::Recovered,
}
