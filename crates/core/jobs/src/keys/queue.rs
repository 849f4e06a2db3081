//! The key layout of queues.
//!
//! A queue shares `open`, `r/I`, `k/N` and the sessions with the layout of jobs. Its other keys name a task by
//! its ID:
//!
//! ```text
//! sinew-jobs/Q:N/Q/lanes      tasks may be added
//! sinew-jobs/Q:N/Q/t/ID       the payload                      sinew-jobs/Q:N/Q/s/ID     its status and result
//! sinew-jobs/Q:N/Q/q/MS/ID  b/MS/ID  w/MS/ID  r/I  c/REV/ID  f/REV/ID  x/REV/ID          its state
//! sinew-jobs/Q:N/Q/l/KEY/MS/ID  the line of KEY                sinew-jobs/Q:N/Q/l/KEY/N  its slot
//! sinew-jobs/Q:N/Q/e/MS/ID    it is delayed after a failure    sinew-jobs/Q:N/Q/n/ID     what replaces it
//! sinew-jobs/Q:0/~/w/ID       the workers of a session         sinew-jobs/-/cron/Q:S     schedule S of the queue
//! sinew-jobs/Q:N/Q/i/ID       a compact task                   sinew-jobs/Q:N/Q/h/NAME   a shared claim
//! sinew-jobs/Q:N/Q/d/REV/NAME the compact tasks that one request has committed
//! ```

use base::Revision;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Group, ID_BYTES_MAX, LaneKeys, ROOT, escaped, unescaped};
use crate::layout::Layout;

/// What the key of a task in a queue consists of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queued {
    /// The task's ID.
    pub id: String,
    /// When it is due, in milliseconds since 1970; once it has finished, a revision before that.
    pub position: u64,
}

/// The keys that only queues have.
impl LaneKeys {
    /// Whether this is a lane of a queue.
    #[must_use]
    pub fn is_queue(&self) -> bool {
        self.lane.strip_prefix(self.job.as_str()).is_some_and(|rest| rest.starts_with(':'))
    }

    /// Whether this is the first lane of a queue.
    #[must_use]
    pub fn is_first_of_queue(&self) -> bool {
        self.lane.strip_prefix(self.job.as_str()) == Some(":0")
    }

    /// The number of the queue's lanes. It exists while tasks may be added.
    #[must_use]
    pub fn lane_count(&self) -> Bytes {
        self.key("lanes")
    }

    /// The payload of a task.
    #[must_use]
    pub fn payload(&self, id: &str) -> Bytes {
        self.key_of_id("t/", id)
    }

    /// The last state of a task other than running, and its result.
    #[must_use]
    pub fn status(&self, id: &str) -> Bytes {
        self.key_of_id("s/", id)
    }

    /// A [compact](crate::compact) task.
    #[must_use]
    pub fn compact(&self, id: &str) -> Bytes {
        self.key_of_id("i/", id)
    }

    /// The prefix of the claims that runs share.
    #[must_use]
    pub fn shared_claims(&self) -> Bytes {
        self.key("h/")
    }

    /// One of them.
    pub(crate) fn shared_claim(&self, name: u64) -> Bytes {
        self.key(format_args!("h/{name:016x}"))
    }

    /// The prefix of the lists of committed compact tasks.
    pub(crate) fn committed_lists(&self) -> Bytes {
        self.key("d/")
    }

    /// One of them, for runs with this token. With an empty name, it is the prefix of all for the token.
    pub(crate) fn committed_list(&self, token: Revision, name: &str) -> Bytes {
        self.key(format_args!("d/{:016x}/{name}", token.0))
    }

    /// The task that takes the place of the one with this ID, once that is not running.
    #[must_use]
    pub fn replacement(&self, id: &str) -> Bytes {
        self.key_of_id("n/", id)
    }

    /// Marks a task that is delayed until this time, and has used up an attempt.
    pub(crate) fn retrying(&self, until_ms: u64, id: &str) -> Bytes {
        self.key(format_args!("e/{until_ms:016x}/{id}"))
    }

    /// The prefix of those marks.
    pub(crate) fn all_retrying(&self) -> Bytes {
        self.key("e/")
    }

    /// A task in the line of its key.
    pub(crate) fn in_line(&self, key: &str, position: u64, id: &str) -> Bytes {
        self.key(format_args!("l/{}/{position:016x}/{id}", escaped(key)))
    }

