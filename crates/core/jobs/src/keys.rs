//! The key layout of jobs. That of queues is in `queue`.
//!
//! Invariant: all keys of a job's tasks are under `sinew-jobs/LANE/`, so each step is a transaction on one directory. A
//! task is in exactly one state, which is represented by one key.
//!
//! ```text
//! sinew-jobs/-/job/J          definition and state of job J
//! sinew-jobs/-/cron/S         schedule S; `…/last`, `…/running`
//! sinew-jobs/-/uptime         the time by which ended jobs expire
//! sinew-jobs/removed/J        a job of this name has run, and was removed
//! sinew-jobs/LANE/J/load      how many tasks are loaded        sinew-jobs/LANE/J/open    tasks may be claimed
//! sinew-jobs/LANE/J/t/I       task I as submitted              sinew-jobs/LANE/J/k/N     slot N of the job's limit
//! sinew-jobs/LANE/J/q/P/I  b/KEY/P/I  w/MS/I  r/I  c/I  f/I  x/I   its state, see [`State`]
//! sinew-jobs/LANE/J/e/I/TOKEN  l/I/TOKEN  v/I/TOKEN                a run that was repeated, see [`Repeated`]
//! sinew-jobs/LANE/~/s/ID      session of a worker              sinew-jobs/LANE/~/k/KEY/N slot N of KEY
//! ```

mod queue;

use std::fmt::Display;
use std::io::Write as _;

use base::{LeaseId, Revision};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use queue::{Queued, addition, number_of, queue_prefix};
pub(crate) use queue::{is_id, queue_key_kind, queue_lane, read_position};

/// The prefix of all job keys.
pub const ROOT: &str = "sinew-jobs/";

/// Maximum length of a job's name.
pub const NAME_MAX: usize = 100;
/// Maximum size of the key that tasks may share.
pub const SHARED_KEY_BYTES_MAX: usize = 512;
/// Maximum size of the ID of a task in a queue.
pub const ID_BYTES_MAX: usize = 128;
/// Lanes that jobs are spread over by their names.
const LANES: u32 = 64;
/// Enough for the part of most keys that follows the job's name.
const USUAL_SUFFIX_BYTES: usize = 64;

/// The state of a task, which is encoded in its key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// `q/P/I`: may be claimed.
    Ready {
        /// 0 to 9, 0 first.
        priority: u8,
    },
    /// `b/KEY/P/I`: waits for a slot of its key.
    Blocked {
        /// The key.
        key: String,
        /// 0 to 9, 0 first.
        priority: u8,
    },
    /// `w/MS/I`: will be retried, but not before this time.
    Delayed {
        /// Milliseconds since 1970.
        until_ms: u64,
    },
    /// `r/I`: held by a worker.
    Running,
    /// `c/I`: its result is written. Final.
    Committed,
    /// `f/I`: failed permanently.
    Failed,
    /// `x/I`: cancelled.
    Cancelled,
}

/// A state without its details: the first letter of the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Group {
    /// May be claimed.
    Ready,
    /// Waits for a slot of its key.
    Blocked,
    /// Waits for a retry.
    Delayed,
    /// Held by a worker.
    Running,
    /// Its result is written.
    Committed,
    /// Failed permanently.
    Failed,
    /// Cancelled.
    Cancelled,
}

impl Group {
    /// All of them.
    pub const ALL: [Self; 7] =
        [Self::Ready, Self::Blocked, Self::Delayed, Self::Running, Self::Committed, Self::Failed, Self::Cancelled];
    /// The states that are not final.
    pub const OPEN: [Self; 4] = [Self::Ready, Self::Blocked, Self::Delayed, Self::Running];

    /// Its name in responses.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Blocked => "blocked",
            Self::Delayed => "delayed",
            Self::Running => "running",
            Self::Committed => "committed",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }

    fn letter(self) -> char {
        match self {
            Self::Ready => 'q',
            Self::Blocked => 'b',
            Self::Delayed => 'w',
            Self::Running => 'r',
            Self::Committed => 'c',
            Self::Failed => 'f',
            Self::Cancelled => 'x',
        }
    }
}

impl State {
    /// Without details.
    #[must_use]
    pub fn group(&self) -> Group {
        match self {
            Self::Ready { .. } => Group::Ready,
            Self::Blocked { .. } => Group::Blocked,
            Self::Delayed { .. } => Group::Delayed,
            Self::Running => Group::Running,
            Self::Committed => Group::Committed,
            Self::Failed => Group::Failed,
            Self::Cancelled => Group::Cancelled,
        }
    }
}

