//! Breaks random links for the rest of a run, and checks which nodes still serve which partitions.

use std::collections::BTreeSet;
use std::time::Duration;

use base::NodeId;
use base::time::micros;
use mvcc::{Command, Op};
use node::LeaderPolicy;

use super::{INTERVAL_US, SPREAD_FAULT_US, Scenario, is_late, unavailable};
use crate::config::Config;
use crate::fault::{Fault, Link};
use crate::history::{ClientRequest, Operation};
use crate::random::{between, percent, shuffle, stream};
use crate::report::Failure;
use crate::workload::{Intent, PlannedOperation};
use crate::world::START_US;

/// The time that the leaders get to move. Group 0 may move first, and the partitions after it.
const SETTLE_US: u64 = 10_000_000;
/// How long the clients run afterwards.
const CHECKED_US: u64 = 3_000_000;
/// Enough for several keys in each partition.
const KEYS: u64 = 16;

type Nodes = BTreeSet<NodeId>;

/// A cluster in which every node gets puts, gets and transactions.
#[derive(Clone, Debug)]
pub struct BrokenLinks(Scenario);

impl BrokenLinks {
    /// Takes the seed, the size, the protocols, the defect and the placement from `config`.
    ///
    /// # Errors
    /// The run without a fault fails.
    pub fn new(config: Config) -> Result<Self, Failure> {
        let config = Config { distributes_keys: true, leaders: LeaderPolicy::Colocated, ..config };
        let (from, until) = (SPREAD_FAULT_US + SETTLE_US, SPREAD_FAULT_US + SETTLE_US + CHECKED_US);
        let times = (SPREAD_FAULT_US - INTERVAL_US..from).step_by(5 * INTERVAL_US as usize);
        let rounds = times.chain((from..until).step_by(INTERVAL_US as usize)).zip(0..);
        let operations = rounds.flat_map(|(at, round)| (0..config.nodes).flat_map(move |it| requests(at, round, it)));
        let operations = operations.collect();
        Scenario::with(config, SPREAD_FAULT_US..until, operations).map(Self)
    }

    /// Up to five links that a seed chooses, each broken in one direction or in both.
    #[must_use]
    pub fn draw(&self, seed: u64) -> Vec<Link> {
        let (prng, nodes) = (&mut stream(seed, 66), self.0.config.nodes);
        let mut pairs: Vec<_> = (1..=nodes).flat_map(|one| (1..one).map(move |it| (NodeId(one), NodeId(it)))).collect();
        shuffle(prng, &mut pairs);
        pairs.truncate(between(prng, 1, 5) as usize);
        let directions = |(one, other)| match (percent(prng, 50), percent(prng, 50)) {
            (true, _) => vec![(one, other), (other, one)],
            (false, true) => vec![(one, other)],
            (false, false) => vec![(other, one)],
        };
        pairs.into_iter().flat_map(directions).collect()
    }

    /// Checks that one of the largest sets of mutually connected nodes with a majority of group 0 serves every request
    /// for the partitions of which it has a majority, and that no leader changes meanwhile. After one broken link, all
    /// nodes must serve all requests.
    ///
    /// # Errors
    /// No such set serves, or another check of the simulator fails.
    pub fn check(&self, links: &[Link]) -> Result<(), Failure> {
        let Self(scenario) = self;
        let report =
            scenario.play_fault(Fault::Cut { links: links.to_vec(), for_us: micros(Duration::from_hours(1)) })?;
        let checked = START_US + scenario.fault.start + SETTLE_US..START_US + scenario.fault.end;
        let is_checked = |operation: &&Operation| checked.contains(&operation.called_at);
        let late: Vec<_> = report.history.iter().filter(is_checked).filter(is_late).collect();
        let partition_of = |key: &[u8]| scenario.config.map().partition_of(key).group();
        let holders = |key: &[u8]| report.timeline.final_holders.get(&partition_of(key)).unwrap_or(&scenario.voters);
        let has_majority = |set: &Nodes, key: &[u8]| is_majority(set, holders(key));
        let first_failure = |set: &Nodes| {
            let is_required = |it: &&&Operation| keys(&it.request).iter().all(|key| has_majority(set, key));
            late.iter().filter(|operation| set.contains(&operation.node)).find(is_required)
        };
        let sets = self.required_sets(links);
        let (before, after) = (report.timeline.leaders_at(checked.start), report.timeline.leaders_at(checked.end));
        if let Some(failures) = sets.iter().map(first_failure).collect::<Option<Vec<_>>>().filter(|it| !it.is_empty()) {
            let describe = |it: &&Operation| {
                let partitions: Vec<_> = keys(&it.request).into_iter().map(partition_of).collect();
                format!("{partitions:?} at {} from {} us: {:?}", it.node, it.called_at, it.reply)
            };
            let (failures, holders) =
                (Vec::from_iter(failures.into_iter().map(describe)), &report.timeline.final_holders);
            return Err(unavailable(format!(
                "none of {sets:?} serves without {links:?}: {failures:?}; leaders {after:?}, holders {holders:?}"
            )));
        }
        if !sets.is_empty() && before != after {
            return Err(unavailable(format!("the leaders change from {before:?} to {after:?} without {links:?}")));
        }
        Ok(())
    }

    /// The sets of nodes of which one must serve.
    fn required_sets(&self, links: &[Link]) -> Vec<Nodes> {
        let nodes = self.0.config.nodes;
        let set = |bits: u64| (1..=nodes).filter(|node| bits >> (node - 1) & 1 == 1).map(NodeId).collect::<Nodes>();
        if links.iter().flat_map(|(from, to)| [from, to]).collect::<BTreeSet<_>>().len() == 2 {
            return vec![set(u64::MAX)];
        }
        let is_connected = |set: &Nodes| !links.iter().any(|(from, to)| set.contains(from) && set.contains(to));
        let mut sets: Vec<_> = (0..1 << nodes).map(set).filter(is_connected).collect();
        sets.retain(|set| is_majority(set, &self.0.voters));
        let largest = sets.iter().map(Nodes::len).max();
        sets.retain(|set| Some(set.len()) == largest);
        sets
    }
}

fn is_majority(set: &Nodes, voters: &[NodeId]) -> bool {
    2 * voters.iter().filter(|voter| set.contains(voter)).count() > voters.len()
}

/// The requests of one node in a round. Each has its own client, so that none waits for an earlier one.
fn requests(at: u64, round: u64, node: u64) -> [PlannedOperation; 3] {
    let key = (3 * node + round) % KEYS;
    // A transaction that cannot finish keeps its locks, so those on other keys must not share one with it.
    let first = KEYS + 2 * (3 * node + round % 3);
    let intents = [
        Intent::Put { key, padding: 0 },
        Intent::Get { key: (key + 1) % KEYS, serializable: false },
        Intent::PutBoth { first, second: first + 1 },
    ];
    let mut clients = (node * 8 + round % 8) * 3..;
    intents.map(|intent| {
        let client = clients.next().expect("the range has no end");
        PlannedOperation { at, client, node: NodeId(node + 1), timeout_us: micros(Scenario::ELECTION_TIMEOUT), intent }
    })
}

fn keys(request: &ClientRequest) -> Vec<&[u8]> {
    match request {
        ClientRequest::Read(range) => vec![&range.key],
        ClientRequest::Write(Command::Put(put)) => vec![&put.key],
        ClientRequest::Write(Command::Txn(txn)) => {
            txn.success.iter().filter_map(|op| if let Op::Put(put) = op { Some(&put.key[..]) } else { None }).collect()
        }
        other => unreachable!("{other:?} is not in the workload"),
    }
}
