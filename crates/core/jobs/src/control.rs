//! Operator actions on a whole job, and the states in which each is allowed.

use mvcc::Txn;

use crate::job;
use crate::record::{JobRecord, JobState};

/// An operator action on a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Control {
    /// Stop assigning tasks until resumed.
    Pause,
    /// Resume a paused job.
    Resume,
    /// End it before its tasks are done.
    Cancel {
        /// The reason, stored with the job.
        reason: String,
        /// Let running tasks finish instead of stopping them.
        lets_finish: bool,
    },
    /// Make failed tasks ready again.
    Retry {
        /// Retry cancelled tasks as well.
        cancelled: bool,
    },
    /// Delete it with its results.
    Remove,
}

impl Control {
    /// The transaction that performs the action, or starts it for a [`crate::reaper`] to complete.
    ///
    /// # Errors
    /// The job's state does not allow the action.
    pub fn step(&self, record: &JobRecord, now_ms: u64) -> Result<Txn, String> {
        use JobState::{Cancelling, Ended, Loading, Open, Paused, Removing, Retrying, Waiting};
        let state = record.job.state;
        let is_queue = record.job.is_queue();
        let kind = if is_queue { "queue" } else { "job" };
        let refuse = |done: &str| Err(format!("the {kind} {:?} is {state}, so it cannot be {done}", record.name));
        match (self, state) {
            (Self::Cancel { .. }, _) if is_queue => {
                Err(format!("{:?} is a queue: cancel single tasks, or pause and remove it", record.name))
            }
            (Self::Remove, Paused | Removing) if is_queue => Ok(job::remove(record, now_ms)),
            (Self::Remove, _) if is_queue => refuse("removed: pause it first"),
            (Self::Pause, Open | Paused) => Ok(job::pause(record, now_ms)),
            (Self::Pause, _) => refuse("paused"),
            (Self::Resume, Open | Paused) => Ok(job::open(record, now_ms)),
            (Self::Resume, _) => refuse("resumed"),
            (Self::Cancel { reason, lets_finish }, Waiting | Open | Paused | Cancelling | Retrying) => {
                Ok(job::cancel(record, reason, *lets_finish, now_ms))
            }
            (Self::Cancel { .. }, Loading) => refuse("cancelled: remove it instead"),
            (Self::Cancel { .. }, _) => refuse("cancelled"),
            (Self::Retry { cancelled }, Ended)
                if record.job.report.is_some_and(|all| all.failed == 0 && (!cancelled || all.cancelled == 0)) =>
            {
                let advice = if *cancelled { "or was cancelled" } else { "(cancelled ones need --cancelled)" };
                Err(format!("there is nothing to retry: no task of the job {:?} has failed {advice}", record.name))
            }
            (Self::Retry { cancelled }, Open | Paused | Ended | Retrying) => Ok(job::retry(record, *cancelled, now_ms)),
            (Self::Retry { .. }, _) => refuse("retried"),
            (Self::Remove, Loading | Ended | Removing) => Ok(job::remove(record, now_ms)),
            (Self::Remove, _) => refuse("removed: cancel it first"),
        }
    }
}

#[cfg(test)]
mod tests {
    use base::Revision;

    use super::*;
    use crate::lanes::spread;
    use crate::record::{Job, Rules};

    #[test]
    fn an_invalid_state_transition_is_refused_and_names_the_state() {
        let record = |state| {
            let job = Job { state, ..Job::new(spread("a", 1, 1), Rules::default(), 0) };
            JobRecord { name: "a".to_owned(), job, changed: Revision(1), created: Revision(1) }
        };
        let cancel = Control::Cancel { reason: "a test".to_owned(), lets_finish: false };
        for (control, state, is_fine) in [
            (&Control::Pause, JobState::Open, true),
            (&Control::Pause, JobState::Ended, false),
            (&Control::Resume, JobState::Cancelling, false),
            (&cancel, JobState::Waiting, true),
            (&cancel, JobState::Ended, false),
            (&Control::Retry { cancelled: false }, JobState::Ended, true),
            (&Control::Retry { cancelled: false }, JobState::Loading, false),
            (&Control::Remove, JobState::Ended, true),
            (&Control::Remove, JobState::Open, false),
        ] {
            let step = control.step(&record(state), 5);
            assert_eq!(step.is_ok(), is_fine, "{control:?} {state}");
            assert!(step.is_ok() || step.unwrap_err().contains(&format!("is {state}, so it cannot be")));
        }
    }
}
