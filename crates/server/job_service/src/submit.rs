//! `Submit`: receives a streamed list of tasks of any length.
//!
//! Invariant: no task can run before the whole list is stored. An interrupted call leaves the job in the loading state,
//! with the hash of the stored tasks, so that only the same list can resume it. A rejected call leaves nothing behind.

use std::sync::Arc;

use api::sinew::v1 as pb;
use base::Revision;
use jobs::Lane;
use jobs::job::{List, Loaded, TASKS_MAX};
use jobs::lanes::{LANES_MAX, spread};
use jobs::{Job, JobRecord, JobState, Rules, Task, input, job, keys};
use member::errors::{Denial, Error};
use member::request::Fences;
use mvcc::{Txn, TxnResult};
use tonic::Streaming;

use crate::client::Client;
use crate::member_clocks::MemberClocks;
use crate::responses::refuse_queue;
use crate::space::Usage;
use crate::{check_no_schedule, data_loss, find, get, is_permanent};

/// The state of one `Submit` call.
struct Submission<'a> {
    client: &'a Client,
    /// They guard every step.
    fences: &'a Fences,
    clocks: &'a Arc<MemberClocks>,
    /// The job as it is stored, or as it will be created.
    record: JobRecord,
    is_created: bool,
    /// How full the store was when the call started.
    usage: Usage,
    /// All tasks received so far.
    list: List,
    /// The tasks written so far.
    written: List,
    /// How many tasks an earlier call has written, and their hash.
    earlier: (u32, Option<String>),
    /// The revision of the last write to the lane of the next task.
    changed: Revision,
    /// Tasks that are not written yet.
    waiting: Vec<Task>,
}

/// Receives and stores a list of tasks. Returns their number.
pub(crate) async fn submit(
    client: &Client,
    fences: &Fences,
    clocks: &Arc<MemberClocks>,
    mut requests: Streaming<pb::SubmitRequest>,
) -> Result<u32, Error> {
    let now_ms = clocks.now_ms().await;
    let first = requests.message().await.map_err(Error::from_request_stream)?.unwrap_or_default();
    let Some(definition) = first.job else {
        return Err(Error::invalid("the first message must contain the job definition"));
    };
    let mut submission = Submission::begin(client, fences, clocks, &definition, now_ms).await?;
    let done = submission.take_all(first.tasks, requests, &definition).await;
    if submission.is_created
        && matches!(done, Err(Error::Denied(Denial::Invalid(_) | Denial::Exhausted(_) | Denial::ResponseTooLarge)))
    {
        // If this fails, the job is removed later, like any job whose submission is never completed.
        let _ = client.fenced_txn(job::remove(&submission.record, now_ms), fences).await;
    }
    done
}

fn rules(definition: &pb::Definition, now_ms: u64) -> Result<Rules, Error> {
    let given = definition.clone();
    let defaults = Rules::default();
    let or = |given: u32, fallback| if given == 0 { fallback } else { given };
    let or_ms = |given: u64, fallback| if given == 0 { fallback } else { given.min(u64::MAX / 4) };
    let rules = Rules {
        tries: or(given.tries, defaults.tries),
        pause_ms: or_ms(given.pause_ms, defaults.pause_ms),
        timeout_ms: or_ms(given.timeout_ms, defaults.timeout_ms),
        deadline_ms: (given.deadline_ms > 0).then(|| now_ms + or_ms(given.deadline_ms, 0)),
        limit: (given.limit > 0).then_some(given.limit),
        key_limit: or(given.key_limit, defaults.key_limit),
        keep_ms: or_ms(given.keep_ms, defaults.keep_ms),
        after: given.after,
        after_any: given.after_any,
        share: or(given.share, defaults.share),
    };
    rules.check().map_err(Error::invalid)?;
    Ok(rules)
}

fn lanes(definition: &pb::Definition) -> Result<Vec<Lane>, Error> {
    let count = definition.lanes as usize;
    if !definition.beside.is_empty() {
        return match count {
            0 | 1 => Ok(vec![Lane { name: keys::lane_beside(&definition.beside), from: 0 }]),
            _ => Err(Error::invalid("a job can be placed beside a directory or in several lanes, not both")),
        };
    }
    if count > LANES_MAX || definition.limit > 0 && count > definition.limit as usize {
        return Err(Error::invalid(format!(
            "{count} lanes are too many: a job has at most {LANES_MAX}, and not more than its limit"
        )));
    }
    if count > 1 && definition.tasks == 0 {
        return Err(Error::invalid("a job with several lanes must specify its number of tasks"));
    }
    Ok(spread(&definition.name, definition.tasks, count))
}

fn task(new: pb::NewTask) -> Result<Task, String> {
    let some = |text: String| (!text.is_empty()).then_some(text);
    let priority = u8::try_from(new.priority).unwrap_or(u8::MAX);
    let task = Task { payload: new.payload, target: some(new.target), key: some(new.key), priority };
    input::check(&task, input::PAYLOAD_BYTES_MAX)?;
    Ok(task)
}