    /// Parses a key below [`Self::key_slots`]: the shared key, and the task in its line, or `None` for its slot.
    pub(crate) fn read_in_line(&self, stored: &[u8]) -> Option<(String, Option<Queued>)> {
        let rest = std::str::from_utf8(stored.strip_prefix(&self.prefix[..])?).ok()?.strip_prefix("l/")?;
        let (key, rest) = rest.split_once('/')?;
        let key = Some(unescaped(key)).filter(|key| is_id(key))?;
        if *stored == self.key_slot(&key, 0) {
            return Some((key, None));
        }
        let (position, id) = read_position(rest)?;
        (*stored == self.in_line(&key, position, &id)).then_some((key, Some(Queued { id, position })))
    }

    /// The workers that a session serves. With an empty ID, it is the prefix of those of all sessions.
    #[must_use]
    pub fn workers(&self, session: &str) -> Bytes {
        self.lane_key(format_args!("w/{session}"))
    }

    /// A key that never exists. Its name tells which request a rejected step stands for.
    pub(crate) fn absent(&self, action: &str, id: &str) -> Bytes {
        self.key(format_args!("absent/{action}/{id}"))
    }

    /// The lane, the action and the ID in a key from [`Self::absent`].
    pub(crate) fn read_absent(key: &[u8]) -> Option<(Self, &str, &str)> {
        let rest = std::str::from_utf8(key).ok()?.strip_prefix(ROOT)?;
        let (lane, rest) = rest.split_once('/')?;
        let (queue, rest) = rest.split_once('/')?;
        let (action, id) = rest.strip_prefix("absent/")?.split_once('/')?;
        Some((Self::new(queue, lane), action, id))
    }

    /// A task in a state other than running. With an empty ID, it is the prefix of all tasks at this position.
    #[must_use]
    pub fn queued(&self, group: Group, position: u64, id: &str) -> Bytes {
        self.key(format_args!("{}/{position:016x}/{id}", group.letter()))
    }

    /// Parses a key from [`Self::queued`].
    #[must_use]
    pub fn read_queued(&self, key: &[u8]) -> Option<(Group, u64, String)> {
        let rest = std::str::from_utf8(key.strip_prefix(&self.prefix[..])?).ok()?;
        let (kind, rest) = rest.split_once('/')?;
        let group =
            Group::ALL.into_iter().find(|group| *group != Group::Running && kind.chars().eq([group.letter()]))?;
        read_position(rest).map(|(position, id)| (group, position, id))
    }
}

/// Parses `POSITION/ID`, with which most keys of a queue's tasks end.
pub(crate) fn read_position(end: &str) -> Option<(u64, String)> {
    let (position, id) = end.split_once('/')?;
    let is_canonical = position.len() == 16 && position.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
    let position = u64::from_str_radix(position, 16).ok()?;
    (is_canonical && is_id(id)).then(|| (position, id.to_owned()))
}

/// The prefix of all lanes of a queue.
#[must_use]
pub fn queue_prefix(queue: &str) -> Bytes {
    Bytes::from(format!("{ROOT}{queue}:"))
}

/// The segment after the queue's name, if a key is in a lane of a queue.
pub(crate) fn queue_key_kind(key: &[u8]) -> Option<&[u8]> {
    let mut parts = key.strip_prefix(ROOT.as_bytes())?.split(|byte| *byte == b'/');
    parts.next().filter(|lane| lane.contains(&b':') && !lane.starts_with(b"@"))?;
    parts.nth(1)
}

/// The name of a lane of a queue.
pub(crate) fn queue_lane(queue: &str, at: usize) -> String {
    format!("{queue}:{at}")
}

/// The key of the put with which a client adds a task, or uses anything that release 0.6 would ignore. It is never
/// stored.
#[must_use]
pub fn addition(queue: &str, id: &str, layout: Layout) -> Bytes {
    let kind = if layout == Layout::Version6 { "add" } else { "change" };
    Bytes::from(format!("{ROOT}{}/{kind}/{id}", queue_lane(queue, 0)))
}

/// The number of a task in a queue. Tasks that share one cannot run at the same time.
#[must_use]
pub fn number_of(id: &str) -> u32 {
    crc32c::crc32c(id.as_bytes())
}

/// Whether a task of a queue may have this ID.
pub(crate) fn is_id(id: &str) -> bool {
    (1..=ID_BYTES_MAX).contains(&id.len()) && !id.contains(char::is_control)
}
