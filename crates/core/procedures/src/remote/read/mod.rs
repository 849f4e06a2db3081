//! Reads of partitions that other members hold: ranges, range streams and read-only transactions.
//!
//! Invariant: a read sees each of its partitions exactly once, and all of them at one revision. It returns what
//! [`mvcc::range_whole`] or [`mvcc::read_txn`] would return on a joined view of those partitions, or it fails.
//!
//! ```text
//!  serving member                                          each holder, which may be the serving member
//!  Snapshot::open: choose the revision S
//!  scatter ─────── partitions, S, grants, query ─────────► settle at S, then read a joined view at S
//!  merge   ◄────────── partitions, S, one page ───────────
//! ```
//!
//! For a linearizable read of one partition, the holder chooses S.
//!
//! A holder keeps no state between calls, so any other holder can serve the next page.
//!
//! | file | contents |
//! |---|---|
//! | `snapshot` | the entry points; restarts a read after a compaction or a new partition rule |
//! | `txn`, `stream` | read-only transactions and range streams |
//! | `merge` | merges the pages of a range in key order, with one page per holder in memory |
//! | `level` | gets the revision that the plan for a consistency level requires |
//! | `scatter`, `coverage` | sends a request to one holder of each partition, and to others after a failure |
//! | `holder` | serves a request from local replicas |
//! | `host`, `message` | errors, and what a read needs of its member; requests and responses |

mod coverage;
mod holder;
mod host;
mod level;
mod merge;
mod message;
mod scatter;
mod snapshot;
mod stream;
mod txn;

#[cfg(test)]
mod test_cluster;
#[cfg(test)]
mod tests;

pub use holder::serve;
pub use host::{Error, RemoteReadHost};
pub(crate) use level::{confirm, make_visible};
pub(super) use merge::large_page;
pub use message::AuthVersion;
pub(crate) use snapshot::learns_rules;
pub use snapshot::{Snapshot, Subject};
pub use stream::Stream;