fn too_many_tasks() -> Error {
    Error::invalid(format!("a job has at most {TASKS_MAX} tasks: split it into several jobs"))
}

impl<'a> Submission<'a> {
    async fn begin(
        client: &'a Client,
        fences: &'a Fences,
        clocks: &'a Arc<MemberClocks>,
        definition: &pb::Definition,
        now_ms: u64,
    ) -> Result<Self, Error> {
        let name = &definition.name;
        keys::check_name(name).map_err(Error::invalid)?;
        let rules = rules(definition, now_ms)?;
        for other in &rules.after {
            refuse_queue(&find(client, other).await?, "a job can only begin after other jobs")?;
        }
        // The tasks are counted once all have arrived; until then each lane but the last ends where the next starts.
        let job = Job { tasks: definition.tasks, ..Job::new(lanes(definition)?, rules, now_ms) };
        // A definition with the highest number of tasks would be stored as that of a queue.
        if job.is_queue() {
            return Err(too_many_tasks());
        }
        let found = get(client, keys::job(name)).await?;
        let record = match &found {
            Some(kv) => JobRecord::read(kv).map_err(|damaged| data_loss(&damaged))?,
            None => JobRecord { name: name.clone(), job: job.clone(), changed: Revision(0), created: Revision(0) },
        };
        if record.job.is_queue() {
            return Err(Error::exists(format!("{name:?} is a queue: add tasks to it, or give the job another name")));
        }
        if !record.job.has_rules_of(&job) {
            return Err(Error::exists(format!("there is a job {name:?} with other rules: remove it first")));
        }
        let usage = client.usage(&record).await?;
        let mut submission = Self {
            client,
            fences,
            clocks,
            record,
            is_created: false,
            usage,
            list: List::default(),
            written: List::default(),
            earlier: (0, None),
            changed: Revision(0),
            waiting: Vec::new(),
        };
        if found.is_some() && submission.is_loading() {
            submission.resume().await?;
        }
        Ok(submission)
    }

    /// Whether tasks are to be written. Otherwise the job is fully loaded, and only the same list is accepted.
    fn is_loading(&self) -> bool {
        self.record.job.state == JobState::Loading
    }

    /// Finds the position at which an earlier call stopped.
    async fn resume(&mut self) -> Result<(), Error> {
        if !self.record.job.list.is_empty() || self.record.job.schedule.is_some() {
            return Err(Error::exists(format!(
                "the job {:?} is being submitted by another client or a schedule",
                self.record.name
            )));
        }
        self.is_created = true;
        for (lane, range) in self.record.lanes() {
            let loaded = self.loaded(&lane, range.start).await?;
            if loaded.changed == Revision(0) {
                break;
            }
            self.earlier = (loaded.next, loaded.hash);
            self.changed = loaded.changed;
        }
        Ok(())
    }

    async fn loaded(&self, lane: &jobs::LaneKeys, from: u32) -> Result<Loaded, Error> {
        Loaded::read(get(self.client, lane.load()).await?.as_ref(), from).map_err(|damaged| data_loss(&damaged))
    }

    async fn take_all(
        &mut self,
        first: Vec<pb::NewTask>,
        mut requests: Streaming<pb::SubmitRequest>,
        definition: &pb::Definition,
    ) -> Result<u32, Error> {
        self.take(first).await?;
        while let Some(request) = requests.message().await.map_err(Error::from_request_stream)? {
            if request.job.is_some() {
                return Err(Error::invalid("only the first message may contain the job definition"));
            }
            self.take(request.tasks).await?;
        }
        let count = self.list.count();
        if count == 0 {
            return Err(Error::invalid("a job needs at least one task; nothing was submitted"));
        }
        if definition.tasks > 0 && definition.tasks != count {
            let announced = definition.tasks;
            return Err(Error::invalid(format!("expected {announced} tasks, but received {count}")));
        }
        if definition.lanes > 1 && self.list.has_keys {
            return Err(Error::invalid("a job whose tasks have keys must use a single lane"));
        }
        if !self.is_loading() {
            return if self.record.job.list == self.list.hash() { Ok(count) } else { Err(self.other_tasks()) };
        }
        if count < self.earlier.0 {
            return Err(self.other_tasks());
        }
        while !self.waiting.is_empty() {
            self.write().await?;
        }
        self.finish().await?;
        Ok(count)
    }

    fn other_tasks(&self) -> Error {
        let (name, state) = (&self.record.name, self.record.job.state);
        Error::exists(format!("there is a job {name:?} with other tasks, which is {state}: remove it first"))
    }

