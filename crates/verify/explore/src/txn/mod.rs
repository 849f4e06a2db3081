//! Model checker for cross-partition transactions: their order in the state machines, and the three commit protocols.
//!
//! Invariant: coordinators, participants, state machines, responses and the rules for reads are the production code.
//! They are compared with one store that executes the same requests in revision order.
//!
//! `world` has the transitions, `leaders` and `clients` what the node does around the production code, `replica`,
//! `results` and `history` the invariants, and `heal` termination. `old_logs` adds the transactions with locks that
//! earlier releases have left open. `lagging` salvages and refounds the earlier states of a walk.
//!
//! The oracle is abstract, because `crate::revision_oracle` checks it: it receives a request at once, and its messages
//! to a leader arrive in order. Each partition has one replica. A new leader keeps any prefix of the unapplied log, and
//! may lack its first entry, as in Multi-Paxos. Not modelled: time (any node may resolve a transaction at any moment),
//! deposed leaders, the batches of old logs, and the targets of a split.

mod clients;
mod heal;
mod history;
mod lagging;
mod leaders;
mod memo;
mod old_logs;
mod replica;
mod requests;
mod results;
mod sets;
mod situations;
mod trace;
mod walk;
mod world;

use txn::CommitProtocol;

use crate::breadth;
use memo::Memos;
use requests::Request;
pub use sets::{Size, searches};
pub use situations::Situation;
pub use walk::walk;

/// A search with more states has lost a bound.
const STATES_MAX: usize = 3_000_000;

/// The bounds of a search.
#[derive(Clone)]
pub struct Config {
    /// The name of the search, which is unique for its protocol.
    pub name: String,
    /// The protocol of all transactions with several participants.
    pub protocol: CommitProtocol,
    /// How long the search takes.
    pub size: Size,
    requests: Vec<Request>,
    budget: Budget,
    delays: Delays,
    /// Whether a transaction restarts after a fault has aborted it. Otherwise its client's deadline has passed.
    restarts: bool,
    /// At most 32.
    goals: Vec<Situation>,
    memos: Memos,
}

/// What takes time. Revisions, and the other requests to groups, always do.
#[derive(Clone, Copy)]
struct Delays {
    entries: bool,
    responses: bool,
    /// The requests to finish a transaction.
    outcomes: bool,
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
    crashes: u8,
    timeouts: u8,
    forgets: u8,
    compactions: u8,
    seals: u8,
    stalls: u8,
    removals: u8,
    outages: u8,
    old_leaders: u8,
}

/// The result of a search.
pub type Report = breadth::Report<Situation>;

/// Searches until the state space is exhausted or an invariant is violated.
#[must_use]
pub fn run(config: &Config) -> Report {
    let config = Config { memos: Memos::for_search(), ..config.clone() };
    let is_reached = |situation, reached: u32| {
        config.goals.iter().enumerate().any(|(nth, goal)| *goal == situation && reached >> nth & 1 == 1)
    };
    breadth::run::<world::State>(&config, STATES_MAX).report(&config.goals, is_reached)
}

/// Replays a scenario, in which each step is a prefix of its description. Returns the violation, if any.
///
/// # Panics
/// If a step is not enabled when its turn comes.
#[must_use]
pub fn follow(config: &Config, scenario: &[&str]) -> Option<String> {
    breadth::follow::<world::State>(config, scenario).err()
}
