//! Hosts the worker pools for the workers of one job, or one set of jobs, that are connected to one client thread.
//!
//! Invariant: a disconnected worker keeps its tasks for a grace period, because it may reconnect on another stream.
//! After that its runs count as lost, unless another pool has adopted them. A host that cannot continue terminates its
//! streams with the reason and lets its sessions expire, so that the workers can resume their runs elsewhere. If the
//! workers have lost their fence or a permission, they could not, so the host first releases their runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::sinew::v1 as pb;
use api::sinew::v1::work_response::Is;
use base::Revision;
use bytes::Bytes;
use jobs::run_status::{RunStatus, RunStatuses};
use jobs::worker_pool::PERMISSIONS;
use jobs::{Effect, End, JobRecord, Outcome, PoolSet, Run, StopReason, StoreResponse, keys};
use member::clock::unix_ms;
use member::errors::{Denial, Error};
use member::request::Fences;
use member::shared::key_waits::{On, Wait, Wakeup};
use mvcc::{RangeRequest, Reject, Txn};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::client::Client;
use crate::member_clocks::MemberClocks;
use crate::{hello, range, session, store_response};

/// An idle pool is woken by changes. It polls at this interval in case one was missed, and to see which delayed tasks
/// become due next.
const IDLE_POLL_INTERVAL_MS: u64 = 30_000;
/// How long a disconnected worker keeps its tasks.
const RECONNECT_TIMEOUT_MS: u64 = 5_000;

pub(crate) type Responses = mpsc::Sender<Result<pb::WorkResponse, Status>>;

/// An input of the pool host.
pub(crate) enum Event {
    /// A worker has connected, with the runs that it holds.
    Joined(u64, Responses, Arc<Client>, RunStatuses),
    /// A worker has capacity for more tasks.
    Ready(u64, usize),
    /// A worker has finished a run.
    Finished(u64, u32, Revision, End),
    /// A worker has disconnected.
    Left(u64),
    /// A worker has reported a result that cannot be written, so its run ends with this failure.
    InvalidResult(u64, u32, Revision, End),
    /// The target of the task assigned to a worker cannot be read.
    TargetUnreadable(u64, Box<Run>, Error),
    /// The workers' token has expired or is stale.
    TokenExpired,
    /// A request with this authority was refused for a fence or a permission. The inner event has its response.
    Forbidden(Authority, Error, Box<Self>),
    /// A task of a pool can start, with the value of its target.
    Begin(u64, usize, Box<Run>, Option<(Bytes, Revision)>),
    /// This and the following variants are inputs for the pool with the given index.
    Scanned(usize, StoreResponse),
    Written(usize, u64, StoreResponse),
    Opened(usize, Result<String, Error>),
    SessionEnded(usize, String),
    Woken(usize),
    Changed(usize, BTreeSet<Bytes>),
}

/// On whose behalf a host sends the requests of its pools. Each refusal advances it by one step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Authority {
    /// The workers' user, with their fences.
    Workers,
    /// The user, without the fences. The pools only release their runs.
    User,
    /// This member. The pools only release the runs that the user was permitted to claim or adopt.
    Member,
}

struct Worker {
    responses: Responses,
    capacity: usize,
    /// The worker has not reported ready since one of its runs timed out.
    is_unresponsive: bool,
    /// Runs in the worker's hello that were committed already. It has their outcome, but may still repeat its report.
    counted: BTreeSet<(u32, Revision)>,
}

pub(crate) struct WorkerPoolHost {
    /// The client of the newest worker, which has the newest token.
    client: watch::Sender<Arc<Client>>,
    fences: Fences,
    authority: Authority,
    /// The error for the workers, once their runs are released.
    dismissal: Option<Status>,
    /// Other members compare the times that a pool stores with theirs.
    clocks: Arc<MemberClocks>,
    jobs: Arc<[JobRecord]>,
    pools: PoolSet,
    events: mpsc::UnboundedSender<Event>,
    workers: BTreeMap<u64, Worker>,
    /// Whether any worker has joined yet; the host starts just before its first worker joins.
    had_workers: bool,
    /// The worker that holds each run.
    runs: BTreeMap<(u32, Revision), u64>,
    /// The runs that no worker has received yet, because their targets are being read.
    unsent: BTreeSet<(u32, Revision)>,
    /// The reason why the host cannot continue.
    failure: Option<Status>,
    /// Runs whose worker has disconnected, each with the deadline for its reconnection.
    orphans: BTreeMap<(u32, Revision), u64>,
    /// The session id of each pool.
    sessions: BTreeMap<usize, String>,
    background: Vec<JoinHandle<()>>,
}

