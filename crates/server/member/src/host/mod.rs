//! The production host of `node::Node`: its threads, sockets and disk. The host executes effects and makes no
//! decisions.
//!
//! ```text
//! client threads ──Request──► node thread ──Persist──► the log: here while the disk is fast, else the log thread
//!                               │  ▲  └────Apply────► apply thread ──Applied───► node thread, if it waits for that
//!        peers ◄──────frames────┘  └─────────────────── responses in batches ──► client threads
//! ```
//! Invariant: the node thread waits for the disk only if recent flushes were fast, and for at most one flush and one
//! small command per turn.
//!
//! | thread | work |
//! |---|---|
//! | `node_thread` | runs the node and the peer sockets, and reads the clock once per turn |
//! | `log_thread` | on a slow disk, writes all pending batches with one sync; maintains the segments |
//! | `apply_thread` | applies committed commands. It never syncs, because the log is replayed after a crash |
//! | `install_thread` | installs snapshots, and creates and deletes replicas, while other groups continue |
//! | `io_thread` | reads log entries for lagging followers; reads and writes the chunks of snapshots |
//! | `maintenance` | flushes the engine, and sweeps compacted history |
//! | `compaction` | compacts the engine and frees disk space, at low priority and without delaying a flush |
//! | `scrub` | verifies the checksums of the log and the engine |
//! | `disk_thread` | measures free disk space, detects a removed data directory, and runs `log_care` |
//!
//! The node thread shares `log` with the log thread, and `applier` with the apply thread. `throttle` paces background
//! work, `filling` makes a new replica readable, and `usage` measures sizes and load for the planner.
//! `log_care` seals the log and retires its damaged segments. `download_space` bounds the snapshots of a repair.
//!
//! A scan may step over any number of deleted rows. Work on a client thread or the node thread is therefore interrupted
//! after 1 MiB (`mvcc::ScanLimit`), and starts again on a blocking thread or the apply thread.
//!
//! The queues between threads are bounded at their sources: by the requests in flight, and by the kernel's windows of
//! unacknowledged and unapplied bytes. A panic on any thread stops the node, because a partly working node is more
//! harmful than a stopped one.

pub(crate) mod applied_events;
pub(crate) mod applier;
pub(crate) mod apply_dispatcher;
pub(crate) mod apply_thread;
pub(crate) mod compaction;
pub(crate) mod disk_thread;
mod download_space;
pub mod filling;
pub(crate) mod install_thread;
pub(crate) mod io_thread;
pub(crate) mod log;
pub(crate) mod log_care;
pub(crate) mod log_thread;
pub mod maintenance;
pub(crate) mod node_thread;
mod refound;
pub mod replica_files;
pub mod scrub;
mod sweep_lock;
pub(crate) mod throttle;
mod timer;
pub(crate) mod topology_follower;
pub(crate) mod usage;
