//! The transactions that create, load and change a job as a whole.
//!
//! Invariant: a job's definition and the key `open`, which every claim requires, change together. Each change compares
//! the revision of the definition that it is based on, so only one of two concurrent changes succeeds.

use std::collections::BTreeSet;

use base::Revision;
use bytes::Bytes;
use mvcc::{KeyValue, Op, OpResult, Txn, TxnResult};

use crate::count::Counts;
use crate::keys::{self, Group, LaneKeys, State};
use crate::layout::Layout;
use crate::record::{Damaged, Job, JobRecord, JobState, Task, TaskHistory, encode};
use crate::txn;

/// Maximum tasks per job.
pub const TASKS_MAX: usize = 10_000_000;
/// The disk space of a task, excluding its payload and target.
const TASK_SPACE_BYTES: u64 = 500;
/// Tasks written by one request.
const LOAD_TASKS_MAX: usize = 1_500;
/// Tasks per nested group of a load request. At two operations each, plus the groups, the total is at most 128.
const LOAD_GROUP: usize = 30;
/// Bytes of tasks written by one request.
const LOAD_BYTES_MAX: usize = 512 * 1024;
const _: () = assert!(LOAD_TASKS_MAX / LOAD_GROUP + 1 + 2 * LOAD_GROUP <= base::limits::TXN_OPS_MAX);

/// Creates a job without tasks. If the name is taken, the response contains the existing job.
#[must_use]
pub fn create(name: &str, job: &Job) -> Txn {
    let key = keys::job(name);
    Txn {
        compares: vec![txn::is_absent(key.clone())],
        success: vec![txn::put(key.clone(), encode(job))],
        failure: vec![txn::get(key)],
    }
}

/// Like [`create`], but from version 7 on sets [`Job::has_used_name`] if a job of that name has run before.
#[must_use]
pub fn create_distinct(name: &str, job: &Job, layout: Layout) -> Txn {
    let step = create(name, job);
    if layout == Layout::Version6 {
        return step;
    }
    let used = Job { has_used_name: true, ..job.clone() };
    let compares = vec![txn::exists(keys::removed_job(name))];
    let either = Txn { compares, success: create(name, &used).success, failure: step.success };
    Txn { success: vec![Op::Txn(either)], ..step }
}

/// Whether the job that [`create`] or [`create_distinct`] has written has a used name.
#[must_use]
pub fn has_used_name(result: &TxnResult) -> bool {
    result.responses.iter().any(|response| matches!(&response.result, OpResult::Txn(either) if either.succeeded))
}

/// How many of these tasks the next request takes, at least one.
#[must_use]
pub fn chunk(tasks: &[Task]) -> usize {
    let mut bytes = 0;
    let fits = tasks.iter().take(LOAD_TASKS_MAX).take_while(|task| {
        bytes += task.payload.len() + task.target.as_ref().map_or(0, String::len) + 200;
        bytes <= LOAD_BYTES_MAX
    });
    fits.count().max(1)
}

/// Writes the next tasks of a lane. `hash` covers the list up to the last of them, or the whole list of a scheduled
/// job. It is `None` if the job already stores the hash of the whole list.
#[must_use]
pub fn load(lane: &LaneKeys, loaded: &Loaded, tasks: &[Task], hash: Option<&str>) -> Txn {
    let (key, changed) = (lane.load(), loaded.changed);
    let next = loaded.next + u32::try_from(tasks.len()).expect("a chunk is small");
    let value = hash.map_or_else(|| next.to_string(), |hash| format!("{next} {hash}"));
    let mut success = vec![txn::put(key.clone(), Bytes::from(value))];
    let mut index = loaded.next;
    for group in tasks.chunks(LOAD_GROUP) {
        let mut ops = Vec::with_capacity(2 * group.len());
        for task in group {
            let past = TaskHistory { key: task.key.clone(), priority: task.priority, ..TaskHistory::default() };
            ops.push(txn::put(lane.task(index), task.encode()));
            ops.push(txn::put(lane.state(&State::Ready { priority: task.priority }, index), encode(&past)));
            index += 1;
        }
        success.push(Op::Txn(txn::always(ops)));
    }
    Txn { compares: vec![txn::is_changed_at(key.clone(), changed)], success, failure: vec![txn::get(key)] }
}

