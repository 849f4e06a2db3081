//! Model checker for cross-partition transactions: explores orders of events around the production code of `txn`.
//!
//! Invariant: the checked coordinators, participants, recovery and log application are the code that nodes run. Groups,
//! the revision oracle, the network and the store are models: `crate::groups` has the guarantees of a replicated log,
//! `store` a few keys, `world` the transitions, `nodes` and `logs` their effects, and `invariants` the checks.
//!
//! Small searches visit every state within their bounds ([`run`]). Long walks choose steps at random, then stop all
//! faults and run until every transaction has terminated ([`walk()`]).
//!
//! Not modelled: time (any node may resolve a transaction at any moment), membership changes and snapshots. The
//! revision oracle responds immediately, but its response may be delayed arbitrarily;
//! [`revision_oracle`](crate::revision_oracle) checks the oracle itself.

mod heal;
mod invariants;
mod logs;
mod nodes;
mod sets;
mod store;
pub(crate) mod trace;
mod walk;
mod world;

pub use ::txn::CommitProtocol;
use store::Part;
use world::{Budget, State};

use crate::breadth;
pub use crate::breadth::Counterexample;
pub use sets::{batches, early_release, large, lock_cycle, lost_end, phantom, removal, small, stage, unrelated_writes};
pub use walk::{WalkCoverage, walk};
pub use world::Situation;

/// A client's request.
#[derive(Clone, Debug)]
struct Request {
    /// Where it arrives.
    node: usize,
    /// What it does in each partition: changes if there is a key to write, or else a read at one revision.
    parts: Vec<(usize, Part)>,
}

/// The bounds of a search.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name of the search.
    pub name: String,
    protocol: CommitProtocol,
    /// The group that has the decision records instead of those that the protocol chooses, as group 0 has for batches.
    decider: Option<usize>,
    nodes: usize,
    partitions: usize,
    requests: Vec<Request>,
    /// Whether logs take time: otherwise what is appended is decided and applied at once.
    logs_lag: bool,
    /// Whether a new leader's log is a prefix of an earlier leader's, as in Raft. Locks are then released as soon as
    /// the end of their transaction is appended.
    has_log_matching: bool,
    /// Whether revisions take time to arrive.
    revisions_lag: bool,
    /// Whether responses from groups can be delayed. Messages to groups always can.
    responses_lag: bool,
    budget: Budget,
    goals: &'static [Situation],
    states_max: usize,
}

/// The result of a search.
pub type Report = breadth::Report<Situation>;

/// Searches until the state space is exhausted or an invariant is violated.
#[must_use]
pub fn run(config: &Config) -> Report {
    breadth::run::<State>(config, config.states_max).report(config.goals, Situation::is_in)
}

/// Replays a scenario, in which each step is a prefix of its description, then runs until every transaction has
/// terminated. Returns the violation, if any.
///
/// # Panics
/// If a step is not enabled when its turn comes.
#[must_use]
pub fn follow(config: &Config, scenario: &[&str]) -> Option<String> {
    breadth::follow::<State>(config, scenario).and_then(|mut state| state.heal(config, None)).err()
}
