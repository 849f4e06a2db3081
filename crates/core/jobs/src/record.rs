//! The values stored under the keys of jobs.
//!
//! Invariant: a value is one line of JSON, followed by the user's bytes (the task or its result) unchanged. Unknown
//! fields, which a later version may add, are ignored. A damaged value is an error, never a panic.

use base::Revision;
use bytes::Bytes;
use mvcc::KeyValue;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::count::Counts;
use crate::keys::{Group, Queued};
pub use crate::rules::Rules;

/// The [`Job::tasks`] of a queue, whose lanes divide all numbers among them.
pub(crate) const QUEUE_TASKS: u32 = u32::MAX;

/// A value that cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damaged {
    /// The key, for display.
    pub key: String,
    /// What is wrong.
    pub reason: String,
}

impl std::fmt::Display for Damaged {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            out,
            "the value of {} was not written by jobs ({}); do not change keys below sinew-jobs/",
            self.key, self.reason
        )
    }
}

/// Whether tasks of a job may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum JobState {
    /// Tasks are being written.
    Loading,
    /// Waiting for other jobs.
    Waiting,
    /// Tasks can be claimed.
    Open,
    /// No task can be claimed; running tasks continue.
    Paused,
    /// Tasks are being ended.
    Cancelling,
    /// Failed tasks are being made ready again.
    Retrying,
    /// All tasks are final.
    Ended,
    /// Its keys are being deleted.
    Removing,
}

impl std::fmt::Display for JobState {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(match self {
            Self::Loading => "loading",
            Self::Waiting => "waiting for other jobs",
            Self::Open => "running",
            Self::Paused => "paused",
            Self::Cancelling => "being cancelled",
            Self::Retrying => "being retried",
            Self::Ended => "ended",
            Self::Removing => "being removed",
        })
    }
}

/// One lane of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lane {
    /// Its name, see [`crate::keys`].
    pub name: String,
    /// Its first task.
    pub from: u32,
}

/// The definition and state of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// What may happen to its tasks.
    pub state: JobState,
    /// When this state began, in milliseconds since 1970.
    pub since_ms: u64,
    /// Its first lane.
    pub lane: String,
    /// The other lanes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_lanes: Vec<Lane>,
    /// How many tasks it has. A queue omits the field.
    #[serde(default = "queue_tasks", skip_serializing_if = "is_queue_tasks")]
    pub tasks: u32,
    /// How many tasks may wait, if it is a queue.
    #[serde(default, skip_serializing_if = "is_usual")]
    pub capacity: u64,
    /// The fingerprint of the task list: a submission can be resumed only with the same list.
    pub list: String,
    /// Priorities that its tasks have, in order.
    #[serde(default)]
    pub priorities: Vec<u8>,
    /// Whether tasks share keys.
    #[serde(default)]
    pub has_keys: bool,
    /// The submitted rules.
    #[serde(default)]
    pub rules: Rules,
    /// Why it is being cancelled, or was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Running tasks are not taken away when the job is cancelled.
    #[serde(default)]
    pub lets_finish: bool,
    /// Cancelled tasks are to be retried as well.
    #[serde(default)]
    pub retries_cancelled: bool,
    /// It was paused when the retry started, and stays paused afterwards.
    #[serde(default, skip_serializing_if = "is_usual")]
    pub stays_paused: bool,
    /// It has been open, so it waits for no other job any more.
    #[serde(default)]
    pub has_begun: bool,
    /// The time between its creation and its deadline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_ms: Option<u64>,
    /// An earlier job of this name has run, so the names of its tasks include its create revision.
    #[serde(default, skip_serializing_if = "is_usual")]
    pub has_used_name: bool,
    /// The schedule that made it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// How its tasks ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<Counts>,
}

impl Job {
    /// A job whose tasks are not there yet.
    ///
    /// # Panics
    /// If there is no lane.
    #[must_use]
    pub fn new(lanes: Vec<Lane>, rules: Rules, now_ms: u64) -> Self {
        let mut lanes = lanes.into_iter();
        Self {
            state: JobState::Loading,
            since_ms: now_ms,
            lane: lanes.next().expect("a job has a lane").name,
            more_lanes: lanes.collect(),
            tasks: 0,
            capacity: 0,
            list: String::new(),
            priorities: Vec::new(),
            has_keys: false,
            allowed_ms: rules.deadline_ms.map(|deadline| deadline.saturating_sub(now_ms)),
            rules,
            reason: None,
            lets_finish: false,
            retries_cancelled: false,
            stays_paused: false,
            has_begun: false,
            has_used_name: false,
            schedule: None,
            report: None,
        }
    }

