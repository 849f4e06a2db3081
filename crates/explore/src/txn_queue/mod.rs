//! Model checker for ordered transactions, which get their revision first and queue in the state machine.
//!
//! Invariant: coordinators, participants, state machines, responses and the rules for reads are the production code.
//! They are compared with one store that executes the same requests in revision order.
//!
//! `world` has the transitions, `leaders` and `clients` what the node does around the production code, `replica` and
//! `history` the invariants, and `heal` termination. `lagging` salvages and refounds the earlier states of a walk.
//!
//! The oracle is abstract, because `crate::revision_oracle` checks it: it receives a request at once, and its messages
//! to a leader arrive in order. Each partition has one replica, and a new leader keeps any prefix of the unapplied log.
//! Not modelled: time, deposed leaders, batches, and the targets of a split.

mod clients;
mod heal;
mod history;
mod lagging;
mod leaders;
mod replica;
mod requests;
mod sets;
mod walk;
mod world;

use txn::CommitProtocol;

use crate::breadth;
use requests::Request;
pub use sets::{large, small};
pub use walk::walk;
pub use world::Situation;

/// A search with more states has lost a bound.
const STATES_MAX: usize = 1_000_000;

/// The bounds of a search.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name of the search.
    pub name: &'static str,
    protocol: CommitProtocol,
    requests: Vec<Request>,
    budget: Budget,
    /// Entries are applied at once, and responses arrive at once. Requests and revisions may still be delayed.
    is_coarse: bool,
    goals: &'static [Situation],
}

/// How often each optional step may happen.
#[derive(Clone, Copy, Default, Hash, Debug)]
struct Budget {
    resends: u8,
    losses: u8,
    duplicates: u8,
    lost_revisions: u8,
    elections: u8,
    recoveries: u8,
    forgets: u8,
    compactions: u8,
    seals: u8,
    stalls: u8,
}

/// The result of a search.
pub type Report = breadth::Report<Situation>;

/// Searches until the state space is exhausted or an invariant is violated.
#[must_use]
pub fn run(config: &Config) -> Report {
    breadth::run::<world::State>(config, STATES_MAX).report(config.goals, Situation::is_in)
}