/// Why a task was run again. Each such run leaves an empty key, so that they can be counted like states.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Repeated {
    /// `e/I/TOKEN`: the run ended with an error.
    AfterError,
    /// `l/I/TOKEN`: its worker was lost.
    AfterLoss,
    /// `v/I/TOKEN`: it conflicted, and used up no attempt. That needs cluster version 7.
    AfterConflict,
}

impl Repeated {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::AfterError, Self::AfterLoss, Self::AfterConflict];

    fn letter(self) -> char {
        match self {
            Self::AfterError => 'e',
            Self::AfterLoss => 'l',
            Self::AfterConflict => 'v',
        }
    }
}

/// A parsed key of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    /// The number of loaded tasks.
    Load,
    /// Tasks may be claimed.
    Open,
    /// A task as submitted.
    Task(u32),
    /// A task's state.
    State(State, u32),
    /// A run with this token that was repeated.
    Repeated(Repeated, u32, Revision),
    /// A slot of the job's limit.
    Slot(u32),
}

/// Builds and parses the keys of one job in one lane.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LaneKeys {
    job: String,
    lane: String,
    /// See [`Self::all`].
    prefix: Bytes,
}

impl LaneKeys {
    /// The keys of `job` in `lane`.
    #[must_use]
    pub fn new(job: &str, lane: &str) -> Self {
        Self { job: job.to_owned(), lane: lane.to_owned(), prefix: [ROOT, lane, "/", job, "/"].concat().into() }
    }

    /// The job's name.
    #[must_use]
    pub fn job(&self) -> &str {
        &self.job
    }

    fn key(&self, rest: impl Display) -> Bytes {
        let mut key = Vec::with_capacity(self.prefix.len() + USUAL_SUFFIX_BYTES);
        key.extend_from_slice(&self.prefix);
        write!(key, "{rest}").expect("a vector accepts any write");
        key.into()
    }

    fn key_of_id(&self, kind: &str, id: &str) -> Bytes {
        [&self.prefix, kind.as_bytes(), id.as_bytes()].concat().into()
    }

    fn lane_key(&self, rest: impl Display) -> Bytes {
        Bytes::from(format!("{ROOT}{}/~/{rest}", self.lane))
    }

    /// The prefix of all keys of the job, except its definition.
    #[must_use]
    pub fn all(&self) -> Bytes {
        self.prefix.clone()
    }

    /// Number of loaded tasks.
    #[must_use]
    pub fn load(&self) -> Bytes {
        self.key("load")
    }

    /// Exists while tasks may be claimed.
    #[must_use]
    pub fn open(&self) -> Bytes {
        self.key("open")
    }

    /// A task as submitted.
    #[must_use]
    pub fn task(&self, index: u32) -> Bytes {
        self.key(format_args!("t/{index:08x}"))
    }

    /// The prefix of all submitted tasks.
    #[must_use]
    pub fn tasks(&self) -> Bytes {
        self.key("t/")
    }

    /// A task in a state.
    #[must_use]
    pub fn state(&self, state: &State, index: u32) -> Bytes {
        match state {
            State::Ready { priority } => self.key(format_args!("q/{priority}/{index:08x}")),
            State::Blocked { key, priority } => self.key(format_args!("b/{}/{priority}/{index:08x}", escaped(key))),
            State::Delayed { until_ms } => self.key(format_args!("w/{until_ms:015}/{index:08x}")),
            other => self.key(format_args!("{}/{index:08x}", other.group().letter())),
        }
    }

    /// The prefix of all tasks in this group of states.
    #[must_use]
    pub fn group(&self, group: Group) -> Bytes {
        self.key(format_args!("{}/", group.letter()))
    }

    /// A run that was repeated.
    #[must_use]
    pub fn repeated(&self, reason: Repeated, index: u32, token: Revision) -> Bytes {
        self.key(format_args!("{}/{index:08x}/{:016x}", reason.letter(), token.0))
    }

    /// The prefix of all runs that were retried for this reason.
    #[must_use]
    pub fn all_repeated(&self, reason: Repeated) -> Bytes {
        self.key(format_args!("{}/", reason.letter()))
    }

