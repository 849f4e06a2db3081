//! The operator's changes to the topology, and what an operator can ask about it.
//!
//! Any member may run these functions on the reports that it has gathered. A change returns the topology to propose,
//! and the compare-and-swap on its version ensures that the checks were made against the topology that it replaces.
//!
//! - `changes`: nodes that join, drain and leave, and the settings.
//! - `tokens`: the tokens that admit nodes.
//! - `forecast`: the moves that a topology implies, the health of a partition, and why the planner waits.
//! - `growth`: requests for more or fewer partitions, and `advice`: when to make one.
//! - `recovery`: a partition that has lost its majority.

mod advice;
mod changes;
mod cluster;
mod forecast;
mod growth;
mod recovery;
mod refusal;
mod tokens;

pub use crate::cut::BOUND_BYTES_MAX;
pub use crate::layout::{Obstacle, disk_bytes_needed, is_drained};
pub use advice::{Advice, Finding, Remedy, Workload};
pub use changes::{check_weight, check_zone, node_of};
pub use cluster::Cluster;
pub use forecast::{Forecast, Health, Move, Waiting, health};
pub use growth::CopyProgress;
pub use recovery::{INDEX_GAP, Loss};
pub use refusal::{
    GRACE_PERIOD_MAX, GRACE_PERIOD_MIN, NODES_MAX, Refusal, RefusalKind, TOKEN_TTL_MAX, TOKENS_MAX, WEIGHT_MAX,
    ZONE_BYTES_MAX,
};
pub use tokens::check_token;
