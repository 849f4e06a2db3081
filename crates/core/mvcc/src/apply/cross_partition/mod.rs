//! Transactions whose keys are stored in several partitions: splitting, evaluation and the response.
//!
//! Invariant: the combined writes of all partitions, and the client's response, are those of a single store with all
//! the keys. The queue of the state machine provides isolation.
//!
//! ```text
//! Txn ──split──► Part of each group ──evaluate, at its revision──► Evaluation of each group
//!                                                                       │
//!        each group writes ◄── the lists that run ◄── choose_branches ──┤
//!      the client receives ◄── the whole, replayed ◄── build_response ──┘
//! ```
//!
//! - `part`: the compares and operations of one partition, and their positions in the transaction.
//! - `evaluation`: what a partition finds for its part, before anything is written. It includes its `refusals`.
//! - `reads`: the pairs and counts that the response needs.
//! - `early_vote`: the evaluation of a queued part, whatever its `earlier_writes` turn out to be.
//! - `response`: replays the whole transaction on those reads.
//! - `decision`: the branch of a transaction, from its votes.
//! - `codec`: the encoding of parts and evaluations.
//! - `salvage`: a view of single replicas of the partitions that contains no partial transaction.

mod codec;
mod decision;
mod earlier_writes;
mod early_vote;
pub(super) mod evaluation;
pub(super) mod part;
mod reads;
mod refusals;
mod response;
mod salvage;

pub use decision::decide;
pub(crate) use earlier_writes::{EarlierWrites, RecordWrites, Records, Triggers};
pub(crate) use early_vote::{EarlyVote, Wait, early_vote};
pub use evaluation::{Chosen, Evaluation, choose_branches};
pub use part::{GroupsOf, Part, fails_early, footprint, locked, split};
pub(crate) use reads::{Reads, needed_reads};
pub use response::{MissingReads, build_response};
pub use salvage::{salvage, salvage_from};

pub use crate::model::response_budget::{FOUND_BYTES_MAX, PAST_PAIRS_MAX};
