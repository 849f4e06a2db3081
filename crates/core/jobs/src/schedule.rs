//! Schedules, which start jobs at planned times. Those of [queues](crate::queue::periodic) add tasks instead.
//!
//! Invariant: a planned time is marked as handled in the same transaction that creates its job, and only if it was not
//! marked before. So each planned time creates at most one job, however many members evaluate the schedule.
//!
//! If the clock jumps ahead and is then corrected, the schedule returns to the times that it has missed. It omits the
//! ones that it has handled early.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use base::Revision;
use bytes::Bytes;
use mvcc::{KeyValue, Txn};
use serde::{Deserialize, Serialize};

use crate::clock::AHEAD_MS_MAX;
use crate::cron::{Cron, stamp, utc};
use crate::job;
use crate::keys;
use crate::record::{Damaged, Job, JobRecord, JobState, Lane, Rules, decode, encode, split_body, with_body};
use crate::times::Times;
use crate::txn;

/// Maximum missed times that `--missed all` catches up on.
const MISSED_MAX: usize = 100;
/// A planned time that is older was missed.
const LATE_MS: u64 = 60_000;
/// The most periods in [`Last::early`].
const EARLY_MAX: usize = 8;
/// A job that holds up this many planned times is reported.
const BLOCKED_TIMES_REPORTED: usize = 3;
/// How often a schedule is evaluated while it cannot start jobs.
const BLOCKED_POLL_INTERVAL_MS: u64 = 30_000;

/// The policy for planned times that were missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Missed {
    /// One job, for the last of them.
    #[default]
    Last,
    /// A job for each of the last hundred: one after the other, unless they may overlap.
    All,
    /// Nothing.
    None,
}

/// The policy for a planned time at which the previous job is still running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Overlap {
    /// Skip this time.
    #[default]
    Skip,
    /// Start when it has ended. Of several such times, only the first counts.
    Wait,
    /// Cancel it, then begin.
    Replace,
    /// Run both.
    Allow,
}

/// A schedule as stored. The text of its tasks follows it in the value.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Schedule {
    /// The cron expression.
    pub cron: String,
    /// The name of a time zone.
    pub zone: String,
    /// In a queue, an interval may take the place of both.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_ms: Option<NonZeroU64>,
    /// The policy for missed times.
    #[serde(default)]
    pub missed: Missed,
    /// The policy for overlapping jobs.
    #[serde(default)]
    pub overlap: Overlap,
    /// The rules of its jobs.
    #[serde(default)]
    pub rules: Rules,
    /// A job has a task for each key below this, instead of the tasks in the text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_keys: Option<String>,
}

impl Schedule {
    /// Its planned times.
    ///
    /// # Errors
    /// The cron expression cannot be parsed.
    pub fn times(&self) -> Result<Times, String> {
        match self.every_ms {
            Some(interval_ms) => Ok(Times::Every(interval_ms)),
            None => Cron::read(&self.cron, &self.zone).map(Times::Cron),
        }
    }
}

/// The planned times that a step handles.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Due {
    /// The last of them.
    pub(crate) time_ms: u64,
    /// Whether the policy for missed times lets that one count.
    pub(crate) counts: bool,
    /// The number of those that do not.
    skipped: u64,
}

/// The progress of a schedule.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Last {
    /// The last planned time that was handled. 0 for a new schedule, which starts counting when a server first sees it,
    /// because the clock of its creator may be skewed.
    pub time_ms: u64,
    /// The number of planned times skipped so far.
    #[serde(default)]
    pub skipped: u64,
    /// The latest period whose planned times were all missed. The schedule may return to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missed: Option<Period>,
    /// The periods that were handled while the clock was ahead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub early: Vec<Period>,
}

/// A period in milliseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    after_ms: u64,
    until_ms: u64,
}

impl Period {
    fn contains(self, time_ms: u64) -> bool {
        self.after_ms < time_ms && time_ms <= self.until_ms
    }
}

impl Last {
    /// The first planned time after `after_ms` that was not handled early.
    #[must_use]
    pub fn next(&self, times: &Times, mut after_ms: u64) -> Option<u64> {
        loop {
            let next = times.next(after_ms)?;
            match self.early.iter().find(|period| period.contains(next)) {
                Some(period) => after_ms = period.until_ms,
                None => return Some(next),
            }
        }
    }

