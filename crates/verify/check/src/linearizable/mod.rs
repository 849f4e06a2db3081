//! Property 2, linearizability: all strict operations have an order that respects real time and explains every
//! response. Revisions in the responses determine only which order is tried first.
//!
//! The search of Wing and Gong with Lowe's cache of visited configurations, per group of keys. Keys that one write
//! touches together are one group; a read of several groups is split into one read per group, which is a weaker
//! condition. Small histories are one group. A group tracks the value and version of a key; compares on revisions and
//! leases, and historical reads, are accepted as recorded. Keys that were ever attached to a lease are left out,
//! because they are deleted without an operation; the replay by revisions checks them. A write of unknown outcome may
//! take effect at any later time or never.
//!
//! Cost: linear in practice, exponential in how many operations overlap at worst; steps and memory are bounded, and
//! beyond that the verdict is undecided.

mod group;
mod search;
mod state;

use crate::history::History;
use crate::verdict::{Options, Verdict};

/// Checks `history`.
#[must_use]
pub fn check(history: &History, options: &Options) -> Verdict {
    let mut judged = 0;
    let mut undecided = None;
    for group in group::split(history, options.whole_operations_max) {
        match search::search(&group, options) {
            Ok(count) => judged += count,
            Err(verdict @ Verdict::Impossible(_)) => return verdict,
            Err(verdict) => undecided = undecided.or(Some(verdict)),
        }
    }
    undecided.unwrap_or(Verdict::Possible { judged })
}
