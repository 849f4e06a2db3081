//! The preferred leader of each partition.
//!
//! Leaders are chosen among the target, not the present voters, so that a series of moves costs each partition at most
//! one transfer. Under a numeric factor the choice ignores who leads group 0, so an election there moves no leader.
//!
//! Invariant: balancing never moves a leader into or out of the leader zones.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{GroupId, Instant, NodeId};

use super::load::{Load, Weights};
use crate::layout::{Observed, is_serving, marginal_cost, replica_count};
use crate::topology::{Row, Topology};

/// Updates the preferred leaders. `planner` is the leader of group 0.
pub(super) fn choose(now: Instant, topology: &mut Topology, observed: &Observed, planner: NodeId, load: &Load) {
    let ready = topology.nodes.iter().filter(|(node, record)| is_serving(record) && observed.is_ready(**node, record));
    let weights: Weights = ready.map(|(node, record)| (*node, record.weight)).collect();
    let outlying = topology.outlying_nodes();
    replace_unfit(topology, observed, &weights, &outlying);
    if replica_count(topology).is_none() {
        // Leading next to the revision oracle saves every write a hop.
        for row in topology.rows.values_mut().filter(|row| row.target.contains(&planner)) {
            (row.leader, row.is_leader_by_load) = (planner, false);
        }
        return;
    }
    // A split is about to change what is balanced, and its copier runs on the leader of the source.
    if topology.attempt().is_some() {
        return;
    }
    if load.is_idle(now) {
        topology.rows.values_mut().for_each(|row| row.is_leader_by_load = false);
    }
    let (outside, inside): (Weights, Weights) = weights.into_iter().partition(|(node, _)| outlying.contains(node));
    balance(now, topology, &inside, load);
    balance(now, topology, &outside, load);
}

/// Evens out the leaders among these nodes, by count and by load.
fn balance(now: Instant, topology: &mut Topology, weights: &Weights, load: &Load) {
    while let Some(chain) = next_chain(topology, weights, load) {
        for (partition, leader) in chain {
            topology.rows.entry(partition).and_modify(|row| row.leader = leader);
        }
    }
    for (partition, leader) in load.relief(now, topology, weights) {
        topology.rows.entry(partition).and_modify(|row| (row.leader, row.is_leader_by_load) = (leader, true));
    }
}

fn counts(topology: &Topology) -> BTreeMap<NodeId, usize> {
    let mut counts = BTreeMap::new();
    for (_, row) in topology.live_rows() {
        *counts.entry(row.leader).or_default() += 1;
    }
    counts
}

/// Replaces the leaders that leave their partition, report that they cannot lead, or are needlessly outside the leader
/// zones. Silence alone is no reason.
fn replace_unfit(topology: &mut Topology, observed: &Observed, weights: &Weights, outlying: &BTreeSet<NodeId>) {
    let mut counts = counts(topology);
    for row in topology.rows.values_mut() {
        let stays = row.target.contains(&row.leader);
        let is_silent = !observed.is_live(row.leader) && topology.nodes.get(&row.leader).is_some_and(is_serving);
        let is_preferred = |node: &NodeId| weights.contains_key(node) && !outlying.contains(node);
        let is_misplaced = outlying.contains(&row.leader) && row.target.iter().any(is_preferred);
        if stays && !is_misplaced && (is_silent || weights.contains_key(&row.leader)) {
            continue;
        }
        let cost = |node: &NodeId| Some(marginal_cost(counts.get(node).map_or(1, |it| it + 1), *weights.get(node)?));
        let rank = |node: &NodeId| Some((outlying.contains(node), cost(node)?, *node));
        let best = row.target.iter().filter_map(rank).min().map(|(.., node)| node);
        if let Some(leader) = best.or(row.target.first().copied().filter(|_| !stays)) {
            (row.leader, row.is_leader_by_load) = (leader, false);
            *counts.entry(leader).or_default() += 1;
        }
    }
}

/// The shortest chain of transfers that takes one leadership from a node with too many to a node with too few. A single
/// transfer is not always possible, because the two nodes may share no partition.
fn next_chain(topology: &Topology, weights: &Weights, load: &Load) -> Option<Vec<(GroupId, NodeId)>> {
    let counts = counts(topology);
    let cost = |node: NodeId, more: usize| marginal_cost(counts.get(&node).map_or(0, |it| *it) + more, weights[&node]);
    let cheapest = weights.keys().map(|node| cost(*node, 1)).min()?;
    let mut sources: Vec<NodeId> = weights.keys().copied().filter(|node| cost(*node, 0) > cheapest).collect();
    if sources.is_empty() {
        return None;
    }
    sources.sort_by_key(|node| Reverse(cost(*node, 0)));

    // Once load has moved a leader, the count must not send load back to the node that was relieved.
    let is_by_load = topology.rows.values().any(|row| row.is_leader_by_load);
    let shares = load.shares(topology, weights);
    let may_take = |partition, node| !is_by_load || shares.as_ref().is_some_and(|it| it.has_capacity(partition, node));
    let mut movable: BTreeMap<NodeId, Vec<(GroupId, &Row)>> = BTreeMap::new();
    for (partition, row) in topology.live_rows().filter(|(_, row)| !row.is_leader_by_load) {
        movable.entry(row.leader).or_default().push((partition, row));
    }

    // A node that a fuller source has reached in vain is of no use to the next source either.
    let mut reached: BTreeMap<NodeId, Option<(GroupId, NodeId)>> = BTreeMap::new();
    for source in sources {
        if reached.contains_key(&source) {
            continue;
        }
        reached.insert(source, None);
        let (mut queue, mut found) = (VecDeque::from([source]), Vec::new());
        while let Some(from) = queue.pop_front() {
            for (partition, row) in movable.get(&from).into_iter().flatten() {
                for to in row.target.iter().copied().filter(|to| weights.contains_key(to)) {
                    if !reached.contains_key(&to) && may_take(*partition, to) {
                        reached.insert(to, Some((*partition, from)));
                        queue.push_back(to);
                        found.push(to);
                    }
                }
            }
            let gainers = found.drain(..).filter(|to| cost(*to, 1) < cost(source, 0));
            if let Some(end) = gainers.min_by_key(|to| cost(*to, 1)) {
                let step = |to: NodeId| reached[&to].map(|(partition, from)| (partition, from, to));
                let steps = std::iter::successors(step(end), |(_, from, _)| step(*from));
                return Some(steps.map(|(partition, _, to)| (partition, to)).collect());
            }
        }
    }
    None
}
