//! The settings of a queue, of a new task and of a schedule, and the messages that they become.
//!
//! Invariant: a setting that was given is never sent in a form that the server would ignore.

use std::time::Duration;

use api::sinew::v1 as pb;
use api::sinew::v1::task_addition::Action;
use bytes::Bytes;

use crate::error::{Error, ErrorKind};
use crate::raw::additions::new_id;
use crate::raw::requests::owned;

/// The settings of a queue. One that is not set keeps its value, or takes the default in a new queue. Only the
/// limit may be zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[must_use]
pub struct QueueSettings {
    tries: Option<u32>,
    pause: Option<Duration>,
    timeout: Option<Duration>,
    keep: Option<Duration>,
    capacity: Option<u64>,
    lanes: Option<u32>,
    limit: Option<u32>,
}

/// A task to add to a queue.
#[derive(Debug, Clone)]
#[must_use]
pub struct Addition {
    payload: Bytes,
    delay: Duration,
    id: Option<String>,
    key: String,
    replaces: bool,
}

/// When a schedule adds its tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Times {
    cron: String,
    zone: String,
    every: Duration,
}

impl QueueSettings {
    /// The number of attempts before a task counts as failed. The default is 25.
    pub const fn tries(self, tries: u32) -> Self {
        Self { tries: Some(tries), ..self }
    }

    /// The backoff before the first retry, by default a second. It doubles with each retry, up to 6 hours.
    pub const fn pause(self, pause: Duration) -> Self {
        Self { pause: Some(pause), ..self }
    }

    /// The timeout for one run of a task. The default is 15 minutes.
    pub const fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// How long a committed or cancelled task is kept at least, with its ID and result. The default is a day.
    pub const fn keep(self, keep: Duration) -> Self {
        Self { keep: Some(keep), ..self }
    }

    /// Additions fail while about this many tasks are ready, delayed or failed. The default is 1,000,000.
    pub const fn capacity(self, capacity: u64) -> Self {
        Self { capacity: Some(capacity), ..self }
    }

    /// The number of lanes to spread the tasks over, from 1 (the default) to 16. It can change only without tasks.
    pub const fn lanes(self, lanes: u32) -> Self {
        Self { lanes: Some(lanes), ..self }
    }

    /// How many tasks may run at a time, across all workers. 0, the default, means any number.
    pub const fn limit(self, limit: u32) -> Self {
        Self { limit: Some(limit), ..self }
    }

    pub(crate) fn into_message(self) -> Result<pb::QueueSettings, Error> {
        Ok(pb::QueueSettings {
            tries: setting("tries", self.tries)?,
            pause_ms: setting("pause", self.pause.map(milliseconds))?,
            timeout_ms: setting("timeout", self.timeout.map(milliseconds))?,
            keep_ms: setting("keep", self.keep.map(milliseconds))?,
            capacity: setting("capacity", self.capacity)?,
            lanes: setting("lanes", self.lanes)?,
            limit: self.limit,
        })
    }
}

impl Addition {
    /// A task with a payload of up to 1 MB. It is due at once, and gets a new ID whenever it is added.
    pub fn new(payload: impl AsRef<[u8]>) -> Self {
        Self { payload: owned(payload), delay: Duration::ZERO, id: None, key: String::new(), replaces: false }
    }

    /// Makes the task due this long after the server has received the commit.
    pub fn delay(self, delay: Duration) -> Self {
        Self { delay, ..self }
    }

    /// Sets an ID of 1 to 128 bytes. While the queue keeps a task with this ID, the same payload adds nothing, and
    /// another fails the transaction with [`ErrorKind::TaskExists`].
    pub fn id(self, id: impl Into<String>) -> Self {
        Self { id: Some(id.into()), ..self }
    }

    /// Lets only one task with this key run at a time. An empty key is none.
    pub fn key(self, key: impl Into<String>) -> Self {
        Self { key: key.into(), ..self }
    }

    /// Sets the ID, and takes the place of any task that has it. If that is running, it happens after the run.
    pub fn replace(self, id: impl Into<String>) -> Self {
        Self { replaces: true, ..self.id(id) }
    }

    pub(crate) fn into_message(self, queue: &str) -> pb::TaskAddition {
        pb::TaskAddition {
            queue: queue.to_owned(),
            id: self.id.unwrap_or_else(new_id),
            payload: self.payload,
            delay_ms: milliseconds(self.delay),
            key: self.key,
            action: if self.replaces { Action::Replace } else { Action::Add }.into(),
        }
    }
}

impl Times {
    /// The times of a cron expression such as `30 2 * * *`, in a time zone such as `UTC` or `Europe/Berlin`.
    pub fn cron(expression: impl Into<String>, zone: impl Into<String>) -> Self {
        Self { cron: expression.into(), zone: zone.into(), every: Duration::ZERO }
    }

    /// Each multiple of an interval of whole seconds, counted from 1970.
    pub const fn every(interval: Duration) -> Self {
        Self { cron: String::new(), zone: String::new(), every: interval }
    }

    pub(crate) fn into_message(self, queue: &str, name: String, payload: Bytes) -> pb::SetScheduleRequest {
        let Self { cron, zone, every } = self;
        pb::SetScheduleRequest { queue: queue.to_owned(), name, payload, cron, zone, every_ms: milliseconds(every) }
    }
}

fn setting<T: Default + PartialEq>(name: &str, value: Option<T>) -> Result<T, Error> {
    if value == Some(T::default()) {
        return Err(Error::new(ErrorKind::Invalid, format!("the queue setting `{name}` must be greater than zero")));
    }
    Ok(value.unwrap_or_default())
}

/// Rounds up, so that nothing happens early. The server refuses a duration that is too long.
pub(crate) fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
