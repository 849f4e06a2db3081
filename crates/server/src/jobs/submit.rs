//! `Submit`: a list of tasks that comes piece by piece, of any length.
//!
//! Invariant: no task can run before the whole list is there. A call that breaks leaves a job that is loading, with the
//! fingerprint of what is there, so that only the same list can resume it. A call that is refused leaves nothing.

use api::sinew::v1 as pb;
use base::Revision;
use jobs::Lane;
use jobs::job::{List, Loaded, TASKS_MAX};
use jobs::lanes::{LANES_MAX, spread};
use jobs::{Job, JobRecord, JobState, Rules, StoreResponse, Task, input, job, keys};
use tonic::Streaming;

use super::client::Client;
use super::{data_loss, find, get, send};
use crate::clock::unix_ms;
use crate::errors::{Denial, Error};

/// The largest task in bytes. A client that wants a lower limit must enforce it.
const TASK_BYTES_MAX: usize = 1_000_000;

/// The state of one `Submit` call.
struct Submission<'a> {
    client: &'a Client,
    /// The job as it is stored, or as it will be created.
    known: JobRecord,
    is_made: bool,
    /// The size of the store when the call began.
    stored_bytes: u64,
    /// All tasks received so far.
    list: List,
    /// The tasks written so far.
    written: List,
    /// How many tasks an earlier call has written, and their fingerprint.
    earlier: (u32, Option<String>),
    /// When the lane of the next task was written last.
    changed: Revision,
    /// Tasks that are not written yet.
    waiting: Vec<Task>,
}

/// Takes a list of tasks. Returns how many there were.
pub(super) async fn submit(
    client: &Client,
    now_ms: u64,
    mut requests: Streaming<pb::SubmitRequest>,
) -> Result<u32, Error> {
    let first = requests.message().await.map_err(Error::from_request_stream)?.unwrap_or_default();
    let Some(definition) = first.job else {
        return Err(Error::invalid("the first message says what the job is to be like"));
    };
    let mut submission = Submission::begin(client, &definition, now_ms).await?;
    let done = submission.take_all(first.tasks, requests, &definition).await;
    if submission.is_made && matches!(done, Err(Error::Denied(Denial::Invalid(_) | Denial::Exhausted(_)))) {
        // If this fails, the job is removed like every job that never gets all its tasks.
        let _ = send(client, job::remove(&submission.known, now_ms)).await;
    }
    done
}

fn rules(definition: &pb::Definition, now_ms: u64) -> Result<Rules, Error> {
    let given = definition.clone();
    let usual = Rules::default();
    let or = |given: u32, usual| if given == 0 { usual } else { given };
    let or_ms = |given: u64, usual| if given == 0 { usual } else { given.min(u64::MAX / 4) };
    let rules = Rules {
        tries: or(given.tries, usual.tries),
        pause_ms: or_ms(given.pause_ms, usual.pause_ms),
        timeout_ms: or_ms(given.timeout_ms, usual.timeout_ms),
        deadline_ms: (given.deadline_ms > 0).then(|| now_ms + or_ms(given.deadline_ms, 0)),
        limit: (given.limit > 0).then_some(given.limit),
        key_limit: or(given.key_limit, usual.key_limit),
        keep_ms: or_ms(given.keep_ms, usual.keep_ms),
        after: given.after,
        after_any: given.after_any,
        share: or(given.share, usual.share),
    };
    rules.check().map_err(Error::invalid)?;
    Ok(rules)
}

fn lanes(definition: &pb::Definition) -> Result<Vec<Lane>, Error> {
    let count = definition.lanes as usize;
    if !definition.beside.is_empty() {
        return match count {
            0 | 1 => Ok(vec![Lane { name: keys::lane_beside(&definition.beside), from: 0 }]),
            _ => Err(Error::invalid("a job lies beside a directory or in several lanes, not both")),
        };
    }
    if count > LANES_MAX || definition.limit > 0 && count > definition.limit as usize {
        return Err(Error::invalid(format!(
            "{count} lanes are too many: a job has at most {LANES_MAX}, and not more than its limit"
        )));
    }
    if count > 1 && definition.tasks == 0 {
        return Err(Error::invalid("say how many tasks will come, or leave out the lanes"));
    }
    Ok(spread(&definition.name, definition.tasks, count))
}

