//! Model check of the clock of several partitions: every order of events around the production code of
//! `node::revision_oracle`, up to a bound.
//!
//! Invariant: the code that is checked is that which a node runs. Groups and the network are models: `crate::groups` is
//! what the clock may rely on in a replicated log, `world` what can happen, `ledger` what must be true,
//! `crate::breadth` visits it all.
//!
//! Left out: time (a question may be given up at any moment), changes of members, snapshots, and the state machine.

mod invariants;
mod sets;
mod world;

use world::{Budget, State};

use crate::breadth;
pub use crate::breadth::Counterexample;
pub use sets::{hunt, small, story};
pub use world::Sight;

/// The bounds of a search.
#[derive(Clone, Debug)]
pub struct Config {
    /// What it is called.
    pub name: &'static str,
    nodes: u64,
    partitions: u64,
    /// Revisions in a window of the clock.
    window: u64,
    /// Whether a question proves by itself that its receiver leads: with three voters, and the sender one of them.
    questions_confirm: bool,
    budget: Budget,
    goals: &'static [Sight],
    states_max: usize,
}

/// What a search found out.
pub type Report = breadth::Report<Sight>;

/// Searches until everything within the bounds is seen, or something is wrong.
#[must_use]
pub fn run(config: &Config) -> Report {
    breadth::run::<State>(config, config.states_max).report(config.goals, Sight::is_in)
}

/// Lets these things happen, each named by the beginning of its words. What is wrong in the end, if anything is.
///
/// # Panics
/// If one of them cannot happen then.
#[must_use]
pub fn follow(config: &Config, story: &[&str]) -> Option<String> {
    breadth::follow::<State>(config, story).err()
}
