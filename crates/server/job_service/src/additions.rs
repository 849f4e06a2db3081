//! Replaces the additions in a client's transaction with the steps that write their tasks (decision 0066).
//!
//! Invariant: a cached sample of a queue may accept an addition, but only one that was taken after the request arrived
//! refuses it. Concurrent requests share a sample, so a full queue is counted at a bounded rate. Producers do not
//! wait for the next sample of a queue that is at most half full, because a count may be slow or lack a partition.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use api::sinew::v1 as pb;
use futures_util::StreamExt as _;
use jobs::queue::addition::{self, Action, Addition, Known, Step};
use jobs::queue::backlog::Count;
use jobs::queue::definition;
use jobs::queue::status::{self, Lookup, TaskStatus};
use jobs::{JobRecord, keys, txn};
use member::errors::Error;
use member::request::{Context, RequestPath};
use mvcc::{Op, Put, RangeRequest, Reject, Txn};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep_until};

use crate::client::Client;
use crate::queue_access::{QueueAccess, READ_WRITE, admit, refused};
use crate::queue_tasks::{Found, find_all};

/// An addition starts a new sample after this long.
const SAMPLE_TTL: Duration = Duration::from_secs(1);
/// For how long a sample serves while the next ones are pending or fail.
const FALLBACK_TTL: Duration = Duration::from_secs(60);
/// The minimum time between two samples of one queue.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(50);
const SAMPLES_MAX: usize = 1024;
/// How often a request is sent. Each rejection but the last shows a change of one of its queues or tasks.
const ATTEMPTS_MAX: usize = 16;
/// After this many rejections, a replacement no longer depends on the state of its task.
const CONTENDED_ATTEMPTS: usize = 3;

/// Serves the additions of one client thread.
pub struct Additions {
    pub(crate) access: Arc<QueueAccess>,
    samples: Mutex<BTreeMap<String, Arc<Sample>>>,
}

/// One read of a queue, which may not have happened yet.
struct Sample {
    name: String,
    not_before: Instant,
    queue: OnceCell<Result<Arc<Queue>, Error>>,
    /// The result of the last successful sample before this one.
    previous: Option<Arc<Queue>>,
}

struct Queue {
    sampled_at: Instant,
    record: JobRecord,
    /// The ready, delayed and failed tasks that were counted, and those that this thread has accepted since.
    waiting: Mutex<u64>,
}

impl Additions {
    /// Creates it for one client thread.
    pub fn new(path: &RequestPath) -> Self {
        Self { access: Arc::new(QueueAccess::new(path)), samples: Mutex::default() }
    }

    /// Runs a client's transaction with `send`, after replacing its additions.
    pub async fn execute<T, F>(&self, context: &Context, mut txn: Txn, send: impl Fn(Txn) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        if !txn.success.iter().any(is_addition) {
            return send(txn).await;
        }
        // Boxed, so that it does not enlarge the future of every transaction.
        Box::pin(async {
            let client = self.access.client(context.clone());
            self.expand(&client, &mut txn.success).await?;
            self.send_steps(&client, txn, &send).await
        })
        .await
    }

    /// Runs a transaction with `send`, whose additions [`Self::expand`] has replaced.
    pub(crate) async fn execute_expanded<T, F>(
        &self,
        client: &Client,
        mut txn: Txn,
        send: impl Fn(Txn) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        if Step::all(&mut txn.success).is_empty() {
            return send(txn).await;
        }
        Box::pin(self.send_steps(client, txn, &send)).await
    }

    /// Replaces each addition among `ops` in place. After an error, the request must not be executed.
    pub(crate) async fn expand(&self, client: &Client, ops: &mut [Op]) -> Result<(), Error> {
        self.replace(client, ops).await.map_err(not_applied)
    }

    /// Makes the next addition read this queue again.
    pub(crate) fn forget(&self, name: &str) {
        self.samples.lock().remove(name);
    }

