//! Decides when ended jobs, abandoned submissions and the finished tasks of queues are removed.
//!
//! Invariant: no change of a wall clock shortens a retention. A job's age is measured in *uptime*: the monotonic time
//! that successive leaders have counted, and pass on in the key [`keys::uptime`]. Time that no leader has saved is
//! lost, which keeps jobs longer. Every saved value understates all ages, so it does not matter which leader's is last.

use std::collections::{BTreeMap, BTreeSet};

use base::Revision;
use mvcc::{KeyValue, Txn};
use serde::{Deserialize, Serialize};

use crate::agenda::Agenda;
use crate::queue::expiry::Sweep;
use crate::reaper::Jobs;
use crate::record::{Damaged, Job, JobRecord, JobState, decode, encode};
use crate::{keys, txn};

/// A submission that is still incomplete after this time is removed.
const LOADING_MS_MAX: u64 = 24 * 3_600_000;
/// The most jobs that are tracked. Those that expire later are found by reading all definitions again.
const TRACKED_MAX: usize = 32_768;
/// Intervals between saves, and between marks, are this many times shorter than the time that they help to measure.
const PRECISION: u64 = 8;
/// The interval between saves grows from the first to the second value while a member leads.
const SAVE_INTERVAL_MS: (u64, u64) = (60_000, 3_600_000);
/// A short retention shortens the interval, down to this.
const SAVE_INTERVAL_MS_MIN: u64 = 1000;
/// The bounds of the interval between the sweeps of a queue, which follows its retention.
const SWEEP_INTERVAL_MS: (u64, u64) = (1000, 600_000);
/// The delay after a failed removal.
const RETRY_BACKOFF_MS: u64 = 10_000;

/// One moment on both clocks.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// This process's monotonic time.
    pub monotonic_ms: u64,
    /// The cluster's time since 1970.
    pub unix_ms: u64,
}

/// The value of [`keys::uptime`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Uptime {
    elapsed_ms: u64,
    /// Revisions in ascending order, each with an uptime at which it had been written.
    marks: Vec<(i64, u64)>,
}

impl Uptime {
    /// Parses the stored value.
    ///
    /// # Errors
    /// The value is malformed.
    pub fn read(kv: &KeyValue) -> Result<Self, Damaged> {
        let mut uptime: Self = decode(kv)?;
        // A key that was copied from another cluster may name revisions that this one has not reached.
        uptime.marks.retain(|(revision, _)| *revision < kv.mod_revision.0);
        Ok(uptime)
    }

    /// Adds a mark for the present, and thins out old ones. Without its mark, a job counts from the next one.
    fn mark(&mut self, revision: Revision) {
        if self.marks.last().is_none_or(|(last, _)| *last < revision.0) {
            self.marks.push((revision.0, self.elapsed_ms));
        }
        for (revision, at_ms) in std::mem::take(&mut self.marks) {
            if let [.., (_, before_ms), _] = self.marks[..]
                && at_ms.saturating_sub(before_ms) <= self.elapsed_ms.saturating_sub(at_ms) / PRECISION
            {
                self.marks.pop();
            }
            self.marks.push((revision, at_ms));
        }
    }
}

#[derive(Debug)]
struct Tracked {
    changed: Revision,
    /// `None` once the retention has passed in uptime.
    retention_ms: Option<u64>,
}

/// The jobs that expire next, as one leader knows them.
#[derive(Debug)]
pub struct Retention {
    /// As of `saved_ms`.
    uptime: Uptime,
    is_stored: bool,
    /// The monotonic times at which this leader began, and last saved.
    started_ms: u64,
    saved_ms: u64,
    newest: Revision,
    /// By the uptime at which they expire.
    tracked: Agenda<Tracked>,
    /// The uptime at which the first job expires that is not tracked.
    untracked_due_ms: Option<u64>,
    /// The queues, by the uptime at which they are read next, each with its sweep if that has begun.
    sweeps: Agenda<Option<Sweep>>,
    /// The retentions of the queues that may have finished tasks. The others do not need the uptime.
    keeping_ms: BTreeMap<String, u64>,
}

