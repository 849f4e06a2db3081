//! The stores of this member's groups, and views of them for reads.
//!
//! This is the only module that knows how many partitions there are. Other code gets a [`Layout`] once per request, and
//! must not keep it longer.

mod holdings;
mod read_view;
mod stores;
mod topology;

pub(crate) use read_view::{Bookmark, ReadView};
pub(crate) use stores::Parts;
pub use stores::{Layout, StoreError, Stores, groups, groups_of};
pub use topology::{stored_topology, topology_in};
