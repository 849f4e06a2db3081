//! The tools that work on files while no member runs: they restore, inspect and export snapshots, and recover clusters.
//!
//! `input` opens a snapshot of Sinew or etcd, and `saved_keys`, `saved_users` and `hash` read it. `restore` and
//! `recover` write a new data directory through `seed_data`, `export` writes a snapshot for etcd, and `replay` one with
//! the changes of an archive.
//!
//! `from_etcd` converts etcd's data, and `bounds` chooses ranges for the keys of a snapshot.
//!
//! Invariant: the snapshot that a tool is given is only read.

mod bounds;
mod export;
mod from_etcd;
mod hash;
mod input;
mod offline_engine;
mod output;
mod progress;
mod recover;
mod replay;
mod restore;
mod saved_keys;
mod saved_users;
mod seed_data;

pub use export::{Exported, export_to_etcd};
pub use hash::hash;
pub use input::{Input, InputOptions, Summary, summary};
pub use progress::{Progress, Unobserved};
pub use recover::at_start::{before_start, record_start};
pub use recover::{RecoverOptions, Recovered, RecoverySource, recover};
pub use replay::Replay;
pub use restore::{RestoreOptions, Restored, remove_interrupted_restore, restore, restore_founder};
pub use saved_keys::SavedKeys;
pub use saved_users::saved_users;