impl Retention {
    /// Continues from the stored uptime, which must have been read before `now`.
    #[must_use]
    pub fn new(stored: Option<Uptime>, now: Now) -> Self {
        Self {
            is_stored: stored.is_some(),
            uptime: stored.unwrap_or_default(),
            started_ms: now.monotonic_ms,
            saved_ms: now.monotonic_ms,
            newest: Revision(0),
            tracked: Agenda::default(),
            untracked_due_ms: None,
            sweeps: Agenda::default(),
            keeping_ms: BTreeMap::new(),
        }
    }

    /// Tracks a job that was read before `now`, if it is a queue or in a state that expires.
    pub fn insert(&mut self, record: &JobRecord, now: Now) {
        if record.job.is_queue() && record.job.state != JobState::Removing {
            self.sweeps.insert(&record.name, 0, None);
            self.keeping_ms.insert(record.name.clone(), record.job.rules.keep_ms);
            return;
        }
        let Some(retention_ms) = retention_ms(&record.job) else { return self.remove(&record.name) };
        let uptime_ms = self.uptime_ms(now);
        let mark = self.uptime.marks.iter().find(|(revision, _)| *revision >= record.changed.0);
        let since_ms = mark.map_or(uptime_ms, |(_, at_ms)| *at_ms);
        let by_wall_clock_ms = uptime_ms.saturating_add(wall_clock_left_ms(&record.job, now));
        let due_ms = since_ms.saturating_add(retention_ms).max(by_wall_clock_ms);
        let tracked = Tracked { changed: record.changed, retention_ms: Some(retention_ms) };
        self.tracked.insert(&record.name, due_ms, tracked);
        self.newest = self.newest.max(record.changed);
        if let Some(evicted_ms) = self.tracked.maybe_evict(TRACKED_MAX) {
            self.untracked_due_ms = Some(self.untracked_due_ms.map_or(evicted_ms, |due_ms| due_ms.min(evicted_ms)));
        }
    }

    /// Forgets a job.
    pub fn remove(&mut self, name: &str) {
        self.tracked.remove(name);
        self.sweeps.remove(name);
        self.keeping_ms.remove(name);
    }

    /// Forgets all jobs, before they are read again.
    pub fn clear(&mut self) {
        self.tracked = Agenda::default();
        self.untracked_due_ms = None;
        self.sweeps = Agenda::default();
        self.keeping_ms.clear();
    }

    /// Up to `count` expired jobs, except the ended ones whose outcome one of the `unfinished` jobs still needs.
    #[must_use]
    pub fn due(&self, unfinished: &Jobs, now: Now, count: usize) -> Vec<String> {
        let waiting = unfinished.values().filter(|record| !record.job.has_begun);
        let awaited: BTreeSet<&String> = waiting.flat_map(|record| &record.job.rules.after).collect();
        let due = self.tracked.due(self.uptime_ms(now));
        due.filter(|name| !awaited.contains(*name) || unfinished.contains_key(*name)).take(count).cloned().collect()
    }

    /// Whether a job from [`Self::due`] may be removed, given its current definition. If it stays, it is due later.
    pub fn confirm(&mut self, record: &JobRecord, now: Now) -> bool {
        if self.tracked.remove(&record.name).is_none_or(|(_, tracked)| tracked.changed != record.changed) {
            self.insert(record, now);
            return false;
        }
        let left_ms = wall_clock_left_ms(&record.job, now);
        let due_ms = self.uptime_ms(now).saturating_add(if left_ms == 0 { RETRY_BACKOFF_MS } else { left_ms });
        self.tracked.insert(&record.name, due_ms, Tracked { changed: record.changed, retention_ms: None });
        left_ms == 0
    }

    /// Whether a job has expired that is not tracked, so that all jobs must be read again.
    #[must_use]
    pub fn has_untracked_due(&self, now: Now) -> bool {
        self.untracked_due_ms.is_some_and(|due_ms| due_ms <= self.uptime_ms(now))
    }

