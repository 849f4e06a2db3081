//! The searches of the transaction model, and the configurations for scripted scenarios.

use ::txn::CommitProtocol;

use super::store::Part;
use super::world::Budget;
use super::{Config, Request, Situation};

const NOTHING: Budget =
    Budget { elections: 0, crashes: 0, recoveries: 0, timeouts: 0, forgets: 0, repeats: 0, duplicates: 0, seals: 0 };

/// Counts the keys of `reads`, and writes `writes`.
fn part(reads: &[(u8, u8)], writes: &[u8]) -> Part {
    Part { reads: reads.to_vec(), writes: writes.to_vec(), ..Part::default() }
}

/// A request that arrives at a node, with its parts.
fn request(node: usize, parts: &[(usize, Part)]) -> Request {
    Request { node, parts: parts.to_vec() }
}

/// Writes one key in each of two partitions, after counting it.
fn both(node: usize) -> Request {
    request(node, &[(0, part(&[(0, 1)], &[0])), (1, part(&[(0, 1)], &[0]))])
}

/// Reads a range of keys in each of two partitions.
fn read(from: u8, to: u8) -> Request {
    request(0, &[(0, part(&[(from, to)], &[])), (1, part(&[(from, to)], &[]))])
}

/// Like [`both`], at two consecutive revisions.
fn batch(node: usize) -> Request {
    let mut batch = both(node);
    batch.parts.iter_mut().for_each(|(_, part)| part.repeats = 1);
    batch
}

fn base(name: &str, protocol: CommitProtocol, requests: Vec<Request>, budget: Budget) -> Config {
    Config {
        name: format!("{protocol}-{name}"),
        protocol,
        decider: None,
        nodes: 2,
        partitions: if protocol == CommitProtocol::ThreePhase { 3 } else { 2 },
        requests,
        logs_lag: false,
        has_log_matching: false,
        revisions_lag: false,
        responses_lag: true,
        budget,
        goals: &[Situation::Committed],
        states_max: usize::MAX,
    }
}

/// Small exhaustive searches. Three-phase commit has too many messages for a small search, so most of its searches use
/// one node, whose coordinator races with recovery, and deliver responses immediately.
#[must_use]
pub fn small(protocol: CommitProtocol) -> Vec<Config> {
    use Situation::{Aborted, AbortedAlone, Committed, Forgotten, RecoveredAbort, RecoveredCommit};
    let search = |name, requests, budget, goals| Config { goals, ..base(name, protocol, requests, budget) };
    let recovered = &[Committed, RecoveredAbort, RecoveredCommit];
    if protocol == CommitProtocol::ThreePhase {
        let prompt = |config| Config { responses_lag: false, nodes: 1, ..config };
        let timeout = Budget { timeouts: 1, ..NOTHING };
        let recovered = &[Committed, RecoveredAbort, RecoveredCommit, AbortedAlone];
        let forgotten = &[Committed, Forgotten, AbortedAlone];
        return vec![
            prompt(search("recovery", vec![both(0)], Budget { recoveries: 1, ..timeout }, recovered)),
            prompt(search("forgets", vec![both(0)], Budget { forgets: 2, ..timeout }, forgotten)),
            removal(protocol),
            prompt(search("conflict", vec![both(0), both(0)], NOTHING, &[Committed])),
            search("crash", vec![both(0)], Budget { crashes: 1, duplicates: 1, ..timeout }, &[Committed, AbortedAlone]),
        ];
    }
    vec![
        search("crash", vec![both(0)], Budget { crashes: 1, recoveries: 1, ..NOTHING }, recovered),
        search("timeout", vec![both(0)], Budget { timeouts: 1, ..NOTHING }, &[Committed, Aborted]),
        search("duplicates", vec![both(0)], Budget { recoveries: 1, duplicates: 1, ..NOTHING }, recovered),
        search("forgets", vec![both(0)], Budget { forgets: 2, duplicates: 1, ..NOTHING }, &[Committed, Forgotten]),
        removal(protocol),
        search("conflict", vec![batch(0), both(1)], NOTHING, &[Committed]),
        search("reads", vec![both(0), read(0, 2), read(1, 2)], NOTHING, &[Committed, Situation::Read]),
    ]
}

