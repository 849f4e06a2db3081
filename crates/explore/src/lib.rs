//! An exhaustive model checker: every order of events around a few replicas, up to a bound. It checks the crate
//! `kernel`, as described here, the revisions that partitions share ([`clock`]), and transactions over partitions
//! ([`txn`]).
//!
//! Invariant: the checked code is that of production. Only disk and network are models, and their simplifications are
//! listed here.
//!
//! Where to look: `config` (parameters of a search), `sets` (the searches that are run), `host` (one replica with its
//! disk, and its transitions), `lab` (the cache of transitions), `world` (states and their successors), `past` and
//! `ledger` (the invariants), `search` (breadth first), `sight` (what a search must have met), `trace` (readable
//! output).
//!
//! # The model
//! Replicas with disks, and packets in flight. A packet arrives at any time, in any order, or never. Records become
//! durable batch by batch in the order written; a crash keeps any prefix of those that are not durable, cutting a batch
//! if need be, and the replica starts again at once (one that stays down is one to which nothing is delivered).
//!
//! # What is simplified, and why no violation can hide behind it
//! - *Time.* A replica asks its clock only whether something is due and whether someone was heard lately. The model
//!   gives every answer at every moment (`kernel::Lapse`), so it does all that a cluster could do under any clocks, and
//!   more. No lease rests on a clock. Left out: a disk that stalls, which makes a replica do what it does when it
//!   hears no quorum, or nothing.
//! - *Randomness.* Only the jitter of elections is random, and any replica may time out at any moment.
//! - *Numbers of batches* are counted from the oldest that is not durable: they are compared with each other only.
//! - *Addresses* of replicas outside the membership are not kept: packets always find their receiver.
//! - *Loss.* A lost packet is one that never arrives. When one more is sent than fits, any one of those in flight is
//!   lost, at no cost. So a search with `in_flight` K covers exactly those behaviours in which at no time more than K
//!   packets are under way that will still arrive.
//! - *Dead packets.* An answer in a ballot below the promise on its receiver's disk, which tells of no higher promise,
//!   changes nothing when it arrives; it is lost at once.
//! - *Pre-votes*, unless `pre_votes` is set: a campaign starts as if a quorum had been willing. Pre-votes change
//!   nothing at those that give them, so this allows more than the kernel does.
//! - *Applying* follows at once. A state machine that lags delays answers and allows nothing new; one that is durable
//!   ahead of the log is part of `compactions`.
//! - *Loads* from the log and the streaming of a snapshot take one step; a snapshot that is lost is not reported.
//! - *Equality* of states is that of 128 bits of fingerprint.

mod breadth;
pub mod revision_oracle;
mod config;
mod disk;
mod fingerprint;
mod groups;
mod host;
mod transitions;
mod promises;
mod history;
mod search;
pub mod sets;
mod shared;
mod coverage;
mod trace;
pub mod txn;
mod world;

pub use config::{Bounds, Config, Limits, Target};
pub use search::{Counterexample, End, Progress, Report, run, run_while};
pub use coverage::Sight;
