//! Applies commands: the state machine, its writes, imports, and transactions within one partition or across several.
//!
//! Invariant: the result of a command depends only on the commands applied before it.
//!
//! `machine` dispatches the commands. `txn` checks every write against the store, for example that its lease exists,
//! and `writer` then performs the puts and deletes. `legacy` has the entries and rules of earlier releases.

pub mod cross_partition;
pub(crate) mod import_plan;
pub mod legacy;
pub mod machine;
pub(crate) mod offline_import;
pub(crate) mod txn;
mod writer;
