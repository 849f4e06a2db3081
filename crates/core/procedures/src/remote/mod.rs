//! Remote calls: how a member serves a request for a partition through a *holder*, a member with a replica of it.
//!
//! As in [`crate::procedure`], the logic is in `async fn`s that reach the outside world only through traits,
//! [`Caller`] and [`Member`](crate::host::Member), so that the server and the simulator run the same code.
//!
//! | directory | contents |
//! |---|---|
//! | [`read`] | ranges and read-only transactions over the partitions of several holders |
//! | [`feed`] | the changes of remote partitions, for watches and for requests that wait for a key |
//! | [`inspect`] | hashes, samples and revision counts of the whole store |
//! | [`snapshot`] | the rows of all partitions, for a backup |
//!
//! Invariant: a holder serves a call from its own replica and never calls onward, so calls cannot form a cycle.
//!
//! Partitions move, and members learn of it at different moments. A request whose local replica has left meanwhile
//! continues like one that another member has refused with [`HolderError::NotHere`], by the current table. A request
//! for a partition that is sealed or retired fails with `Reject::Moved`, and the host routes it again.

pub mod feed;
pub mod inspect;
mod page_size;
pub mod read;
pub mod snapshot;

pub use crate::call::*;
pub use page_size::LargePage;

/// The page that a call requests, if that exceeds the usual size.
#[must_use]
pub fn large_page(call: &Call) -> Option<LargePage> {
    match call.service {
        Service::Read => read::large_page(&call.body),
        Service::Snapshot => snapshot::large_page(&call.body),
        Service::Feed => feed::large_page(&call.body),
        Service::Write | Service::Inspect | Service::Procedure | Service::Split => None,
    }
}