fn task(new: pb::NewTask) -> Result<Task, String> {
    let some = |text: String| (!text.is_empty()).then_some(text);
    let priority = u8::try_from(new.priority).unwrap_or(u8::MAX);
    let task = Task { payload: new.payload, target: some(new.target), key: some(new.key), priority };
    input::check(&task, TASK_BYTES_MAX)?;
    Ok(task)
}

impl<'a> Submission<'a> {
    async fn begin(client: &'a Client, definition: &pb::Definition, now_ms: u64) -> Result<Self, Error> {
        let name = &definition.name;
        keys::check_name(name).map_err(Error::invalid)?;
        let rules = rules(definition, now_ms)?;
        for other in &rules.after {
            find(client, other).await?;
        }
        // The tasks are counted when all are there; until then each lane but the last ends where the next begins.
        let job = Job { tasks: definition.tasks, ..Job::new(lanes(definition)?, rules, now_ms) };
        let found = get(client, keys::job(name)).await?;
        let known = match &found {
            Some(kv) => JobRecord::read(kv).map_err(|damaged| data_loss(&damaged))?,
            None => JobRecord { name: name.clone(), job: job.clone(), changed: Revision(0), created: Revision(0) },
        };
        if !known.job.has_rules_of(&job) {
            return Err(Error::exists(format!("there is a job {name:?} with other rules: remove it first")));
        }
        let mut submission = Self {
            client,
            known,
            is_made: false,
            stored_bytes: client.stored_bytes(),
            list: List::default(),
            written: List::default(),
            earlier: (0, None),
            changed: Revision(0),
            waiting: Vec::new(),
        };
        if found.is_some() && submission.is_loading() {
            submission.go_on().await?;
        }
        Ok(submission)
    }

    /// Whether tasks are to be written. Otherwise the job is fully loaded, and only the same list is accepted.
    fn is_loading(&self) -> bool {
        self.known.job.state == JobState::Loading
    }

    /// Finds out where an earlier call stopped.
    async fn go_on(&mut self) -> Result<(), Error> {
        if !self.known.job.list.is_empty() || self.known.job.schedule.is_some() {
            return Err(Error::exists(format!("somebody else submits the job {:?}", self.known.name)));
        }
        self.is_made = true;
        for (place, range) in self.known.lanes() {
            let loaded = self.loaded(&place, range.start).await?;
            if loaded.changed == Revision(0) {
                break;
            }
            self.earlier = (loaded.next, loaded.fingerprint);
            self.changed = loaded.changed;
        }
        Ok(())
    }

