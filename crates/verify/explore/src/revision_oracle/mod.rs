//! Model checker for the revision oracle: explores every order of events around the production code of
//! `node::revision_oracle`, up to a bound.
//!
//! Invariant: the checked code is the code that a node runs. Groups and the network are models: `crate::groups` has the
//! guarantees of a replicated log, `world` the transitions, `importer` those of an import, `splitter` those of a split,
//! `invariants` the checks, and `crate::breadth` the search.
//!
//! Not modelled: time (a request may time out at any moment), snapshots, and the state machine. [`voters`] is a
//! second model, for changes of the membership.

mod importer;
mod invariants;
mod sets;
mod splitter;
pub mod voters;
mod world;

use node::revision_oracle::Confirmer;
use world::{Budget, State};

use crate::breadth;
pub use crate::breadth::Counterexample;
pub use sets::{for_defect, scenario, small, with_grants, with_transactions, without_waiting};
pub use world::Situation;

/// The bounds of a search.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name of the search.
    pub name: &'static str,
    nodes: u64,
    partitions: u64,
    /// The number of revisions in one window of the oracle, and in one reservation.
    window: u64,
    /// Whether a request by itself confirms its receiver's leadership, as it does with three voters that include the
    /// sender.
    requests_confirm: bool,
    confirmer: Confirmer,
    /// Whether the nodes begin with a completed read, so that their replicas are settled and can rely on grants.
    is_settled: bool,
    /// Whether the requests of the last node name no partition, like those that skip revisions.
    has_unnamed_requests: bool,
    /// Whether the search begins before the first reservation is decided. Its leader then issues from its windows.
    is_unreserved: bool,
    /// Whether partition 1 is split into partition 2. Readers keep the old map, and writers use the new one.
    has_split: bool,
    /// The number of transactions over groups 1 and 2.
    transactions: u8,
    /// Whether messages arrive in order and the budget has no faults, so that R8 and R9 apply.
    is_faultless: bool,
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

/// Replays a scenario, in which each step is a prefix of its description. Returns the violation, if any.
///
/// # Panics
/// If a step is not enabled when its turn comes.
#[must_use]
pub fn follow(config: &Config, scenario: &[&str]) -> Option<String> {
    breadth::follow::<State>(config, scenario).err()
}
