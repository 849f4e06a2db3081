//! Claims and commits [compact] tasks in groups, so that a run needs no key of its own.
//!
//! Invariant: a shared claim takes all its tasks or none, and its key `h/NAME` exists until each of its runs has ended
//! or has a key of its own. The key is never changed, so it may list runs that have ended: the keys of a task decide.
//!
//! ```text
//! claim    deletes the q/MS/ID of each task, and writes h/NAME, whose create revision is the token
//! commit   rewrites the i/ID of each task, and lists the IDs in d/TOKEN/NAME, by which they expire
//! ```

use base::Revision;
use bytes::Bytes;
use mvcc::{KeyValue, Op, Txn, TxnResult};
use serde::{Deserialize, Serialize};

use crate::changes::Changes;
use crate::compact::{self, Compact};
use crate::keys::{self, Group, LaneKeys, Queued};
use crate::record::{Damaged, Holder, TaskHistory, damaged, decode, encode};
use crate::task::{self, Claim, IdleTask, Run};
use crate::txn;

/// The most tasks of one claim.
pub(crate) const TASKS_MAX: usize = 16;
/// The most IDs in one key `d/TOKEN/NAME`.
pub(crate) const COMMITTED_MAX: usize = 32;
/// The most bytes in the key and the value of a claim, so that a full store accepts it.
const BYTES_MAX: usize = 1024;
/// Upper bounds of what the value has besides its tasks and its session, and of what a task has besides its ID.
const HEAD_BYTES: usize = 56;
const TASK_BYTES: usize = 36;

/// The value of `h/NAME`.
#[derive(Serialize, Deserialize)]
struct Stored {
    session: String,
    since_ms: u64,
    /// The ID of each task, when it was due, and the revision of its addition.
    tasks: Vec<(String, u64, i64)>,
}

/// A claim that a pool is making.
#[derive(Debug, Clone)]
pub(crate) struct SharedClaim {
    pub(crate) key: Bytes,
    pub(crate) tasks: Vec<IdleTask>,
    /// Without the history of any task.
    pub(crate) holder: Holder,
}

impl SharedClaim {
    /// Whether a further task fits.
    pub(crate) fn has_space_for(&self, idle: &IdleTask) -> bool {
        // JSON escapes some characters of an ID.
        let escaped = |id: &str| id.len() + id.matches(['"', '\\']).count();
        let tasks = self.tasks.iter().chain([idle]).map(|idle| TASK_BYTES + idle.past.id().map_or(0, escaped));
        self.key.len() + HEAD_BYTES + self.holder.session.len() + tasks.sum::<usize>() <= BYTES_MAX
    }

    /// Takes the tasks, if [`task::may_claim`] holds.
    pub(crate) fn step(&self, lane: &LaneKeys) -> Txn {
        let mut step = Txn::default();
        let mut tasks = Vec::with_capacity(self.tasks.len());
        for idle in &self.tasks {
            let key = idle.key(lane);
            step.compares.push(txn::is_changed_at(key.clone(), idle.changed));
            step.success.push(txn::delete(key));
            tasks.extend(idle.past.queued.clone().map(|Queued { id, position }| (id, position, idle.changed.0)));
        }
        let stored = Stored { session: self.holder.session.clone(), since_ms: self.holder.since_ms, tasks };
        step.success.push(txn::put(self.key.clone(), encode(&stored)));
        step.success.extend(self.read_tasks(lane));
        step
    }

    /// Retries a claim that may already have been applied. A queue with a limit has no shared claims.
    pub(crate) fn step_again(&self, lane: &LaneKeys) -> Txn {
        let mut step = self.step(lane);
        step.compares.extend(task::may_claim(lane, &self.holder.session, &Bytes::new()));
        step.failure = std::iter::once(txn::get(self.key.clone())).chain(self.read_tasks(lane)).collect();
        step
    }

