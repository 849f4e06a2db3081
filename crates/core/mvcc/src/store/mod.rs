//! The storage layout: the engine interface, the keys and values of rows, and the rows that describe a store itself.
//!
//! Invariant: the layout is a stored format, specified in `docs/formats/mvcc.md`.
//!
//! `keys` and `rows` define the layout, and `quota` what a row counts for. `sweep` deletes history after a compaction.
//! `history_copies` writes the history of a large delete in steps. `scan_limit` interrupts long scans.
//! `row_buffer` lets small rows share allocations. `omitted_values` skips large values that are not needed.
//! `overlay` shows batches on top of a view, without writing them.

pub(crate) mod by_kind;
pub mod cluster_version;
pub mod engine;
pub mod group_prefix;
pub mod history_copies;
pub(crate) mod keys;
pub mod omitted_values;
pub mod overlay;
pub mod quota;
pub(crate) mod retired;
pub(crate) mod row_buffer;
pub(crate) mod rows;
pub mod scan_limit;
pub(crate) mod staged;
pub mod state;
pub mod sweep;
