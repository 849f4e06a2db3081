//! Reads the tasks of a job from their [keys](jobs::keys).
//!
//! A job stores no time for a finished task, so each state is listed in the reverse order of its keys. For finished
//! and running tasks, that is by descending number.
//!
//! Invariant: the keys of states are read without their values first, so that a page reads a bounded number of bytes.

use std::sync::Arc;

use api::sinew::v1 as pb;
use base::Revision;
use bytes::Bytes;
use jobs::keys::{Entry, Group, State};
use jobs::record::{Committed, Holder, TaskHistory, decode, split_body};
use jobs::{Damaged, JobRecord, LaneKeys, txn};
use member::errors::Error;
use member::request::{Context, Kv};
use mvcc::{KeyValue, Op, RangeRequest, SortOrder};

use super::tasks::{Page, Task};

const PAGE_TASKS: usize = 50;
/// A page ends once its payloads and results have this size.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// The number of tasks per read. Each may have two megabytes.
const READ_TASKS_MAX: usize = 10;
/// The key of a delayed or blocked task cannot be derived from its number. A lookup examines this many of each.
const SEARCHED_KEYS_MAX: usize = 20_000;

/// The key of a task's state, as it existed at a revision.
struct Located {
    lane: LaneKeys,
    state: State,
    index: u32,
    revision: Revision,
}

impl Located {
    fn read(lane: &LaneKeys, pair: &KeyValue, revision: Revision) -> Option<Self> {
        let Entry::State(state, index) = lane.read(&pair.key)? else { return None };
        Some(Self { lane: lane.clone(), state, index, revision })
    }

    fn key(&self) -> Bytes {
        self.lane.state(&self.state, self.index)
    }

    /// Reads the state, and the task as it was submitted.
    fn reads(&self) -> [Op; 2] {
        let get = |key| Op::Range(RangeRequest { key, revision: self.revision, ..RangeRequest::default() });
        [self.key(), self.lane.task(self.index)].map(get)
    }
}

/// Reads the tasks of jobs on behalf of a user.
pub(super) struct JobTasks {
    pub(super) kv: Arc<Kv>,
}

impl JobTasks {
    /// The tasks in a state that follow the key `from`, which is that of the previous page's last task.
    pub(super) async fn list(
        &self,
        context: &Context,
        job: &JobRecord,
        state: &str,
        from: &Bytes,
    ) -> Result<Page, Error> {
        let located = self.locate_page(context, job, groups_of(state)?, from).await?;
        let mut tasks = Vec::new();
        for batch in located[..located.len().min(PAGE_TASKS)].chunks(READ_TASKS_MAX) {
            tasks.extend(self.read(context, batch).await?);
            let sizes = tasks.iter().map(|task| task.fields.payload.len() + task.fields.result.len());
            if sizes.sum::<usize>() >= PAGE_BYTES_MAX {
                break;
            }
        }
        let next = if tasks.len() < located.len() { located[tasks.len() - 1].key() } else { Bytes::new() };
        Ok(Page { tasks, next })
    }

    /// The task whose number is `id`.
    pub(super) async fn find(&self, context: &Context, job: &JobRecord, id: &str) -> Result<Task, Error> {
        let absent = || Error::not_found(format!("the job {:?} has no task with the number {id:?}", job.name));
        let index = id.parse::<u32>().ok().filter(|index| *index < job.job.tasks).ok_or_else(absent)?;
        let lane = job.lane_of(index);
        let ready = job.job.priorities.iter().map(|&priority| State::Ready { priority });
        let states = ready.chain([State::Running, State::Committed, State::Failed, State::Cancelled]);
        let gets = states.map(|state| RangeRequest { key: lane.state(&state, index), ..RangeRequest::default() });
        let searches = [Group::Delayed, Group::Blocked].map(|it| txn::first_of(lane.group(it), SEARCHED_KEYS_MAX));
        let reads = gets.chain(searches).map(|read| Op::Range(RangeRequest { keys_only: true, ..read })).collect();
        let (revision, result) = self.kv.txn(context, txn::always(reads)).await?;
        let ranges: Vec<_> = txn::ranges(result).collect();
        let pairs = ranges.iter().flat_map(|range| &range.kvs);
        let located = pairs.filter_map(|pair| Located::read(&lane, pair, revision)).find(|it| it.index == index);
        if located.is_none() && ranges.iter().any(|range| range.more) {
            let reason = format!("task {index} is waiting, but too many tasks wait to find it; list them by state");
            return Err(Error::not_found(reason));
        }
        let located = located.ok_or_else(absent)?;
        self.read(context, &[located]).await?.pop().ok_or_else(absent)
    }

