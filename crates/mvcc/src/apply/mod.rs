//! Applies commands: the state machine, its writes, and transactions within one partition or across several.
//!
//! Invariant: the result of a command depends only on the commands applied before it.

pub mod cross_partition;
pub mod machine;
pub(crate) mod txn;
mod writer;