    /// The queue whose next page is due, with its sweep. Without [`Self::on_swept`], it starts again after a backoff.
    pub fn take_sweep<'a>(&mut self, unfinished: &'a Jobs, now: Now) -> Option<(&'a JobRecord, Sweep)> {
        let uptime_ms = self.uptime_ms(now);
        let record = self.sweeps.due(uptime_ms).find_map(|name| unfinished.get(name))?;
        let (_, begun) = self.sweeps.remove(&record.name)?;
        self.sweeps.insert(&record.name, uptime_ms.saturating_add(RETRY_BACKOFF_MS), None);
        Some((record, begun.unwrap_or_else(|| Sweep::new(record, self.horizon(record.job.rules.keep_ms, now)))))
    }

    /// A sweep has completed a page, which it read at the revision `read_at`. The other queues that are due come next.
    pub fn on_swept(&mut self, record: &JobRecord, sweep: Sweep, read_at: Revision, now: Now) {
        let uptime_ms = self.uptime_ms(now);
        let keep_ms = record.job.rules.keep_ms;
        self.newest = self.newest.max(read_at);
        if sweep.request().is_some() {
            return self.sweeps.insert(&record.name, uptime_ms, Some(sweep));
        }
        if sweep.has_kept() {
            self.keeping_ms.insert(record.name.clone(), keep_ms);
        } else {
            self.keeping_ms.remove(&record.name);
        }
        // A task needs two sweeps: one dates it, and one deletes it.
        let interval_ms = (keep_ms / PRECISION / 2).clamp(SWEEP_INTERVAL_MS.0, SWEEP_INTERVAL_MS.1);
        self.sweeps.insert(&record.name, uptime_ms.saturating_add(interval_ms), None);
    }

    /// The last revision that is known to have at least this age.
    fn horizon(&self, age_ms: u64, now: Now) -> Revision {
        let uptime_ms = self.uptime_ms(now);
        let mark = self.uptime.marks.iter().rfind(|(_, at_ms)| uptime_ms.saturating_sub(*at_ms) >= age_ms);
        Revision(mark.map_or(0, |(revision, _)| *revision))
    }

    /// Whether no job or task is in a state that expires.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tracked.is_empty() && self.untracked_due_ms.is_none() && self.keeping_ms.is_empty()
    }

    /// The step that saves the uptime if that is due, or deletes it if no job needs it.
    pub fn maybe_save(&mut self, now: Now) -> Option<Txn> {
        if self.is_empty() {
            return std::mem::take(&mut self.is_stored).then(|| txn::always(vec![txn::delete(keys::uptime())]));
        }
        let leading_ms = now.monotonic_ms.saturating_sub(self.started_ms);
        let mut interval_ms = (leading_ms / PRECISION).clamp(SAVE_INTERVAL_MS.0, SAVE_INTERVAL_MS.1);
        let next_job_ms = self.tracked.upcoming(self.uptime_ms(now)).and_then(|next| next.retention_ms);
        if let Some(retention_ms) = self.keeping_ms.values().copied().chain(next_job_ms).min() {
            interval_ms = (retention_ms / PRECISION).clamp(SAVE_INTERVAL_MS_MIN, interval_ms);
        }
        if now.monotonic_ms.saturating_sub(self.saved_ms) < interval_ms {
            return None;
        }
        self.uptime.elapsed_ms = self.uptime_ms(now);
        self.saved_ms = now.monotonic_ms;
        self.uptime.mark(self.newest);
        self.is_stored = true;
        Some(txn::always(vec![txn::put(keys::uptime(), encode(&self.uptime))]))
    }

    fn uptime_ms(&self, now: Now) -> u64 {
        self.uptime.elapsed_ms.saturating_add(now.monotonic_ms.saturating_sub(self.saved_ms))
    }
}