    /// The prefix of the ready tasks of one priority.
    #[must_use]
    pub fn ready(&self, priority: u8) -> Bytes {
        self.key(format_args!("q/{priority}/"))
    }

    /// The first key of a task that is delayed until this time.
    #[must_use]
    pub fn delayed_from(&self, until_ms: u64) -> Bytes {
        self.key(format_args!("w/{until_ms:015}/"))
    }

    /// The prefix of the tasks that wait for a slot of `key`.
    #[must_use]
    pub fn blocked_by(&self, key: &str) -> Bytes {
        let kind = if self.is_queue() { 'l' } else { 'b' };
        self.key(format_args!("{kind}/{}/", escaped(key)))
    }

    /// One slot of the job's limit.
    #[must_use]
    pub fn job_slot(&self, number: u32) -> Bytes {
        self.key(format_args!("k/{number:08x}"))
    }

    /// The prefix of the job's slots.
    #[must_use]
    pub fn job_slots(&self) -> Bytes {
        self.key("k/")
    }

    /// One slot of a key.
    #[must_use]
    pub fn key_slot(&self, key: &str, number: u32) -> Bytes {
        [&self.key_slots(), format!("{}/{number:08x}", escaped(key)).as_bytes()].concat().into()
    }

    /// The prefix of the slots of all keys in the lane. In a queue, each is followed by the line of its key.
    #[must_use]
    pub fn key_slots(&self) -> Bytes {
        if self.is_queue() { self.key("l/") } else { self.lane_key("k/") }
    }

    /// A worker's session.
    #[must_use]
    pub fn session(&self, id: &str) -> Bytes {
        self.lane_key(format_args!("s/{id}"))
    }

    /// The prefix of the lane's sessions.
    #[must_use]
    pub fn sessions(&self) -> Bytes {
        self.lane_key("s/")
    }

    /// Parses a key of this job. Returns `None` for a key that Sinew never writes.
    #[must_use]
    pub fn read(&self, key: &[u8]) -> Option<Entry> {
        let prefix = self.all();
        let rest = std::str::from_utf8(key.strip_prefix(&prefix[..])?).ok()?;
        let entry = match rest {
            "load" => Entry::Load,
            "open" => Entry::Open,
            _ => read_numbered(rest)?,
        };
        // Only the canonical spelling of a key is valid.
        let again = match &entry {
            Entry::Load => self.load(),
            Entry::Open => self.open(),
            Entry::Task(index) => self.task(*index),
            Entry::State(state, index) => self.state(state, *index),
            Entry::Repeated(reason, index, token) => self.repeated(*reason, *index, *token),
            Entry::Slot(number) => self.job_slot(*number),
        };
        (again == key).then_some(entry)
    }

    /// The key and the number of a slot of the lane.
    #[must_use]
    pub fn read_key_slot(&self, slot: &[u8]) -> Option<(String, u32)> {
        let rest = std::str::from_utf8(slot.strip_prefix(&self.key_slots()[..])?).ok()?;
        let (key, number) = rest.split_once('/')?;
        Some((unescaped(key), u32::from_str_radix(number, 16).ok()?))
    }

    /// The id in the key of a session.
    #[must_use]
    pub fn read_session(&self, session: &[u8]) -> Option<String> {
        let id = std::str::from_utf8(session.strip_prefix(&self.sessions()[..])?).ok()?;
        Some(id.to_owned())
    }
}

fn read_numbered(rest: &str) -> Option<Entry> {
    let (kind, rest) = rest.split_once('/')?;
    if let Some(reason) = Repeated::ALL.into_iter().find(|reason| kind.chars().eq([reason.letter()])) {
        let (index, token) = rest.split_once('/')?;
        let token = Revision(i64::from_str_radix(token, 16).ok()?);
        return Some(Entry::Repeated(reason, u32::from_str_radix(index, 16).ok()?, token));
    }
    let (detail, number) = rest.rsplit_once('/').map_or((None, rest), |(detail, number)| (Some(detail), number));
    let index = u32::from_str_radix(number, 16).ok()?;
    let state = match (kind, detail) {
        ("t", None) => return Some(Entry::Task(index)),
        ("k", None) => return Some(Entry::Slot(index)),
        ("q", Some(priority)) => State::Ready { priority: priority.parse().ok()? },
        ("b", Some(detail)) => {
            let (key, priority) = detail.split_once('/')?;
            State::Blocked { key: unescaped(key), priority: priority.parse().ok()? }
        }
        ("w", Some(time)) => State::Delayed { until_ms: time.parse().ok()? },
        ("r", None) => State::Running,
        ("c", None) => State::Committed,
        ("f", None) => State::Failed,
        ("x", None) => State::Cancelled,
        _ => return None,
    };
    Some(Entry::State(state, index))
}

