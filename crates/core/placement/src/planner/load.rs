//! The request rates of the partitions, and the transfers that relieve a node that leads too many busy ones.
//!
//! Invariant: steady load moves no leader twice. A node must be overloaded in every sample of a minute, a relief must
//! gain more than noise could, and a partition that was moved rests.

use std::collections::BTreeMap;
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, Instant, NodeId};

use crate::layout::Observed;
use crate::topology::{Role, Topology};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The number of samples over which rates are averaged, and in all of which a node must be overloaded.
const SAMPLES: usize = 6;
/// A node is overloaded above this multiple of its share of the requests.
const OVERLOAD_RATIO: f64 = 1.25;
/// A relief must lower the highest load among the nodes involved to this part of it.
const RELIEF_RATIO: f64 = 0.9;
/// A node with fewer requests per second is never overloaded.
const BUSY_RATE_MIN: f64 = 20.0;
/// How long a partition keeps a leader that was chosen by load.
const REST: Duration = Duration::from_secs(600);
/// The most transfers in one relief, of which there is at most one a minute.
const RELIEF_TRANSFERS_MAX: usize = 32;

/// The nodes that can take leaderships, with their weights.
pub(super) type Weights = BTreeMap<NodeId, u32>;
/// Requests per second.
type Rates = BTreeMap<GroupId, f64>;

/// The recent load of the partitions.
#[derive(Debug)]
pub(super) struct Load {
    sampled: Instant,
    /// The leader of each partition at the last sample, with its request counter.
    counters: BTreeMap<GroupId, (NodeId, u64)>,
    /// The latest samples, oldest first.
    samples: Vec<Rates>,
    /// The preferred leader of each partition, and since when it has been.
    preferred: BTreeMap<GroupId, (NodeId, Instant)>,
    /// The number of samples since a preferred leader changed.
    stable_samples: usize,
    last_busy: Instant,
}

/// The requests that each node receives as the preferred leader.
pub(super) struct Shares<'a> {
    rates: Rates,
    weights: &'a Weights,
    by_node: BTreeMap<NodeId, f64>,
    /// Requests per second and unit of weight.
    mean: f64,
}

impl Load {
    pub(super) fn new(now: Instant) -> Self {
        let (counters, preferred) = (BTreeMap::new(), BTreeMap::new());
        Self { sampled: now, counters, samples: Vec::new(), preferred, stable_samples: 0, last_busy: now }
    }

    /// Notes the preferred leaders of the stored topology, and takes a sample if one is due.
    pub(super) fn observe(&mut self, now: Instant, topology: &Topology, observed: &Observed) {
        self.preferred.retain(|partition, _| topology.rows.contains_key(partition));
        for (partition, row) in &topology.rows {
            if self.preferred.get(partition).is_none_or(|(leader, _)| *leader != row.leader) {
                self.preferred.insert(*partition, (row.leader, now));
                self.stable_samples = 0;
            }
        }
        let elapsed = now.since(self.sampled);
        if elapsed < SAMPLE_INTERVAL {
            return;
        }
        let counter = |id: &GroupId| observed.leader(*id).map(|leader| (*id, (leader.node, leader.report.requests)));
        let counters: BTreeMap<_, _> = topology.live_rows().filter_map(|(id, _)| counter(&id)).collect();
        if !self.counters.is_empty() {
            // A partition whose leader has changed or restarted keeps its last rate.
            let mut rates = self.samples.last().cloned().unwrap_or_default();
            rates.retain(|partition, _| topology.role(*partition) == Role::Live);
            for (partition, (leader, requests)) in &counters {
                let before = self.counters.get(partition).filter(|(other, _)| other == leader);
                if let Some(served) = before.and_then(|(_, before)| requests.checked_sub(*before)) {
                    rates.insert(*partition, served as f64 / elapsed.as_secs_f64());
                }
            }
            if rates.values().sum::<f64>() >= BUSY_RATE_MIN {
                self.last_busy = now;
            }
            self.samples.push(rates);
            self.samples.drain(..self.samples.len().saturating_sub(SAMPLES));
            self.stable_samples += 1;
        }
        (self.sampled, self.counters) = (now, counters);
    }

