//! The decisions of a backup process: whether its cluster may continue the archive, with which policy, and what it may
//! delete. They do no IO, so that the property test runs the same code as `sinew backup run`.
//!
//! Invariant: a flag takes effect once. After the archive has stored its result, the process follows the archive, so
//! processes with different flags do not undo each other's changes.

use std::time::Duration;

use base::planted::planted;
use base::{Defect, HistoryId};

use crate::catalog::SnapshotName;
use crate::clocks::{Clocks, is_future};
use crate::retention::{Hold, Policy, RETENTION_MS_DEFAULT};
use crate::segment::{Gap, Segment};
use crate::survey::End;

/// The number of former histories that an archive remembers.
const FORMER_HISTORIES_MAX: usize = 64;

/// Which cluster the operator allows to take over the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Adopt {
    /// None.
    No,
    /// Whichever the process reaches.
    Any,
    /// The one with this history, unless the archive has belonged to it before.
    History(HistoryId),
}

/// Whether the cluster had the [witness](Segment::witness) of the archive's last revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Witness {
    /// It had.
    Matches,
    /// It had not.
    Differs,
    /// The cluster has compacted that revision.
    Compacted,
    /// There is nothing to compare.
    Absent,
}

/// What was read from the cluster, after the [`End`] of the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Observation {
    /// The ID that etcd's API reports.
    pub cluster_id: u64,
    /// Absent if the cluster reports none, which the policy records as 0.
    pub history_id: Option<HistoryId>,
    /// The current revision.
    pub revision: i64,
    /// The result of the comparison.
    pub witness: Witness,
    /// The time.
    pub clocks: Clocks,
}

/// Why an archive is the backup of another cluster. The archive's value comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Difference {
    /// All segments are lost or damaged.
    #[error("it has no readable segment that names its cluster")]
    Unreadable,
    /// The cluster IDs differ.
    #[error("it is of cluster {0:x}, and this is cluster {1:x}")]
    Cluster(u64, u64),
    /// The cluster lacks revisions.
    #[error("it reaches revision {0}, and this cluster only {1}")]
    Revision(i64, i64),
    /// The witness differs.
    #[error("a key of this cluster differs from it at revision {0}")]
    Key(i64),
    /// The history IDs differ.
    #[error("it has the history ID {0}, and this cluster was created, restored or recovered separately")]
    History(HistoryId),
}

/// How a cluster continues an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admission {
    /// Why a new chain must begin.
    pub gap: Option<Gap>,
    /// The policy of the next segment.
    pub policy: Policy,
    /// Whether the requested retention was ignored; see [`Policy::rejects`].
    pub is_retention_rejected: bool,
}

/// The flags of a process that have not taken effect yet.
#[derive(Debug, Clone)]
pub struct Writer {
    adopt: Adopt,
    retention: Option<Duration>,
    snapshot_every: Duration,
    /// The last policy that the archive had. Segments of release 0.4 have none.
    stored: Option<Policy>,
    /// A future date ends a chain only once, in case another process keeps recording such dates.
    may_reset_time: bool,
}

impl Writer {
    /// A process that has just started.
    #[must_use]
    pub const fn new(adopt: Adopt, retention: Option<Duration>, snapshot_every: Duration) -> Self {
        Self { adopt, retention, snapshot_every, stored: None, may_reset_time: true }
    }