    /// Sends a request again after a rejection, once its additions are corrected.
    async fn send_steps<T, F>(&self, client: &Client, mut txn: Txn, send: &impl Fn(Txn) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        for attempt in 1..=ATTEMPTS_MAX {
            // A task that adds its own ID writes a key twice.
            let rejection = match send(txn.clone()).await {
                Err(error @ Error::Rejected(Reject::KeyNotFound | Reject::DuplicateKey)) => error,
                result => return result,
            };
            let is_corrected =
                self.correct(client, &mut txn, attempt >= CONTENDED_ATTEMPTS).await.map_err(not_applied)?;
            // The task that was in the way may have expired since. Otherwise the cause is another operation.
            if !is_corrected && attempt > 1 {
                return Err(rejection);
            }
        }
        // A permanent error, so that a pool fails only the result that has caused it.
        Err(Error::precondition("a queue or its tasks keep changing, or one of its keys was edited by hand"))
    }

    /// Builds the steps of a rejected request again, for their queues and tasks as they are now. Returns whether any
    /// has changed.
    async fn correct(&self, client: &Client, rejected: &mut Txn, is_contended: bool) -> Result<bool, Error> {
        let mut queues: BTreeMap<String, Vec<Step<'_>>> = BTreeMap::new();
        for step in Step::all(&mut rejected.success) {
            queues.entry(step.queue().to_owned()).or_default().push(step);
        }
        let mut is_corrected = false;
        for (name, steps) in queues {
            let found = self.access.find(&name).await;
            let sampled = self.last(&name).and_then(|sample| sample.last_known());
            if sampled.is_some_and(|queue| found.as_ref().is_ok_and(|record| *record != queue.record) || found.is_err())
            {
                self.forget(&name);
            }
            let record = found?;
            let mut tasks = find_all(client, steps.iter().map(|step| Lookup::new(&record, &step.id)).collect());
            for step in steps {
                let task = readable(tasks.next().await)?;
                let known = match &task {
                    None => Known::Nothing,
                    Some(task) if is_contended => Known::Contended(task),
                    Some(task) => Known::Task(task),
                };
                is_corrected |= step.correct(known, &record, client.layout()).map_err(refused)?;
            }
        }
        Ok(is_corrected)
    }

    async fn replace(&self, client: &Client, ops: &mut [Op]) -> Result<(), Error> {
        for (name, tasks) in by_queue(ops)? {
            admit(client, &name, READ_WRITE).await?;
            let mut firsts = distinct(&name, &tasks)?;
            let added: Vec<&str> =
                firsts.values().filter(|task| task.action != Action::Cancel).map(|task| &*task.id).collect();
            let queue = self.reserve(client, &name, &added).await?;
            let now_ms = self.access.now_ms().await;
            // An addition usually finds its ID free, and the others do not.
            let changes = tasks.iter().filter(|(_, task)| task.action != Action::Add);
            let mut changed = find_all(client, changes.map(|(_, task)| Lookup::new(&queue.record, &task.id)).collect());
            for (position, task) in &tasks {
                let found = if task.action == Action::Add { None } else { readable(changed.next().await)? };
                if task.action == Action::Cancel && found.is_none() {
                    check_is_no_name(client, &queue.record, &task.id).await?;
                }
                let known = found.as_ref().map_or(Known::Nothing, Known::Task);
                let step = task.step_for(known, &queue.record, client.layout(), now_ms).map_err(refused)?;
                let is_first = firsts.remove(task.id.as_str()).is_some();
                ops[*position] = Op::Txn(if is_first { step } else { addition::repeated(&queue.record, &task.id) });
            }
        }
        Ok(())
    }

    /// Returns the queue, if it accepts tasks with these IDs.
    async fn reserve(&self, client: &Client, name: &str, ids: &[&str]) -> Result<Arc<Queue>, Error> {
        let arrived = Instant::now();
        let recent = self.recent(name);
        let cached = match recent.last_known() {
            Some(queue) if queue.is_far_from_full(ids.len()) => Ok(queue),
            _ => recent.result(&self.access).await,
        };
        if let Ok(queue) = cached
            && queue.reserve(ids.len()).is_ok()
        {
            return Ok(queue);
        }
        let queue = self.sample(name, arrived).await?;
        // A repeated addition needs no capacity, and a refusal would suggest that its task does not exist.
        if let Err(full) = queue.reserve(ids.len())
            && !has_all(client, &queue.record, ids).await?
        {
            return Err(full);
        }
        Ok(queue)
    }

