//! The startup progress of this member, for everything that reports it.

use placement::{Factor, Topology};

/// The startup progress of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Readiness {
    /// No leader is known: a majority of the members is not running yet.
    #[default]
    NoLeader,
    /// There is a leader. The member is catching up, and becomes a voter if it is new.
    CatchingUp,
    /// Requests succeed.
    Ready,
    /// The member has caught up and stays a learner until an operator promotes it. It serves the requests allowed on a
    /// learner.
    ReadyToLearn,
}

impl Readiness {
    /// Whether startup is complete.
    #[must_use]
    pub fn is_reached(self) -> bool {
        matches!(self, Self::Ready | Self::ReadyToLearn)
    }
}

/// Whether a member is ready only while its partitions have leaders. Under a numeric replication factor it is not, so
/// that the loss of one partition does not take its remaining holders out of service.
pub fn depends_on_partitions(topology: &Topology) -> bool {
    topology.factor.and_then(Factor::count).is_none()
}