    /// Whether it is a [queue](crate::queue).
    #[must_use]
    pub fn is_queue(&self) -> bool {
        self.tasks == QUEUE_TASKS
    }

    /// Whether both were submitted with the same rules, at whatever times.
    #[must_use]
    pub fn has_rules_of(&self, other: &Self) -> bool {
        let requested = |job: &Self| Rules { deadline_ms: job.allowed_ms, ..job.rules.clone() };
        requested(self) == requested(other)
    }

    /// Why an ended job did not fully succeed, or `None` if it did.
    #[must_use]
    pub fn shortfall(&self) -> Option<String> {
        let Counts { failed, cancelled, .. } = self.report.unwrap_or_default();
        match &self.reason {
            Some(reason) => Some(format!("cancelled because {reason}")),
            None if failed == 1 => Some(format!("1 task failed, {cancelled} were cancelled")),
            None => (failed + cancelled > 0).then(|| format!("{failed} tasks failed, {cancelled} were cancelled")),
        }
    }
}

/// A task as submitted.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Task {
    /// What the worker gets.
    pub payload: Bytes,
    /// The key that it is about, if any.
    pub target: Option<String>,
    /// Tasks with the same key wait for each other.
    pub key: Option<String>,
    /// 0 to 9, 0 first.
    pub priority: u8,
}

#[derive(Serialize, Deserialize)]
struct TaskHead {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    target: Option<String>,
}

impl Task {
    /// Encodes the task. Its key and priority are stored with its state.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        with_body(&TaskHead { target: self.target.clone() }, &self.payload)
    }

    /// Decodes the task of a job, taking key and priority from `past`.
    ///
    /// # Errors
    /// The value is malformed.
    pub fn decode(kv: &KeyValue, past: &TaskHistory) -> Result<Self, Damaged> {
        let (head, payload) = split_body::<TaskHead>(kv)?;
        Ok(Self { payload, target: head.target, key: past.key.clone(), priority: past.priority })
    }
}

/// The data that a task carries from state to state.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskHistory {
    /// Runs that ended with an error.
    #[serde(skip_serializing_if = "is_zero")]
    pub errors: u32,
    /// Runs whose worker was lost.
    #[serde(skip_serializing_if = "is_zero")]
    pub losses: u32,
    /// Whether the last run was lost. It may have crashed its worker.
    #[serde(skip_serializing_if = "is_usual")]
    pub was_lost: bool,
    /// Runs whose conditions did not hold.
    #[serde(skip_serializing_if = "is_zero")]
    pub conflicts: u32,
    /// Since when all its runs have ended that way, or 0.
    #[serde(skip_serializing_if = "is_usual")]
    pub conflicting_since_ms: u64,
    /// The time until which a run has last deferred it, or 0. A replacement is not due earlier.
    #[serde(skip_serializing_if = "is_usual")]
    pub deferred_until_ms: u64,
    /// The error of the last run.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// When it was added to its queue, in milliseconds since 1970. This and the next three fields need version 7.
    #[serde(skip_serializing_if = "is_usual")]
    pub added_ms: u64,
    /// When its last run in a queue began.
    #[serde(skip_serializing_if = "is_usual")]
    pub started_ms: u64,
    /// The name of the worker of that run.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub worker: String,
    /// A transaction has cancelled it, so its ID may be added again.
    #[serde(skip_serializing_if = "is_usual")]
    pub frees_id: bool,
    /// The key that limits its concurrency.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// 0 to 9, 0 first.
    #[serde(skip_serializing_if = "is_first")]
    pub priority: u8,
    /// Set for the tasks of queues.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queued: Option<Queued>,
}

/// Leads from the ID of a task in a queue to the key of its state. A claim does not change it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) state: Group,
    pub(crate) past: TaskHistory,
}

impl TaskHistory {
    /// The ID of a task in a queue.
    #[must_use]
    pub fn id(&self) -> Option<&str> {
        self.queued.as_ref().map(|queued| queued.id.as_str())
    }

    /// The same history at another [`Queued::position`], if it has one.
    #[must_use]
    pub fn at(&self, position: u64) -> Self {
        let mut past = self.clone();
        if let Some(queued) = &mut past.queued {
            queued.position = position;
        }
        past
    }

    /// The number of attempts so far.
    #[must_use]
    pub fn tries(&self) -> u32 {
        self.errors.saturating_add(self.losses)
    }
}

/// The slots that a running task holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Slots {
    /// Of the job's limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<u32>,
    /// Of the task's key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<u32>,
}