    fn is_ahead_of(&self, now_ms: u64) -> bool {
        self.time_ms > now_ms.saturating_add(AHEAD_MS_MAX)
    }

    /// Notes that the times from the last handled one up to `until_ms` get no job.
    fn miss(&mut self, until_ms: u64) {
        let adjacent = self.missed.filter(|missed| missed.until_ms == self.time_ms);
        let after_ms = adjacent.map_or(self.time_ms, |missed| missed.after_ms);
        self.missed = Some(Period { after_ms, until_ms });
        self.early.retain(|period| period.until_ms > after_ms);
    }

    /// The progress from which to continue, if the clock has returned to the missed period.
    fn rewound(&self, now_ms: u64) -> Option<Self> {
        let missed = self.missed?;
        if !self.is_ahead_of(now_ms) || !missed.contains(now_ms) || self.early.len() >= EARLY_MAX {
            return None;
        }
        let mut early = self.early.clone();
        if missed.until_ms < self.time_ms {
            early.push(Period { after_ms: missed.until_ms, until_ms: self.time_ms });
        }
        // A correction may come in several steps.
        let missed = Some(Period { until_ms: now_ms, ..missed });
        Some(Self { time_ms: now_ms, skipped: self.skipped, missed, early })
    }
}

/// What to expect of a schedule whose keys do not change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outlook {
    /// When to evaluate it again, if it has no step now.
    pub due_ms: u64,
    /// Why it starts no jobs, and the remedy.
    pub problem: Option<String>,
}

/// A schedule as it was read.
#[derive(Debug, Clone)]
pub struct Planned {
    /// Its name.
    pub name: String,
    /// Its definition.
    pub schedule: Schedule,
    /// The text of its tasks.
    pub tasks: Bytes,
    changed: Revision,
    /// Its progress.
    pub last: Last,
    last_changed: Revision,
    /// The job it started last, if that still runs.
    pub running: Option<String>,
    running_changed: Revision,
}

/// Creates or changes a schedule; planned times before that do not count. Saving it unchanged writes nothing.
#[must_use]
pub fn save(name: &str, schedule: &Schedule, tasks: &[u8]) -> Txn {
    let (key, value) = (keys::schedule(name), with_body(schedule, tasks));
    Txn {
        compares: vec![txn::has_value(key.clone(), value.clone())],
        success: Vec::new(),
        failure: vec![txn::put(key, value), txn::put(keys::schedule_last(name), encode(&Last::default()))],
    }
}

/// Ends a schedule. Its jobs stay.
#[must_use]
pub fn remove(name: &str) -> Txn {
    let keys = [keys::schedule(name), keys::schedule_last(name), keys::schedule_running(name)];
    let compares = vec![txn::exists(keys[0].clone())];
    Txn { compares, success: keys.map(txn::delete).to_vec(), failure: Vec::new() }
}

/// Reads the keys of one schedule.
#[must_use]
pub fn request(name: &str) -> Txn {
    txn::always([keys::schedule(name), keys::schedule_last(name), keys::schedule_running(name)].map(txn::get).to_vec())
}

/// All schedules, out of the keys below [`keys::schedules`].
#[must_use]
pub fn read(kvs: &[KeyValue]) -> (Vec<Planned>, Vec<Damaged>) {
    let (mut found, mut damaged) = (Vec::new(), Vec::new());
    let by_key: BTreeMap<&[u8], &KeyValue> = kvs.iter().map(|kv| (&kv.key[..], kv)).collect();
    let get = |key: Bytes| by_key.get(&key[..]).copied();
    for kv in kvs {
        let name = kv.key.strip_prefix(&keys::schedules()[..]).and_then(|name| std::str::from_utf8(name).ok());
        let Some(name) = name.filter(|name| !name.contains('/')) else { continue };
        let (last, running) = (get(keys::schedule_last(name)), get(keys::schedule_running(name)));
        let read = split_body::<Schedule>(kv).and_then(|(schedule, tasks)| {
            Ok(Planned {
                name: name.to_owned(),
                schedule,
                tasks,
                changed: kv.mod_revision,
                last: last.map(decode).transpose()?.unwrap_or_default(),
                last_changed: last.map_or(Revision(0), |kv| kv.mod_revision),
                running: running.map(|kv| String::from_utf8_lossy(&kv.value).into_owned()),
                running_changed: running.map_or(Revision(0), |kv| kv.mod_revision),
            })
        });
        match read {
            Ok(planned) => found.push(planned),
            Err(error) => damaged.push(error),
        }
    }
    (found, damaged)
}

