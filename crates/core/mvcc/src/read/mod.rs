//! Reads at the latest or a past revision: ranges, compares, watch history, key counts and hashes.
//!
//! Invariant: a read depends only on the view that it is given. `key_counts` also maintains the rows that it reads.
//!
//! - `range`: filters, sorting and limits. `stream`: a range in chunks.
//! - `multi_partition`: several local stores as one. `partial`: pages from several nodes, which can be merged.
//! - `list_counts`: remembers the counts of paged lists. `usage`: what the quota of a prefix counts.
//! - `history`: past events. `event_cache` shares them among the watches that catch up.

pub mod capped;
pub(crate) mod compare;
pub mod event_cache;
pub mod hash;
pub mod history;
pub(crate) mod key_counts;
pub mod list_counts;
pub mod multi_partition;
pub mod partial;
mod partial_codec;
mod plan;
pub mod range;
pub mod sample;
pub(crate) mod scan;
pub mod stream;
pub mod usage;
mod versions;
