//! A model check of the rules that move leaders, with the production code for cores, merits and successors.
//!
//! For every set of broken links, it follows every sequence of elections and transfers from every initial leader.
//! Each sequence must end, with group 0 in a largest set of mutually connected nodes that has a majority of the voters,
//! and with each partition that has a majority there in the same set.
//!
//! # Simplifications
//! - *Reports are current,* and a node has only those of its neighbours. Outdated reports expire. Until then they can
//!   only move a leader to some voter, and every voter is an initial state.
//! - *A link breaks in both directions,* because a node counts only the peers that respond to its pings.
//! - *Timers and lagging logs* delay a transfer or select another successor, so the model tries all successors.
//! - *Group 0 moves first.* It does not depend on the leaders of partitions.

use std::collections::BTreeSet;

use base::planted::{Defect, plant};
use base::{GroupId, Instant, NodeId};

use super::balance::{rivals, successors};
use super::core_set::Cores;

type Nodes = BTreeSet<NodeId>;

#[derive(Debug, PartialEq, Eq)]
enum Violation {
    Oscillation,
    NoLargestSetServes,
}

struct Model {
    voters: Nodes,
    /// The nodes outside the leader zones. For a partition, they are only a part of its order.
    outlying: Nodes,
    /// For each node, itself and the nodes to which it has a link.
    reached: Vec<Nodes>,
    /// What each node knows.
    cores: Vec<Cores>,
}

impl Model {
    /// `sites` has the site of each node, and `broken` a bit for each pair of sites.
    fn new(sites: &[u32], voters: u64, broken: u32) -> Self {
        let all: Nodes = (0..sites.len() as u64).map(NodeId).collect();
        let is_linked = |one: u32, other: u32| {
            let (low, high) = (one.min(other), one.max(other));
            low == high || broken >> (high * (high - 1) / 2 + low) & 1 == 0
        };
        let reached = |site: &u32| all.iter().copied().filter(|it| is_linked(*site, sites[it.0 as usize])).collect();
        let (reached, cores) = (sites.iter().map(reached).collect(), sites.iter().map(|_| Cores::default()).collect());
        let mut model = Self { voters: (0..voters).map(NodeId).collect(), outlying: Nodes::new(), reached, cores };
        // Voters compute their cores from the first round of reports.
        for (has_reports, node) in [false, true].into_iter().flat_map(|round| all.iter().map(move |it| (round, *it))) {
            let reached = &model.reached[node.0 as usize];
            let excluded = match has_reports && model.voters.contains(&node) {
                true => Vec::from_iter(model.cores[node.0 as usize].search(node, &model.voters, reached)),
                false => Vec::new(),
            };
            for to in reached {
                let unreached = all.difference(reached).copied().collect();
                model.cores[to.0 as usize].on_report(Instant::default(), node, unreached, excluded.clone());
            }
        }
        model
    }

    fn reached(&self, node: NodeId) -> &Nodes {
        &self.reached[node.0 as usize]
    }

    /// The leaders at which a group stays, given the leader of group 0 unless it is that group.
    fn final_leaders(&self, order: &[NodeId], meta_leader: Option<NodeId>) -> Result<Nodes, Violation> {
        let is_electable = |node: &NodeId| has_majority(self.reached(*node), order);
        let electable: Nodes = order.iter().copied().filter(is_electable).collect();
        let (mut leaders, mut ends) = (electable.clone(), Nodes::new());
        // A sequence without a cycle visits each voter at most once.
        for _ in order {
            for leader in std::mem::take(&mut leaders) {
                let better = self.successors(order, leader, meta_leader);
                ends.extend(better.is_empty().then_some(leader));
                // After a transfer to a successor without a majority, any node may be elected.
                if !better.iter().all(is_electable) {
                    leaders.extend(&electable);
                }
                leaders.extend(better.into_iter().filter(is_electable));
            }
        }
        if leaders.is_empty() { Ok(ends) } else { Err(Violation::Oscillation) }
    }

    fn successors(&self, order: &[NodeId], leader: NodeId, meta_leader: Option<NodeId>) -> Vec<NodeId> {
        let (group, meta_leader) = meta_leader.map_or((GroupId::META, leader), |node| (GroupId(1), node));
        let reach = |node| if self.reached(node).contains(&meta_leader) { self.reached(node).len() } else { 0 };
        let rivals = rivals(group, order, &self.outlying, leader, reach(leader) == self.reached.len());
        let (cores, known) = (&self.cores[leader.0 as usize], (reach(leader) > 0).then_some(meta_leader));
        successors(&rivals, leader, |node| {
            let may_lead = node == leader || reach(node) > 0 && self.reached(leader).contains(&node);
            (may_lead && cores.is_electable(node, order)).then(|| cores.merit(group, known, node, reach(node) as u64))
        })
    }

