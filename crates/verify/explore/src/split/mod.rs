//! Model checker for splits and merges: a partition, or group 0, is copied into two targets, or two partitions into
//! one, while clients use them.
//!
//! Invariant: the checked code is the code that a node runs: `procedures::split::Copier`, the machines of `mvcc` and
//! the transitions of `placement::Topology`. `world` has the copiers and the topology, `clients` the requests,
//! `transactions` those across partitions, `commits` those with commit records, `invariants` what they must observe,
//! and `store` one group.
//!
//! Each group is one log that applies an entry at once. A proposal is applied at any later time, or never. Not
//! modelled: elections, disks, watches, added rules, and several splits in a row.

mod clients;
mod commits;
mod invariants;
mod sets;
pub(crate) mod store;
mod transactions;
mod walk;
mod world;

use crate::breadth;
pub use crate::breadth::Counterexample;
pub use sets::{for_defect, small, two_commit_requests};
pub use walk::{walk, walk_with_commits};
use world::State;

/// What is split or merged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Source {
    /// One of two partitions.
    Partition,
    /// Group 0 of a cluster with one partition.
    FirstGroup,
    /// Two neighbouring ranges, which are merged.
    Pair,
}

/// The bounds of a search.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name of the search.
    pub name: &'static str,
    source: Source,
    /// The keys that exist at the start.
    initial_keys: &'static [usize],
    /// The keys that clients write afterwards.
    written_keys: &'static [usize],
    page_events_max: usize,
    /// Whether a deposed leader may apply later entries without noticing that it is deposed.
    has_catch_ups: bool,
    budget: Budget,
    goals: &'static [Situation],
}

/// How often each of these may still happen.
#[derive(Clone, Copy, Hash, Debug, Default)]
struct Budget {
    /// Puts and deletions.
    writes: u8,
    transactions: u8,
    /// Commits with a record, their settlements, and expiries of records.
    commits: u8,
    /// Each may be followed by a sweep.
    compactions: u8,
    /// The lease expires.
    expiries: u8,
    /// A new leader starts a copier, while the old one continues with what it knows.
    elections: u8,
    /// A copier stops waiting for its proposals, which may still be applied.
    timeouts: u8,
    /// A copier runs out of time, or the operator aborts the attempt.
    aborts: u8,
    /// The planner changes the topology for another reason.
    plans: u8,
}

breadth::situations! {
    /// The switch is applied, and the sources are retired.
    Completed,
    /// A source has rejected a request.
    RequestMoved,
    /// A transaction commits in a sealed source.
    CommitAfterSeal,
    /// A sealed source has refused a prepare.
    PrepareRefused,
    /// A sealed source has refused a transaction that was waiting to vote.
    RefusedInQueue,
    /// A committed transaction has waited for an earlier one, and writes in a sealed source.
    ReleasedAfterSeal,
    /// A source has rejected a write to the key of a queued transaction.
    WriteConflicted,
    /// A sealed source is reopened.
    ReopenedAfterSeal,
    /// A switch has lost against another change of the topology.
    SwitchLost,
    /// A step is applied after its copier has stopped waiting for it.
    LateStep,
    /// A copy arrives that does not begin at the cursor of its target.
    CopyIgnored,
    /// A deposed copier has switched.
    SwitchedByOldLeader,
    /// The source is compacted while it is copied.
    CompactedDuringCopy,
    /// The copy floor is above the first revision.
    CopiedFromFloor,
    /// The lease has ended in a target.
    LeaseEndedInTarget,
    /// A transaction has written in both sources of a merge.
    CommitInBothSources,
    /// The sources of a merge have different compaction floors at the switch.
    MergedUnequalFloors,
    /// A target has settled a commit as committed.
    SettledInTarget,
    /// A target has refused a commit that was settled as not committed.
    PreventedInTarget,
    /// A target cannot settle a commit, because its record may have expired.
    ExpiredInTarget,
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

/// The situations that were covered.
#[derive(Clone, Copy, Hash, Debug, Default)]
struct Covered(u32);

impl Covered {
    const fn add_if(&mut self, condition: bool, situation: Situation) {
        self.0 |= (condition as u32) << situation as u8;
    }
}
