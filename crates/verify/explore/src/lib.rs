//! An exhaustive model checker: it explores every order of events around a few replicas, up to a bound. It checks the
//! crate `kernel`, as described here, the revision oracle that partitions share ([`revision_oracle`]),
//! cross-partition transactions ([`txn`]), the moves of a partition between nodes ([`moves`]), and its split
//! ([`split`]).
//!
//! Invariant: the checked code is the production code. Only the disk and the network are models, and their
//! simplifications are listed here.
//!
//! Modules: `config` (parameters of a search), `sets` (the searches that are run), `host` (one replica with its disk,
//! and its transitions), `transitions` (their cache), `world` (states and their successors), `history` and `promises`
//! (the invariants), `search` (breadth-first search), `coverage` (situations that a search must reach), `trace`
//! (readable output).
//!
//! # The model
//! The model consists of replicas with disks, and packets in flight. A packet arrives at any time, in any order, or
//! never. Records become durable batch by batch in write order. A crash keeps any prefix of the records that are not
//! yet durable, possibly tearing a batch, and the replica restarts immediately; a replica that stays down is equivalent
//! to one that receives nothing.
//!
//! # Simplifications, and why they cannot hide a violation
//! - *Time.* A replica uses its clock only to decide whether a timeout is due and whether a peer was recently active.
//!   The model tries every outcome at every moment (`kernel::Lapse`), so it covers all behaviours under any clocks, and
//!   more. No lease depends on a clock. A stalled disk is not modelled: it makes a replica act as if it had lost its
//!   quorum, or not at all.
//! - *Randomness.* Only the jitter of elections is random, and any replica may time out at any moment.
//! - *Batch numbers* are relative to the oldest batch that is not durable, since they are only compared with each
//!   other.
//! - *Addresses* of replicas outside the membership are not kept: packets always find their receiver.
//! - *Loss.* A lost packet is one that never arrives. When the network is full, sending drops any one packet in flight,
//!   without limit. A search with `in_flight` K therefore covers exactly the behaviours in which at most K packets that
//!   will still arrive are in flight at any time.
//! - *Dead packets.* A response in a ballot below its receiver's durable promise that reports no higher promise has no
//!   effect, so it is dropped immediately.
//! - *Pre-votes*, unless `pre_votes` is set: a campaign starts as if a quorum had granted them. Granting a pre-vote
//!   changes no state, so this allows more behaviours than the kernel does.
//! - *Applying* is immediate. A lagging state machine only delays responses; one that is durable ahead of the log is
//!   covered by `compactions`.
//! - *Loads* from the log and the streaming of a snapshot take one step; a snapshot that is lost is not reported.
//! - *Equality* of states is equality of their 128-bit fingerprints.

mod breadth;
mod config;
mod coverage;
mod disk;
mod groups;
mod hashing;
mod history;
mod host;
pub mod lease_copies;
pub mod moves;
mod promises;
pub mod revision_oracle;
mod search;
pub mod sets;
mod shared;
pub mod split;
mod trace;
mod transitions;
pub mod txn;
mod world;

pub use config::{Bounds, Config, Limits, Target};
pub use coverage::Situation;
pub use search::{Counterexample, End, Progress, Report, run, run_while};
