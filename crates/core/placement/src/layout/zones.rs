//! Failure domains, and how many voters of one group each may hold.

use std::collections::BTreeMap;

use base::NodeId;

use super::is_serving;
use crate::topology::Topology;

/// The zones of the nodes, numbered. A node without a zone is a zone of its own.
pub(super) struct Zones {
    numbers: BTreeMap<NodeId, usize>,
    /// The number of serving nodes in each zone.
    sizes: Vec<usize>,
}

impl Zones {
    pub(super) fn new(topology: &Topology) -> Self {
        let mut named: BTreeMap<&str, usize> = BTreeMap::new();
        let mut zones = Self { numbers: BTreeMap::new(), sizes: vec![0; topology.nodes.len()] };
        for (nth, (node, record)) in topology.nodes.iter().enumerate() {
            let zone = if record.zone.is_empty() { nth } else { *named.entry(&record.zone).or_insert(nth) };
            zones.numbers.insert(*node, zone);
            zones.sizes[zone] += usize::from(is_serving(record) && record.has_started);
        }
        zones
    }

    pub(super) fn of(&self, node: NodeId) -> Option<usize> {
        self.numbers.get(&node).copied()
    }

    /// The lowest limit per zone under which `voters` voters can be placed: ⌈voters ÷ zones⌉, unless a zone has too few
    /// nodes for its part.
    pub(super) fn voters_max(&self, voters: usize) -> usize {
        let capacity = |limit: usize| self.sizes.iter().map(|size| limit.min(*size)).sum::<usize>();
        (1..voters).find(|limit| capacity(*limit) >= voters).unwrap_or(voters)
    }
}