    /// The queue as it was at `since` or later.
    async fn sample(&self, name: &str, since: Instant) -> Result<Arc<Queue>, Error> {
        let sample = match self.last(name) {
            Some(last) if last.not_before >= since => last,
            last => self.start(name, last.as_deref()),
        };
        sample.result(&self.access).await
    }

    /// The last sample if it is pending or recent, or else a new one.
    fn recent(&self, name: &str) -> Arc<Sample> {
        match self.last(name) {
            Some(last) if !last.queue.initialized() || last.not_before.elapsed() < SAMPLE_TTL => last,
            last => self.start(name, last.as_deref()),
        }
    }

    fn last(&self, name: &str) -> Option<Arc<Sample>> {
        self.samples.lock().get(name).cloned()
    }

    /// Starts the sample after `last`, which completes even if no request waits for it.
    fn start(&self, name: &str, last: Option<&Sample>) -> Arc<Sample> {
        let now = Instant::now();
        let sample = Arc::new(Sample {
            name: name.to_owned(),
            not_before: last.map_or(now, |last| now.max(last.not_before + SAMPLE_INTERVAL_MIN)),
            queue: OnceCell::new(),
            previous: last.and_then(Sample::last_known),
        });
        let mut samples = self.samples.lock();
        if samples.len() >= SAMPLES_MAX {
            samples.clear();
        }
        samples.insert(name.to_owned(), Arc::clone(&sample));
        let pending = Arc::clone(&sample);
        let access = Arc::clone(&self.access);
        tokio::spawn(async move { pending.result(&access).await });
        sample
    }
}

impl Sample {
    /// The queue as it was last read, unless it has been removed since.
    fn last_known(&self) -> Option<Arc<Queue>> {
        match self.queue.get() {
            Some(Ok(queue)) => Some(Arc::clone(queue)),
            Some(Err(Error::Denied(_))) => None,
            Some(Err(_)) | None => self.previous.clone(),
        }
    }

    async fn result(&self, access: &QueueAccess) -> Result<Arc<Queue>, Error> {
        self.queue.get_or_init(|| self.read(access)).await.clone()
    }

    async fn read(&self, access: &QueueAccess) -> Result<Arc<Queue>, Error> {
        // A timer would wait for its next tick, even for a time that has just passed.
        if Instant::now() < self.not_before {
            sleep_until(self.not_before).await;
        }
        let record = access.find(&self.name).await?;
        definition::check(&record).map_err(refused)?;
        let count = Count::new(&record, access.now_ms().await).without_runs();
        let backlog = access.client(Context::MEMBER).query(count).await?;
        let waiting = Mutex::new(backlog.waiting());
        Ok(Arc::new(Queue { sampled_at: self.not_before, record, waiting }))
    }
}

impl Queue {
    fn is_far_from_full(&self, further_tasks: usize) -> bool {
        let total = *self.waiting.lock() + further_tasks as u64;
        total <= self.record.job.capacity / 2 && self.sampled_at.elapsed() < FALLBACK_TTL
    }

    /// Counts further tasks, if all of them fit.
    fn reserve(&self, tasks: usize) -> Result<(), Error> {
        if tasks == 0 {
            return Ok(());
        }
        let mut waiting = self.waiting.lock();
        let total = *waiting + tasks as u64;
        addition::check_capacity(&self.record, total - 1).map_err(refused)?;
        *waiting = total;
        Ok(())
    }
}

pub(crate) fn is_addition(op: &Op) -> bool {
    matches!(op, Op::Put(put) if addition::is_addition(put))
}

