//! Decides which ends of a run use up an attempt, and when its task runs again.
//!
//! Invariant: a task fails only through its own fault, unless it has a single attempt. Such a task never runs twice, so
//! it fails whenever a run that may have had an effect ends without a result.

use std::time::Duration;

use base::planted::{Defect, planted};
use bytes::Bytes;

use crate::changes::Changes;
use crate::keys::State;
use crate::layout::Layout;
use crate::record::{Job, TaskHistory, encode};

/// The maximum backoff in a job, unless the initial one is longer.
pub(crate) const JOB_PAUSE_MS_MAX: u64 = 5 * 60 * 1000;
/// The same in a queue, which must outlast an outage of days.
const QUEUE_PAUSE_MS_MAX: u64 = 6 * 3_600_000;
/// The backoff after the first conflict. It doubles this often.
const CONFLICT_PAUSE_MS: u64 = 10;
const CONFLICT_DOUBLINGS_MAX: u32 = 7;
/// Error texts are truncated to this size.
const ERROR_BYTES_MAX: usize = 4096;
/// The same in a full store, which accepts only writes of about 1 KiB.
const BRIEF_ERROR_BYTES_MAX: usize = 100;

/// The error of a run whose worker is gone.
pub const LOST: &str = "its worker was lost; it may have run";
/// The error of a run that its worker has interrupted.
pub const INTERRUPTED: &str = "its worker was stopped, or has lost its lock or a permission; it may have run";

/// How a run ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// With a result.
    Done(Bytes, Changes),
    /// With an error, and `true` if a retry would not help.
    Failed(String, bool),
    /// With a result whose conditions did not hold, as this error describes.
    Conflict(String),
    /// Without a result, because it is too early: its task is due again after this many milliseconds.
    Deferred(u64),
    /// Without running: the task is released for another worker.
    Released,
    /// Without a result, because its worker was asked to stop, or may no longer work.
    Interrupted,
    /// With an unknown outcome: the worker was lost.
    Lost,
}

impl End {
    /// The values of [`Self::outcome`].
    pub const OUTCOMES: [&str; 6] = ["committed", "failed", "conflict", "deferred", "interrupted", "lost"];

    /// Its label in metrics, unless the task has not run.
    #[must_use]
    pub const fn outcome(&self) -> Option<&'static str> {
        Some(match self {
            Self::Done(..) => "committed",
            Self::Failed(..) => "failed",
            Self::Conflict(_) => "conflict",
            Self::Deferred(_) => "deferred",
            Self::Interrupted => "interrupted",
            Self::Lost => "lost",
            Self::Released => return None,
        })
    }

    /// The target could not be read. Another worker may succeed, unless the target cannot be a key: earlier releases
    /// accepted such tasks.
    #[must_use]
    pub fn unread(task: &crate::Task) -> Self {
        crate::input::check_target(task).map_or_else(|reason| Self::Failed(reason, true), |()| Self::Released)
    }

    /// The end of a run that exceeded `timeout`.
    #[must_use]
    pub fn late(timeout: Duration) -> Self {
        Self::Failed(format!("no result within {timeout:?}"), false)
    }
}

/// The state and the history of a task after a run has ended in this way.
#[must_use]
pub fn after(
    job: &Job,
    layout: Layout,
    past: &TaskHistory,
    end: &End,
    now_ms: u64,
    random: u64,
) -> (State, TaskHistory) {
    let may_repeat = job.rules.tries > 1;
    let ready = State::Ready { priority: past.priority };
    let failed = |error: &str| TaskHistory {
        errors: past.errors.saturating_add(1),
        error: shortened(error, ERROR_BYTES_MAX),
        was_lost: false,
        conflicting_since_ms: 0,
        ..past.clone()
    };
    let charged = match end {
        End::Done(..) => return (State::Committed, past.clone()),
        End::Released => return (ready, past.clone()),
        End::Deferred(delay_ms) if job.is_queue() => {
            let until_ms = now_ms.saturating_add(*delay_ms);
            let deferred_until_ms = if layout == Layout::Version7 { until_ms } else { 0 };
            let past = TaskHistory { was_lost: false, conflicting_since_ms: 0, deferred_until_ms, ..past.clone() };
            return (State::Delayed { until_ms }, past);
        }
        End::Deferred(_) => failed("only the task of a queue can be deferred"),
        End::Interrupted if may_repeat && !planted(Defect::InterruptionUsesAttempt) => return (ready, past.clone()),
        End::Interrupted => failed(INTERRUPTED),
        End::Failed(error, true) => return (State::Failed, failed(error)),
        End::Failed(error, false) => failed(error),
        // Nothing could record for how long the task has conflicted.
        End::Conflict(error) if layout == Layout::Version6 => failed(error),
        End::Conflict(error) => {
            let conflicts = past.conflicts.saturating_add(1);
            let since_ms = if past.conflicting_since_ms == 0 { now_ms } else { past.conflicting_since_ms };
            // Otherwise a task whose conditions can never hold would run for ever.
            if !may_repeat || now_ms.saturating_sub(since_ms) >= job.rules.timeout_ms {
                TaskHistory { conflicts, ..failed(error) }
            } else {
                let pause_ms = CONFLICT_PAUSE_MS << past.conflicts.min(CONFLICT_DOUBLINGS_MAX);
                let past =
                    TaskHistory { conflicts, errors: past.errors, conflicting_since_ms: since_ms, ..failed(error) };
                return (delayed(now_ms, pause_ms, random), past);
            }
        }
        End::Lost => {
            let was_lost = layout == Layout::Version7;
            TaskHistory { errors: past.errors, losses: past.losses.saturating_add(1), was_lost, ..failed(LOST) }
        }
    };
    if charged.tries() >= job.rules.tries {
        return (State::Failed, charged);
    }
    let pause_ms_max = if job.is_queue() { QUEUE_PAUSE_MS_MAX } else { JOB_PAUSE_MS_MAX };
    let doublings = charged.tries().saturating_sub(1).min(30);
    let pause_ms = job.rules.pause_ms.saturating_mul(1 << doublings).min(pause_ms_max.max(job.rules.pause_ms));
    (delayed(now_ms, pause_ms, random), charged)
}

