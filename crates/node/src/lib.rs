//! A whole node without IO: a function from [`Event`]s to [`Effect`]s.
//!
//! [`Node::handle`] takes one event. [`Node::finish_turn`] returns the effects of everything handled since the last
//! turn, so that one write and one fsync serve all groups of the turn. The host owns the clock, the sockets, the disk
//! and the threads. There are two hosts: the server and the simulator.
//!
//! | module | what it does |
//! |---|---|
//! | `event`, `effect`, `wire` | all inputs, all outputs, and the messages between nodes |
//! | `node`, `group` | the turn: from events to groups, and from what they want to effects |
//! | `writes`, `proposals`, `forward` | the way of a write into the log, here or at the leader |
//! | `reads`, `pace` | linearizable reads; when the next batch of writes or reads may start |
//! | `lease` | the timers of leases, and leases with keys in several partitions |
//! | [`revision_oracle`], `transactions` | with several partitions: the revisions that they share; transactions over them |
//! | `awake`, `quiescence` | hundreds of groups: which ones a turn looks at; idle ones stop their heartbeats |
//! | `budget` | the memory and the retained log that all groups share |
//! | `following` | partitions copy the membership of group 0, and move their leadership to its leader |
//! | `reconfigure`, `level` | changes of members; the level that all of them understand |
//! | `snapshot`, `log_retention` | replicas that are far behind |
//!
//! Four parts stand beside [`Node`], because they need only what was applied and not how it was agreed:
//! [`recipe`], the queue behind locks and elections, [`routing`], which finds
//! the partitions of a request, [`consistency`], which decides whether a read may use the local state, and [`backup`],
//! which carries partitions and revisions over to a restored cluster.

pub mod backup;
mod cluster_version;
pub mod consistency;
mod group;
mod lease;
mod node;
mod partitioned;
pub mod protocol;
pub mod recipe;
mod requests;
pub mod revision_oracle;
pub mod routing;
mod snapshot;

pub use group::membership::Reconfiguration;
pub use lease::{LeaseTimes, lease_ttl_min_s};
pub use node::{GroupStart, Node, NodeConfig};
pub use partitioned::transactions::{
    Transact, TxnAtLeader, TxnCounts, TxnCourse, TxnPart, TxnPartView, TxnProgress, TxnQuery, TxnSteps, TxnView,
};
pub use protocol::effect::{CommittedCommand, Effect, Response, Uncertainty};
pub use protocol::event::{Event, LeaseAsk, Request, SnapshotId, Ticket};
pub use protocol::wire::{ForwardAnswer, LeaseReply, PeerMessage};
