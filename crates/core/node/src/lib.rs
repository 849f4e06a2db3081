//! A complete node without IO: a function from [`Event`]s to [`Effect`]s.
//!
//! [`Node::handle`] takes one event. [`Node::finish_turn`] returns the effects of all events since the last turn, so
//! that one write and one fsync serve all groups. The host owns the clock, the sockets, the disk and the threads. There
//! are two hosts: the server and the simulator.
//!
//! Each module imports only from those below it in this table.
//!
//! | module | contents |
//! |---|---|
//! | `node` | dispatches events to the parts below, and fixes the order of a turn |
//! | `replicas` | creates and deletes the replicas of this node as the topology requires |
//! | `elastic` | runs the planner on the leader of group 0, reports to it, and carries out its orders |
//! | `requests` | client requests: writes, reads, leases, membership changes, and forwarding to the leader |
//! | `partitioned` | what only several partitions need: revisions, transactions, lease copies, quiescence, colocation |
//! | `leaders` | finds broken links, and moves the leaders away from them |
//! | `snapshot`, `cluster_version` | snapshot transfers to replicas that lag; raising the cluster version |
//! | `lease` | the lease timers on the leader of group 0 |
//! | [`revision_oracle`] | the protocol that gives all partitions one sequence of revisions |
//! | `turn` | what every handler receives: the time, the groups, the connections and the effects |
//! | `peer_liveness` | which other nodes are connected and alive |
//! | `forward` | the table of requests that were forwarded to a leader |
//! | `group` | one replica and the requests that wait for it; the set of all groups and their shared limits |
//! | [`protocol`], `config` | plain data: events, effects and peer messages; the configuration |
//! | [`moves`] | the steps of a move outside the planner, which the model checker shares |
//!
//! Requests that take several steps are in the crate `procedures`.
//!
//! `budget` sets the rate of background work, and `failover` starts elections when a peer's process has stopped. The
//! hosts call `measure` to sample data and load for the planner, `refound` to recover a lost partition, and `set_aside`
//! before they delete damaged data.
//!
//! Invariant: a node never blocks, and each request gets exactly one response: applied, not applied or unknown. No
//! effect but `Persist` is the only copy of something that must not be lost.
//!
//! A new capability is a variant of `Event`, `Request` or `Effect` in `protocol`, which `node` dispatches. The server
//! makes its typed calls in `member::request::node_client`.

pub mod budget;
mod cluster_version;
mod config;
mod elastic;
mod failover;
mod forward;
mod group;
mod leaders;
mod lease;
pub mod measure;
pub mod moves;
mod node;
mod partitioned;
mod peer_liveness;
pub mod protocol;
pub mod refound;
mod replicas;
mod requests;
pub mod revision_oracle;
mod set_aside;
mod snapshot;
mod turn;

pub use config::{GroupStart, LeaderPolicy, NodeConfig, PartitionConfig};
pub use lease::lease_ttl_min_s;
pub use node::Node;
pub use partitioned::TxnCounts;
pub use protocol::{
    CommittedCommand, Condition, Effect, Event, ForwardResult, KeyStatus, LeaseReply, LeaseRequestKind, LeaseTimes,
    PeerMessage, Reconfiguration, Request, Response, SnapshotId, Ticket, Transact, TxnAtLeader, TxnCourse, TxnPart,
    TxnPartView, TxnProgress, TxnQuery, TxnSteps, TxnView, TxnWait, Uncertainty, Usage,
};
pub use set_aside::{AppliedIndexes, applied_index, last_copies};
pub use snapshot::SnapshotCounts;
pub use snapshot::repair::replay_onto;