/// Half of the backoff is jitter, so that tasks that failed together are not retried together.
fn delayed(now_ms: u64, pause_ms: u64, random: u64) -> State {
    State::Delayed { until_ms: now_ms + pause_ms / 2 + random % (pause_ms / 2 + 1) }
}

impl TaskHistory {
    /// The history after an operator's retry, which restores all attempts.
    #[must_use]
    pub fn retried(&self) -> Self {
        Self {
            errors: 0,
            losses: 0,
            was_lost: false,
            conflicting_since_ms: 0,
            deferred_until_ms: 0,
            frees_id: false,
            ..self.clone()
        }
    }

    /// Truncates the error to the size that is stored.
    pub(crate) fn bound_error(&mut self) {
        self.error = shortened(&self.error, ERROR_BYTES_MAX);
    }

    /// Truncates the error, and omits the worker and the start, so that a full store accepts a step with this history.
    /// Without a start, a retry also gets no mark.
    pub(crate) fn abridge(&mut self) {
        self.error = shortened(&self.error, BRIEF_ERROR_BYTES_MAX);
        self.worker.clear();
        self.started_ms = 0;
    }
}

/// Truncates a text at a character boundary. As JSON it has at most half as many bytes again, because the 512 values of
/// a queue's scan must fit into the smallest limit on a response, 4 MiB.
fn shortened(text: &str, bytes_max: usize) -> String {
    let mut kept = &text[..text.floor_char_boundary(bytes_max)];
    while !kept.is_empty() && encode(&kept).len() > bytes_max + bytes_max / 2 {
        kept = &kept[..kept.floor_char_boundary(kept.len() / 2)];
    }
    kept.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lanes::spread;
    use crate::record::{QUEUE_TASKS, Rules};

    fn job(tries: u32) -> Job {
        Job::new(spread("a", 1, 1), Rules { tries, ..Rules::default() }, 0)
    }

    fn error() -> End {
        End::Failed("no luck".to_owned(), false)
    }

    #[test]
    fn an_error_is_bounded_also_as_json() {
        assert_eq!(shortened(&"  File \"a.py\", line 1\n".repeat(500), 4096).len(), 4096);
        assert!(encode(&shortened(&"\0é".repeat(5000), 4096)).len() <= 6144);
    }

    #[test]
    fn only_errors_and_losses_use_up_attempts_unless_there_is_just_one() {
        let conflict = End::Conflict("a key".to_owned());
        for (end, tries) in [(error(), 1), (End::Lost, 1), (conflict, 0), (End::Interrupted, 0)] {
            let (state, past) = after(&job(2), Layout::Version7, &TaskHistory::default(), &end, 1, 0);
            assert_eq!(past.tries(), tries, "{end:?}");
            assert_eq!(past.was_lost, end == End::Lost);
            assert_ne!(state, State::Failed, "{end:?}");
            assert_eq!(
                after(&job(1), Layout::Version7, &TaskHistory::default(), &end, 1, 0).0,
                State::Failed,
                "{end:?}"
            );
        }
        let released = after(&job(1), Layout::Version7, &TaskHistory::default(), &End::Released, 1, 0);
        assert_eq!(released, (State::Ready { priority: 0 }, TaskHistory::default()));
    }

    #[test]
    fn version_6_stores_only_the_fields_of_release_0_6() {
        let stored = |end| encode(&after(&job(2), Layout::Version6, &TaskHistory::default(), &end, 1, 0).1);
        assert_eq!(stored(End::Lost), format!(r#"{{"losses":1,"error":"{LOST}"}}"#));
        assert_eq!(stored(End::Conflict("a key".to_owned())), r#"{"errors":1,"error":"a key"}"#);
    }

    #[test]
    fn a_task_that_only_conflicts_loses_an_attempt_in_each_timeout() {
        let job = job(3);
        let mut past = TaskHistory::default();
        let mut now_ms = 1;
        loop {
            let (state, next) = after(&job, Layout::Version7, &past, &End::Conflict(String::new()), now_ms, 0);
            past = next;
            let State::Delayed { until_ms } = state else { break };
            now_ms = until_ms;
        }
        assert_eq!(now_ms / job.rules.timeout_ms, 3);
        assert!(past.conflicts > 1000, "{past:?}");
    }

    #[test]
    fn the_backoff_doubles_up_to_minutes_in_a_job_and_hours_in_a_queue() {
        let until = |job: &Job, errors, random| match after(
            job,
            Layout::Version7,
            &TaskHistory { errors, ..TaskHistory::default() },
            &error(),
            0,
            random,
        )
        .0
        {
            State::Delayed { until_ms } => until_ms,
            other => panic!("{other:?}"),
        };
        let job = job(100);
        assert_eq!((until(&job, 0, 0), until(&job, 0, 500)), (500, 1000));
        assert_eq!((until(&job, 1, 0), until(&job, 2, 0)), (1000, 2000));
        assert_eq!(until(&job, 98, JOB_PAUSE_MS_MAX / 2), JOB_PAUSE_MS_MAX);
        let queue = Job { tasks: QUEUE_TASKS, ..job };
        let shortest_ms: u64 = (0..24).map(|errors| until(&queue, errors, 0)).sum();
        assert_eq!(shortest_ms / 3_600_000, 31, "25 attempts take at least this many hours");
    }
}