/// The monotonic time of the pools.
fn now_ms() -> u64 {
    member::clock::now().0 / 1000
}

impl Drop for WorkerPoolHost {
    fn drop(&mut self) {
        self.background.iter().for_each(JoinHandle::abort);
    }
}

impl WorkerPoolHost {
    pub(crate) fn new(
        client: Arc<Client>,
        fences: Fences,
        clocks: Arc<MemberClocks>,
        jobs: &[JobRecord],
        events: mpsc::UnboundedSender<Event>,
    ) -> Self {
        let seed = unix_ms() ^ u64::from_le_bytes(client.next_lease_id().0.to_le_bytes());
        let pools = PoolSet::new(jobs, seed, IDLE_POLL_INTERVAL_MS);
        Self {
            client: watch::Sender::new(client),
            fences,
            authority: Authority::Workers,
            dismissal: None,
            clocks,
            jobs: jobs.into(),
            pools,
            events,
            workers: BTreeMap::new(),
            had_workers: false,
            runs: BTreeMap::new(),
            unsent: BTreeSet::new(),
            failure: None,
            orphans: BTreeMap::new(),
            sessions: BTreeMap::new(),
            background: Vec::new(),
        }
    }

    /// Runs as long as there are workers, or tasks that wait for a worker to reconnect.
    pub(crate) async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Event>) {
        self.listen();
        loop {
            self.lose_orphans();
            self.pools.set_wall_clock(self.clocks.cached_now_ms().wrapping_sub(now_ms()).cast_signed());
            let effects = self.pools.poll(now_ms());
            effects.into_iter().for_each(|(pool, effect)| self.execute(pool, effect));
            if self.dismissal.is_some() && self.pools.is_done() {
                self.failure = self.dismissal.take();
            }
            if self.failure.is_some() || self.had_workers && self.workers.is_empty() && self.pools.is_done() {
                inbox.close();
                while let Ok(event) = inbox.try_recv() {
                    if let Event::Joined(_, responses, ..) = event {
                        turn_away(&responses);
                    }
                }
                break;
            }
            let orphans = self.orphans.values().min().copied().unwrap_or(u64::MAX);
            let wake = self.pools.wake_ms().min(orphans).saturating_sub(now_ms()).clamp(1, IDLE_POLL_INTERVAL_MS);
            tokio::select! {
                event = inbox.recv() => {
                    let mut next = event;
                    while let Some(event) = next {
                        self.take(event);
                        next = inbox.try_recv().ok();
                    }
                }
                () = sleep_until(Instant::now() + Duration::from_millis(wake)) => {}
            }
        }
        if let Some(status) = self.failure.take() {
            return self.workers.values().for_each(|worker| drop(worker.responses.try_send(Err(status.clone()))));
        }
        for id in std::mem::take(&mut self.sessions).into_values() {
            session::close(&self.client(), &id).await;
        }
    }

    fn client(&self) -> Arc<Client> {
        Arc::clone(&self.client.borrow())
    }

    /// Subscribes to changes of the jobs, and of the slots that other jobs in their lanes free.
    fn listen(&mut self) {
        let client = self.client();
        for (pool, lane) in self.pools.lane_keys().enumerate() {
            let mut triggers = vec![(On::Prefix(lane.all()), lane.is_queue()), (On::Key(keys::job(lane.job())), false)];
            if !lane.is_queue() {
                triggers.push((On::Prefix(lane.key_slots()), false));
            }
            for (trigger, needs_keys) in triggers {
                let events = self.events.clone();
                match client.wait_for(trigger) {
                    Ok(wait) => self.background.push(tokio::spawn(forward_changes(wait, needs_keys, pool, events))),
                    Err(status) => tracing::warn!(%status, "cannot subscribe to job changes; workers will poll"),
                }
            }
        }
    }

    fn take(&mut self, event: Event) {
        match event {
            Event::Joined(_, responses, ..) if self.dismissal.is_some() => turn_away(&responses),
            Event::Joined(id, responses, client, held) => {
                self.client.send_replace(client);
                self.had_workers = true;
                self.workers
                    .insert(id, Worker { responses, capacity: 0, is_unresponsive: false, counted: BTreeSet::new() });
                held.into_iter().for_each(|(run, run_status)| self.resume_run(id, run, run_status));
            }
            Event::Ready(id, more) => {
                if let Some(worker) = self.workers.get_mut(&id) {
                    worker.capacity += more;
                    worker.is_unresponsive = false;
                    self.pools.add_workers(more);
                }
            }
            Event::Finished(id, index, token, end) => self.on_finished(id, (index, token), end),
            Event::InvalidResult(id, index, token, end) => self.on_invalid_result(id, (index, token), end),
            Event::TargetUnreadable(id, run, status) => self.on_target_unreadable(id, &run, &status),
            Event::TokenExpired => {
                self.failure = Some(Status::unavailable("the token has expired: authenticate again"));
            }
            Event::Forbidden(authority, error, response) => {
                self.on_forbidden(authority, error);
                self.take(*response);
            }
            Event::Left(id) => {
                if let Some(worker) = self.workers.remove(&id) {
                    self.pools.remove_workers(worker.capacity);
                }
                let until = now_ms() + RECONNECT_TIMEOUT_MS;
                let left: BTreeSet<_> = self.runs.iter().filter(|(_, of)| **of == id).map(|(run, _)| *run).collect();
                for run in left {
                    self.runs.remove(&run);
                    if self.unsent.contains(&run) {
                        self.pools.finished(run.0, run.1, End::Released);
                    } else {
                        self.orphans.insert(run, until);
                    }
                }
            }
            Event::Begin(id, pool, run, target) => {
                self.unsent.remove(&(run.index, run.token));
                if self.dismissal.is_some() {
                    self.withdraw(id, (run.index, run.token), End::Released);
                } else {
                    self.begin(id, pool, &run, target);
                }
            }
            Event::Scanned(pool, response) => self.pools.at(pool).on_scan(response, now_ms()),
            Event::Written(pool, number, response) => self.pools.at(pool).on_response(number, response, now_ms()),
            Event::Opened(pool, Ok(id)) => {
                self.sessions.insert(pool, id.clone());
                self.pools.at(pool).session_opened(&id);
                let (client, events) = (self.client.subscribe(), self.events.clone());
                self.background.push(tokio::spawn(async move {
                    session::keep(client, id.clone()).await;
                    let _ = events.send(Event::SessionEnded(pool, id));
                }));
            }
            Event::Opened(pool, Err(status)) => self.on_no_session(pool, status),
            Event::SessionEnded(pool, id) if self.sessions.get(&pool) == Some(&id) => {
                self.sessions.remove(&pool);
                self.pools.at(pool).session_lost(now_ms());
            }
            Event::SessionEnded(..) => {}
            Event::Woken(pool) => self.pools.at(pool).wake(),
            Event::Changed(pool, changed) => self.pools.at(pool).on_changes(&changed),
        }
        self.background.retain(|task| !task.is_finished());
    }

    fn on_finished(&mut self, id: u64, run: (u32, Revision), end: End) {
        if self.runs.get(&run) == Some(&id) {
            self.pools.finished(run.0, run.1, end);
        } else if !self.workers.get_mut(&id).is_some_and(|worker| worker.counted.remove(&run)) {
            match end {
                End::Done(..) => self.look_up_outcome(id, run),
                End::Failed(..) | End::Released | End::Lost => self.notify(id, outcome(run.0, run.1, false)),
            }
        }
    }

    /// Unless the result can never be valid, an earlier report of it may commit: a queue may have become full since.
    fn on_invalid_result(&mut self, id: u64, run: (u32, Revision), end: End) {
        let is_final = matches!(end, End::Failed(_, true));
        self.withdraw(id, run, end);
        if is_final {
            self.notify(id, outcome(run.0, run.1, false));
        } else if !self.workers.get_mut(&id).is_some_and(|worker| worker.counted.remove(&run)) {
            self.look_up_outcome(id, run);
        }
    }

    /// Responds to a result that this host cannot commit. The worker's queue limits the number of such lookups.
    fn look_up_outcome(&mut self, id: u64, (index, token): (u32, Revision)) {
        let Some(responses) = self.workers.get(&id).map(|worker| worker.responses.clone()) else { return };
        let Ok(slot) = responses.clone().try_reserve_owned() else { return self.take(Event::Left(id)) };
        let (client, jobs) = (self.client(), Arc::clone(&self.jobs));
        self.background.push(tokio::spawn(async move {
            let counts = tokio::select! {
                counts = hello::counts(&client, &jobs, pb::Run { task: index, token: token.0 }) => counts,
                () = responses.closed() => return,
            };
            let response = counts.map(|counts| pb::WorkResponse { is: Some(outcome(index, token, counts)) });
            slot.send(response.map_err(|error| Status::unavailable(format!("cannot read a run: {error}; reconnect"))));
        }));
    }

    /// Ends a run of this worker without sending it an outcome.
    fn withdraw(&mut self, id: u64, run: (u32, Revision), end: End) {
        if self.runs.get(&run) == Some(&id) {
            self.runs.remove(&run);
            self.pools.finished(run.0, run.1, end);
        }
    }

    /// Handles an unreadable target. The task has not started, so this does not count as an attempt.
    fn on_target_unreadable(&mut self, id: u64, run: &Run, error: &Error) {
        self.runs.remove(&(run.index, run.token));
        self.unsent.remove(&(run.index, run.token));
        self.pools.finished(run.index, run.token, End::unread(&run.task));
        if !matches!(error, Error::Rejected(Reject::PermissionDenied)) {
            return self.take(Event::Ready(id, 1));
        }
        let target = run.task.target.as_deref().unwrap_or_default();
        self.dismiss(Status::permission_denied(format!(
            "{error}: a worker needs read permission on its target {target}"
        )));
    }

    fn on_forbidden(&mut self, authority: Authority, error: Error) {
        match authority {
            Authority::Workers if matches!(error, Error::Denied(Denial::FenceLost(_))) => self.dismiss(error.into()),
            Authority::Workers => self.dismiss(Status::permission_denied(format!("{error}: {}", self.permissions()))),
            Authority::User => {
                // Otherwise a user without write permission could end the runs of others, by naming them in a hello.
                for pool in 0..self.pools.count() {
                    self.pools.at(pool).forget_unadopted();
                }
                self.authority = Authority::Member;
            }
            Authority::Member => self.failure = Some(error.into()),
        }
    }

    /// The advice for workers whose request was denied.
    fn permissions(&self) -> String {
        match &*self.jobs {
            [queue] if queue.job.is_queue() => format!(
                "a worker needs read and write permission on the prefix {}, and read permission on {}",
                keys::queue_prefix(&queue.name).escape_ascii(),
                keys::job(&queue.name).escape_ascii()
            ),
            _ => PERMISSIONS.to_owned(),
        }
    }

    /// Releases all runs, and then ends all streams with this error.
    fn dismiss(&mut self, status: Status) {
        if self.dismissal.is_none() {
            self.dismissal = Some(status);
            self.authority = Authority::User;
            self.pools.dismiss();
        }
    }

    fn on_no_session(&mut self, pool: usize, error: Error) {
        tracing::debug!(status = %error, "cannot open a session for a worker pool");
        self.pools.at(pool).session_lost(now_ms());
        if is_stale_token(&error) {
            self.take(Event::TokenExpired);
        } else if matches!(error, Error::Rejected(Reject::PermissionDenied)) {
            self.dismiss(Status::permission_denied(format!("{error}: {}", self.permissions())));
        } else if let Some(refusal) = self.client().refusal() {
            // The idle workers of a queue would otherwise wait here for tasks that go to another cluster.
            self.failure = Some(refusal.into());
        } else if self.client().leader().is_none() {
            self.failure = Some(Status::unavailable("this member has no leader: use another member"));
        }
    }

    /// Handles a run that a joining worker holds from an earlier stream, to this member or another.
    fn resume_run(&mut self, id: u64, (index, token): (u32, Revision), run_status: RunStatus) {
        let continues = match run_status {
            RunStatus::Running(lane, run) => {
                let pool = self.pools.lane_keys().position(|other| *other == lane);
                pool.is_some_and(|pool| self.pools.at(pool).adopt(*run))
            }
            RunStatus::Committed => {
                if let Some(worker) = self.workers.get_mut(&id) {
                    worker.counted.insert((index, token));
                }
                return self.notify(id, outcome(index, token, true));
            }
            RunStatus::Lost => false,
        };
        if continues {
            self.orphans.remove(&(index, token));
            self.runs.insert((index, token), id);
        } else {
            self.notify(id, Is::Stop(pb::Run { task: index, token: token.0 }));
        }
    }

    fn lose_orphans(&mut self) {
        let now = now_ms();
        let lost: Vec<_> = self.orphans.iter().filter(|(_, until)| **until <= now).map(|(run, _)| *run).collect();
        for (index, token) in lost {
            self.orphans.remove(&(index, token));
            self.pools.finished(index, token, End::Lost);
        }
    }

    fn execute(&mut self, pool: usize, effect: Effect) {
        let client = self.client();
        match effect {
            Effect::Scan(txn) => {
                self.send_txn(client.after_wait(txn), false, move |response| Event::Scanned(pool, response));
            }
            Effect::Write(number, txn) => {
                let has_result = self.pools.at(pool).writes_result(number);
                self.send_txn(txn, has_result, move |response| Event::Written(pool, number, response));
            }
            Effect::OpenSession => {
                let lane = self.pools.at(pool).lane().clone();
                self.spawn(async move { Event::Opened(pool, session::open(&client, &lane).await) });
            }
            Effect::CloseSession(id) => {
                self.sessions.remove(&pool);
                tokio::spawn(async move { session::close(&client, &id).await });
            }
            Effect::Start(run) => self.start(pool, run),
            Effect::Stop(index, token, StopReason::Moved) => self.on_moved((index, token)),
            Effect::Stop(index, token, stop_reason) => {
                if let Some(id) = self.runs.remove(&(index, token)) {
                    self.workers
                        .entry(id)
                        .and_modify(|worker| worker.is_unresponsive |= stop_reason == StopReason::Late);
                    self.notify(id, Is::Stop(pb::Run { task: index, token: token.0 }));
                }
                let is_interrupted = stop_reason == StopReason::Closing && !self.unsent.contains(&(index, token));
                self.pools.finished(index, token, if is_interrupted { End::interrupted() } else { End::Released });
            }
            Effect::Reported(index, token, result) => {
                let counts = matches!(result, Outcome::Done(_));
                if let Some(id) = self.runs.remove(&(index, token)) {
                    self.notify(id, outcome(index, token, counts));
                }
            }
            Effect::Warn(text) => tracing::warn!(job = self.pools.job(pool).name, text, "a job has a problem"),
            Effect::Abort(reason) => self.failure = Some(Status::failed_precondition(reason)),
            Effect::Ended(_) if self.dismissal.is_some() => {}
            Effect::Ended(reason) => {
                let workers = std::mem::take(&mut self.workers);
                for worker in workers.into_values() {
                    self.pools.remove_workers(worker.capacity);
                    let response = pb::WorkResponse { is: Some(Is::Ended(reason.clone())) };
                    // A worker whose queue is full sees only the end of the stream.
                    let _ = worker.responses.try_send(Ok(response));
                }
            }
        }
    }

    /// Only the worker knows which of two streams is its current one. If it is this one, it sends a new hello.
    fn on_moved(&mut self, run: (u32, Revision)) {
        let Some(&id) = self.runs.get(&run) else { return };
        if let Some(worker) = self.workers.get(&id) {
            // A worker whose queue is full already counts as disconnected.
            let _ = worker.responses.try_send(Err(Status::unavailable("a run has moved to another stream: reconnect")));
        }
        self.take(Event::Left(id));
    }

    /// Assigns a task to the worker with the most free capacity. An unresponsive worker is the last choice.
    fn start(&mut self, pool: usize, run: Box<Run>) {
        let free = self.workers.iter_mut().filter(|(_, worker)| worker.capacity > 0);
        let chosen = free.max_by_key(|(_, worker)| (!worker.is_unresponsive, worker.capacity));
        let (Some((&id, worker)), None) = (chosen, &self.dismissal) else {
            return self.pools.finished(run.index, run.token, End::Released);
        };
        worker.capacity -= 1;
        self.runs.insert((run.index, run.token), id);
        let Some(target) = run.task.target.clone() else { return self.begin(id, pool, &run, None) };
        self.unsent.insert((run.index, run.token));
        let client = self.client();
        self.spawn(async move {
            let read = range(&client, RangeRequest { key: target.into(), ..RangeRequest::default() }).await;
            match read {
                Ok(mut found) => {
                    let value = found.pop().map_or_default(|kv| (kv.value, kv.mod_revision));
                    Event::Begin(id, pool, run, Some(value))
                }
                Err(status) => Event::TargetUnreadable(id, run, status),
            }
        });
    }

    fn begin(&self, id: u64, pool: usize, run: &Run, target: Option<(Bytes, Revision)>) {
        let (value, revision) = target.unwrap_or_default();
        self.notify(
            id,
            Is::Task(pb::Task {
                run: Some(pb::Run { task: run.index, token: run.token.0 }),
                id: run.name(&self.pools.job(pool).name),
                payload: run.task.payload.clone(),
                target: run.task.target.clone().unwrap_or_default(),
                value,
                value_revision: revision.0,
                tries: run.holder.past.tries(),
            }),
        );
    }

    /// Queues a message for a worker. A worker whose queue is full counts as disconnected.
    fn notify(&self, id: u64, is: Is) {
        let Some(worker) = self.workers.get(&id) else { return };
        if worker.responses.try_send(Ok(pb::WorkResponse { is: Some(is) })).is_err() {
            let _ = self.events.send(Event::Left(id));
        }
    }

    fn send_txn(&self, txn: Txn, has_result: bool, to_event: impl FnOnce(StoreResponse) -> Event + Send + 'static) {
        let authority = self.authority;
        let serves_queues = self.jobs.iter().all(|record| record.job.is_queue());
        let (client, fences) = match authority {
            Authority::Workers => (self.client(), self.fences.clone()),
            Authority::User => (self.client(), Fences::default()),
            Authority::Member => (Arc::new(self.client().privileged()), Fences::default()),
        };
        self.spawn(async move {
            match client.fenced_txn(txn, &fences).await {
                Err(error @ Error::Rejected(Reject::PermissionDenied)) if has_result => {
                    to_event(StoreResponse::Refused(error.to_string()))
                }
                // A job waits for the quota. In a queue, that would block the tasks that can free it.
                Err(Error::Denied(Denial::QuotaExceeded(limit))) if has_result && serves_queues => {
                    let reason = format!("the quota of the limit {limit} is exceeded: delete keys, or raise it");
                    to_event(StoreResponse::Refused(reason))
                }
                // The pool repeats the steps, in the form that they have after its dismissal.
                Err(error @ (Error::Denied(Denial::FenceLost(_)) | Error::Rejected(Reject::PermissionDenied))) => {
                    Event::Forbidden(authority, error, Box::new(to_event(StoreResponse::Unknown)))
                }
                Err(status) if is_stale_token(&status) => Event::TokenExpired,
                result => to_event(store_response(result)),
            }
        });
    }

    fn spawn(&self, work: impl Future<Output = Event> + Send + 'static) {
        let events = self.events.clone();
        tokio::spawn(async move {
            let _ = events.send(work.await);
        });
    }
}

