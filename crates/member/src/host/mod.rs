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

pub(crate) mod applied_events;
pub(crate) mod applier;
pub(crate) mod apply_thread;
pub(crate) mod compaction;
pub(crate) mod disk_thread;
pub mod filling;
pub(crate) mod install_thread;
pub(crate) mod io_thread;
pub(crate) mod log;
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
