//! Which duties of a long-running command keep failing. `backup run` and `migrate` report those to their cluster.

use std::collections::BTreeMap;
use std::time::Instant;

use duty::Failures;

/// Something that a command does repeatedly, in the order of importance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Duty {
    StoreChanges,
    StoreSnapshot,
    ApplyRetention,
    ReadUsers,
    ReadLeases,
    ReadSettings,
    ReadRevision,
    FollowCluster,
    Report,
    CopyChanges,
    CopyLeases,
    CopyUsers,
    CopySettings,
}

impl Duty {
    /// The words that follow "cannot".
    pub(crate) const fn action(self) -> &'static str {
        match self {
            Self::StoreChanges => "store changes",
            Self::StoreSnapshot => "store a snapshot",
            Self::ApplyRetention => "apply the retention",
            Self::ReadUsers => "read the users",
            Self::ReadLeases => "read the leases",
            Self::ReadSettings => "read the limits and settings",
            Self::ReadRevision => "read the revision",
            Self::FollowCluster => "follow the cluster",
            Self::Report => "report the progress to the cluster",
            Self::CopyChanges => "copy the changes",
            Self::CopyLeases => "copy the leases",
            Self::CopyUsers => "copy the users and roles",
            Self::CopySettings => "copy the settings",
        }
    }

    /// The clause that describes a failure.
    pub(crate) fn failure(self, reason: &str) -> String {
        format!("cannot {}: {reason}", self.action())
    }

    /// These fail while the cluster is unavailable, so a report would arrive only once it is outdated. The cluster
    /// shows them as a growing lag.
    const fn shows_as_lag(self) -> bool {
        matches!(self, Self::ReadRevision | Self::FollowCluster | Self::Report)
    }
}

/// The duties whose last attempt has failed.
#[derive(Default)]
pub(crate) struct Duties {
    failures: BTreeMap<Duty, Failures>,
}

impl Duties {
    pub(crate) fn on_success(&mut self, duty: Duty) {
        self.failures.remove(&duty);
    }

    /// Records a failure that may be temporary.
    pub(crate) fn on_failure(&mut self, duty: Duty, reason: String, now: Instant) {
        self.failures.entry(duty).or_default().add(reason, now);
    }

    /// Records a failure that a retry does not fix.
    pub(crate) fn on_lasting_failure(&mut self, duty: Duty, reason: String) {
        self.failures.entry(duty).or_default().add_lasting(reason);
    }

    /// A clause for each duty that keeps failing.
    pub(crate) fn failing(&self) -> impl Iterator<Item = String> {
        let reported = self.failures.iter().filter(|(duty, _)| !duty.shows_as_lag());
        reported.filter_map(|(duty, failures)| Some(duty.failure(failures.reason()?)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_duty_is_failing_after_several_failures_over_some_time_and_until_it_succeeds() {
        let (mut duties, start) = (Duties::default(), Instant::now());
        let mut check = |duty, seconds| {
            duties.on_failure(duty, "full".to_owned(), start + Duration::from_secs(seconds));
            duties.failing().count()
        };
        assert_eq!([0, 1, 2, 5].map(|seconds| check(Duty::ReadUsers, seconds)), [0, 0, 0, 1]);
        assert_eq!([10, 20, 30].map(|seconds| check(Duty::StoreSnapshot, seconds)), [1, 1, 2]);
        duties.on_success(Duty::ReadUsers);
        assert_eq!(Vec::from_iter(duties.failing()), ["cannot store a snapshot: full"]);
    }
}