/// The lease of a session, whose ID is that of the lease in hexadecimal.
#[must_use]
pub fn lease_of(session: &str) -> Option<LeaseId> {
    i64::from_str_radix(session, 16).ok().map(LeaseId)
}

/// The prefix of all job and schedule definitions.
#[must_use]
pub fn definitions() -> Bytes {
    Bytes::from(format!("{ROOT}-/"))
}

/// The definition of a job.
#[must_use]
pub fn job(name: &str) -> Bytes {
    Bytes::from(format!("{ROOT}-/job/{name}"))
}

/// Shows that a job of this name has run, and was removed.
#[must_use]
pub fn removed_job(name: &str) -> Bytes {
    Bytes::from(format!("{ROOT}removed/{name}"))
}

/// The prefix of all job definitions.
#[must_use]
pub fn jobs() -> Bytes {
    job("")
}

/// The name in the key of a definition.
#[must_use]
pub fn job_name(key: &[u8]) -> Option<String> {
    let name = std::str::from_utf8(key.strip_prefix(&jobs()[..])?).ok()?;
    Some(name.to_owned())
}

/// The definition of a schedule.
#[must_use]
pub fn schedule(name: &str) -> Bytes {
    Bytes::from(format!("{ROOT}-/cron/{name}"))
}

/// The prefix of all schedules.
#[must_use]
pub fn schedules() -> Bytes {
    schedule("")
}

/// The prefix of the schedules of a queue.
#[must_use]
pub fn schedules_of(queue: &str) -> Bytes {
    schedule(&format!("{queue}:"))
}

/// The name in any key of a schedule.
#[must_use]
pub fn schedule_name(key: &[u8]) -> Option<String> {
    let rest = std::str::from_utf8(key.strip_prefix(&schedules()[..])?).ok()?;
    rest.split('/').next().map(str::to_owned)
}

/// The prefix of the definitions of a schedule's jobs. Other jobs may have it too.
#[must_use]
pub fn jobs_of(schedule: &str) -> Bytes {
    job(&format!("{schedule}-"))
}

/// The time that leaders have counted; see [`crate::retention`].
#[must_use]
pub fn uptime() -> Bytes {
    Bytes::from(format!("{ROOT}-/uptime"))
}

/// The last scheduled time that has been handled.
#[must_use]
pub fn schedule_last(name: &str) -> Bytes {
    schedule(&format!("{name}/last"))
}

/// The job that a schedule started last, while it runs.
#[must_use]
pub fn schedule_running(name: &str) -> Bytes {
    schedule(&format!("{name}/running"))
}

/// The lane of a job whose tasks change no keys in particular.
#[must_use]
pub fn lane_of(job: &str) -> String {
    lane_after(job, 0)
}

/// One of the next lanes, for a job that has several.
pub(crate) fn lane_after(job: &str, at: u32) -> String {
    format!("{:04x}", (crc32c::crc32c(job.as_bytes()) % LANES + at) % LANES)
}

/// The lane beside a directory, for tasks that change its keys.
#[must_use]
pub fn lane_beside(directory: &str) -> String {
    format!("@{}", escaped(directory))
}

/// Validates the name of a job or schedule.
///
/// # Errors
/// The name is empty, too long, or has an invalid character.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
    if name.is_empty() || name.len() > NAME_MAX {
        return Err(format!("a name has 1 to {NAME_MAX} characters, and this one has {}", name.len()));
    }
    if let Some(wrong) = name.chars().find(|&character| !is_plain(character)) {
        return Err(format!("{wrong:?} is not allowed in the name {name:?}: use letters, digits, `.`, `_` and `-`"));
    }
    if !name.starts_with(|first: char| first.is_ascii_alphanumeric()) {
        return Err(format!("the name {name:?} must begin with a letter or a digit"));
    }
    Ok(())
}

