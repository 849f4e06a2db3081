//! The reports of the live nodes, indexed by partition.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, Index, NodeId};

use crate::cut::Halving;
use crate::report::{LeaderReport, Measure, Measures, Report};
use crate::topology::{Intent, NodeRecord, Topology};

/// What the live nodes report. Every other node is silent.
#[derive(Debug)]
pub(crate) struct Observed<'a> {
    reports: BTreeMap<NodeId, &'a Report>,
    partitions: BTreeMap<GroupId, Partition<'a>>,
}

/// The leader of a partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leader<'a> {
    pub(crate) node: NodeId,
    pub(crate) report: &'a LeaderReport,
    last: (u64, Index),
}

#[derive(Default, Debug)]
struct Partition<'a> {
    bytes: u64,
    disk_bytes: u64,
    leader: Option<Leader<'a>>,
}

/// The largest measure of each partition in any report, and the sum of all.
pub(crate) type Combined<'a> = BTreeMap<GroupId, (&'a Measure, u64)>;

impl<'a> Observed<'a> {
    pub(crate) fn new(reports: impl IntoIterator<Item = (NodeId, &'a Report)>) -> Self {
        let reports: BTreeMap<NodeId, &Report> = reports.into_iter().collect();
        let mut partitions: BTreeMap<GroupId, Partition> = BTreeMap::new();
        for (node, report) in &reports {
            for replica in &report.replicas {
                let partition = partitions.entry(replica.partition).or_default();
                partition.bytes = partition.bytes.max(replica.bytes);
                partition.disk_bytes = partition.disk_bytes.max(report.disk_bytes(replica));
                // A deposed leader may not have noticed yet, but its successor's log is more advanced.
                if let Some(report) = &replica.leadership
                    && partition.leader.is_none_or(|other| other.last < replica.last)
                {
                    partition.leader = Some(Leader { node: *node, report, last: replica.last });
                }
            }
        }
        Self { reports, partitions }
    }

    pub(crate) fn report(&self, node: NodeId) -> Option<&'a Report> {
        self.reports.get(&node).copied()
    }

    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        self.reports.contains_key(&node)
    }

    /// Whether a node can be given a replica, a vote or a leadership now.
    pub(crate) fn is_ready(&self, node: NodeId, record: &NodeRecord) -> bool {
        record.has_started && self.report(node).is_some_and(|report| report.is_healthy)
    }

    /// The groups of which some node reports a replica.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.partitions.keys().copied()
    }

    /// The size of the largest replica of a partition.
    pub(crate) fn bytes(&self, partition: GroupId) -> u64 {
        self.partitions.get(&partition).map_or(0, |partition| partition.bytes)
    }

    /// The most disk space that a replica of a partition takes.
    pub(crate) fn disk_bytes(&self, partition: GroupId) -> u64 {
        self.partitions.get(&partition).map_or(0, |partition| partition.disk_bytes)
    }

    /// Combines one kind of measure from all reports.
    pub(crate) fn combine(&self, kind: fn(&Measures) -> &BTreeMap<GroupId, Measure>) -> Combined<'a> {
        let mut combined = Combined::new();
        for (partition, measure) in self.reports.values().filter_map(|report| report.measures.as_ref()).flat_map(kind) {
            let (largest, sum) = combined.entry(*partition).or_insert((measure, 0));
            *largest = std::cmp::max_by_key(measure, *largest, |it| it.amount);
            *sum = sum.saturating_add(measure.amount);
        }
        combined
    }

    /// The halvings that belong to these measures of data. Another replica may have been sampled at another time.
    pub(crate) fn halvings(&self, data: &Combined) -> BTreeMap<GroupId, &'a [Halving]> {
        let all = self.reports.values().filter_map(|report| report.measures.as_ref()).flat_map(|it| &it.halvings);
        let belongs = |(partition, steps): &(&GroupId, &Vec<Halving>)| {
            data.get(partition).zip(steps.first()).is_some_and(|((measure, _), first)| measure.amount == first.bytes)
        };
        all.filter(belongs).map(|(partition, steps)| (*partition, &steps[..])).collect()
    }

    /// Whether a replica of a group has been seen retired and without a record of a transaction.
    pub(crate) fn is_unused(&self, group: GroupId) -> bool {
        self.reports.values().filter_map(|report| report.measures.as_ref()).any(|it| it.unused.contains(&group))
    }

    /// Whether every live node follows at least this version of the topology.
    pub(crate) fn all_follow(&self, version: u64) -> bool {
        self.reports.values().all(|report| report.topology_version >= version)
    }

    pub(crate) fn leader(&self, partition: GroupId) -> Option<Leader<'a>> {
        self.partitions.get(&partition)?.leader
    }

    pub(crate) fn has_majority(&self, voters: impl IntoIterator<Item = NodeId>) -> bool {
        is_majority(voters, |node| self.is_live(node))
    }

    /// See [`Report::is_usable`].
    pub(crate) fn is_usable(&self, node: NodeId, group: GroupId) -> bool {
        self.report(node).is_some_and(|report| report.is_usable(group))
    }

    /// Whether a node runs, but its replica is not usable.
    pub(crate) fn is_impaired(&self, node: NodeId, group: GroupId) -> bool {
        self.is_live(node) && !self.is_usable(node, group)
    }

    /// The number of these nodes whose replicas are usable, and not far behind as far as the leader knows.
    pub(crate) fn copies(&self, group: GroupId, nodes: impl IntoIterator<Item = NodeId>) -> usize {
        let missing = self.leader(group).map_or(&[][..], |leader| &leader.report.missing);
        nodes.into_iter().filter(|node| self.is_usable(*node, group) && !missing.contains(node)).count()
    }

    /// Whether damage allows a group to change to these `voters`, if the present ones have `before` copies. An impaired
    /// voter still counts towards a live majority, but needs another replica for its repair. So beside one, the copies
    /// must be a majority or no fewer than before, and there must be at least one.
    pub(crate) fn keeps_copies(&self, group: GroupId, before: usize, voters: impl IntoIterator<Item = NodeId>) -> bool {
        let voters: Vec<NodeId> = voters.into_iter().collect();
        !voters.iter().any(|node| self.is_impaired(*node, group))
            || self.copies(group, voters.iter().copied()) >= before.clamp(1, voters.len() / 2 + 1)
    }

    /// Whether some of these voters run, but none has a copy. Another replica of the group may then be the last one.
    pub(crate) fn lacks_copy(&self, group: GroupId, voters: impl IntoIterator<Item = NodeId>) -> bool {
        !self.keeps_copies(group, 0, voters)
    }

    /// The numbers of silent and of all nodes, if so many are silent that a network fault is the likelier cause: more
    /// than a third, and not just in one of at least three zones. Nodes that are given up already do not count.
    pub(crate) fn mass_silence(&self, topology: &Topology) -> Option<(usize, usize)> {
        let counts = |record: &NodeRecord| {
            record.has_started && !record.is_dead && !matches!(record.intent, Intent::Leave | Intent::Remove)
        };
        let nodes = || topology.nodes.iter().filter(|(_, record)| counts(record));
        let silent = || nodes().filter(|(node, _)| !self.is_live(**node));
        let (silent_count, count) = (silent().count(), nodes().count());
        if 3 * silent_count <= count {
            return None;
        }
        let zones: BTreeSet<&str> = nodes().map(|(_, record)| record.zone.as_str()).collect();
        let silent_zones: BTreeSet<&str> = silent().map(|(_, record)| record.zone.as_str()).collect();
        let is_one_zone = zones.len() >= 3 && silent_zones.len() == 1 && !silent_zones.contains("");
        (!is_one_zone).then_some((silent_count, count))
    }
}

/// Whether more than half of `voters` are live.
pub(crate) fn is_majority(voters: impl IntoIterator<Item = NodeId>, is_live: impl Fn(NodeId) -> bool) -> bool {
    voters.into_iter().map(|voter| if is_live(voter) { 1 } else { -1 }).sum::<i64>() > 0
}