/// The load progress of a lane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loaded {
    /// The next task.
    pub next: u32,
    /// When that was written; 0 for never.
    pub changed: Revision,
    /// The hash that [`load`] has stored.
    pub hash: Option<String>,
}

impl Loaded {
    /// Parses the load progress of a lane that starts at task `from`.
    ///
    /// # Errors
    /// The value is malformed.
    pub fn read(found: Option<&KeyValue>, from: u32) -> Result<Self, Damaged> {
        let Some(kv) = found else { return Ok(Self { next: from, changed: Revision(0), hash: None }) };
        let text = String::from_utf8_lossy(&kv.value);
        let (next, hash) = text.split_once(' ').map_or((&*text, None), |(next, rest)| (next, Some(rest)));
        let Ok(next) = next.parse() else {
            let key = String::from_utf8_lossy(&kv.key).into_owned();
            return Err(Damaged { key, reason: "it is not a number".to_owned() });
        };
        Ok(Self { next, changed: kv.mod_revision, hash: hash.map(str::to_owned) })
    }
}

/// Changes a job, unless it has changed since it was read.
pub(crate) fn change(record: &JobRecord, job: &Job, mut more: Vec<Op>) -> Txn {
    let key = keys::job(&record.name);
    more.push(txn::put(key.clone(), encode(job)));
    Txn { compares: vec![txn::is_changed_at(key, record.changed)], success: more, failure: Vec::new() }
}

/// The definition with a new state.
fn enter(record: &JobRecord, state: JobState, now_ms: u64) -> Job {
    Job { state, since_ms: now_ms, ..record.job.clone() }
}

/// Opens the job, so that its tasks can be claimed.
#[must_use]
pub fn open(record: &JobRecord, now_ms: u64) -> Txn {
    let job = Job { report: None, reason: None, has_begun: true, ..enter(record, JobState::Open, now_ms) };
    change(record, &job, record.lane_keys().iter().map(|lane| txn::put(lane.open(), job.open_value())).collect())
}

/// Changes a job so that no more tasks can be claimed.
fn close(record: &JobRecord, job: &Job) -> Txn {
    change(record, job, record.lane_keys().iter().map(|lane| txn::delete(lane.open())).collect())
}

/// Marks loading as complete: the job opens, or waits for its dependencies.
#[must_use]
pub fn loaded(record: &JobRecord, now_ms: u64) -> Txn {
    if record.job.rules.after.is_empty() || record.job.has_begun {
        return open(record, now_ms);
    }
    change(record, &enter(record, JobState::Waiting, now_ms), Vec::new())
}

/// Pauses the job.
#[must_use]
pub fn pause(record: &JobRecord, now_ms: u64) -> Txn {
    close(record, &enter(record, JobState::Paused, now_ms))
}

/// Starts cancelling a job. A [`crate::reaper`] completes the cancellation.
#[must_use]
pub fn cancel(record: &JobRecord, reason: &str, lets_finish: bool, now_ms: u64) -> Txn {
    let job = Job { reason: Some(reason.to_owned()), lets_finish, ..enter(record, JobState::Cancelling, now_ms) };
    close(record, &job)
}

/// Starts making failed (and optionally cancelled) tasks ready again. A [`crate::reaper`] completes the retry.
#[must_use]
pub fn retry(record: &JobRecord, cancelled: bool, now_ms: u64) -> Txn {
    let state = record.job.state;
    let stays_paused = state == JobState::Paused || state == JobState::Retrying && record.job.stays_paused;
    let job = Job { retries_cancelled: cancelled, stays_paused, ..enter(record, JobState::Retrying, now_ms) };
    close(record, &job)
}