    /// Decides how the cluster continues the archive.
    ///
    /// # Errors
    /// It is another cluster, and may not adopt the archive.
    pub fn admit(&self, end: &End, cluster: &Observation) -> Result<Admission, Difference> {
        let now_ms = cluster.clocks.recorded(end.unix_ms());
        let stored = end.policy().or(self.stored.as_ref()).cloned();
        let mut policy = stored.unwrap_or_else(|| Policy::initial(&end.catalog, now_ms));
        let is_retention_rejected = self.apply_retention(&mut policy, end);

        let history_id = cluster.history_id.map_or(0, HistoryId::get);
        let is_named = cluster.history_id.is_some_and(|id| self.adopt == Adopt::History(id));
        let is_new = policy.history_id != history_id && !policy.former_history_ids.contains(&history_id);
        let gap = match self.continuation(end, &policy, cluster) {
            Ok(gap) => gap,
            Err(_) if self.adopt == Adopt::Any || is_named && is_new => Some(Gap::Adopted),
            Err(difference) => return Err(difference),
        };
        let is_proven = gap == Some(Gap::Start) || policy.history_id != 0 || cluster.witness == Witness::Matches;
        policy.is_unconfirmed |= !is_proven && !planted(Defect::CompactionAsContinuity);
        if gap == Some(Gap::Adopted) || policy.is_unconfirmed && (self.adopt == Adopt::Any || is_named) {
            (policy.is_unconfirmed, policy.adopted_unix_ms) = (false, Some(now_ms));
        }
        let former = &mut policy.former_history_ids;
        former.push(std::mem::replace(&mut policy.history_id, history_id));
        former.retain(|id| ![0, history_id].contains(id));
        former.drain(..former.len().saturating_sub(FORMER_HISTORIES_MAX));
        Ok(Admission { gap, policy, is_retention_rejected })
    }

    /// Records that the archive has stored the result of [`Self::admit`].
    pub fn on_stored(&mut self, admission: &Admission) {
        (self.adopt, self.retention, self.stored) = (Adopt::No, None, Some(admission.policy.clone()));
        self.may_reset_time &= admission.gap != Some(Gap::FutureDate);
    }

    /// Whether a chain whose last time is `end_ms` must end, because times never decrease within a chain.
    #[must_use]
    pub fn must_reset_time(&self, end_ms: u64, clocks: Clocks) -> bool {
        self.may_reset_time && clocks.agreed().is_some_and(|now_ms| is_future(end_ms, now_ms))
    }

    /// The snapshot before which everything may be deleted. Nothing needs to be stored first, so a shorter retention
    /// frees a full archive. A process with the wrong cluster, or whose clock disagrees with it, deletes nothing.
    ///
    /// # Errors
    /// The retention is suspended.
    pub fn oldest_needed(&self, end: &End, cluster: &Observation) -> Result<Option<SnapshotName>, Hold> {
        let (Ok(Admission { policy, .. }), Some(now_ms)) = (self.admit(end, cluster), cluster.clocks.agreed()) else {
            return Ok(None);
        };
        policy.hold(now_ms).map_or_else(|| Ok(policy.oldest_needed(&end.catalog, self.snapshot_every, now_ms)), Err)
    }

    /// Returns whether the retention was rejected.
    fn apply_retention(&self, policy: &mut Policy, end: &End) -> bool {
        match self.retention {
            Some(retention) if policy.rejects(retention, self.snapshot_every, &end.catalog) => return true,
            Some(retention) => policy.set_retention(retention),
            None if planted(Defect::ForgottenRetention) => policy.retention_ms = RETENTION_MS_DEFAULT,
            None => {}
        }
        false
    }

    /// The revision and the witness matter even with the right history ID, which a copied data directory has too.
    fn continuation(&self, end: &End, policy: &Policy, cluster: &Observation) -> Result<Option<Gap>, Difference> {
        let Some(&Segment { sequence, cluster_id, after, .. }) = end.next.as_ref() else {
            return if end.sequence == 1 { Ok(Some(Gap::Start)) } else { Err(Difference::Unreadable) };
        };
        let other_history = HistoryId::new(policy.history_id).filter(|id| Some(*id) != cluster.history_id);
        if cluster_id != cluster.cluster_id {
            Err(Difference::Cluster(cluster_id, cluster.cluster_id))
        } else if cluster.revision < after {
            Err(Difference::Revision(after, cluster.revision))
        } else if cluster.witness == Witness::Differs {
            Err(Difference::Key(after))
        } else if let Some(history_id) = other_history {
            Err(Difference::History(history_id))
        } else if cluster.witness == Witness::Compacted {
            Ok(Some(Gap::Compacted))
        } else if sequence < end.sequence {
            Ok(Some(Gap::Damaged))
        } else {
            Ok(self.must_reset_time(end.unix_ms(), cluster.clocks).then_some(Gap::FutureDate))
        }
    }
}