/// Wakes a pool after each change. That of a queue needs the changed keys, to know where its next scan starts.
async fn forward_changes(wait: Wait, needs_keys: bool, pool: usize, events: mpsc::UnboundedSender<Event>) {
    loop {
        let changed = if needs_keys {
            match wait.changed_or_poll().await {
                Wakeup::Change => wait.take_changed_keys(),
                Wakeup::Poll => None,
            }
        } else {
            wait.changed().await;
            None
        };
        let event = changed.map_or(Event::Woken(pool), |changed| Event::Changed(pool, changed));
        if events.send(event).is_err() {
            return;
        }
    }
}

/// Refuses a worker, which then reconnects and gets a new host.
fn turn_away(responses: &Responses) {
    // This fails only if the worker has disconnected.
    let _ = responses.try_send(Err(Status::unavailable("the worker pool has stopped: retry")));
}

/// Whether the request could succeed after authenticating again.
fn is_stale_token(error: &Error) -> bool {
    matches!(error, Error::Denied(Denial::InvalidToken) | Error::Rejected(Reject::OldAuthRevision))
}

fn outcome(index: u32, token: Revision, counts: bool) -> Is {
    Is::Outcome(pb::Outcome { run: Some(pb::Run { task: index, token: token.0 }), counts })
}