/// Ends a retry: the job is paused if it was, and waits for others if it has never begun.
#[must_use]
pub fn retried(record: &JobRecord, now_ms: u64) -> Txn {
    let mut job = Job { report: None, reason: None, stays_paused: false, ..record.job.clone() };
    // A deadline that has passed would cancel the tasks again at once.
    job.rules.deadline_ms.take_if(|deadline| *deadline <= now_ms);
    let next = JobRecord { job, ..record.clone() };
    if record.job.stays_paused { pause(&next, now_ms) } else { loaded(&next, now_ms) }
}

/// Ends a job whose tasks are all final. `counts` must be from the revision at which the definition was read.
#[must_use]
pub fn end(record: &JobRecord, counts: Counts, now_ms: u64) -> Txn {
    let job = Job { report: Some(counts), ..enter(record, JobState::Ended, now_ms) };
    let mut txn = close(record, &job);
    for lane in record.lane_keys() {
        txn.compares.extend(Group::OPEN.map(|group| txn::is_empty(lane.group(group))));
    }
    if let Some(schedule) = &record.job.schedule {
        let running = keys::schedule_running(schedule);
        txn.success.push(Op::Txn(Txn {
            compares: vec![txn::has_value(running.clone(), Bytes::from(record.name.clone()))],
            success: vec![txn::delete(running)],
            failure: Vec::new(),
        }));
    }
    txn
}

/// Starts deleting the job's keys. A [`crate::reaper`] completes the removal.
#[must_use]
pub fn remove(record: &JobRecord, now_ms: u64) -> Txn {
    let mut step = close(record, &enter(record, JobState::Removing, now_ms));
    if record.job.is_queue() {
        step.success.extend(record.lane_keys().iter().map(|lane| txn::delete(lane.lane_count())));
    }
    step
}

/// Deletes the definition once all other keys of the job are gone.
#[must_use]
pub fn removed(record: &JobRecord, layout: Layout) -> Txn {
    let key = keys::job(&record.name);
    let mut compares = vec![txn::is_changed_at(key.clone(), record.changed)];
    compares.extend(record.lane_keys().iter().map(|lane| txn::is_empty(lane.all())));
    let mut success = vec![txn::delete(key)];
    if record.job.is_queue() {
        success.push(txn::delete_prefix(keys::schedules_of(&record.name)));
    } else if layout == Layout::Version7 && record.job.has_begun && record.job.schedule.is_none() {
        // The jobs of a schedule have unique names.
        success.push(txn::put(keys::removed_job(&record.name), Bytes::new()));
    }
    Txn { compares, success, failure: Vec::new() }
}

/// A summary of a task list, built incrementally.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct List {
    tasks: u32,
    priorities: BTreeSet<u8>,
    /// Whether tasks share keys.
    pub has_keys: bool,
    /// Their disk space until history is compacted, including what their completion writes.
    pub space_bytes: u64,
    sums: (u32, u32),
}

impl List {
    /// Summarizes a complete list.
    #[must_use]
    pub fn of(tasks: &[Task]) -> Self {
        let mut list = Self::default();
        tasks.iter().for_each(|task| list.add(task));
        list
    }

    /// Adds the next task.
    pub fn add(&mut self, task: &Task) {
        let value = task.encode();
        let rest = format!("{:?} {} {}", task.key, task.priority, value.len());
        // Two checksums over different bytes, because resuming a submission with another list would mix the two lists.
        self.sums.0 = crc32c::crc32c_append(crc32c::crc32c_append(self.sums.0, &value), rest.as_bytes());
        self.sums.1 = crc32c::crc32c_append(crc32c::crc32c_append(self.sums.1, rest.as_bytes()), &value);
        self.tasks = self.tasks.saturating_add(1);
        self.priorities.insert(task.priority);
        self.has_keys |= task.key.is_some();
        self.space_bytes +=
            TASK_SPACE_BYTES + (task.payload.len() + task.target.as_ref().map_or(0, String::len)) as u64;
    }

