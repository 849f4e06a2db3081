//! One call to a holder, whatever it is for. [`crate::remote`] has the services that use it, and exports these items.
//!
//! | file | contents |
//! |---|---|
//! | `locator` | which partitions are remote, who holds them, and which holder to try first |
//! | `envelope` | calls and replies, and their encoding |
//! | `caller` | one attempt at a call, and the ways in which it fails |
//! | `retry` | attempts at several holders, with a backoff and a deadline |
//! | `scatter` | concurrent attempts that together cover several partitions |
//!
//! Invariant: a write goes to another holder only after an error that proves it was not applied.

mod caller;
mod envelope;
mod locator;
mod retry;
mod scatter;

#[cfg(test)]
pub(crate) mod scripted;
#[cfg(test)]
mod tests;

pub(crate) use caller::serve_while_led;
pub use caller::{CallError, CallFailure, Caller, call};
pub use envelope::{CALL_BYTES_MAX, Call, HolderError, REPLY_BYTES_MAX, Reply, Service};
pub use locator::{Holders, Leader, Locator};
pub use retry::{Retry, Served, Target, call_holder};
pub(crate) use scatter::scatter;
