//! Finds broken links, and moves each leader to the node that can serve the most others.
//!
//! - `pings`: failure detection between nodes that exchange no heartbeats.
//! - `core_set`: the nodes that get the leaders when several links are broken.
//! - `balance`: transfers the groups that have a better leader.
//! - `model`: checks these rules for every set of broken links.
//! - `stalls`: transfers the groups whose state machines are stuck.
//!
//! Invariant: it only starts leadership transfers, so a wrong observation costs availability and never safety.

mod balance;
mod core_set;
#[cfg(test)]
mod model;
mod pings;
mod stalls;

pub(crate) use balance::Balance;
pub(crate) use pings::Pings;
pub(crate) use stalls::Stalls;
