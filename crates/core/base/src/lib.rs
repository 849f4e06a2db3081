//! The types that all other crates share: identifiers, positions, time, codecs, limits.
//!
//! Invariant: no IO, no clock, no OS randomness, and no dependency on another crate of the
//! project.
//!
//! `limits` has the sizes and counts that bound a node, its requests and its peers. `threshold` has the sizes at which
//! an algorithm changes its method, so that tests can cover both sides.
//!
//! `planted` lists the deliberate defects that tests must find. A new one needs an entry there, and one condition or
//! call in the production code. Any longer body goes into the `planted.rs` next to that code.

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
