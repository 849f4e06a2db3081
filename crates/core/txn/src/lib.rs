//! Transactions over several partitions: atomic, strictly serializable, at one revision.
//!
//! Invariant: everything needed to finish a transaction is in the logs of replicated groups, and any node may finish
//! it. So the loss of a node blocks no transaction for longer than an election.
//!
//! ```text
//!  client ─► Coordinator ──prepare──► Participant of each partition: one revision for all, then the log
//!                        ◄───votes─── apply: the state of each partition
//!                        ──accept───► decision records, where the commit protocol has them
//!  client ◄─ outcome     ──finish───► apply: writes at that revision
//! ```
//!
//! Conflicting transactions queue in the state machine, by revision. The logs of earlier releases also have
//! transactions that took locks. They are applied and finished, but never begun; see [`Isolation`].
//!
//! - `transaction`: identifiers, ages, participants, and the three commit protocols.
//! - `coordinator`: drives its own transaction to commit or abort, or recovers another coordinator's.
//! - `participant`: what the leader of a partition admits and appends.
//! - `apply` and `record`: what a group keeps, as a function of its log; `memory`: that state without an engine.
//! - `entry`, `codec`: log entries and messages, and their encoding.
//! - `footprint`, `locks`: sets of keys, and who holds them. `span_index`: finds the spans that overlap another.
//! - `summary`, `id_map`: finished transactions in little memory.
//!
//! A transaction's operations are opaque bytes to this crate: a [`Store`] interprets them. Revisions come from the
//! revision oracle, through the host. The crate is pure. Not handled here: deadlines, which
//! are the host's, and when a queued record votes and writes, which depends on its operations.

mod apply;
mod codec;
pub mod coordinator;
mod entry;
mod footprint;
mod id_map;
mod locks;
mod memory;
pub mod participant;
mod planted;
mod record;
mod span_index;
mod summary;
mod transaction;
mod visibility;

pub use apply::apply;
pub use coordinator::{BranchRule, Coordinator, Verdict};
pub use entry::{Entry, Isolation, Message, Prepare, Response, To};
pub use footprint::{Footprint, Span};
pub use id_map::IdMap;
pub use locks::Locks;
pub use memory::{Data, Memory};
pub use participant::{CONFLICTS_MAX, OPEN_MAX, Participant, Role, Work};
pub use record::{Attempt, Decision, Lookup, Outcome, Position, Progress, Record, Status, Store, Vote, VoteKind};
pub use span_index::SpanIndex;
pub use summary::Summary;
pub use transaction::{Age, CommitProtocol, NotATxn, PARTICIPANTS_MAX, Txn, TxnId, UnknownProtocol};
pub use visibility::{OpenWrites, complete_to, is_readable};
