//! Saves a snapshot of a cluster on a member for which some partitions are remote (docs/decisions/0018).
//!
//! Invariant: a [`Download`] yields the rows of [`Backup`](crate::backup::Backup) at one revision, or it fails before
//! its end. It cannot end while a partition has rows that it has not received.
//!
//! ```text
//!  serving member                                      each holder, which may be the serving member
//!  choose the revision S, take a view of group 0
//!  request ────────── partitions, S, last row ───────► first request: pass a read barrier, pin a view at S
//!  merge   ◄───────── a page of keys or attachments ──
//!  add the rows of group 0, the key counts and the origin
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `download` | requests and merges the pages, and continues with another holder after a failure |
//! | `holder` | serves a page from local replicas |
//! | `pins` | the views that a holder keeps between pages |
//! | `host`, `message` | the interface to the server and the simulator; requests and pages |

mod download;
mod holder;
mod host;
mod message;
mod pins;

#[cfg(test)]
mod test_cluster;
#[cfg(test)]
mod tests;

pub use download::Download;
pub use holder::serve;
pub use host::SnapshotHost;
pub use message::Rows;
pub(super) use message::large_page;
pub use pins::Pins;
