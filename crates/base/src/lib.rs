//! The types that all other crates share: identifiers, positions, time, codecs, limits.
//!
//! Invariant: no IO, no clock, no OS randomness, and no dependency on another crate of the
//! project.

pub mod cluster_version;
pub mod codec;
pub mod consistency;
pub mod fault;
pub mod history_id;
pub mod ids;
pub mod limits;
pub mod planted;
pub mod prng;
pub mod synced;
pub mod threshold;
pub mod time;

pub use cluster_version::ClusterVersion;
pub use codec::{Code, DecodeError, Reader};
pub use consistency::{Ack, Consistency};
pub use fault::Fault;
pub use history_id::HistoryId;
pub use ids::{Ballot, ClusterId, GroupId, Index, LeaseId, Lsn, NodeId, ReplicaId, Revision};
pub use planted::Defect;
pub use prng::Prng;
pub use synced::Synced;
pub use threshold::Threshold;
pub use time::Instant;
