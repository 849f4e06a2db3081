//! Creates a queue, and changes its settings.
//!
//! Invariant: the lanes of a queue change only while it has no task, because the ID of a task determines its lane.

use bytes::Bytes;
use mvcc::{Op, OpResult, Txn, TxnResult};

use crate::keys::{self, LaneKeys};
use crate::lanes::{self, LANES_MAX};
use crate::layout::Layout;
use crate::record::{Job, JobRecord, JobState, Lane, QUEUE_TASKS, Rules};
use crate::{job, txn};

/// The longest delay, backoff, timeout or retention: ten years.
pub const DURATION_MS_MAX: u64 = 3653 * DAY_MS;
const DAY_MS: u64 = 24 * 3_600_000;
/// With their backoff, they last about two days, which leaves time to repair an outage or a bug.
const DEFAULT_TRIES: u32 = 25;
const DEFAULT_KEEP_MS: u64 = DAY_MS;
const DEFAULT_CAPACITY: u64 = 1_000_000;

/// Why a request for a queue is not applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// The request can never succeed.
    Invalid(String),
    /// The job of that name does not allow it.
    Precondition(String),
    /// The queue is at its capacity.
    Full(String),
    /// An ID belongs to a task with another payload.
    IdTaken(String),
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self::Invalid(reason) | Self::Precondition(reason) | Self::Full(reason) | Self::IdTaken(reason)) = self;
        out.write_str(reason)
    }
}

/// The settings of a queue. In a request, 0 keeps the current value or the default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Settings {
    /// See [`Rules::tries`].
    pub tries: u32,
    /// See [`Rules::pause_ms`].
    pub pause_ms: u64,
    /// See [`Rules::timeout_ms`].
    pub timeout_ms: u64,
    /// How long a committed or cancelled task is kept.
    pub keep_ms: u64,
    /// How many tasks may be ready, delayed or failed.
    pub capacity: u64,
    /// The number of lanes.
    pub lanes: u32,
    /// How many tasks may run at a time, or 0 for any number. Here `None` keeps the current value.
    pub limit: Option<u32>,
}

impl Settings {
    /// The current settings of a queue.
    #[must_use]
    pub fn of(job: &Job) -> Self {
        let Rules { tries, pause_ms, timeout_ms, keep_ms, limit, .. } = job.rules;
        let lanes = u32::try_from(job.more_lanes.len() + 1).unwrap_or(u32::MAX);
        Self { tries, pause_ms, timeout_ms, keep_ms, capacity: job.capacity, lanes, limit: Some(limit.unwrap_or(0)) }
    }

    fn check(&self) -> Result<(), String> {
        if self.lanes as usize > LANES_MAX {
            return Err(format!("a queue has at most {LANES_MAX} lanes, not {}", self.lanes));
        }
        if self.pause_ms.max(self.timeout_ms).max(self.keep_ms) > DURATION_MS_MAX {
            return Err("the pause, the timeout and the retention of a queue are at most ten years".to_owned());
        }
        Ok(())
    }

    fn applied_to(&self, mut job: Job) -> Result<Job, Refusal> {
        maybe_set(&mut job.rules.tries, self.tries);
        maybe_set(&mut job.rules.pause_ms, self.pause_ms);
        maybe_set(&mut job.rules.timeout_ms, self.timeout_ms);
        maybe_set(&mut job.rules.keep_ms, self.keep_ms);
        maybe_set(&mut job.capacity, self.capacity);
        if let Some(limit) = self.limit {
            job.rules.limit = (limit > 0).then_some(limit);
        }
        job.rules.check().map_err(Refusal::Invalid)?;
        let lanes = if self.lanes == 0 { Self::of(&job).lanes } else { self.lanes };
        if let Some(limit) = job.rules.limit.filter(|limit| *limit < lanes) {
            return Err(Refusal::Invalid(format!("{lanes} lanes need a limit of at least {lanes}, not {limit}")));
        }
        Ok(job)
    }
}

/// The step after which the queue exists with these settings, or `None` if it does. `found` is the job of that name.
/// Pass its response to [`check_opened`].
///
/// # Errors
/// The name or a setting is invalid, or does not fit what was found.
pub fn open(
    name: &str,
    found: Option<&JobRecord>,
    settings: &Settings,
    layout: Layout,
    now_ms: u64,
) -> Result<Option<Txn>, Refusal> {
    keys::check_name(name).map_err(Refusal::Invalid)?;
    settings.check().map_err(Refusal::Invalid)?;
    if settings.limit.is_some_and(|limit| limit > 0) {
        require_version_7(layout, "the limit of a queue")?;
    }
    let Some(record) = found else { return create(name, settings, now_ms).map(Some) };
    check(record)?;
    let changed = settings.applied_to(record.job.clone())?;
    if settings.lanes == 0 || settings.lanes == Settings::of(&record.job).lanes {
        let has_other_limit = changed.rules.limit != record.job.rules.limit;
        let ops = if has_other_limit { admit_tasks(&changed, &record.lane_keys()) } else { Vec::new() };
        return Ok((changed != record.job).then(|| job::change(record, &changed, ops)));
    }
    // The pools of 0.6 would not notice the change.
    if layout == Layout::Version6 {
        return Err(fixed_lanes(record, "until the cluster version is 7"));
    }
    Ok(Some(change_lanes(record, changed, settings.lanes)))
}

