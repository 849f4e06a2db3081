//! Snapshots, archives and restores.

mod archive_crashes;
mod archive_damage;
mod archive_restore;
mod partitioned;
mod restored_layout;
mod revert;
mod saving;
mod snapshot;
mod snapshot_counts;
