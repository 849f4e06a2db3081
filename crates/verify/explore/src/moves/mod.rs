//! Model checker for moves: a partition leaves a node and returns to it, in every order of events up to a bound.
//!
//! Invariant: the checked code is the code that a node runs: `placement::Row`, `node::moves` and the kernel's replicas.
//! The planner is a model that may give any order. `world` has the transitions and the invariants, `planner` the
//! orders.
//!
//! Not modelled: time (an old replica may be removed at any moment), snapshots, slow disks, and the recovery of a
//! partition. Group 0 is a list of topologies, of which each node follows one.

mod planner;
mod sets;
mod world;

use kernel::Protocol;

use crate::breadth;
pub use crate::breadth::Counterexample;
pub use sets::{for_defect, small};
pub use world::Situation;
use world::{Budget, State};

/// The bounds of a search.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name of the search.
    pub name: &'static str,
    protocol: Protocol,
    /// The number of nodes, which are numbered from 1.
    nodes: u64,
    /// The voters at the start, of which the first leads, and then the target of each move.
    route: &'static [&'static [u64]],
    /// The nodes that apply group 0 late and may replay it. The others follow each topology at once.
    slow_nodes: &'static [u64],
    /// Whether one node at a time receives its packets. Otherwise the nodes exchange packets until none is left.
    is_stepwise: bool,
    budget: Budget,
    goals: &'static [Situation],
}

/// The result of a search.
pub type Report = breadth::Report<Situation>;

/// A search with more states has lost a bound.
const STATES_MAX: usize = 1_000_000;

/// Searches until the state space is exhausted or an invariant is violated.
#[must_use]
pub fn run(config: &Config) -> Report {
    breadth::run::<State>(config, STATES_MAX).report(config.goals, Situation::is_in)
}