    /// Whether the cluster has been idle for so long that past choices by load no longer matter.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        now.since(self.last_busy) >= REST
    }

    /// The average load of the nodes; `None` until enough samples have been taken.
    pub(super) fn shares<'a>(&self, topology: &Topology, weights: &'a Weights) -> Option<Shares<'a>> {
        (self.samples.len() == SAMPLES).then(|| {
            let mut rates = Rates::new();
            for (partition, rate) in self.samples.iter().flatten() {
                *rates.entry(*partition).or_default() += rate / SAMPLES as f64;
            }
            Shares::new(rates, topology, weights)
        })
    }

    /// The new leaders that relieve one overloaded node.
    pub(super) fn relief(&self, now: Instant, topology: &Topology, weights: &Weights) -> Vec<(GroupId, NodeId)> {
        if self.stable_samples < SAMPLES {
            return Vec::new();
        }
        let mut overloaded: Vec<NodeId> = weights.keys().copied().collect();
        for rates in &self.samples {
            if !overloaded.is_empty() && !planted(Defect::LeadersChaseLoad) {
                let shares = Shares::new(rates.clone(), topology, weights);
                overloaded.retain(|node| shares.is_overloaded(*node));
            }
        }
        overloaded.into_iter().find_map(|node| self.relieve(now, topology, weights, node)).unwrap_or_default()
    }

    /// Moves leaders away from `node` until it has its share. One transfer alone may gain too little to tell from
    /// noise.
    fn relieve(
        &self,
        now: Instant,
        topology: &Topology,
        weights: &Weights,
        node: NodeId,
    ) -> Option<Vec<(GroupId, NodeId)>> {
        let mut shares = self.shares(topology, weights)?;
        let has_rested = |id: &GroupId| self.preferred.get(id).is_some_and(|(_, since)| now.since(*since) >= REST);
        let led =
            topology.rows.iter().filter(|(id, row)| row.leader == node && (!row.is_leader_by_load || has_rested(id)));
        let options = led.flat_map(|(partition, row)| row.target.iter().map(|to| (*partition, *to)));
        let mut options: Vec<_> = options.filter(|(_, to)| *to != node && weights.contains_key(to)).collect();

        let before = shares.load(node, 0.0);
        let ratio = if planted(Defect::LeadersChaseLoad) { 1.0 } else { RELIEF_RATIO };
        let mut transfers = Vec::new();
        while transfers.len() < RELIEF_TRANSFERS_MAX && shares.load(node, 0.0) > shares.mean {
            let peaks = options.iter().map(|(partition, to)| {
                let rate = shares.rate(*partition);
                let (left, taken) = (shares.load(node, -rate), shares.load(*to, rate));
                (left.max(taken), taken, *partition, *to)
            });
            let useful = peaks.filter(|(peak, taken, ..)| *peak < shares.load(node, 0.0) && *taken <= ratio * before);
            let best = useful.min_by(|a, b| a.0.total_cmp(&b.0).then(a.1.total_cmp(&b.1)));
            let Some((_, _, partition, to)) = best else { break };
            shares.transfer(partition, node, to);
            options.retain(|(other, _)| *other != partition);
            transfers.push((partition, to));
        }
        (!transfers.is_empty() && shares.load(node, 0.0) <= ratio * before).then_some(transfers)
    }
}

impl<'a> Shares<'a> {
    fn new(rates: Rates, topology: &Topology, weights: &'a Weights) -> Self {
        let mut by_node: BTreeMap<NodeId, f64> = weights.keys().map(|node| (*node, 0.0)).collect();
        for (partition, row) in &topology.rows {
            by_node.entry(row.leader).and_modify(|sum| *sum += rates.get(partition).unwrap_or(&0.0));
        }
        let weight: f64 = weights.values().map(|weight| f64::from(*weight)).sum();
        Self { mean: by_node.values().sum::<f64>() / weight.max(1.0), rates, weights, by_node }
    }

    /// Whether a node stays within its share if it also leads `partition`.
    pub(super) fn has_capacity(&self, partition: GroupId, node: NodeId) -> bool {
        self.load(node, self.rate(partition)) <= self.mean
    }

    fn rate(&self, partition: GroupId) -> f64 {
        self.rates.get(&partition).copied().unwrap_or(0.0)
    }

    /// The requests per second and unit of weight that a node would have with `more` requests per second.
    fn load(&self, node: NodeId, more: f64) -> f64 {
        (self.by_node[&node] + more) / f64::from(self.weights[&node].max(1))
    }

    fn is_overloaded(&self, node: NodeId) -> bool {
        self.by_node[&node] >= BUSY_RATE_MIN && self.load(node, 0.0) > OVERLOAD_RATIO * self.mean
    }

    fn transfer(&mut self, partition: GroupId, from: NodeId, to: NodeId) {
        let rate = self.rate(partition);
        self.by_node.entry(from).and_modify(|sum| *sum -= rate);
        self.by_node.entry(to).and_modify(|sum| *sum += rate);
    }
}
