//! Checkers of recorded histories: they decide whether a correct store could have given these responses.
//!
//! A [`History`] is the requests of clients and the responses, with the times of both. Each property is checked in a
//! file of its own. The crate shares no code with the store, so that a mistake cannot be in both.

pub mod bank;
mod changes;
pub mod cross_partition;
mod ephemeral;
pub mod history;
pub mod lease;
pub mod linearizable;
pub mod list_append;
pub mod lock;
pub mod long_fork;
mod observed;
pub mod replay;
pub mod session;
pub mod snapshot;
pub mod staleness;
mod store;
mod time;
pub mod verdict;
pub mod watch;
pub mod write_skew;

pub use history::{History, Operation, Outcome, Request, Response, Revision};
pub use verdict::{Impossible, Options, Property, Verdict};

/// Checks `history` by `property`. Deterministic.
#[must_use]
pub fn check(history: &History, property: Property, options: &Options) -> Verdict {
    match property {
        Property::RevisionOrder => replay::check(history, options),
        Property::Linearizable => linearizable::check(history, options),
        Property::ListAppend => list_append::check(history),
        Property::Bank => bank::check(history),
        Property::WriteSkew => write_skew::check(history),
        Property::LongFork => long_fork::check(history),
        Property::Session => session::check(history, options),
        Property::Staleness => staleness::check(history, options),
        Property::Snapshot => snapshot::check(history),
        Property::Watch => watch::check(history),
        Property::Lease => lease::check(history, options),
        Property::Lock => lock::check(history, options),
        Property::CrossPartition => cross_partition::check(history),
    }
}

/// Checks `history` by every property, in the order of [`Property::ALL`].
#[must_use]
pub fn check_all(history: &History, options: &Options) -> Vec<(Property, Verdict)> {
    Property::ALL.into_iter().map(|property| (property, check(history, property, options))).collect()
}
