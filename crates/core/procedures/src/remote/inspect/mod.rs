//! Inspects the whole store on a member that lacks replicas: hashes, samples of keys, and counts of revisions.
//!
//! Invariant: a result covers every partition exactly once, or the inspection fails. Only [`hash_replicas`] tolerates
//! missing responses, and it lists them.
//!
//! A holder runs a [`Query`] on each partition separately, and keeps no state between calls.
//!
//! | file | contents |
//! |---|---|
//! | `hashes` | the hash of the store, and the hashes of all replicas for the corruption check |
//! | `revisions` | counts revisions backwards, for compaction by number of revisions |
//! | `samples` | samples the keys of all partitions |
//! | `gather` | runs a query on one replica of each partition, the member's own if it has one |
//! | `holder` | runs a query on local replicas |
//! | `message` | queries and findings, and their encoding |

mod gather;
mod hashes;
mod holder;
mod message;
mod revisions;
mod samples;

#[cfg(test)]
mod tests;

pub use hashes::{ReplicaHashes, hash, hash_replicas};
pub use holder::{sample_partition, serve};
pub use message::{Finding, Query};
pub use revisions::revision_before_last;
pub use samples::sample;