/// How long a job may stay in its state before it is removed.
fn retention_ms(job: &Job) -> Option<u64> {
    match job.state {
        // No timer deletes work that is not done, unless a schedule has another copy of the tasks.
        JobState::Ended if job.schedule.is_none() && job.report.is_some_and(|report| report.failed > 0) => None,
        JobState::Ended => Some(job.rules.keep_ms),
        JobState::Loading if job.schedule.is_none() => Some(LOADING_MS_MAX),
        _ => None,
    }
}

/// The wall clock can only extend a retention. It is ignored if the job's time is in the future.
fn wall_clock_left_ms(job: &Job, now: Now) -> u64 {
    let age_ms = now.unix_ms.checked_sub(job.since_ms).unwrap_or(u64::MAX);
    retention_ms(job).unwrap_or(0).saturating_sub(age_ms)
}

#[cfg(test)]
mod tests {
    use mvcc::Op;

    use super::*;
    use crate::lanes::spread;
    use crate::record::{QUEUE_TASKS, Rules};

    const HOUR: u64 = 3_600_000;
    const WEEK: u64 = 168 * HOUR;
    const YEAR: u64 = 8760 * HOUR;

    fn ended(number: u64, since_ms: u64) -> JobRecord {
        let job = Job { state: JobState::Ended, ..Job::new(spread("a", 1, 1), Rules::default(), since_ms) };
        JobRecord { name: number.to_string(), job, changed: Revision(number.cast_signed() + 1), created: Revision(1) }
    }

    fn at(time_ms: u64) -> Now {
        Now { monotonic_ms: time_ms, unix_ms: time_ms }
    }

    fn saved(step: &Txn) -> KeyValue {
        let Op::Put(put) = &step.success[0] else { panic!("{step:?}") };
        KeyValue { value: put.value.clone(), mod_revision: Revision(i64::MAX), ..KeyValue::default() }
    }

    /// Ends a job in each hour of a year, and returns the fewest and the most hours for which one was kept.
    fn kept_hours(restart_hours: u64, wall_clock: fn(u64) -> u64) -> (u64, u64) {
        let mut jobs = Jobs::new();
        let mut stored = None;
        let mut retention = Retention::new(None, at(0));
        let mut kept = BTreeSet::new();
        for hour in 0..YEAR / HOUR {
            let now = Now { monotonic_ms: hour % restart_hours * HOUR, unix_ms: wall_clock(hour) };
            if now.monotonic_ms == 0 {
                retention = Retention::new(stored.as_ref().map(|kv| Uptime::read(kv).unwrap()), now);
                for record in jobs.values() {
                    retention.insert(record, now);
                }
            }
            retention.insert(jobs.entry(hour.to_string()).or_insert(ended(hour, now.unix_ms)), now);
            for name in retention.due(&Jobs::new(), now, usize::MAX) {
                if retention.confirm(&jobs[&name], now) {
                    kept.insert(hour - name.parse::<u64>().unwrap());
                    jobs.remove(&name);
                    retention.remove(&name);
                }
            }
            stored = retention.maybe_save(now).as_ref().map(saved).or(stored);
        }
        assert!(jobs.len() <= 2 * 168, "{} jobs are left", jobs.len());
        assert!(stored.unwrap().value.len() < 4096);
        (*kept.first().unwrap(), *kept.last().unwrap())
    }

    #[test]
    fn jobs_expire_on_time_under_one_leader() {
        assert_eq!(kept_hours(u64::MAX, |hour| hour * HOUR), (168, 168));
    }

    #[test]
    fn daily_restarts_and_clock_jumps_neither_shorten_nor_prevent_expiry() {
        let (fewest, most) = kept_hours(24, |hour| match hour % 100 {
            0..10 => hour * HOUR,
            50..60 => hour * HOUR + 2 * YEAR,
            _ => hour * HOUR + YEAR,
        });
        assert!(fewest >= 168, "{fewest}");
        assert!(most <= 210, "{most}");
    }

    /// A queue with a retention of a week.
    fn queue() -> Jobs {
        let mut record = ended(0, 0);
        record.job.state = JobState::Open;
        record.job.tasks = QUEUE_TASKS;
        Jobs::from([(record.name.clone(), record)])
    }

