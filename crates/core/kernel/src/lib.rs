//! The replicated log, for several consensus protocols. A [`Replica`] is this node's copy of a group's log: a pure
//! function from inputs (message, tick, persisted, applied) to a [`Ready`], which lists what the host must do and in
//! what order.
//!
//! - `replica`: state, and dispatch of inputs. `output`: the end of a turn.
//! - `follower`: accepts entries. `candidate`: elections. `leader`: commits. `replicate`:
//!   what a leader sends. `progress`: flow control. `conditional_commit`: a follower commits before its leader.
//! - `policy`: the points at which the protocols differ, in one table.
//! - `log`, `snapshot`: the log in memory, and its compaction. `durable`: messages that wait for the disk.
//! - `membership`, `membership_change`, `quorum`: members, how they change, and quorums.
//! - `read`: linearizable reads. `quiescence`: an idle group stops its timers.
//! - `remains`: reads the log of a group's last surviving replica, to start a new cluster from it.
//! - `repair`: a replica whose state machine is damaged or lost, but not its log.
//! - `wire`: encoding. `check`: invariants.
//! - `timeless`: sets the timers of a replica as if a given time had passed, for the model checker. `image`: its log.
//!
//! Invariant: a replica sends no message before the records that it depends on are durable on this node.

pub mod config;
pub mod entries;
pub mod entry;
pub mod membership;
pub mod message;
pub mod ready;
pub mod wire;

mod cache;
mod candidate;
mod check;
mod conditional_commit;
mod contacts;
mod durable;
mod follower;
mod image;
mod input;
mod leader;
mod log;
mod lost_entries;
mod membership_change;
mod output;
mod peers;
mod planted;
mod policy;
mod progress;
mod quiescence;
mod quorum;
mod read;
mod remains;
mod repair;
mod replica;
mod replicate;
mod snapshot;
mod timeless;

#[cfg(test)]
mod executor_tests;

pub use config::{Config, Protocol, UnknownProtocol};
pub use entries::Entries;
pub use entry::{Entry, EntryKind, Mark, Position};
pub use image::LogImage;
pub use membership::{Member, Membership};
pub use message::{Body, Message, Suffix};
pub use ready::{Committed, LoadRequest, ReadDone, ReadId, Ready, Record, Recovered, Refusal, Role, Status};
pub use remains::Remains;
pub use repair::Replay;
pub use replica::Replica;
pub use timeless::Lapse;
pub use wire::{decode, encode};
