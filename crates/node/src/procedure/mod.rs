//! Requests that take several steps on a cluster with several partitions.
//!
//! Each procedure is an `async fn` that reaches the outside world only through a [`Host`]. It has no runtime, clock or
//! IO, so its requests are a function of the responses that it receives. The server runs it as part of the client's
//! call, and the simulator polls it between events.
//!
//! | file | procedure |
//! |---|---|
//! | `write` | routes a write, proposes it, and retries it if it was routed by outdated rules |
//! | `partition_write` | writes to one partition, through the local replica or a holder |
//! | `leases` | copies leases to the partitions of a write; waits for the keys of a revoked lease to be deleted |
//! | `compaction` | compacts every partition |
//! | `rules` | adds a partition rule |
//!
//! Invariant: a write is proposed again only after the state machine has rejected it. An error from the host always
//! ends the procedure, because the write may have been applied.

mod compaction;
mod host;
mod leases;
mod partition_write;
mod rules;
mod write;

#[cfg(test)]
mod tests;

pub use host::{Decision, Failure, Host, HostError};
pub use partition_write::serve_write;
pub use rules::{RuleRefusal, add_rule};
pub use write::write;