/// Checks the response to a step of [`open`] for this queue.
///
/// # Errors
/// The lanes were not changed, because the queue has tasks.
pub fn check_opened(record: &JobRecord, result: &TxnResult) -> Result<(), Refusal> {
    let has_tasks = result.responses.iter().any(|it| matches!(&it.result, OpResult::Txn(inner) if !inner.succeeded));
    if has_tasks {
        return Err(fixed_lanes(record, "while it keeps a task, even a finished one: omit the setting"));
    }
    Ok(())
}

fn fixed_lanes(record: &JobRecord, period: &str) -> Refusal {
    let (name, lanes) = (&record.name, Settings::of(&record.job).lanes);
    Refusal::Precondition(format!("the number of lanes of the queue {name:?} is {lanes}, and cannot change {period}"))
}

fn change_lanes(record: &JobRecord, mut job: Job, count: u32) -> Txn {
    let old = record.lane_keys();
    job.more_lanes = lanes_of(&record.name, count).split_off(1);
    let new = JobRecord { job, ..record.clone() };
    let mut ops = admit_tasks(&new.job, &new.lane_keys());
    ops.extend(old.iter().skip(count as usize).map(|lane| txn::delete_prefix(lane.all())));
    let Txn { compares, success, .. } = job::change(record, &new.job, ops);
    let tasks = old.iter().flat_map(|lane| [lane.payload(""), lane.compact(""), lane.replacement("")]);
    let is_empty = tasks.map(txn::is_empty).collect();
    Txn {
        compares,
        success: vec![Op::Txn(Txn { compares: is_empty, success, failure: Vec::new() })],
        failure: Vec::new(),
    }
}

/// Checks that a job is a queue that can be used.
///
/// # Errors
/// It is an ordinary job, or is being removed.
pub fn check(record: &JobRecord) -> Result<(), Refusal> {
    let name = &record.name;
    if !record.job.is_queue() {
        return Err(Refusal::Precondition(format!("{name:?} is a job, not a queue: use another name")));
    }
    if record.job.state == JobState::Removing {
        return Err(Refusal::Precondition(format!("the queue {name:?} is being removed: create it again afterwards")));
    }
    Ok(())
}

/// Checks that all members know a feature.
///
/// # Errors
/// The cluster version is 6.
pub fn require_version_7(layout: Layout, feature: &str) -> Result<(), Refusal> {
    if layout == Layout::Version7 {
        return Ok(());
    }
    Err(Refusal::Precondition(format!("{feature} needs cluster version 7: complete the upgrade of all members")))
}

/// The value of [`LaneKeys::lane_count`].
pub(super) fn lane_count(job: &Job) -> Bytes {
    Bytes::from(Settings::of(job).lanes.to_string())
}

fn create(name: &str, settings: &Settings, now_ms: u64) -> Result<Txn, Refusal> {
    let lanes = lanes_of(name, settings.lanes);
    let queue = settings.applied_to(Job {
        state: JobState::Open,
        tasks: QUEUE_TASKS,
        capacity: DEFAULT_CAPACITY,
        has_begun: true,
        ..Job::new(lanes.clone(), Rules { tries: DEFAULT_TRIES, keep_ms: DEFAULT_KEEP_MS, ..Rules::default() }, now_ms)
    })?;
    let mut step = job::create(name, &queue);
    let lanes: Vec<_> = lanes.iter().map(|lane| LaneKeys::new(name, &lane.name)).collect();
    step.success.extend(admit_tasks(&queue, &lanes));
    Ok(step)
}

fn lanes_of(name: &str, count: u32) -> Vec<Lane> {
    let mut lanes = lanes::spread(name, QUEUE_TASKS, count as usize);
    for (at, lane) in lanes.iter_mut().enumerate() {
        lane.name = keys::queue_lane(name, at);
    }
    lanes
}

/// Writes the keys that additions and claims require.
fn admit_tasks(queue: &Job, lanes: &[LaneKeys]) -> Vec<Op> {
    let mut ops: Vec<_> = lanes.iter().map(|lane| txn::put(lane.lane_count(), lane_count(queue))).collect();
    if queue.state == JobState::Open {
        ops.extend(lanes.iter().map(|lane| txn::put(lane.open(), queue.open_value())));
    }
    ops
}

fn maybe_set<T: Default + PartialEq>(setting: &mut T, requested: T) {
    if requested != T::default() {
        *setting = requested;
    }
}