/// The small searches of two-phase commit, with the decision records in a group that does not participate.
#[must_use]
pub fn batches() -> Vec<Config> {
    let decided_apart =
        |config: Config| Config { name: format!("{}-apart", config.name), partitions: 3, decider: Some(2), ..config };
    small(CommitProtocol::TwoPhase).into_iter().map(decided_apart).collect()
}

/// Larger exhaustive searches, which take minutes.
#[must_use]
pub fn large(protocol: CommitProtocol) -> Vec<Config> {
    let search = |name, requests, budget| base(name, protocol, requests, budget);
    let lags = |config| Config { logs_lag: true, ..config };
    vec![
        search("recoveries", vec![both(0)], Budget { recoveries: 2, ..NOTHING }),
        search("recovered-conflict", vec![both(0), both(1)], Budget { recoveries: 1, ..NOTHING }),
        lags(search("election", vec![both(0)], Budget { elections: 1, ..NOTHING })),
        early_release(protocol),
        lags(search("recovered-election", vec![both(0)], Budget { elections: 1, recoveries: 1, ..NOTHING })),
    ]
}

/// A participant is sealed and removed at any moment, while a transaction commits, is recovered and is forgotten.
#[must_use]
pub fn removal(protocol: CommitProtocol) -> Config {
    let recoveries = u8::from(protocol != CommitProtocol::ThreePhase);
    let config = base("removal", protocol, vec![both(0)], Budget { seals: 1, recoveries, forgets: 1, ..NOTHING });
    Config { nodes: 1, responses_lag: false, goals: &[Situation::Committed, Situation::FoundRemoved], ..config }
}

/// A write takes the locks of a transaction whose end is only appended, and the leader may change at any time.
#[must_use]
pub fn early_release(protocol: CommitProtocol) -> Config {
    let requests = vec![both(0), request(0, &[(0, part(&[(0, 1)], &[0]))])];
    let config = base("early-release", protocol, requests, Budget { elections: 1, ..NOTHING });
    let goals = &[Situation::AdmittedEarly, Situation::Written];
    Config { nodes: 1, logs_lag: true, has_log_matching: true, responses_lag: false, goals, ..config }
}

/// A configuration for scripted scenarios, with a budget for every kind of fault: a transaction over two partitions,
/// and two writes to the first partition, one to the same key and one to another.
#[must_use]
pub fn stage(protocol: CommitProtocol) -> Config {
    let write = |key: u8| request(0, &[(0, part(&[], &[key]))]);
    staged("stage", protocol, vec![both(0), write(0), write(1)])
}

/// A transaction, and two writes of another key in its first partition.
#[must_use]
pub fn unrelated_writes(protocol: CommitProtocol) -> Config {
    let write = || request(0, &[(0, part(&[], &[1]))]);
    staged("unrelated-writes", protocol, vec![both(0), write(), write()])
}

/// Two transactions that conflict only in the second partition, and a write that conflicts with both in the first.
#[must_use]
pub fn lock_cycle(protocol: CommitProtocol) -> Config {
    let over_both = |key: u8| request(1, &[(0, part(&[], &[key])), (1, part(&[], &[0]))]);
    staged("lock-cycle", protocol, vec![over_both(1), over_both(0), request(0, &[(0, part(&[], &[0, 1]))])])
}

/// A transaction that reads a range, and a write that creates a key in it.
#[must_use]
pub fn phantom(protocol: CommitProtocol) -> Config {
    let reader = request(0, &[(0, part(&[(0, 2)], &[])), (1, part(&[], &[0]))]);
    base("phantom", protocol, vec![reader, request(0, &[(0, part(&[], &[1]))])], NOTHING)
}

/// A transaction and three writes of another key in its first partition. The last one reads the transaction's key.
#[must_use]
pub fn lost_end(protocol: CommitProtocol) -> Config {
    let write = |reads: &[(u8, u8)]| request(0, &[(0, part(reads, &[1]))]);
    let requests = vec![both(0), write(&[]), write(&[]), write(&[(0, 1)])];
    Config { revisions_lag: false, ..staged("lost-end", protocol, requests) }
}

fn staged(name: &str, protocol: CommitProtocol, requests: Vec<Request>) -> Config {
    let many = 9;
    let budget = Budget {
        elections: many,
        crashes: many,
        recoveries: many,
        timeouts: many,
        forgets: many,
        repeats: many,
        duplicates: many,
        seals: many,
    };
    Config { logs_lag: true, revisions_lag: true, ..base(name, protocol, requests, budget) }
}