/// The additions to each queue, with their positions in `ops`.
fn by_queue(ops: &[Op]) -> Result<BTreeMap<String, Vec<(usize, Addition)>>, Error> {
    let mut queues: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for (position, op) in ops.iter().enumerate() {
        if let Op::Put(put) = op
            && addition::is_addition(put)
        {
            let (name, task) = decode(put)?;
            queues.entry(name).or_default().push((position, task));
        }
    }
    Ok(queues)
}

/// The first operation for each ID. Only an addition may be repeated, and only with the same payload.
fn distinct<'a>(queue: &str, tasks: &'a [(usize, Addition)]) -> Result<BTreeMap<&'a str, &'a Addition>, Error> {
    let mut firsts: BTreeMap<&str, &Addition> = BTreeMap::new();
    for (_, task) in tasks {
        match firsts.entry(&task.id) {
            Entry::Vacant(entry) => drop(entry.insert(task)),
            Entry::Occupied(first) if first.get().action != Action::Add || task.action != Action::Add => {
                let id = &task.id;
                return Err(Error::invalid(format!(
                    "a request that replaces or cancels the task {id:?} may name it only once, and nothing was written: \
                     to give a task a new payload or time, only replace it"
                )));
            }
            Entry::Occupied(first) if first.get().payload == task.payload => {}
            Entry::Occupied(_) => return Err(refused(addition::taken(queue, &task.id))),
        }
    }
    Ok(firsts)
}

fn decode(put: &Put) -> Result<(String, Addition), Error> {
    use pb::task_addition::Action as Requested;
    let pb::TaskAddition { queue, id, payload, delay_ms, key, action } = pb::TaskAddition::decode(put.value.clone())
        .map_err(|error| Error::invalid(format!("the value of an addition must be a TaskAddition: {error}")))?;
    addition::check_id(&id).map_err(refused)?;
    let action = match Requested::try_from(action) {
        Ok(Requested::Add) => Action::Add,
        Ok(Requested::Replace) => Action::Replace,
        Ok(Requested::Cancel) => Action::Cancel,
        Err(_) => return Err(Error::invalid(format!("an addition has no action {action}"))),
    };
    let task = Addition { id, payload, delay_ms, key: Some(key).filter(|key| !key.is_empty()), action };
    if put.key != keys::addition(&queue, &task.id, task.needs()) || put.lease.0 != 0 {
        let key = keys::addition("QUEUE", "ID", task.needs());
        return Err(Error::invalid(format!("this addition must have the key {}, and no lease", key.escape_ascii())));
    }
    Ok((queue, task))
}

/// Refuses the name of a task in place of its ID, which would silently cancel nothing.
async fn check_is_no_name(client: &Client, record: &JobRecord, missing_id: &str) -> Result<(), Error> {
    let Some(id) = missing_id.strip_prefix(&format!("{}/", record.name)) else { return Ok(()) };
    if readable(Some(client.query(Lookup::new(record, id)).await))?.is_none() {
        return Ok(());
    }
    Err(Error::invalid(format!("{missing_id:?} is the name of a task, and nothing was written: cancel its ID, {id:?}")))
}

/// A damaged task is a permanent error, so that a pool fails only the result that names it.
fn readable(found: Option<Found>) -> Result<Option<TaskStatus>, Error> {
    found.expect("each task was looked for")?.map_err(|damaged| Error::precondition(damaged.to_string()))
}

/// Whether a queue has a task for each of these IDs.
async fn has_all(client: &Client, record: &JobRecord, ids: &[&str]) -> Result<bool, Error> {
    let name = |key| Op::Range(RangeRequest { key, keys_only: true, ..RangeRequest::default() });
    for id in ids {
        let (_, result) = client.txn(txn::always(status::keys(record, id).map(name).into())).await?;
        if txn::ranges(result).all(|found| found.kvs.is_empty()) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A read without a response says nothing about the write that needed it, which is known not to be applied.
fn not_applied(error: Error) -> Error {
    match error {
        Error::Unknown(reason) => Error::unavailable(format!("sinew: cannot read a queue ({reason}): retry")),
        other => other,
    }
}
