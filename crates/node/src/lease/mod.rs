//! Leases: the leader's clock decides when one is over, the log ends it.
//!
//! - `clock`: how much time each lease has left.
//! - `rounds`: renewals, questions and expiries, batched behind one confirmation of leadership at a time.
//! - `handlers`: what the node does on events about leases, and at the end of a turn.
//! - `spread`: leases with keys in several partitions.
//!
//! All leases are those of group 0, and its leader has the clock.

pub(crate) mod rounds;
mod timers;

pub(crate) use rounds::{Ask, Leases};
pub use timers::{LeaseTimes, lease_ttl_min_s};
