//! Durable storage of a node: the write-ahead log, the state machine's rows, and the small files around them.
//!
//! - [`disk`]: the interface to the disk for the log and small files, with two implementations: the real one, and one
//!   in memory with fault injection.
//! - [`wal`]: the node's write-ahead log for all its groups. The only production code that attests durability.
//! - [`engine`]: the state machine's rows in an LSM tree, without a log of its own.
//! - [`layout`]: the data directory: its identity and its lock.
//! - [`etcd_guard`]: keeps etcd from starting on the data directory.
//! - [`first_members`]: the initial members of the cluster.
//! - [`wal_dir`]: a write-ahead log on a separate disk.
//! - [`free_space`]: reserves disk space; [`dir_watch`]: detects a data directory that disappears.
//! - [`peers`]: recognizes a node that returned with an empty disk.
//! - [`starts`]: recognizes a node that returned with an old copy of its data.
//! - [`recovery_swap`]: replaces a member's data with its recovered copy.
//! - [`snapshot`]: the state machine's rows as a stream of chunks; [`snapshot_file`]: as a file.
//!
//! The crate stores the kernel's records and the state machine's rows; it decides nothing about either.
//!
//! Invariant: durability is attested only after a successful fsync, and the log accepts no write after an error.

mod advice;
mod damaged_engines;
pub mod dir_watch;
pub mod disk;
pub mod engine;
pub mod etcd_guard;
mod file_permissions;
pub mod first_members;
pub mod free_space;
mod join_attempt;
pub mod layout;
pub mod peers;
pub mod recovery_swap;
pub mod snapshot;
pub mod snapshot_file;
pub mod starts;
mod unrelated_files;
pub mod wal;
pub mod wal_dir;

pub use damaged_engines::DamagedEngines;
pub use dir_watch::DirWatch;
pub use disk::{Disk, File, FreeSpace, MemDisk, OsDisk};
pub use engine::{
    Built, DamagedFile, Effort, EngineBuilder, EngineOptions, LsmEngine, Pressure, Reclamation, pace_compactions,
};
pub use first_members::FirstMembers;
pub use free_space::ReserveFile;
pub use layout::{DataDir, Identity};
pub use peers::KnownPeers;
pub use snapshot::{Chunk, ChunkBuilder, SnapshotReader, SnapshotWriter};
pub use snapshot_file::{SnapshotFile, SnapshotFrames};
pub use starts::Starts;
pub use unrelated_files::is_unrelated;
pub use wal::{RecoveredLog, Wal, WalReader};
