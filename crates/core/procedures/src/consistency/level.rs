//! What each consistency level requires of the state that a read sees. The plans for local replicas and for holders
//! both follow from it.

use std::time::Duration;

use base::planted::{Defect, planted};
use base::{Consistency, GroupId, Revision};
use mvcc::Reject;
use placement::Reach;
use txn::Span;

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

    /// Whether the read prefers the latest state, but accepts any if no leader responds.
    pub(crate) const fn is_serializable(self) -> bool {
        self.serializable && self.level.is_none()
    }

    /// The level that the read must meet in any case, and the revision that the state must have reached.
    pub(crate) const fn minimum(self) -> (Consistency, Revision) {
        match self.level {
            Some(level) => (level, self.revision),
            None if self.serializable => (Consistency::Eventual, Revision(0)),
            None => (Consistency::Strong, self.revision),
        }
    }

    /// Fails if the revision that a read got from the oracle is behind the client's session.
    pub(crate) fn check_session(self, revision: Revision) -> Result<(), Reject> {
        let is_behind = matches!(self.level, Some(Consistency::Session(least)) if revision < least);
        if is_behind { Err(Reject::FutureRevision) } else { Ok(()) }
    }
}

/// What a view of the local replicas must show.
#[derive(Clone, Debug)]
pub struct Scope {
    pub(crate) reach: Reach,
    /// If present, the view may lack the writes of open transactions to other keys.
    pub(crate) keys: Option<Vec<Span>>,
}

impl Scope {
    pub(crate) const ALL: Self = Self { reach: Reach::All, keys: None };
}

/// A read barrier to pass in the background, so that later reads with bounded staleness need not wait for one.
#[derive(Clone, Debug)]
pub enum Refresh {
    /// In the local replicas.
    Local(Scope),
    /// At a holder of each of these partitions.
    Holders(Vec<GroupId>),
}

/// The lowest revision that meets a level, or `None` if the read needs a read barrier to learn one.
///
/// `acknowledged` is the last revision that clients of this member have received. `confirmed_within` returns a revision
/// that includes every write that was acknowledged that long ago, if it knows one.
pub(super) fn least_revision(
    level: Consistency,
    acknowledged: Revision,
    confirmed_within: impl FnOnce(Duration) -> Option<Revision>,
) -> Option<Revision> {
    match level {
        Consistency::Strong => None,
        Consistency::Bounded(age_max) => confirmed_within(age_max),
        Consistency::Session(least) if !planted(Defect::SessionIgnored) => Some(least),
        Consistency::Session(_) | Consistency::Snapshot => Some(Revision(0)),
        Consistency::Eventual => Some(acknowledged),
    }
}

/// How often reads at a level start a [`Refresh`], if they do.
pub(super) fn refresh_interval(level: Consistency) -> Option<Duration> {
    if let Consistency::Bounded(age_max) = level { Some(age_max / 2) } else { None }
}
