//! Schedules, which start jobs at planned times.
//!
//! Invariant: a planned time is marked as handled in the same transaction that creates its job, and only if it was not
//! marked before. So each planned time creates at most one job, however many members evaluate the schedule.

use base::Revision;
use bytes::Bytes;
use mvcc::{KeyValue, RangeRequest, Txn};
use serde::{Deserialize, Serialize};

use crate::cron::{Cron, stamp};
use crate::job;
use crate::keys;
use crate::pool_set::POOLS_MAX;
use crate::record::{Damaged, Job, JobRecord, JobState, Lane, Rules, decode, encode, split_body, with_body};
use crate::txn;

/// Maximum missed times that `--missed all` catches up on.
const MISSED_MAX: usize = 100;
/// A planned time that is older was missed.
const LATE_MS: u64 = 60_000;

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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The cron expression.
    pub cron: String,
    /// The name of a time zone.
    pub zone: String,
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

/// The progress of a schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Last {
    /// The last planned time that was handled. 0 for a new schedule, which starts counting when a server first sees it,
    /// because the clock of its creator may be skewed.
    pub time_ms: u64,
    /// The number of planned times skipped so far.
    #[serde(default)]
    pub skipped: u64,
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

/// All schedules, out of the keys below [`keys::schedules`].
#[must_use]
pub fn read(kvs: &[KeyValue]) -> (Vec<Planned>, Vec<Damaged>) {
    let (mut found, mut damaged) = (Vec::new(), Vec::new());
    let get = |key: Bytes| kvs.iter().find(|kv| kv.key == key);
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

/// Reads the jobs that a schedule may have made.
#[must_use]
pub fn jobs_of(name: &str) -> RangeRequest {
    txn::first_of(keys::job(&format!("{name}-")), 0)
}

/// Those of them that need workers, the oldest first.
#[must_use]
pub fn unfinished(name: &str, kvs: &[KeyValue]) -> Vec<JobRecord> {
    let needs_workers = |job: &Job| !matches!(job.state, JobState::Loading | JobState::Ended | JobState::Removing);
    let jobs = kvs.iter().filter_map(|kv| JobRecord::read(kv).ok());
    jobs.filter(|record| record.job.schedule.as_deref() == Some(name) && needs_workers(&record.job))
        .take(POOLS_MAX)
        .collect()
}

impl Planned {
    /// The next step, if a planned time is due. `running` is the job that it started last.
    ///
    /// # Errors
    /// The cron expression cannot be parsed.
    pub fn tick(&self, running: Option<&JobRecord>, now_ms: u64) -> Result<Option<Txn>, String> {
        let cron = Cron::read(&self.schedule.cron, &self.schedule.zone)?;
        if self.last.time_ms == 0 {
            return Ok(Some(self.begin(now_ms)));
        }
        let mut times = Vec::new();
        let mut time = self.last.time_ms;
        // The next time follows from the last one, not from now: a clock that is set back repeats nothing.
        while let Some(next) = cron.next(time).filter(|&next| next <= now_ms && times.len() < 2 * MISSED_MAX) {
            times.push(next);
            time = next;
        }
        let Some((&first, &latest)) = times.first().zip(times.last()) else { return Ok(None) };
        // A long outage takes several steps, and only the last of them may create a job.
        let is_last = cron.next(latest).is_none_or(|next| next > now_ms);
        let (time_ms, begins, skipped) = match self.schedule.missed {
            Missed::All if times.len() > MISSED_MAX => {
                let too_old = times.len() - MISSED_MAX;
                (times[too_old - 1], false, too_old)
            }
            // The time stays due until the job before it has ended.
            Missed::All if running.is_some() && self.schedule.overlap != Overlap::Allow => return Ok(None),
            Missed::All => (first, true, 0),
            Missed::Last => (latest, is_last, times.len() - usize::from(is_last)),
            Missed::None => {
                let is_new = is_last && latest + LATE_MS > now_ms;
                (latest, is_new, times.len() - usize::from(is_new))
            }
        };
        Ok(Some(self.fire(running, time_ms, begins, skipped as u64, now_ms)))
    }

    /// Starts counting planned times at `now_ms`.
    fn begin(&self, now_ms: u64) -> Txn {
        let key = keys::schedule_last(&self.name);
        let last = Last { time_ms: now_ms, ..self.last };
        let compares = vec![txn::is_changed_at(key.clone(), self.last_changed)];
        Txn { compares, success: vec![txn::put(key, encode(&last))], failure: Vec::new() }
    }

    fn fire(&self, running: Option<&JobRecord>, time_ms: u64, begins: bool, skipped: u64, now_ms: u64) -> Txn {
        let running = running.filter(|record| Some(&record.name) == self.running.as_ref());
        let mut rules = self.schedule.rules.clone();
        // A schedule's deadline is a duration, which its jobs get in full even if they are created late.
        rules.deadline_ms = rules.deadline_ms.map(|time| now_ms + time);
        let mut more = Txn::default();
        let is_left_out = match (self.schedule.overlap, running) {
            _ if !begins => true,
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
        let last = Last { time_ms, skipped: self.last.skipped + skipped + u64::from(begins && is_left_out) };
        let name = format!("{}-{}", self.name, stamp(time_ms));
        let (running_key, job_key) = (keys::schedule_running(&self.name), keys::job(&name));
        more.compares.extend([
            txn::is_changed_at(keys::schedule(&self.name), self.changed),
            txn::is_changed_at(keys::schedule_last(&self.name), self.last_changed),
            txn::is_changed_at(running_key.clone(), self.running_changed),
        ]);
        more.success.push(txn::put(keys::schedule_last(&self.name), encode(&last)));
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
            missed,
            overlap,
            rules: Rules::default(),
            from_keys: None,
        };
        let stored =
            |key: Bytes, value: Bytes| KeyValue { key, value, mod_revision: Revision(5), ..KeyValue::default() };
        let mut kvs = vec![
            stored(keys::schedule("s"), with_body(&schedule, b"7")),
            stored(keys::schedule_last("s"), encode(&Last { time_ms: 10 * HOUR, skipped: 2 })),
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
