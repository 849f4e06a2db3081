//! The stores of this member's groups, and views of them for reads.
//!
//! | type | responsibility |
//! |---|---|
//! | [`Stores`] | which replicas this member has, and views of them |
//! | [`SharedRouting`] | which partition has a key |
//! | [`SharedFreshness`] | how recent each replica is |
//!
//! Each has its own lock. That of [`Stores`] is taken first, and is held while a split changes all three.
//!
//! When the partitions change, `Stores::follow` installs the new routing, and `Publisher::switch` moves the watches. A
//! request with a stale routing is safe, because a sealed store rejects it with `Moved`. A replica that is missing or
//! still being filled cannot be opened, so it is never read as empty.
//!
//! `whole_log` adds the entries that are not applied yet, for the snapshot of a member without a leader.

mod freshness;
mod holdings;
mod read_view;
mod routing;
mod stores;
mod topology;
mod whole_log;

pub use freshness::SharedFreshness;
pub(crate) use read_view::{Bookmark, read_in};
pub use routing::SharedRouting;
pub(crate) use stores::Parts;
pub use stores::{StoreError, Stores, groups, groups_of};
pub use topology::{stored_topology, topology_in};
pub(crate) use whole_log::{Incomplete, entries_after};
