//! The plain data that enters and leaves a node. Of the crate, it imports only `config` and `moves`.
//!
//! - `event`: all inputs, including client requests.
//! - `effect`: all outputs, including responses.
//! - `wire`: the messages between nodes, and their encoding.
//! - `oracle_message`: the messages of the revision oracle.
//! - `holder_message`: the messages about partitions of which one side has no replica.
//! - `transaction`: cross-partition transactions, as clients submit them and as operators see them.

mod call_grants;
mod effect;
mod event;
mod grants;
mod holder_message;
mod oracle_message;
mod transaction;
mod voters;
mod wire;

pub use call_grants::CallGrants;
pub(crate) use effect::ReplyTo;
pub use effect::{CommittedCommand, Effect, LeaseTimes, Response, Uncertainty};
pub use event::{Condition, Event, KeyStatus, LeaseRequestKind, Reconfiguration, Request, SnapshotId, Ticket, Usage};
pub(crate) use grants::UNNAMED;
pub use grants::{Grants, KnownGrants};
pub use holder_message::Message as HolderMessage;
pub(crate) use oracle_message::NAMES_MAX;
pub use oracle_message::{Allocation, Confirmer, End, Message as OracleMessage, Name, NewGrants, Order};
pub use transaction::{
    Transact, TxnAtLeader, TxnCourse, TxnPart, TxnPartView, TxnProgress, TxnQuery, TxnSteps, TxnView, TxnWait,
};
pub use voters::Voters;
pub(crate) use wire::NO_REPLY;
pub use wire::{BatchMessage, ForwardResult, Idle, LeaseReply, PeerMessage};