    /// The tasks of a page, and one more if there is one.
    async fn locate_page(
        &self,
        context: &Context,
        job: &JobRecord,
        groups: &[Group],
        from: &Bytes,
    ) -> Result<Vec<Located>, Error> {
        let lanes = job.lane_keys();
        let mut ranges = Vec::new();
        for group in groups {
            ranges.extend(lanes.iter().rev().map(|lane| (lane, lane.group(*group))));
        }
        let first = ranges.iter().position(|(_, prefix)| from.is_empty() || from.starts_with(prefix));
        let first = first.ok_or_else(|| Error::invalid("sinew: the page does not belong to this job and state"))?;
        let mut located = Vec::new();
        for (lane, prefix) in ranges.split_off(first) {
            let end = if from.starts_with(&prefix) { from.clone() } else { txn::end_of(&prefix) };
            let last = txn::first(prefix, end, PAGE_TASKS + 1 - located.len());
            let request = RangeRequest { keys_only: true, sort_order: SortOrder::Descend, ..last };
            let (revision, result) = self.kv.txn(context, txn::always(vec![Op::Range(request)])).await?;
            let pairs = txn::ranges(result).flat_map(|range| range.kvs);
            located.extend(pairs.filter_map(|pair| Located::read(lane, &pair, revision)));
            if located.len() > PAGE_TASKS {
                break;
            }
        }
        Ok(located)
    }

    /// Returns one task for each that is located.
    async fn read(&self, context: &Context, located: &[Located]) -> Result<Vec<Task>, Error> {
        let reads = located.iter().flat_map(Located::reads).collect();
        let (_, result) = self.kv.txn(context, txn::always(reads)).await?;
        let mut pairs = txn::ranges(result).map(|mut range| range.kvs.pop());
        let mut tasks = Vec::new();
        for Located { state, index, .. } in located {
            let stored = pairs.next().flatten();
            let submitted = pairs.next().flatten();
            let mut task = named(state, *index);
            // One damaged task must not hide the others.
            if let Err(damaged) = fill(&mut task, state, stored, submitted) {
                task.fields.error = damaged.to_string();
            }
            tasks.push(task);
        }
        Ok(tasks)
    }
}

/// The keys that have the tasks in a state of the API. A task of a job is delayed only for a retry.
fn groups_of(state: &str) -> Result<&'static [Group], Error> {
    use Group::{Blocked, Cancelled, Committed, Delayed, Failed, Ready, Running};
    Ok(match state {
        "" => &[Running, Delayed, Failed, Ready, Blocked, Committed, Cancelled],
        "ready" => &[Ready, Blocked],
        "delayed" | "retrying" => &[Delayed],
        "running" => &[Running],
        "committed" => &[Committed],
        "failed" => &[Failed],
        "cancelled" => &[Cancelled],
        _ => return Err(Error::invalid(format!("sinew: {state:?} is not a state of a task"))),
    })
}

/// What the key of a task's state says about it.
fn named(state: &State, index: u32) -> Task {
    let mut fields =
        pb::QueueTask { id: index.to_string(), state: state.group().name().to_owned(), ..Default::default() };
    if let State::Delayed { until_ms } = state {
        fields.retrying = true;
        fields.due_unix_ms = *until_ms;
    }
    Task { fields, target: None }
}

/// Adds what the values say. The task of a job that is being removed may lack one.
fn fill(task: &mut Task, state: &State, stored: Option<KeyValue>, submitted: Option<KeyValue>) -> Result<(), Damaged> {
    let Task { fields, target } = task;
    if let Some(submitted) = submitted {
        let submitted = jobs::Task::decode(&submitted, &TaskHistory::default())?;
        fields.payload = submitted.payload;
        *target = submitted.target;
    }
    let Some(stored) = stored else { return Ok(()) };
    let past: TaskHistory = match state {
        State::Committed => {
            let (head, result) = split_body::<Committed>(&stored)?;
            fields.failures = head.tries;
            fields.result = result;
            return Ok(());
        }
        State::Running => {
            let holder: Holder = decode(&stored)?;
            fields.started_unix_ms = holder.since_ms;
            holder.past
        }
        State::Ready { .. } | State::Blocked { .. } | State::Delayed { .. } | State::Failed | State::Cancelled => {
            decode(&stored)?
        }
    };
    fields.failures = past.tries();
    fields.conflicts = past.conflicts;
    fields.key = past.key.unwrap_or_default();
    fields.error = past.error;
    Ok(())
}