    #[test]
    fn tasks_are_dated_by_uptime_across_daily_restarts() {
        let mut stored = None;
        let mut retention = Retention::new(None, at(0));
        let record = queue().remove("0").unwrap();
        // Each hour has one revision, and the wall clock is useless.
        for hour in 0..1000 {
            let now = Now { monotonic_ms: hour % 24 * HOUR, unix_ms: hour % 7 * YEAR };
            if now.monotonic_ms == 0 {
                retention = Retention::new(stored.as_ref().map(|kv| Uptime::read(kv).unwrap()), now);
                retention.insert(&record, now);
            }
            retention.on_swept(&record, Sweep::new(&record, Revision(0)), Revision(hour.cast_signed()), now);
            stored = retention.maybe_save(now).as_ref().map(saved).or(stored);
            let kept_hours = hour - retention.horizon(WEEK, now).0.unsigned_abs();
            assert!((hour.min(168)..=210).contains(&kept_hours), "{kept_hours} at {hour}");
        }
    }

    #[test]
    fn a_queue_without_finished_tasks_is_rarely_read_and_causes_no_write() {
        let jobs = queue();
        let mut retention = Retention::new(None, at(0));
        retention.insert(&jobs["0"], at(0));
        while let Some((record, mut sweep)) = retention.take_sweep(&jobs, at(0)) {
            assert_eq!(sweep.step(mvcc::TxnResult::default()), None);
            retention.on_swept(record, sweep, Revision(5), at(0));
        }
        assert!(retention.take_sweep(&jobs, at(SWEEP_INTERVAL_MS.1 - 1)).is_none());
        assert_eq!(retention.maybe_save(at(HOUR)), None);
        assert!(retention.take_sweep(&jobs, at(HOUR)).is_some());
        assert!(retention.take_sweep(&jobs, at(HOUR + RETRY_BACKOFF_MS)).is_some(), "a failed sweep is repeated");
    }

    #[test]
    fn a_job_that_has_ended_again_is_kept_again() {
        let mut retention = Retention::new(None, at(0));
        retention.insert(&ended(1, 0), at(0));
        assert!(!retention.confirm(&JobRecord { changed: Revision(9), ..ended(1, 0) }, at(WEEK)));
        assert!(retention.due(&Jobs::new(), at(2 * WEEK - 1), 1).is_empty());
    }

    #[test]
    fn only_the_jobs_that_expire_first_are_tracked() {
        let mut retention = Retention::new(None, at(0));
        let tracked = TRACKED_MAX as u64;
        for number in 0..tracked + 10 {
            retention.insert(&ended(number, number), at(number));
        }
        assert_eq!(retention.due(&Jobs::new(), at(WEEK + 1), usize::MAX), ["0", "1"]);
        assert_eq!(retention.due(&Jobs::new(), at(YEAR), usize::MAX).len(), TRACKED_MAX);
        assert!(!retention.has_untracked_due(at(WEEK + tracked - 1)));
        assert!(retention.has_untracked_due(at(WEEK + tracked)));
    }

    #[test]
    fn the_uptime_is_part_of_the_format_and_is_deleted_with_the_last_job() {
        let mut retention = Retention::new(None, at(0));
        retention.insert(&ended(6, 0), at(0));
        assert_eq!(retention.maybe_save(at(59_999)), None);
        let stored = saved(&retention.maybe_save(at(60_000)).unwrap());
        assert_eq!(stored.value, r#"{"elapsed_ms":60000,"marks":[[7,60000]]}"#);
        assert!(Uptime::read(&KeyValue { mod_revision: Revision(3), ..stored }).unwrap().marks.is_empty());
        retention.remove("6");
        assert_eq!(retention.maybe_save(at(HOUR)), Some(txn::always(vec![txn::delete(keys::uptime())])));
        assert_eq!(retention.maybe_save(at(WEEK)), None);
    }
}
