//! Remote calls: how a member serves a request for a partition through a *holder*, a member with a replica of it.
//!
//! As in [`crate::procedure`], the logic is in `async fn`s that reach the outside world only through traits,
//! [`Caller`] and [`Member`](crate::member::Member), so that the server and the simulator run the same code.
//!
//! | file | contents |
//! |---|---|
//! | `locator` | which partitions are remote, who holds them, and which holder to try first |
//! | `envelope` | calls and replies, and their encoding |
//! | `caller` | one attempt at a call, and the ways in which it fails |
//! | `retry` | attempts at several holders, with a backoff and a deadline |
//! | `scatter` | concurrent attempts that together cover several partitions |
//! | [`read`] | ranges and read-only transactions over the partitions of several holders |
//! | [`feed`] | the changes of remote partitions, for watches and for requests that wait for a key |
//! | [`inspect`] | hashes, samples and revision counts of the whole store |
//! | [`snapshot`] | the rows of all partitions, for a backup |
//!
//! Invariant: a write goes to another holder only after an error that proves it was not applied. A holder serves a
//! call from its own replica and never calls onward, so calls cannot form a cycle.
//!
//! Partitions move, and members learn of it at different moments. A request whose local replica has left meanwhile
//! continues like one that another member has refused with [`HolderError::NotHere`], by the current table. A request
//! for a partition that is sealed or retired fails with `Reject::Moved`, and the host routes it again.

mod caller;
mod envelope;
pub mod feed;
pub mod inspect;
mod locator;
pub mod read;
mod retry;
mod scatter;
pub mod snapshot;

#[cfg(test)]
pub(crate) mod scripted;
#[cfg(test)]
mod tests;

pub use caller::{CallError, CallFailure, Caller, call};
pub use envelope::{CALL_BYTES_MAX, Call, HolderError, REPLY_BYTES_MAX, Reply, Service};
pub use locator::{Holders, Leader, Locator};
pub use retry::{Retry, Served, Target, call_holder};
pub(crate) use scatter::scatter;