    /// How many tasks there are.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.tasks
    }

    /// Checks that the job needs at most half of the free space. `announced` is the final number of tasks, if more are
    /// to come.
    ///
    /// # Errors
    /// The job is too large.
    pub fn check_space(&self, announced: u32, stored_bytes: u64, quota_bytes: u64) -> Result<(), String> {
        let free = quota_bytes.saturating_sub(stored_bytes);
        let needed = self.space_bytes + u64::from(announced.saturating_sub(self.tasks)) * TASK_SPACE_BYTES;
        if quota_bytes == 0 || needed <= free / 2 {
            return Ok(());
        }
        let (needed, free) = (needed >> 20, free >> 20);
        Err(format!(
            "the job would take about {needed} MiB, which is more than half of the {free} MiB that are free, and \
             nothing was submitted: make smaller jobs, compact, or raise --quota-backend-bytes"
        ))
    }

    /// Identifies the list: a submission can be resumed only with the same list.
    #[must_use]
    pub fn hash(&self) -> String {
        format!("{}-{:08x}{:08x}", self.tasks, self.sums.0, self.sums.1)
    }
}

impl Job {
    /// The value of [`LaneKeys::open`]. The limit of a queue can change, and a claim must fail if it has missed that.
    #[must_use]
    pub fn open_value(&self) -> Bytes {
        match self.rules.limit {
            Some(limit) if self.is_queue() => Bytes::from(limit.to_string()),
            _ => Bytes::new(),
        }
    }

    /// Fills in the fields that are derived from the task list.
    #[must_use]
    pub fn with(self, list: &List) -> Self {
        let priorities = list.priorities.iter().copied().collect();
        Self { tasks: list.tasks, list: list.hash(), priorities, has_keys: list.has_keys, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announced_tasks_count_towards_the_space_check() {
        assert!(List::default().check_space(20_000, 0, 20_000_000).is_ok());
        assert!(List::default().check_space(20_001, 0, 20_000_000).is_err());
    }

    fn tasks(count: usize, bytes: usize) -> Vec<Task> {
        vec![Task { payload: vec![b'x'; bytes].into(), ..Task::default() }; count]
    }

    #[test]
    fn chunks_fit_into_a_request() {
        assert_eq!(chunk(&tasks(5, 1)), 5);
        assert_eq!(chunk(&tasks(5000, 1)), LOAD_TASKS_MAX);
        assert_eq!(chunk(&tasks(5, LOAD_BYTES_MAX / 2)), 1);
        assert_eq!(chunk(&tasks(5, 2 * LOAD_BYTES_MAX)), 1);
        let loaded = Loaded::read(None, 0).unwrap();
        let txn = load(&LaneKeys::new("a", "0000"), &loaded, &tasks(LOAD_TASKS_MAX, 1), None);
        assert_eq!(mvcc::Command::Txn(txn).validate(&mvcc::Limits::default()), Ok(()));
    }

    #[test]
    fn the_load_progress_of_a_lane_round_trips() {
        let lane = LaneKeys::new("a", "0000");
        for hash in [None, Some("7-0011")] {
            let txn = load(&lane, &Loaded::read(None, 5).unwrap(), &tasks(2, 1), hash);
            let Op::Put(put) = &txn.success[0] else { panic!("{txn:?}") };
            let kv = KeyValue { key: put.key.clone(), value: put.value.clone(), ..KeyValue::default() };
            let loaded = Loaded::read(Some(&kv), 5).unwrap();
            assert_eq!((loaded.next, loaded.hash.as_deref()), (7, hash));
        }
        let damaged = KeyValue { key: lane.load(), value: "x".into(), ..KeyValue::default() };
        assert!(Loaded::read(Some(&damaged), 5).is_err());
    }

    #[test]
    fn different_lists_have_different_hashes() {
        let of = |texts: &[&'static str]| {
            let tasks = texts.iter().map(|text| Task { payload: (*text).into(), ..Task::default() });
            List::of(&tasks.collect::<Vec<_>>()).hash()
        };
        assert_eq!(of(&["a", "b"]), of(&["a", "b"]));
        let lists = [of(&[]), of(&["a"]), of(&["ab"]), of(&["a", "b"]), of(&["b", "a"]), of(&["a", "b", "b"])];
        let all: BTreeSet<_> = lists.iter().collect();
        assert_eq!(all.len(), lists.len());
    }
}
