//! Consistency levels: how old the state may be that a read sees, and whether the local state qualifies.
//!
//! Every level reads one state that the store really had. They differ only in how recent it must be. A level is never
//! weakened: if the local state is not known to meet it, the read passes a read barrier like a strong one, or fails.

mod confirmations;
mod freshness;
#[cfg(test)]
mod open_transaction_tests;

use base::{Consistency, Revision};

pub use confirmations::Confirmations;
pub use freshness::{Freshness, Plan};

/// How recent the state of a read must be.
#[derive(Debug, Clone, Copy)]
pub struct Recency {
    /// If present, it takes precedence over `serializable`.
    pub level: Option<Consistency>,
    /// etcd's flag of the request.
    pub serializable: bool,
    /// The highest revision that the request names, or 0.
    pub revision: Revision,
}

impl Recency {
    /// A serializable read of the latest state.
    pub const SERIALIZABLE: Self = Self { level: None, serializable: true, revision: Revision(0) };

    /// A read of the latest state at a level.
    #[must_use]
    pub const fn at(level: Consistency) -> Self {
        Self { level: Some(level), serializable: false, revision: Revision(0) }
    }
}