    /// Validates tasks, and writes them as soon as they fill a request.
    async fn take(&mut self, tasks: Vec<pb::NewTask>) -> Result<(), Error> {
        for new in tasks {
            let number = self.list.count();
            let task = task(new).map_err(|error| Error::invalid(format!("task {number}: {error}")))?;
            if number as usize == TASKS_MAX {
                return Err(too_many_tasks());
            }
            self.list.add(&task);
            let (earlier, hash) = &self.earlier;
            if self.list.count() > *earlier {
                self.waiting.push(task);
                continue;
            }
            self.written.add(&task);
            if self.list.count() == *earlier && *hash != Some(self.list.hash()) {
                return Err(self.other_tasks());
            }
        }
        if !self.is_loading() {
            self.waiting.clear();
            return Ok(());
        }
        let Usage { stored_bytes, quota_bytes } = self.usage;
        self.list.check_space(self.record.job.tasks, stored_bytes, quota_bytes).map_err(Error::exhausted)?;
        while job::chunk(&self.waiting) < self.waiting.len() {
            self.write().await?;
        }
        Ok(())
    }

    /// Writes as many of the waiting tasks as fit into one request.
    async fn write(&mut self) -> Result<(), Error> {
        self.create().await?;
        let next = self.written.count();
        let lane = self.record.lane_of(next);
        let lanes = &self.record.job.more_lanes;
        let capacity =
            lanes.iter().find(|lane| lane.from > next).map_or(usize::MAX, |lane| (lane.from - next) as usize);
        if lanes.iter().any(|lane| lane.from == next) {
            self.changed = Revision(0);
        }
        let chunk = job::chunk(&self.waiting).min(capacity);
        let rest = self.waiting.split_off(chunk);
        let tasks = std::mem::replace(&mut self.waiting, rest);
        tasks.iter().for_each(|task| self.written.add(task));
        let loaded = Loaded { next, changed: self.changed, hash: None };
        let hash = self.written.hash();
        let load = job::load(&lane, &loaded, &tasks, Some(&hash));
        (self.changed, _) = self.apply(load, "the tasks may not have been written: repeat the call to resume").await?;
        Ok(())
    }

    /// Creates the job, unless it exists.
    async fn create(&mut self) -> Result<(), Error> {
        if self.is_created {
            return Ok(());
        }
        let JobRecord { name, job, .. } = &self.record;
        check_no_schedule(self.client, name).await?;
        let create = job::create_distinct(name, job, self.client.layout());
        let (revision, result) = self.apply(create, "the job may not have been created: repeat the call").await?;
        self.record.changed = revision;
        self.record.job.has_used_name = job::has_used_name(&result);
        self.is_created = true;
        Ok(())
    }

    /// Marks the job as loaded, so that its tasks can run.
    async fn finish(&mut self) -> Result<(), Error> {
        self.record.job = self.record.job.clone().with(&self.list);
        let loaded = job::loaded(&self.record, self.clocks.cached_now_ms());
        self.apply(loaded, "the job may or may not have started: repeat the call to find out").await.map(drop)
    }

    /// Sends one step, and returns its response. `if_unknown` is the message for an unknown outcome.
    async fn apply(&self, step: Txn, if_unknown: &str) -> Result<(Revision, TxnResult), Error> {
        match self.client.fenced_txn(step, self.fences).await.map_err(|error| step_error(error, if_unknown))? {
            (revision, result) if result.succeeded => Ok((revision, result)),
            _ if self.is_created => {
                Err(Error::conflict("another client is submitting the same job, or has removed it: retry"))
            }
            _ => Err(Error::conflict("another client is submitting a job with this name: retry")),
        }
    }
}

/// The error of a call whose step has failed. It is `Unavailable` only if the step was not applied.
fn step_error(error: Error, if_unknown: &str) -> Error {
    match error {
        Error::Denied(Denial::FenceLost(_)) => error,
        _ if is_permanent(&error) => Error::precondition(error.to_string()),
        Error::Rejected(_) | Error::Denied(_) | Error::NotDone(_) => {
            Error::unavailable(format!("the job has not started: repeat the call to resume ({error})"))
        }
        Error::Unknown(_)
        | Error::Unconfirmed(..)
        | Error::ResponseDropped(_)
        | Error::Fault(_)
        | Error::Internal(_)
        | Error::Foreign(_) => Error::Unknown(format!("{if_unknown} ({error})").into()),
    }
}

#[cfg(test)]
mod tests {
    use member::errors;
    use mvcc::Reject;
    use node::Uncertainty;
    use tonic::{Code, Status};

    use super::*;

    #[test]
    fn only_a_step_that_was_not_applied_invites_a_retry() {
        for (error, code) in [
            (Uncertainty::Timeout.into(), Code::Internal),
            (errors::stopped_while_deciding(), Code::Internal),
            (Error::ResponseDropped(Revision(7)), Code::Internal),
            (errors::no_leader(), Code::Unavailable),
            (Reject::NoSpace.into(), Code::Unavailable),
            (errors::too_large(), Code::FailedPrecondition),
        ] {
            let cause = error.to_string();
            let status = Status::from(step_error(error, "unknown"));
            assert_eq!(status.code(), code, "{cause}");
            assert!(status.message().contains(&cause), "{status}");
        }
    }
}