/// The error for a name that a job, a queue or a schedule has already, as `kind` says.
#[must_use]
pub fn name_taken(name: &str, kind: &str) -> String {
    format!("{name:?} is the name of a {kind}, and jobs, queues and schedules share their names: use another")
}

/// Checks that a job may have one task for each key with this prefix.
///
/// # Errors
/// The prefix overlaps the keys of jobs.
pub fn check_prefix(prefix: &str) -> Result<(), String> {
    match prefix.starts_with(ROOT) || ROOT.starts_with(prefix) {
        true => Err(format!("--from-keys {prefix:?}: give a non-empty prefix that does not overlap {ROOT}")),
        false => Ok(()),
    }
}

/// Escapes a text for use as one segment of a key.
fn escaped(text: &str) -> String {
    text.replace('%', "%25").replace('/', "%2F")
}

fn unescaped(text: &str) -> String {
    text.replace("%2F", "/").replace("%25", "%")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_of_a_job_is_read_back() {
        let lane = LaneKeys::new("rollout", "0007");
        let states = [
            State::Ready { priority: 9 },
            State::Blocked { key: "a/b%2F%".to_owned(), priority: 3 },
            State::Delayed { until_ms: 1_797_877_487_000 },
            State::Running,
            State::Committed,
            State::Failed,
            State::Cancelled,
        ];
        for state in states {
            let key = lane.state(&state, 0xabc);
            assert!(key.starts_with(&lane.group(state.group())), "{key:?}");
            assert_eq!(lane.read(&key), Some(Entry::State(state, 0xabc)));
        }
        assert_eq!(lane.read(&lane.task(7)), Some(Entry::Task(7)));
        assert_eq!(lane.read(&lane.job_slot(7)), Some(Entry::Slot(7)));
        for reason in Repeated::ALL {
            let key = lane.repeated(reason, 7, Revision(0x1f));
            assert!(key.starts_with(&lane.all_repeated(reason)), "{key:?}");
            assert_eq!(lane.read(&key), Some(Entry::Repeated(reason, 7, Revision(0x1f))));
        }
        assert_eq!(lane.read(&lane.load()), Some(Entry::Load));
        assert_eq!(lane.read(&lane.open()), Some(Entry::Open));
        assert_eq!(lane.read_key_slot(&lane.key_slot("a/b", 3)), Some(("a/b".to_owned(), 3)));
        assert_eq!(lane.read_session(&lane.session("7f")), Some("7f".to_owned()));
        assert_eq!(job_name(&job("rollout")), Some("rollout".to_owned()));
    }

    #[test]
    fn the_keys_are_part_of_the_format() {
        let lane = LaneKeys::new("rollout", &lane_of("rollout"));
        let key = |bytes: Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        assert_eq!(key(lane.state(&State::Ready { priority: 3 }, 255)), "sinew-jobs/0036/rollout/q/3/000000ff");
        let delayed = State::Delayed { until_ms: 1_797_877_487_000 };
        assert_eq!(key(lane.state(&delayed, 1)), "sinew-jobs/0036/rollout/w/001797877487000/00000001");
        assert_eq!(key(lane.key_slot("m/1", 0)), "sinew-jobs/0036/~/k/m%2F1/00000000");
        let repeated = lane.repeated(Repeated::AfterLoss, 1, Revision(255));
        assert_eq!(key(repeated), "sinew-jobs/0036/rollout/l/00000001/00000000000000ff");
        assert_eq!(lane_beside("/machines/"), "@%2Fmachines%2F");
    }

    #[test]
    fn malformed_keys_are_not_entries() {
        let lane = LaneKeys::new("a", "0000");
        for rest in
            ["", "t/1", "t/0000000G", "q/00000001", "q/x/00000001", "r/0/00000001", "z/00000001", "w/5/00000001"]
        {
            assert_eq!(lane.read(&lane.key(rest)), None, "{rest}");
        }
        assert_eq!(lane.read(b"sinew-jobs/0000/b/t/00000001"), None);
    }

    #[test]
    fn invalid_names_are_refused() {
        for fine in ["a", "rollout-2.1_b", "nightly-20261222T0300Z"] {
            assert_eq!(check_name(fine), Ok(()));
        }
        for wrong in ["", "-", "~", "a/b", "a b", "ä", ".x", &"x".repeat(101)] {
            assert!(check_name(wrong).is_err(), "{wrong}");
        }
    }
}