/// The worker that holds a task.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Holder {
    /// The worker's session.
    pub session: String,
    /// When it began, in milliseconds since 1970.
    pub since_ms: u64,
    /// The token of a run that began in a shared claim. That of any other is the create revision of its key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<i64>,
    /// Its worker is stopping, and has no member that knows it. This needs version 7.
    #[serde(default, skip_serializing_if = "is_usual")]
    pub is_draining: bool,
    /// The slots that it holds.
    #[serde(default, skip_serializing_if = "is_usual")]
    pub slots: Slots,
    /// The task's earlier runs.
    #[serde(default, skip_serializing_if = "is_usual")]
    pub past: TaskHistory,
}

/// What is stored with a result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The run that counts.
    pub token: i64,
    /// Runs before it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub tries: u32,
}

fn queue_tasks() -> u32 {
    QUEUE_TASKS
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde wants a reference")]
fn is_queue_tasks(tasks: &u32) -> bool {
    *tasks == QUEUE_TASKS
}

pub(crate) fn is_usual<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde wants a reference")]
fn is_zero(number: &u32) -> bool {
    *number == 0
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde wants a reference")]
fn is_first(priority: &u8) -> bool {
    *priority == 0
}

/// A value as one line of JSON.
#[must_use]
pub fn encode(value: &impl Serialize) -> Bytes {
    let text = serde_json::to_vec(value);
    Bytes::from(text.expect("records contain only numbers and strings"))
}

/// Decodes a value without a body.
///
/// # Errors
/// The value is malformed.
pub fn decode<T: DeserializeOwned>(kv: &KeyValue) -> Result<T, Damaged> {
    serde_json::from_slice(&kv.value).map_err(|error| damaged(&kv.key, &error))
}

/// Encodes a line of JSON followed by a body.
#[must_use]
pub fn with_body(head: &impl Serialize, body: &[u8]) -> Bytes {
    Bytes::from([&encode(head)[..], b"\n", body].concat())
}

/// Splits a value into its JSON head and its body.
///
/// # Errors
/// The value is malformed.
pub fn split_body<T: DeserializeOwned>(kv: &KeyValue) -> Result<(T, Bytes), Damaged> {
    let end = kv.value.iter().position(|&byte| byte == b'\n');
    let end = end.ok_or_else(|| damaged(&kv.key, &"its first line is not terminated"))?;
    let head = serde_json::from_slice(&kv.value[..end]).map_err(|error| damaged(&kv.key, &error))?;
    Ok((head, kv.value.slice(end + 1..)))
}

pub(crate) fn damaged(key: &Bytes, reason: &dyn std::fmt::Display) -> Damaged {
    Damaged { key: String::from_utf8_lossy(key).into_owned(), reason: reason.to_string() }
}

/// A job as read from the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobRecord {
    /// Its name.
    pub name: String,
    /// Its definition.
    pub job: Job,
    /// When the definition was changed last.
    pub changed: Revision,
    /// Its create revision, which distinguishes it from an earlier job of the same name.
    pub created: Revision,
}

impl JobRecord {
    /// Reads the definition of a job.
    ///
    /// # Errors
    /// The value is malformed.
    pub fn read(kv: &KeyValue) -> Result<Self, Damaged> {
        let name = crate::keys::job_name(&kv.key).unwrap_or_default();
        Ok(Self { name, job: decode(kv)?, changed: kv.mod_revision, created: kv.create_revision })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(value: Bytes) -> KeyValue {
        KeyValue { key: "k".into(), value, ..KeyValue::default() }
    }

    #[test]
    fn a_task_keeps_its_bytes() {
        let payload = Bytes::from_static(b"a\n\xff{\n");
        let task = Task { payload, target: Some("m/1".to_owned()), key: Some("rack".to_owned()), priority: 3 };
        let past = TaskHistory { key: task.key.clone(), priority: 3, ..TaskHistory::default() };
        assert_eq!(Task::decode(&stored(task.encode()), &past), Ok(task));
    }

    #[test]
    fn values_are_small_and_part_of_the_format() {
        assert_eq!(encode(&TaskHistory::default()), "{}");
        let holder = Holder { session: "7f".into(), since_ms: 5, ..Holder::default() };
        assert_eq!(encode(&holder), r#"{"session":"7f","since_ms":5}"#);
        assert_eq!(with_body(&Committed { token: 7, tries: 0 }, b"ok"), "{\"token\":7}\nok");
    }

    #[test]
    fn damaged_values_are_errors() {
        for bytes in [&b""[..], b"{}", b"\n", b"{\"token\":\"x\"}\n", b"\xff\n"] {
            assert!(split_body::<Committed>(&stored(Bytes::copy_from_slice(bytes))).is_err(), "{bytes:?}");
        }
        let error = decode::<Holder>(&stored("{}".into())).unwrap_err().to_string();
        assert!(error.contains("value of k") && error.contains("session"), "{error}");
    }
}
