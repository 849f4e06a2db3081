//! What only the logs and the history of earlier cluster versions need.
//!
//! Invariant: old entries are applied for ever, with the results that they had in the release that wrote them. A log
//! cannot be converted instead: a member does not know which of its last entries are committed, and one that lags
//! receives old entries from a new leader.
//!
//! - `rules`: how each older cluster version differs from the present. No other module of `apply` compares versions.
//! - `stored_pairs`: votes that are stored with the pairs that they have read.
//! - `locking`: transactions that hold locks, and so vote when they prepare and write when they commit.
//! - `batch`: many small transactions as one that holds locks.
//! - `hash`: the hash of a revision from the first cluster version.
//!
//! [`LeaseStep::SealAll`](crate::LeaseStep::SealAll) is obsolete too. It stays in the state machine, because it only
//! combines steps that ordered transactions use.

pub mod batch;
pub(crate) mod hash;
pub(crate) mod locking;
pub(crate) mod rules;
pub(crate) mod stored_pairs;