    /// The runs that the claim has started, each with its task.
    pub(crate) fn runs(&self, revision: Revision, result: &TxnResult) -> Vec<(Run, Result<Compact, Damaged>)> {
        let mut found = task::ranges(result);
        let token = if result.succeeded { Some(revision) } else { found.next().flatten().map(|kv| kv.create_revision) };
        let Some(token) = token else { return Vec::new() };
        let started = |(idle, stored): (&IdleTask, Option<&KeyValue>)| {
            let changed = stored.map_or(Revision(0), |kv| kv.mod_revision);
            // The run of a task that was edited before its claim must still be able to fail it.
            let added = if changed < token { changed } else { idle.changed };
            let run = run(token, added, Holder { past: idle.past.clone(), ..self.holder.clone() });
            let stored = stored.filter(|_| changed == idle.changed).ok_or_else(|| task::missing(idle));
            (run, stored.and_then(Compact::read))
        };
        self.tasks.iter().zip(found).map(started).collect()
    }

    fn read_tasks(&self, lane: &LaneKeys) -> impl Iterator<Item = Op> {
        self.tasks.iter().filter_map(|idle| idle.past.id()).map(|id| txn::get(lane.compact(id)))
    }
}

/// The runs that a key `h/NAME` lists, including those that have ended.
pub(crate) fn read(kv: &KeyValue) -> Result<Vec<Run>, Damaged> {
    let Stored { session, since_ms, tasks } = decode(kv)?;
    let numbers: std::collections::BTreeSet<_> = tasks.iter().map(|(id, ..)| keys::number_of(id)).collect();
    let is_sound = (1..=TASKS_MAX).contains(&tasks.len()) && numbers.len() == tasks.len();
    if !is_sound || kv.value.len() > BYTES_MAX || !tasks.iter().all(|(id, ..)| keys::is_id(id)) {
        return Err(damaged(&kv.key, &"it is not a claim of tasks in this queue"));
    }
    let listed = |(id, position, added)| {
        let past = TaskHistory { queued: Some(Queued { id, position }), ..TaskHistory::default() };
        let holder = Holder { session: session.clone(), since_ms, past, ..Holder::default() };
        run(kv.create_revision, Revision(added), holder)
    };
    Ok(tasks.into_iter().map(listed).collect())
}

/// A run of a shared claim, without its payload.
pub(crate) fn run(token: Revision, added: Revision, mut holder: Holder) -> Run {
    holder.past.started_ms = holder.since_ms;
    let index = keys::number_of(holder.past.id().unwrap_or_default());
    Run { index, token, claim: Claim::Shared { added }, changed: Revision(0), holder, task: crate::Task::default() }
}

/// Commits a run that has its payload, unless the result is too large for this form. The request must also have its
/// [`list_committed`]. A failure does not show its cause, for which [`task::commit`] must follow.
pub(crate) fn commit(lane: &LaneKeys, run: &Run, result: &Bytes, changes: &Changes) -> Option<Txn> {
    let id = run.holder.past.id()?;
    if result.len() > compact::BYTES_MAX || !matches!(run.claim, Claim::Shared { .. }) {
        return None;
    }
    let past = &run.holder.past;
    let task = Compact {
        state: Group::Committed,
        position: run.token.0.unsigned_abs(),
        added_ms: past.added_ms,
        started_ms: past.started_ms,
        worker: past.worker.clone(),
        payload: run.task.payload.clone(),
        result: result.clone(),
    };
    Some(task::with_changes(lane, run, vec![task.put(lane, id)], changes))
}

/// Lists the tasks that a request tries to commit. Those that it does commit get the same revision as the list.
pub(crate) fn list_committed(lane: &LaneKeys, token: Revision, name: u64, ids: &[String]) -> Op {
    txn::put(lane.committed_list(token, &format!("{name:016x}")), ids.join("\n").into())
}

/// The IDs in the value of [`list_committed`].
pub(crate) fn listed(kv: &KeyValue) -> impl Iterator<Item = &str> {
    let text = std::str::from_utf8(&kv.value).unwrap_or_default();
    text.split('\n').filter(|id| keys::is_id(id)).take(COMMITTED_MAX)
}