/// Whether a job belongs to the schedule with this name, and needs workers.
#[must_use]
pub fn needs_workers(name: &str, record: &JobRecord) -> bool {
    record.job.schedule.as_deref() == Some(name)
        && !matches!(record.job.state, JobState::Loading | JobState::Ended | JobState::Removing)
}

impl Planned {
    /// The next step, if a planned time is due. `running` is the job that it started last.
    ///
    /// # Errors
    /// The cron expression cannot be parsed.
    pub fn tick(&self, running: Option<&JobRecord>, now_ms: u64) -> Result<Option<Txn>, String> {
        self.step(running.is_some(), now_ms, &|due| Ok(self.start_job(running, due, now_ms)))
    }

    /// The next planned time, for a schedule that is evaluated now.
    #[must_use]
    pub fn upcoming(&self, times: &Times, now_ms: u64) -> Option<u64> {
        // A new schedule starts from the current time.
        self.last.next(times, if self.last.time_ms == 0 { now_ms } else { self.last.time_ms })
    }

    /// The next step. `fire` builds it if planned times are due.
    pub(crate) fn step(
        &self,
        is_running: bool,
        now_ms: u64,
        fire: &dyn Fn(Due) -> Result<Txn, String>,
    ) -> Result<Option<Txn>, String> {
        let plan = self.schedule.times()?;
        if self.last.time_ms == 0 {
            return Ok(Some(self.continue_from(&Last { time_ms: now_ms, ..self.last.clone() })));
        }
        if let Some(last) = self.last.rewound(now_ms) {
            return Ok(Some(self.continue_from(&last)));
        }
        let mut times = Vec::new();
        let (mut time, passed) = plan.skip(self.last.time_ms, now_ms, MISSED_MAX);
        // The next time follows from the last one, not from now: a clock that is set back repeats nothing.
        while let Some(next) =
            self.last.next(&plan, time).filter(|&next| next <= now_ms && times.len() < 2 * MISSED_MAX)
        {
            times.push(next);
            time = next;
        }
        let Some((&first, &latest)) = times.first().zip(times.last()) else { return Ok(None) };
        // A long outage takes several steps, and only the last of them may create a job.
        let is_last = self.last.next(&plan, latest).is_none_or(|next| next > now_ms);
        let (time_ms, counts, skipped) = match self.schedule.missed {
            Missed::All if times.len() > MISSED_MAX => {
                let too_old = times.len() - MISSED_MAX;
                (times[too_old - 1], false, too_old)
            }
            // The time stays due until the job before it has ended.
            Missed::All if is_running && self.schedule.overlap != Overlap::Allow => return Ok(None),
            Missed::All => (first, true, 0),
            Missed::Last => (latest, is_last, times.len() - usize::from(is_last)),
            Missed::None => {
                let is_new = is_last && latest + LATE_MS > now_ms;
                (latest, is_new, times.len() - usize::from(is_new))
            }
        };
        fire(Due { time_ms, counts, skipped: passed + skipped as u64 }).map(Some)
    }

    /// When the schedule is due, and whether it needs an operator. `running` is the job that it started last.
    #[must_use]
    pub fn outlook(&self, running: Option<&JobRecord>, now_ms: u64) -> Outlook {
        let times = match self.schedule.times() {
            Ok(times) => times,
            Err(problem) => return Outlook { due_ms: u64::MAX, problem: Some(problem) },
        };
        let problem = self.problem(&times, running, now_ms);
        let poll_ms = now_ms.saturating_add(BLOCKED_POLL_INTERVAL_MS);
        let due_ms = match self.last.next(&times, self.last.time_ms).unwrap_or(u64::MAX) {
            next if next <= now_ms => poll_ms,
            next if problem.is_some() => next.min(poll_ms),
            next => next,
        };
        Outlook { due_ms, problem }
    }

