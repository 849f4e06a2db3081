//! Builds this node's report, and decides when the planner gets it: once per interval, and as soon as something has
//! changed that a move may be waiting for.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{Ballot, ClusterVersion, GroupId, Index, Instant, NodeId, ReplicaId};
use placement::{LeaderReport, Measures, ReplicaReport, Report};

use crate::group::Group;
use crate::moves;
use crate::protocol::{Condition, Usage};
use crate::turn::Turn;

/// The longest time between two reports, unless the election timeout is shorter.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Reporter {
    pub(super) usage: Usage,
    pub(super) condition: Condition,
    sent: Option<Summary>,
    next_report: Instant,
}

/// The parts of a report whose change is reported at once, and the ballot of the planner that it was for.
#[derive(PartialEq, Eq, Debug)]
struct Summary {
    planner: Ballot,
    is_healthy: bool,
    replicas: Vec<ReplicaId>,
    /// The partitions whose data is measured.
    measured: Vec<GroupId>,
    damaged: Vec<GroupId>,
    /// The index of the membership and the missing replicas of each partition that the node leads.
    led: Vec<(GroupId, Option<Index>, Vec<NodeId>)>,
}

impl Reporter {
    /// The leader of group 0 and the report, if one is due. A new node reports once it has applied its own addition,
    /// so its first report shows that it has caught up.
    pub(super) fn take_due(&mut self, turn: &Turn) -> Option<(NodeId, Report)> {
        let meta = turn.groups.get(GroupId::META)?;
        let (leader, members) = (meta.replica.leader()?, &meta.replica.mark().membership);
        if members.index > meta.applied || !members.contains(meta.replica.replica_id()) {
            return None;
        }
        let report = self.report(turn);
        let summary = Some(Summary::of(&report, meta.replica.ballot()));
        if turn.now < self.next_report && summary == self.sent {
            return None;
        }
        (self.sent, self.next_report) = (summary, turn.now + REPORT_INTERVAL.min(turn.peers.silence_max));
        Some((leader, report))
    }

    pub(super) fn report(&self, turn: &Turn) -> Report {
        let is_single = turn.config.partitions.is_none() && turn.config.topology.splits.is_empty();
        let is_partition = |group: &&Group| group.id != GroupId::META || is_single;
        let replica = |group: &Group| {
            let last = group.replica.last_position();
            ReplicaReport {
                partition: group.id,
                id: group.replica.replica_id(),
                bytes: self.usage.replica_bytes.get(&group.id).copied().unwrap_or(0),
                last: (last.stamp.round, last.index),
                leadership: group.leading().map(|_| leadership(turn, group)),
            }
        };
        Report {
            zone: turn.config.zone.clone(),
            weight: turn.config.weight,
            is_healthy: self.condition == Condition::Healthy && !turn.is_stalled,
            topology_version: turn.config.topology.version,
            quota_bytes: self.usage.quota_bytes,
            used_bytes: self.usage.used_bytes,
            free_bytes: self.usage.free_bytes,
            replicas: turn.groups.iter().filter(is_partition).map(replica).collect(),
            measures: Some(self.measures(turn)),
            is_condition_unknown: false,
        }
    }

    fn measures(&self, turn: &Turn) -> Measures {
        let copy_bytes_per_second = turn.budget.copy_bytes_per_second();
        Measures { copy_bytes_per_second, damaged: self.damaged(turn), ..self.usage.measures.clone() }
    }

    /// The damage that the host has found, and the replicas without their state, which it may not have measured yet.
    fn damaged(&self, turn: &Turn) -> BTreeSet<GroupId> {
        if turn.groups.supported() < ClusterVersion::REPORTED_DAMAGE {
            return BTreeSet::new();
        }
        let is_damaged =
            |group: &&Group| group.replica.lacks_state() || self.usage.measures.damaged.contains(&group.id);
        turn.groups.iter().filter(is_damaged).map(|group| group.id).collect()
    }
}

impl Summary {
    fn of(report: &Report, planner: Ballot) -> Self {
        let led = |replica: &ReplicaReport| {
            let LeaderReport { membership, missing, .. } = replica.leadership.as_ref()?;
            Some((replica.partition, membership.as_ref().map(|(index, _)| *index), missing.clone()))
        };
        Self {
            planner,
            is_healthy: report.is_healthy,
            replicas: report.replicas.iter().map(|replica| replica.id).collect(),
            measured: report.measures.iter().flat_map(|measures| measures.data.keys().copied()).collect(),
            damaged: report.measures.iter().flat_map(|measures| measures.damaged.iter().copied()).collect(),
            led: report.replicas.iter().filter_map(led).collect(),
        }
    }
}

fn leadership(turn: &Turn, group: &Group) -> LeaderReport {
    LeaderReport {
        membership: moves::reportable(&group.replica),
        missing: group.missing_replicas(|node| node == turn.config.id || turn.peers.is_connected(node)),
        requests: group.requests,
    }
}
