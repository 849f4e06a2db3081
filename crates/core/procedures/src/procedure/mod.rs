//! Requests that take several steps, most of them only on a cluster with several partitions.
//!
//! Each procedure is an `async fn` that reaches the outside world only through a [`WriteHost`]. It has no runtime,
//! clock or IO, so its requests are a function of the responses that it receives. The server runs it as part of the
//! client's call, and the simulator polls it between events.
//!
//! | file | procedure |
//! |---|---|
//! | `authorized_write` | authorizes a write in any layout, and repeats it if permissions have changed meanwhile |
//! | `write` | routes a write, proposes it, and retries it if its keys have moved |
//! | `reroute` | waits for the end of a split or the decision on a rule |
//! | `partition_write` | writes to one partition, through the local replica or a holder |
//! | `transaction` | writes to several partitions, or behind the transactions that are queued in one |
//! | `lease_copies` | copies leases to the partitions of a write |
//! | `leases` | checks permissions for the keys of a lease, and lists them |
//! | `revocation` | revokes a lease, and waits for the deletion of its keys |
//! | `compaction` | compacts every partition |
//! | `rules` | adds a partition rule |
//! | `import` | imports changes into every partition, and finishes the import |
//! | `query`, `scatter`, `holder` | repeatable steps: their messages, the calls to holders, and their execution there |
//!
//! Invariant: a write is proposed again only after it has been rejected. Any other error from the host always
//! ends the procedure, because the write may have been applied. Only `holder`, `lease_copies` and `partition_write`
//! need the local replica of a partition; every other step goes through them.

mod authorized_write;
mod compaction;
mod holder;
mod host;
mod import;
mod lease_copies;
mod leases;
mod partition_write;
mod query;
mod reroute;
mod revocation;
mod rules;
mod scatter;
mod transaction;
mod write;

#[cfg(test)]
mod import_tests;
#[cfg(test)]
mod remote_tests;
#[cfg(test)]
mod test_cluster;
#[cfg(test)]
mod tests;

pub use authorized_write::{WriteContext, authorize_and_write};
pub use holder::serve_query;
pub use host::{Decision, ResponseReader, Unread, WriteHost};
pub use leases::{AttachedKeys, attached_keys, authorize_leases, is_about_leases, may_access_all_keys};
pub use partition_write::serve_write;
pub use rules::{RuleRefusal, add_rule, decide_proposed_rule};