    fn problem(&self, times: &Times, running: Option<&JobRecord>, now_ms: u64) -> Option<String> {
        if self.last.is_ahead_of(now_ms) && self.last.rewound(now_ms).is_none() {
            return Some(format!(
                "it does nothing until {}, because a clock was ahead or is behind; correct the clocks, or remove the \
                 schedule and declare it again",
                utc(self.last.time_ms)
            ));
        }
        if self.schedule.overlap == Overlap::Allow {
            return None;
        }
        let JobRecord { name, job, .. } = running?;
        // A job from the future has held up the schedule since that returned to the present.
        let since_ms = match self.last.missed {
            Some(missed) if job.since_ms > now_ms.saturating_add(AHEAD_MS_MAX) => missed.until_ms,
            _ => job.since_ms,
        };
        let reported_ms = (0..BLOCKED_TIMES_REPORTED).try_fold(since_ms, |time_ms, _| times.next(time_ms))?;
        (reported_ms <= now_ms).then(|| {
            format!(
                "at least {BLOCKED_TIMES_REPORTED} times in a row got no job, because {name} is still {}; start a \
                 worker, or end that job",
                job.state
            )
        })
    }

    /// Replaces the progress without creating a job.
    fn continue_from(&self, last: &Last) -> Txn {
        let key = keys::schedule_last(&self.name);
        let compares = vec![txn::is_changed_at(key.clone(), self.last_changed)];
        Txn { compares, success: vec![txn::put(key, encode(last))], failure: Vec::new() }
    }

    /// Marks planned times as handled. `is_left_out` says whether nothing is done for the last one.
    pub(crate) fn handle(&self, Due { time_ms, counts, skipped }: Due, is_left_out: bool) -> Txn {
        let mut last = self.last.clone();
        if skipped > 0 {
            last.miss(if is_left_out { time_ms } else { time_ms - 1 });
        }
        last.time_ms = time_ms;
        last.skipped = last.skipped.saturating_add(skipped + u64::from(counts && is_left_out));
        let mut step = self.continue_from(&last);
        step.compares.push(txn::is_changed_at(keys::schedule(&self.name), self.changed));
        step
    }

    fn start_job(&self, running: Option<&JobRecord>, due: Due, now_ms: u64) -> Txn {
        let running = running.filter(|record| Some(&record.name) == self.running.as_ref());
        let mut rules = self.schedule.rules.clone();
        // A schedule's deadline is a duration, which its jobs get in full even if they are created late.
        rules.deadline_ms = rules.deadline_ms.map(|time| now_ms + time);
        let mut more = Txn::default();
        let is_left_out = match (self.schedule.overlap, running) {
            _ if !due.counts => true,
            (_, None) | (Overlap::Allow, _) => false,
            (Overlap::Skip, Some(_)) => true,
            (Overlap::Wait | Overlap::Replace, Some(record)) if record.job.state == JobState::Waiting => true,
            (overlap, Some(record)) => {
                if overlap == Overlap::Replace && record.job.state != JobState::Cancelling {
                    more = job::cancel(record, "its schedule has begun the next job", false, now_ms);
                }
                // Such a schedule cannot have `--after`, only `--after-any`.
                rules.after.push(record.name.clone());
                rules.after_any = true;
                false
            }
        };
        let name = format!("{}-{}", self.name, stamp(due.time_ms));
        let (running_key, job_key) = (keys::schedule_running(&self.name), keys::job(&name));
        let handled = self.handle(due, is_left_out);
        more.compares.extend(handled.compares);
        more.compares.push(txn::is_changed_at(running_key.clone(), self.running_changed));
        more.success.extend(handled.success);
        if !is_left_out {
            let job = self.job(&name, rules, now_ms);
            more.success.push(txn::put(running_key, Bytes::from(name)));
            more.success.push(mvcc::Op::Txn(Txn {
                compares: vec![txn::is_absent(job_key.clone())],
                success: vec![txn::put(job_key, encode(&job))],
                failure: Vec::new(),
            }));
        }
        more
    }

