//! What a member knows about the cluster when it handles an administrative call.

use std::collections::BTreeMap;

use base::{GroupId, Index, NodeId};

use crate::layout::{Observed, Shortages, retarget, voters_of};
use crate::report::Report;
use crate::topology::{Intent, NodeRecord, Replica, Role, Row, Topology};

/// The state on which administrative calls are decided.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// The stored topology.
    pub topology: Topology,
    /// The membership of group 0.
    pub members: Vec<Replica>,
    /// The learners that are to be promoted once they have caught up. Only an unmanaged cluster has them.
    pub promoting: Vec<NodeId>,
    /// The report of each node that responded, and a placeholder for each that only sends messages. The other nodes
    /// are silent.
    pub reports: BTreeMap<NodeId, Report>,
}

/// What the planner will make of a topology.
pub(super) struct Prediction {
    /// The topology with the targets that the planner will choose.
    pub(super) topology: Topology,
    pub(super) shortages: Shortages,
}

impl Cluster {
    /// The next topology, in which the cluster is managed. Every change of nodes or of the factor starts from it.
    #[must_use]
    pub fn manage(&self) -> Topology {
        self.managed(self.topology.next())
    }

    /// Whether a node runs, but accepts no new connection.
    #[must_use]
    pub fn is_unconnectable(&self, node: NodeId) -> bool {
        // In other clusters, a placeholder may stand for a release without reports.
        self.topology.is_managed && self.reports.get(&node).is_some_and(Report::is_placeholder)
    }

    pub(super) fn managed(&self, mut topology: Topology) -> Topology {
        if !topology.is_managed {
            topology.is_managed = true;
            for member in &self.members {
                let mut record = NodeRecord::of_member(member);
                if self.promoting.contains(&member.node) {
                    record.intent = Intent::Serve;
                }
                topology.nodes.insert(member.node, record);
            }
        }
        topology
    }

    pub(super) fn observed(&self) -> Observed<'_> {
        let is_member = |node: &NodeId| !self.topology.is_managed || self.topology.nodes.contains_key(node);
        Observed::new(self.reports.iter().filter(|(node, _)| is_member(node)).map(|(node, report)| (*node, report)))
    }

    /// `topology` as it will be once the planner has recorded the reports, with rows even if it has none yet.
    pub(super) fn completed(&self, topology: &Topology, observed: &Observed) -> Topology {
        let mut topology = self.managed(topology.clone());
        for (node, record) in &mut topology.nodes {
            if let Some(report) = observed.report(*node) {
                report.update(record);
                record.has_started = true;
            }
        }
        if topology.rows.is_empty() && voters_of(&self.members).next().is_some() {
            let partitions =
                observed.groups().filter(|group| *group != GroupId::META && topology.role(*group) == Role::Live);
            let rows = partitions.map(|partition| (partition, Row::new(Index(0), self.members.clone()))).collect();
            topology.rows = rows;
        }
        topology
    }

    pub(super) fn predict(&self, topology: &Topology, observed: &Observed) -> Prediction {
        let mut topology = self.completed(topology, observed);
        let shortages = retarget(&mut topology, observed);
        Prediction { topology, shortages }
    }
}
