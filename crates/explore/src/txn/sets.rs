//! The searches that are run, and the requests for written orders of events.

use ::txn::CommitProtocol;

use super::store::Part;
use super::world::Budget;
use super::{Config, Request, Sight};

const NOTHING: Budget = Budget { elections: 0, crashes: 0, recoveries: 0, forgets: 0, repeats: 0, duplicates: 0 };

/// Counts the keys of `reads`, and writes `writes`.
fn part(reads: &[(u8, u8)], writes: &[u8]) -> Part {
    Part { reads: reads.to_vec(), writes: writes.to_vec(), is_odd: false }
}

/// A request that arrives at a node, with its parts.
fn request(node: usize, parts: &[(usize, Part)]) -> Request {
    Request { node, parts: parts.to_vec() }
}

/// Writes one key in each of two partitions, after counting it.
fn both(node: usize) -> Request {
    request(node, &[(0, part(&[(0, 1)], &[0])), (1, part(&[(0, 1)], &[0]))])
}

fn base(name: &str, protocol: CommitProtocol, requests: Vec<Request>, budget: Budget) -> Config {
    Config {
        name: format!("{protocol}-{name}"),
        protocol,
        nodes: 2,
        partitions: if protocol == CommitProtocol::ThreePhase { 3 } else { 2 },
        requests,
        logs_lag: false,
        revisions_lag: false,
        answers_lag: true,
        budget,
        goals: &[Sight::Committed],
        states_max: usize::MAX,
    }
}

/// Small searches that end. Under three-phase commit there are more messages than a small search has room for: there
/// most searches have one node, whose coordinator and recovery race, and answers arrive at once.
#[must_use]
pub fn small(protocol: CommitProtocol) -> Vec<Config> {
    use Sight::{Committed, Forgotten, RecoveredAbort, RecoveredCommit};
    let search = |name, requests, budget, goals| Config { goals, ..base(name, protocol, requests, budget) };
    let recovered = &[Committed, RecoveredAbort, RecoveredCommit];
    if protocol == CommitProtocol::ThreePhase {
        let prompt = |config| Config { answers_lag: false, nodes: 1, ..config };
        return vec![
            prompt(search("recovery", vec![both(0)], Budget { recoveries: 1, ..NOTHING }, recovered)),
            prompt(search("forgets", vec![both(0)], Budget { forgets: 2, ..NOTHING }, &[Committed, Forgotten])),
            prompt(search("conflict", vec![both(0), both(0)], NOTHING, &[Committed])),
            search("crash", vec![both(0)], Budget { crashes: 1, duplicates: 1, ..NOTHING }, &[Committed]),
        ];
    }
    vec![
        search("crash", vec![both(0)], Budget { crashes: 1, recoveries: 1, ..NOTHING }, recovered),
        search("duplicates", vec![both(0)], Budget { recoveries: 1, duplicates: 1, ..NOTHING }, recovered),
        search("forgets", vec![both(0)], Budget { forgets: 2, duplicates: 1, ..NOTHING }, &[Committed, Forgotten]),
        search("conflict", vec![both(0), both(1)], NOTHING, &[Committed]),
    ]
}

/// Larger searches that end, within minutes.
#[must_use]
pub fn large(protocol: CommitProtocol) -> Vec<Config> {
    let search = |name, requests, budget| base(name, protocol, requests, budget);
    let lags = |config| Config { logs_lag: true, ..config };
    vec![
        search("recoveries", vec![both(0)], Budget { recoveries: 2, ..NOTHING }),
        search("recovered-conflict", vec![both(0), both(1)], Budget { recoveries: 1, ..NOTHING }),
        lags(search("election", vec![both(0)], Budget { elections: 1, ..NOTHING })),
        lags(search("recovered-election", vec![both(0)], Budget { elections: 1, recoveries: 1, ..NOTHING })),
    ]
}

/// A transaction over two partitions, and writes to the first one: of the same key, and of another one. With room for
/// every kind of mishap, for written orders of events.
#[must_use]
pub fn stage(protocol: CommitProtocol) -> Config {
    let write = |key: u8| request(0, &[(0, part(&[], &[key]))]);
    staged("stage", protocol, vec![both(0), write(0), write(1)])
}

/// Two transactions that meet in the second partition only, and a write that meets both in the first one.
#[must_use]
pub fn circle(protocol: CommitProtocol) -> Config {
    let over_both = |key: u8| request(1, &[(0, part(&[], &[key])), (1, part(&[], &[0]))]);
    staged("circle", protocol, vec![over_both(1), over_both(0), request(0, &[(0, part(&[], &[0, 1]))])])
}

fn staged(name: &str, protocol: CommitProtocol, requests: Vec<Request>) -> Config {
    let many = 9;
    let budget =
        Budget { elections: many, crashes: many, recoveries: many, forgets: many, repeats: many, duplicates: many };
    Config { logs_lag: true, revisions_lag: true, ..base(name, protocol, requests, budget) }
}
