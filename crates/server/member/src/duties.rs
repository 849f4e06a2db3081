//! Which background duties of a member keep failing. Each of those is a finding of `sinew status`, and sets the metric
//! `sinew_duty_failing` (decision 0059).
//!
//! Invariant: only a success clears a failure. A task must therefore also report one when it has nothing to do, as
//! after its member has lost the leadership. Every user sees the reasons, so they must contain no keys or values.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Instant;

use duty::Failures;
use parking_lot::Mutex;
use tracing::{debug, info, warn};

const REASON_CHARACTERS_MAX: usize = 512;

/// Defines [`Duty`] from the label and the action of each, so that none can be missing from the metric.
macro_rules! duties {
    ($($name:ident: $label:literal, $action:literal;)*) => {
        /// Something that a member does in the background, in the order of importance.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Duty {
            $(#[doc = concat!("To ", $action, ".")] $name,)*
        }

        impl Duty {
            pub(crate) const ALL: &[Self] = &[$(Self::$name),*];

            /// Its name in the metric and in the log, which must not change.
            pub(crate) const fn label(self) -> &'static str {
                match self { $(Self::$name => $label,)* }
            }

            /// The words that follow "cannot".
            const fn action(self) -> &'static str {
                match self { $(Self::$name => $action,)* }
            }
        }
    };
}

duties! {
    ResolveNames: "name_lookups", "rely on name lookups";
    CompactHistory: "compaction", "compact the history";
    ChangeAlarm: "space_alarm", "raise or clear the alarm NOSPACE";
    TransferLeadership: "handover", "give up its leadership";
    ChangeReplicas: "replicas", "add or delete a replica";
    Scrub: "scrub", "scrub its data";
    CompareMembers: "corruption_check", "compare the members' data";
    MaintainJobs: "job_housekeeping", "maintain the jobs";
    RunSchedules: "schedules", "run a schedule";
    ReloadClientCertificates: "client_certificates", "reload its certificates for clients";
    ReloadPeerCertificates: "peer_certificates", "reload its certificates for members";
    ReloadTokenKeys: "jwt_keys", "reload its JWT keys";
    MeasureQuotas: "quota_scan", "measure the usage of a quota";
    ReportQuotas: "quota_report", "report the usage of quotas to the leader";
    CommitHistoryId: "history_id", "commit the history ID";
    SetLeaseEndLimit: "lease_end_limit", "set the limit for the end of a lease";
    RecordClusterEvents: "cluster_events", "record the cluster's events";
    RecordOwnEvents: "own_events", "record its own events";
    RecordStart: "starts", "update the file by which old copies of its data are detected";
    SaveTimers: "timers", "save the timers of its periodic work";
    DeleteDamagedEngine: "damaged_engine", "delete the data that a repair has replaced";
}

/// The duties whose last attempt has failed.
#[derive(Debug, Default)]
pub struct Duties(Mutex<BTreeMap<Duty, Failures>>);

impl Duties {
    /// Records the result of an attempt.
    pub fn record<T, E: Display>(&self, duty: Duty, result: &Result<T, E>) {
        match result {
            Ok(_) => self.on_success(duty),
            Err(reason) => self.on_failure(duty, reason),
        }
    }

    /// Records that a duty has succeeded, or that there is nothing to do.
    pub fn on_success(&self, duty: Duty) {
        let failures = self.0.lock().remove(&duty);
        if failures.is_some_and(|failures| failures.reason().is_some()) {
            info!(duty = duty.label(), "a background duty no longer fails");
        }
    }

    /// Records a failure that may be temporary.
    pub fn on_failure(&self, duty: Duty, reason: &dyn Display) {
        self.add(duty, reason, |failures, reason| failures.add(reason, Instant::now()));
    }

    /// Records a failure that no retry is expected to fix soon.
    pub fn on_lasting_failure(&self, duty: Duty, reason: &dyn Display) {
        self.add(duty, reason, Failures::add_lasting);
    }

    /// Whether a duty keeps failing.
    pub(crate) fn is_failing(&self, duty: Duty) -> bool {
        self.0.lock().get(&duty).and_then(Failures::reason).is_some()
    }

    /// A clause for each duty that keeps failing.
    pub(crate) fn failing(&self) -> Vec<String> {
        let all = self.0.lock();
        all.iter().filter_map(|(duty, it)| Some(format!("cannot {}: {}", duty.action(), it.reason()?))).collect()
    }

    fn add(&self, duty: Duty, reason: &dyn Display, add: fn(&mut Failures, String)) {
        let abridged = reason.to_string().chars().take(REASON_CHARACTERS_MAX).collect();
        let was_failing = self.is_failing(duty);
        add(self.0.lock().entry(duty).or_default(), abridged);
        if !was_failing && self.is_failing(duty) {
            warn!(duty = duty.label(), %reason, "cannot {}", duty.action());
        } else {
            debug!(duty = duty.label(), %reason, "cannot {}", duty.action());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_failure_is_reported_only_if_it_lasts_and_until_that_duty_succeeds() {
        let duties = Duties::default();
        duties.on_failure(Duty::CompactHistory, &"timeout");
        duties.on_lasting_failure(Duty::Scrub, &"é".repeat(1000));
        duties.on_success(Duty::SaveTimers);
        assert_eq!(duties.failing(), [format!("cannot scrub its data: {}", "é".repeat(REASON_CHARACTERS_MAX))]);
        duties.on_success(Duty::Scrub);
        assert!(duties.failing().is_empty());
    }
}