    fn job(&self, name: &str, rules: Rules, now_ms: u64) -> Job {
        let lane = self.schedule.from_keys.as_ref().map_or_else(|| keys::lane_of(name), |keys| keys::lane_beside(keys));
        let job = Job::new(vec![Lane { name: lane, from: 0 }], rules, now_ms);
        Job { schedule: Some(self.name.clone()), ..job }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn planned(missed: Missed, overlap: Overlap, running: Option<&str>) -> Planned {
        let schedule = Schedule {
            cron: "@hourly".into(),
            zone: "UTC".into(),
            every_ms: None,
            missed,
            overlap,
            rules: Rules::default(),
            from_keys: None,
        };
        let stored =
            |key: Bytes, value: Bytes| KeyValue { key, value, mod_revision: Revision(5), ..KeyValue::default() };
        let mut kvs = vec![
            stored(keys::schedule("s"), with_body(&schedule, b"7")),
            stored(keys::schedule_last("s"), encode(&Last { time_ms: 10 * HOUR, skipped: 2, ..Last::default() })),
        ];
        kvs.extend(running.map(|job| stored(keys::schedule_running("s"), Bytes::copy_from_slice(job.as_bytes()))));
        let (mut found, damaged) = read(&kvs);
        assert_eq!((found.len(), damaged.len()), (1, 0));
        found.remove(0)
    }

    /// What a step writes: the time dealt with, the times left out, and the job.
    fn written(txn: &Txn) -> (u64, u64, Option<Job>) {
        let mut last = Last::default();
        let mut made = None;
        for op in &txn.success {
            match op {
                mvcc::Op::Put(put) if put.key.ends_with(b"/last") => last = serde_json::from_slice(&put.value).unwrap(),
                mvcc::Op::Txn(inner) => {
                    let mvcc::Op::Put(put) = &inner.success[0] else { panic!("not a put") };
                    made = Some(serde_json::from_slice(&put.value).unwrap());
                }
                _ => {}
            }
        }
        (last.time_ms / HOUR, last.skipped, made)
    }

    #[test]
    fn missed_times_follow_the_configured_policy() {
        let cases = [
            (Missed::Last, 10, None),
            (Missed::Last, 11, Some((11, 2, true))),
            (Missed::Last, 15, Some((15, 6, true))),
            (Missed::All, 15, Some((11, 2, true))),
            (Missed::All, 115, Some((15, 7, false))),
            (Missed::None, 15, Some((15, 6, true))),
        ];
        for (missed, now, expected) in cases {
            let step = planned(missed, Overlap::Skip, None).tick(None, now * HOUR + 5).unwrap();
            let step = step.map(|txn| written(&txn)).map(|(time, skipped, made)| (time, skipped, made.is_some()));
            assert_eq!(step, expected, "{missed:?} at {now}");
        }
        let late = planned(Missed::None, Overlap::Skip, None).tick(None, 15 * HOUR + LATE_MS).unwrap().unwrap();
        assert_eq!((written(&late).1, written(&late).2), (7, None));
    }

    #[test]
    fn all_missed_times_wait_for_their_turn() {
        let planned = planned(Missed::All, Overlap::Wait, Some("s-1"));
        let running = JobRecord {
            name: "s-1".into(),
            job: planned.job("s-1", Rules::default(), 0),
            changed: Revision(7),
            created: Revision(7),
        };
        assert_eq!(planned.tick(Some(&running), 15 * HOUR), Ok(None));
    }

    #[test]
    fn a_new_schedule_counts_from_when_a_server_sees_it() {
        let mut new = planned(Missed::All, Overlap::Allow, None);
        new.last = Last::default();
        let (time, skipped, made) = written(&new.tick(None, 15 * HOUR + 5).unwrap().unwrap());
        assert_eq!((time, skipped, made), (15, 0, None));
    }

    #[test]
    fn a_clock_that_is_set_back_repeats_nothing() {
        assert_eq!(planned(Missed::All, Overlap::Allow, None).tick(None, 7 * HOUR).unwrap(), None);
    }

    /// Takes all steps that are due just after each of these hours, and returns the hours that got a job.
    fn run(planned: &mut Planned, hours: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let mut started = Vec::new();
        for hour in hours {
            while let Some(step) = planned.tick(None, hour * HOUR + 5).unwrap() {
                let mvcc::Op::Put(put) = &step.success[0] else { panic!("{step:?}") };
                planned.last = serde_json::from_slice(&put.value).unwrap();
                if let (time, _, Some(_)) = written(&step) {
                    started.push(time);
                }
            }
        }
        started
    }

    #[test]
    fn a_schedule_continues_after_its_clock_was_ahead_and_repeats_no_time() {
        for missed in [Missed::Last, Missed::None, Missed::All] {
            let mut planned = planned(missed, Overlap::Allow, None);
            let mut started = run(&mut planned, [11, 500, 501]);
            assert_eq!(run(&mut planned, [11, 12, 13]), [12, 13], "{missed:?}");
            started.extend([12, 13]);
            started.extend(run(&mut planned, [900, 200, 13, 300]));
            started.extend(run(&mut planned, 13..1000));
            started.sort_unstable();
            assert_eq!(started, (11..1000).collect::<Vec<u64>>(), "{missed:?}");
        }
    }

    #[test]
    fn no_sequence_of_clock_jumps_repeats_a_time() {
        let mut prng = base::Prng::new(1);
        for missed in [Missed::Last, Missed::None, Missed::All].repeat(10) {
            let mut started = run(&mut planned(missed, Overlap::Allow, None), (0..30).map(|_| prng.below(300)));
            started.sort_unstable();
            assert!(started.is_sorted_by(|one, next| one < next), "{missed:?}: {started:?}");
        }
    }

    #[test]
    fn a_schedule_that_starts_no_jobs_names_the_remedy() {
        let planned = planned(Missed::Last, Overlap::Skip, Some("s-1"));
        let job = planned.job("s-1", Rules::default(), 10 * HOUR);
        let running = JobRecord { name: "s-1".into(), job, changed: Revision(7), created: Revision(7) };
        let outlook = |now_ms| planned.outlook(Some(&running), now_ms);
        assert_eq!(outlook(10 * HOUR), Outlook { due_ms: 11 * HOUR, problem: None });
        assert_eq!(outlook(13 * HOUR - 1).problem, None);
        assert!(outlook(13 * HOUR).problem.unwrap().contains("s-1 is still loading"));
        assert!(outlook(7 * HOUR).problem.unwrap().contains("declare it again"));
    }

    #[test]
    fn an_overlap_with_a_running_job_follows_the_configured_policy() {
        let record = |state| {
            let mut job = planned(Missed::Last, Overlap::Skip, None).job("s-1", Rules::default(), 0);
            job.state = state;
            JobRecord { name: "s-1".into(), job, changed: Revision(7), created: Revision(7) }
        };
        for (overlap, state, makes, cancels) in [
            (Overlap::Skip, JobState::Open, false, false),
            (Overlap::Allow, JobState::Open, true, false),
            (Overlap::Wait, JobState::Open, true, false),
            (Overlap::Wait, JobState::Waiting, false, false),
            (Overlap::Replace, JobState::Open, true, true),
        ] {
            let planned = planned(Missed::Last, overlap, Some("s-1"));
            let step = planned.tick(Some(&record(state)), 11 * HOUR).unwrap().unwrap();
            let (time, skipped, made) = written(&step);
            assert_eq!((time, skipped, made.is_some()), (11, 2 + u64::from(!makes), makes), "{overlap:?}");
            let waits = matches!(overlap, Overlap::Wait | Overlap::Replace);
            assert_eq!(made.is_some_and(|job| job.rules.after == ["s-1"]), makes && waits, "{overlap:?}");
            let cancelled =
                step.success.iter().any(|op| matches!(op, mvcc::Op::Put(put) if put.key == keys::job("s-1")));
            assert_eq!(cancelled, cancels, "{overlap:?}");
        }
    }
}
