//! Converts between the stores of a cluster and the rows of a snapshot file, and verifies those rows.
//!
//! Invariant: a snapshot file holds the rows of a single store, however many partitions the cluster has.

pub mod changes;
pub mod merge_partitions;
pub mod restore;
pub mod salvaged;
pub mod saved_keys;
pub mod saved_metadata;
pub mod saved_rows;
pub mod source_reader;
pub mod split_partitions;
pub mod verify;
