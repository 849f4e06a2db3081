//! Snapshots, archives and restores.

mod archive_age;
mod archive_bucket;
mod archive_crashes;
mod archive_damage;
mod archive_directory;
mod archive_interruption;
mod archive_restore;
mod archive_retention;
mod history_id;
mod limits;
mod partitioned;
mod repeated_restores;
mod restored_layout;
mod restored_members;
mod revert;
mod revert_history;
mod saving;
mod seeding;
mod series;
mod snapshot;
mod snapshot_counts;
mod survivor;
