//! What only the logs of earlier releases need.
//!
//! Invariant: old entries are applied for ever, with the results that they had in the release that wrote them.

pub mod batch;