    async fn loaded(&self, place: &jobs::LaneKeys, from: u32) -> Result<Loaded, Error> {
        Loaded::read(get(self.client, place.load()).await?.as_ref(), from).map_err(|damaged| data_loss(&damaged))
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
                return Err(Error::invalid("only the first message says what the job is to be like"));
            }
            self.take(request.tasks).await?;
        }
        let count = self.list.count();
        if count == 0 {
            return Err(Error::invalid("a job without tasks does nothing, and nothing was submitted"));
        }
        if definition.tasks > 0 && definition.tasks != count {
            let announced = definition.tasks;
            return Err(Error::invalid(format!("{announced} tasks were to come, and {count} came")));
        }
        if definition.lanes > 1 && self.list.has_keys {
            return Err(Error::invalid("tasks with the same key wait for each other in one lane"));
        }
        if !self.is_loading() {
            return if self.known.job.list == self.list.fingerprint() { Ok(count) } else { Err(self.other_tasks()) };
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
        let (name, state) = (&self.known.name, self.known.job.state);
        Error::exists(format!("there is a job {name:?} with other tasks, which is {state}: remove it first"))
    }

    /// Checks tasks, and writes them as soon as they fill a request.
    async fn take(&mut self, tasks: Vec<pb::NewTask>) -> Result<(), Error> {
        for new in tasks {
            let number = self.list.count();
            let task = task(new).map_err(|error| Error::invalid(format!("task {number}: {error}")))?;
            if number as usize == TASKS_MAX {
                return Err(Error::invalid(format!("a job has at most {TASKS_MAX} tasks: make several jobs")));
            }
            self.list.add(&task);
            let (earlier, fingerprint) = &self.earlier;
            if self.list.count() > *earlier {
                self.waiting.push(task);
                continue;
            }
            self.written.add(&task);
            if self.list.count() == *earlier && *fingerprint != Some(self.list.fingerprint()) {
                return Err(self.other_tasks());
            }
        }
        if !self.is_loading() {
            self.waiting.clear();
            return Ok(());
        }
        let quota = self.client.quota_bytes();
        self.list.check_space(self.known.job.tasks, self.stored_bytes, quota).map_err(Error::exhausted)?;
        while job::chunk(&self.waiting) < self.waiting.len() {
            self.write().await?;
        }
        Ok(())
    }

    /// Writes as many of the waiting tasks as one request takes.
    async fn write(&mut self) -> Result<(), Error> {
        self.make().await?;
        let next = self.written.count();
        let place = self.known.lane_of(next);
        let lanes = &self.known.job.more_lanes;
        let room = lanes.iter().find(|lane| lane.from > next).map_or(usize::MAX, |lane| (lane.from - next) as usize);
        if lanes.iter().any(|lane| lane.from == next) {
            self.changed = Revision(0);
        }
        let chunk = job::chunk(&self.waiting).min(room);
        let rest = self.waiting.split_off(chunk);
        let tasks = std::mem::replace(&mut self.waiting, rest);
        tasks.iter().for_each(|task| self.written.add(task));
        let loaded = Loaded { next, changed: self.changed, fingerprint: None };
        let fingerprint = self.written.fingerprint();
        match send(self.client, job::load(&place, &loaded, &tasks, Some(&fingerprint))).await {
            StoreResponse::Done(revision, result) if result.succeeded => {
                self.changed = revision;
                Ok(())
            }
            StoreResponse::Done(..) => {
                Err(Error::conflict("somebody else submits the same job, or removed it: try again"))
            }
            StoreResponse::Refused(reason) => Err(Error::precondition(reason)),
            StoreResponse::Unknown => {
                Err(Error::unavailable("the tasks could not be written yet: the same call goes on"))
            }
        }
    }

    /// Makes the job, unless it is there.
    async fn make(&mut self) -> Result<(), Error> {
        if self.is_made {
            return Ok(());
        }
        match send(self.client, job::create(&self.known.name, &self.known.job)).await {
            StoreResponse::Done(revision, result) if result.succeeded => {
                (self.known.changed, self.is_made) = (revision, true);
                Ok(())
            }
            StoreResponse::Done(..) => Err(Error::conflict("somebody else submits a job of this name: try again")),
            StoreResponse::Refused(reason) => Err(Error::precondition(reason)),
            StoreResponse::Unknown => Err(Error::unavailable("the job could not be made yet: try again")),
        }
    }

    /// Marks the job as loaded, so that its tasks can run.
    async fn finish(&mut self) -> Result<(), Error> {
        self.known.job = self.known.job.clone().with(&self.list);
        match send(self.client, job::loaded(&self.known, unix_ms())).await {
            StoreResponse::Done(_, result) if result.succeeded => Ok(()),
            StoreResponse::Done(..) => {
                Err(Error::conflict("somebody else submits the same job, or removed it: try again"))
            }
            StoreResponse::Refused(reason) => Err(Error::precondition(reason)),
            StoreResponse::Unknown => {
                Err(Error::unavailable("whether the job has begun is not known: the same call tells"))
            }
        }
    }
}
