//! Model check of transactions over several partitions: orders of events around the production code of the crate `txn`.
//!
//! Invariant: the coordinators, participants and recoveries that are checked are those which nodes will run, and so is
//! what the logs do to the state. Groups, the clock, the network and the store are models: `crate::groups` is what may
//! be relied on in a replicated log, `store` some keys, `world` what can happen, `nodes` and `logs` what becomes of it,
//! `ledger` what must be true.
//!
//! Small searches visit every state within their bounds ([`run`]). Long walks choose at random, and then let messages
//! flow again, until everything has come to its end ([`walk`]).
//!
//! Left out: time (anybody may end a transaction at any moment), changes of members, snapshots. The clock answers at
//! once, and its answer may take as long as it likes: its own rules are checked by [`clock`](crate::revision_oracle).

mod heal;
mod invariants;
mod logs;
mod nodes;
mod sets;
mod store;
mod walk;
mod trace;
mod world;

pub use ::txn::CommitProtocol;
use store::Part;
use world::{Budget, State};

use crate::breadth;
pub use crate::breadth::Counterexample;
pub use sets::{circle, large, small, stage};
pub use walk::{Walked, walk};
pub use world::Sight;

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
    /// What it is called.
    pub name: String,
    protocol: CommitProtocol,
    nodes: usize,
    partitions: usize,
    requests: Vec<Request>,
    /// Whether logs take time: otherwise what is appended is decided and applied at once.
    logs_lag: bool,
    /// Whether revisions take time to arrive.
    revisions_lag: bool,
    /// Whether the answers of groups take time to arrive. Messages to groups always do.
    answers_lag: bool,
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

/// Lets these things happen, each named by the beginning of its words, and then lets everything come to its end. What
/// is wrong, if anything is.
///
/// # Panics
/// If one of them cannot happen then.
#[must_use]
pub fn follow(config: &Config, story: &[&str]) -> Option<String> {
    breadth::follow::<State>(config, story).and_then(|mut state| state.heal(config, None)).err()
}
