//! The replicated state machine: etcd's data model as a pure function from commands to rows.
//!
//! Invariant: the answer to a command, and everything readable at a revision, depend on nothing but the sequence of
//! commands applied so far. How that sequence was cut into batches, how far the local sweep has come and which member
//! answers must not be visible.
//!
//! ```text
//! Command ── log ──► Machine::begin(view) ─ command()* ─ finish(mark) ──► Batch ──► Engine::write
//!                                                              └──► Changes (watch)
//! RangeRequest ─────────────────────────► range(view)              view = Engine::view()
//! start revision ───────────────────────► events(view)     or Joined, over the stores of several groups
//! ```
//!
//! Several groups may share an engine: each has a [`GroupEngine`], which is an engine to everything here.
//!
//! | module | what it has |
//! |---|---|
//! | [`command`], [`outcome`], [`reject`], [`validate`] | what can be asked, and what comes back |
//! | [`machine`], `txn`, `writer`, `staged` | applies commands: one atomic batch of rows |
//! | `keys`, `rows`, [`state`], [`space`] | where each fact lies in the engine, and its bytes; the rows of each group |
//! | [`engine`] | what the state machine needs of a storage engine |
//! | [`range`], [`stream`], [`history`], `scan`, `versions`, `read_plan` | reads of now and of the past |
//! | [`compact`], `key_counts`, [`hash`] | removes old versions; numbers of keys; comparison of members |
//! | [`sample`], [`reserve`] | what takes the space, and what is kept free |
//! | [`lease`], [`alarm`], [`auth`], [`member`], [`level`], [`rules`] | what is replicated beside keys |
//! | [`joined`], [`cross_partition`] | several partitions: read as one store; transactions over them |
//! | [`saved`], [`split`], [`restore`], [`verify`] | several partitions as one snapshot, and back |
//!
//! The crate is in layer 1: no clock, file, thread or randomness.

pub mod alarm;
pub mod auth;
mod budget;
mod clock;
pub mod cluster_version;
pub mod command;
mod command_codec;
pub mod compact;
mod compare;
pub mod cross_partition;
pub mod engine;
pub mod hash;
pub mod history;
pub mod joined;
mod key_counts;
mod keys;
pub mod lease;
pub mod machine;
pub mod member;
pub mod outcome;
mod outcome_codec;
pub mod range;
mod read_plan;
pub mod reject;
pub mod reserve;
pub mod restore;
mod rows;
pub mod rules;
pub mod sample;
pub mod saved;
mod scan;
pub mod space;
pub mod span;
pub mod split;
mod staged;
pub mod state;
pub mod stream;
mod txn;
pub mod validate;
pub mod verify;
mod versions;
mod writer;

pub use self::txn::read_txn;
pub use alarm::{Alarm, AlarmKind, alarms};
pub use auth::{Auth, AuthChange, ByUser, Identity, Need, Permission, Right, Secret, User};
pub use clock::reserved_revisions;
pub use cluster_version::level;
pub use command::{
    AlarmChange, Command, Compact, Compare, CompareResult, CompareTarget, DeleteRange, LeaseCheckpoint, LeaseExpire,
    LeaseGrant, LeaseInstance, LeaseRevoke, LeaseStep, MemberChange, MemberStep, Op, Put, RangeRequest, SortOrder,
    SortTarget, Stamped, Txn,
};
pub use command_codec::{changes_users, reserves, stamp, weigh};
pub use compact::{Sweep, sweep};
pub use engine::{Batch, Engine, MemEngine, Scan, View};
pub use hash::{StateHash, hash};
pub use history::{EventBudget, EventPage, EventQuery, events, revision_before_last};
pub use joined::Joined;
pub use keys::{
    ATTACHMENT as ATTACHMENT_ROWS, BUCKET as BUCKET_ROWS, CURRENT as CURRENT_ROWS, EVENT as EVENT_ROWS,
    HISTORY as HISTORY_ROWS, LEASE as LEASE_ROWS,
};
pub use lease::{Lease, LeaseChange, attached, lease, lease_hash, leases};
pub use machine::{Apply, Machine, TxnRecords, TxnStep, txn_records};
pub use member::{MemberRecord, members};
pub use outcome::{
    Change, CompactResult, DeleteResult, Event, EventKind, KeyValue, LeaseGrantResult, OpOutcome, OpResult, Outcome,
    OutcomeResult, PutResult, RangeResult, TxnResult,
};
pub use range::{RangeResponse, ReadError, range, range_whole, range_within};
pub use reject::{Class, Reject};
pub use restore::{is_about, is_origin, restored, state_in, with_origin};
pub use rules::{AddedRule, AddedRules, RuleFate, RuleStep};
pub use sample::{Sampled, sample};
pub use saved::Saved;
pub use space::{GroupEngine, Space};
pub use span::{Span, end_of_prefix};
pub use split::Splitter;
pub use state::{State, mark, state};
pub use stream::{Chunk, ChunkEnd, RangeStream};
pub use validate::Limits;
pub use verify::Verifier;
