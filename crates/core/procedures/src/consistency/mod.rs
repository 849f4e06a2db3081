//! Consistency levels: how old the state may be that a read sees, and whether the local replicas or holders qualify.
//!
//! Every level reads one state that the store really had. They differ only in how recent it must be. A level is never
//! weakened: if the state is not known to meet it, the read passes a read barrier like a strong one, or fails.
//!
//! This module makes the decisions, and `procedures::read` carries them out.
//!
//! | file | contents |
//! |---|---|
//! | `level` | what each level requires, wherever the partitions are |
//! | `freshness` | what the member knows, and the plan for a read that follows from it |
//! | `confirmations` | the part of that knowledge that concerns holders |

mod confirmations;
mod freshness;
mod level;
#[cfg(test)]
mod open_transaction_tests;

pub(crate) use freshness::HolderPlan;
pub use freshness::{Freshness, Plan};
pub use level::{Recency, Refresh, Scope};