    /// The largest sets of mutually connected nodes with a majority of the voters, by brute force.
    fn largest_sets(&self, voters: &[NodeId]) -> Vec<Nodes> {
        let mut sets = vec![Nodes::new()];
        for node in (0..self.reached.len() as u64).map(NodeId) {
            let connected = sets.iter().filter(|set| set.is_subset(self.reached(node)));
            let grown: Vec<_> = connected.map(|set| set | &Nodes::from([node])).collect();
            sets.extend(grown);
        }
        sets.retain(|set| has_majority(set, voters));
        let largest = sets.iter().map(Nodes::len).max();
        sets.retain(|set| Some(set.len()) == largest);
        sets
    }

    fn check(&self, partitions: &[Vec<NodeId>]) -> Result<(), Violation> {
        let voters = Vec::from_iter(self.voters.iter().copied());
        let largest = self.largest_sets(&voters);
        for meta_leader in self.final_leaders(&voters, None)? {
            let mut serving: Vec<_> = largest.iter().filter(|set| set.contains(&meta_leader)).collect();
            for order in partitions {
                let leaders = self.final_leaders(order, Some(meta_leader))?;
                serving.retain(|set| !has_majority(set, order) || leaders.is_subset(set));
            }
            if serving.is_empty() && !largest.is_empty() {
                return Err(Violation::NoLargestSetServes);
            }
        }
        Ok(())
    }
}

fn has_majority(nodes: &Nodes, voters: &[NodeId]) -> bool {
    2 * voters.iter().filter(|voter| nodes.contains(voter)).count() > voters.len()
}

/// Checks all sets of broken links between the sites, with a partition on every set of `factor` nodes.
fn check(sites: &[u32], voters: u64, factor: u32) -> Result<(), (Violation, Vec<Nodes>)> {
    let holders = |set: u32| (0..32).filter(|node| set >> node & 1 == 1).map(NodeId).collect::<Vec<_>>();
    let orders = (1..1_u32 << sites.len()).filter(|set| set.count_ones() == factor).map(holders);
    let partitions: Vec<_> = orders.flat_map(|order| [order.iter().copied().rev().collect(), order]).collect();
    let last = sites[sites.len() - 1];
    (0..1 << (last * (last + 1) / 2)).try_for_each(|broken| {
        let model = Model::new(sites, voters, broken);
        model.check(&partitions).map_err(|violation| (violation, model.reached))
    })
}

const FIVE_NODES: [u32; 5] = [0, 1, 2, 3, 4];
/// The last three nodes have the same links, so that learners can outnumber voters.
const EIGHT_NODES: [u32; 8] = [0, 1, 2, 3, 4, 5, 5, 5];

#[test]
fn leaders_settle_in_a_largest_connected_set_whichever_links_are_broken() {
    assert_eq!(check(&FIVE_NODES, 3, 3), Ok(()));
    assert_eq!(check(&FIVE_NODES, 5, 3), Ok(()));
    assert_eq!(check(&FIVE_NODES, 5, 5), Ok(()));
    assert_eq!(check(&EIGHT_NODES, 5, 0), Ok(()));
}

#[test]
fn group_0_settles_in_the_leader_zones_unless_another_node_serves_more() {
    for (voters, outlying) in [(3, 1), (3, 2), (5, 2), (5, 4)] {
        for broken in 0..1 << 10 {
            let outlying = (0..outlying).map(NodeId).collect();
            let model = Model { outlying, ..Model::new(&FIVE_NODES, voters, broken) };
            assert_eq!(model.check(&[]), Ok(()), "{:?}", model.reached);
            let preferred = &model.voters - &model.outlying;
            if preferred.iter().any(|node| model.reached(*node).len() == FIVE_NODES.len()) {
                let leaders = model.final_leaders(&Vec::from_iter(model.voters.clone()), None).unwrap();
                assert!(leaders.is_subset(&preferred), "{leaders:?} with {:?}", model.reached);
            }
        }
    }
}

#[test]
fn the_model_finds_planted_defects() {
    plant(Some(Defect::LeadersIgnoreCore));
    assert_eq!(check(&FIVE_NODES, 3, 3).unwrap_err().0, Violation::NoLargestSetServes);
    plant(Some(Defect::CoreWithoutMajority));
    assert_eq!(check(&EIGHT_NODES, 5, 0).unwrap_err().0, Violation::NoLargestSetServes);
    plant(Some(Defect::SuccessorWithoutMajority));
    assert_eq!(check(&FIVE_NODES, 5, 5).unwrap_err().0, Violation::Oscillation);
}
