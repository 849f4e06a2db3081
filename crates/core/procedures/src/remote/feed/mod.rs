//! The changes of partitions that other members hold, for watches and for requests that wait for a key.
//!
//! Invariant: the steps that a [`Feed`] returns for a partition follow each other without overlap, and each contains
//! every change of the subscribed keys in its interval, or declares itself a gap.
//!
//! ```text
//!  serving member                                             each holder, which may be the serving member
//!  hubs, waiting requests ── subscribe ──► Feed
//!                                          Fetch ── cursors, filter, revisions to settle at ──► Poll: wait for news,
//!  hubs, waiting requests ◄──── steps ──── Feed  ◄─ for each partition: changes after A up to B ─ at most a second
//! ```
//!
//! All cursors are on the serving member, so any other holder can serve the next fetch. Those of idle partitions
//! advance by the grants of the revision oracle, without a call.
//!
//! | file | contents |
//! |---|---|
//! | `member` | the cursors of a member, and the fetches that it sends to each holder |
//! | `subscriptions`, `filter` | the partitions and keys that it needs |
//! | `switch` | continues on the targets of a partition that has been split |
//! | `calls` | one fetch, and one page of history over several holders |
//! | `backlog`, `read_ahead` | the history that was fetched beyond a page, and the memory for it |
//! | `poll`, `history_page`, `holder` | serves a call from local replicas; what the calls on one holder share |
//! | `message` | requests and responses |

mod backlog;
mod calls;
mod filter;
mod history_page;
mod holder;
mod member;
mod message;
mod poll;
mod read_ahead;
mod subscriptions;
mod switch;

#[cfg(test)]
mod large_delete_tests;
#[cfg(test)]
mod random_walk;
#[cfg(test)]
mod test_cluster;
#[cfg(test)]
mod tests;

pub use calls::{FeedHost, Fetched, Page, fetch, history, page};
pub(super) use history_page::large_page;
pub use holder::{Holder, Replicas};
pub use member::{Feed, Fetch, Settlement};
pub use poll::{Barrier, Next, POLL_TIMEOUT, Poll};
pub use subscriptions::SubscriptionId;
pub use switch::Rerouting;
