//! Transactions whose keys lie in the stores of several groups: taken apart, judged together, and answered.
//!
//! Invariant: what is done in all stores together, and what the client hears, is what one store with all the keys would
//! have done. `txn` sees to it that nobody comes between.
//!
//! ```text
//! Txn ──split──► Part of each group ──evaluate, under its locks──► Evaluation of each group
//!                                                                       │
//!                  each group writes ◄── the lists that run ◄── judge ──┤
//!                  the client hears  ◄── the whole, run on what was found ── answer
//! ```
//!
//! - `part`: the keys of one group, and where they stand in the whole.
//! - `evaluation`: what a store has there, before anything is written.
//! - `answer`: the transaction as a whole, in a store made of the evaluations.
//! - `codec`: bytes of both.
//! - `salvage`: what one member has, without half a transaction.

mod codec;
mod evaluation;
mod part;
mod response;
mod salvage;

pub(crate) use evaluation::evaluate;
pub use evaluation::{Chosen, Evaluation, judge};
pub use part::{GroupsOf, Part, footprint, split};
pub use response::answer;
pub use salvage::salvage;

pub use crate::model::response_budget::{FOUND_BYTES_MAX, PAST_PAIRS_MAX};
