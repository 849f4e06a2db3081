//! Hosts the worker pools for the workers of one job, or one set of jobs, that are connected to one client thread.
//!
//! Invariant: a disconnected worker keeps its tasks for a grace period, because it may reconnect on another stream.
//! After that its runs end, unless another pool has adopted them. A host that cannot continue terminates its
//! streams with the reason and lets its sessions expire, so that the workers can resume their runs elsewhere. If the
//! workers have lost their fence or a permission, they could not, so the host first releases their runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::sinew::v1 as pb;
use api::sinew::v1::work_response::Is;
use base::Revision;
use bytes::Bytes;
use jobs::keys::Group;
use jobs::roster::{RunId, TAKEOVER_TIMEOUT_MS};
use jobs::run_status::{RunStatus, RunStatuses};
use jobs::worker_pool::PERMISSIONS;
use jobs::{Effect, End, JobRecord, Outcome, PoolSet, Roster, Run, StopReason, StoreResponse, keys};
use member::clock::unix_ms;
use member::errors::{Denial, Error};
use member::request::Fences;
use member::shared::key_waits::{On, Wait, Wakeup};
use mvcc::{RangeRequest, Reject, Txn};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::additions::Additions;
use crate::client::Client;
use crate::member_clocks::MemberClocks;
use crate::{hello, range, session, store_response};

/// An idle pool is woken by changes. It polls at this interval in case one was missed, and to see which delayed tasks
/// become due next.
const IDLE_POLL_INTERVAL_MS: u64 = 30_000;

pub(crate) type Responses = mpsc::Sender<Result<pb::WorkResponse, Status>>;

/// What the workers of one host have asked for.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Terms {
    pub(crate) fences: Fences,
    /// See [`PoolSet::share_claims`].
    pub(crate) shares_claims: bool,
}

/// A worker that has connected.
pub(crate) struct Joined {
    pub(crate) responses: Responses,
    pub(crate) client: Arc<Client>,
    /// Whether it knows the messages of release 0.7.
    pub(crate) batches: bool,
    /// The runs that it holds.
    pub(crate) run_statuses: RunStatuses,
}

/// An input of the pool host.
pub(crate) enum Event {
    Joined(u64, Joined),
    /// The events of one message from a worker.
    Batch(Vec<Self>),
    /// A worker has capacity for more tasks.
    Ready(u64, usize),
    /// A worker has finished a run.
    Finished(u64, RunId, End),
    /// A worker is stopping.
    Draining(u64),
    /// The credentials of a worker are no longer valid.
    Unauthenticated(u64),
    /// A worker has disconnected.
    Left(u64),
    /// A worker has reported a result that cannot be written, so its run ends with this failure.
    InvalidResult(u64, RunId, End),
    /// The target of the task assigned to a worker cannot be read.
    TargetUnreadable(u64, Box<Run>, Error),
    /// A request was refused, because its token has expired or is stale. The inner event has its response.
    TokenExpired(Box<Self>),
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
    client: Arc<Client>,
    batches: bool,
    /// Runs in the worker's hello that were committed already. It has their outcome, but may still repeat its report.
    counted: BTreeSet<RunId>,
}

pub(crate) struct WorkerPoolHost {
    /// The client of the newest worker, which has the newest token.
    client: watch::Sender<Arc<Client>>,
    terms: Terms,
    authority: Authority,
    /// Set while no worker has a valid token: when the runs are released, unless one connects before.
    suspended_until_ms: Option<u64>,
    additions: Arc<Additions>,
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
    roster: Roster,
    /// The runs that their workers have not received yet, because their targets are being read.
    unsent: BTreeMap<RunId, u64>,
    /// The reason why the host cannot continue.
    failure: Option<Status>,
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
        terms: Terms,
        clocks: Arc<MemberClocks>,
        additions: Arc<Additions>,
        jobs: &[JobRecord],
        events: mpsc::UnboundedSender<Event>,
    ) -> Self {
        let seed = unix_ms() ^ u64::from_le_bytes(client.next_lease_id().0.to_le_bytes());
        let mut pools = PoolSet::new(jobs, seed, IDLE_POLL_INTERVAL_MS);
        if terms.shares_claims {
            pools.share_claims();
        }
        Self {
            client: watch::Sender::new(client),
            terms,
            authority: Authority::Workers,
            suspended_until_ms: None,
            additions,
            dismissal: None,
            clocks,
            jobs: jobs.into(),
            pools,
            events,
            workers: BTreeMap::new(),
            had_workers: false,
            roster: Roster::default(),
            unsent: BTreeMap::new(),
            failure: None,
            sessions: BTreeMap::new(),
            background: Vec::new(),
        }
    }

    /// Runs as long as there are workers, or tasks that wait for a worker to reconnect.
    pub(crate) async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Event>) {
        self.listen();
        loop {
            let wake_ms = self.poll();
            if self.dismissal.is_some() && self.pools.is_done() {
                self.failure = self.dismissal.take();
            }
            if self.failure.is_some() || self.had_workers && self.workers.is_empty() && self.pools.is_done() {
                inbox.close();
                while let Ok(event) = inbox.try_recv() {
                    if let Event::Joined(_, joined) = event {
                        turn_away(&joined.responses);
                    }
                }
                break;
            }
            let wake = wake_ms.saturating_sub(now_ms()).clamp(1, IDLE_POLL_INTERVAL_MS);
            tokio::select! {
                event = inbox.recv() => {
                    let mut next = event;
                    while let Some(event) = next {
                        self.take(event);
                        next = inbox.try_recv().ok();
                    }
                    self.background.retain(|task| !task.is_finished());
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

    /// Executes what is due, and returns when to do that again.
    fn poll(&mut self) -> u64 {
        if self.suspended_until_ms.take_if(|until_ms| *until_ms <= now_ms()).is_some() {
            self.dismiss(token_expired());
            self.act_as_member();
        }
        if let Some(until_ms) = self.suspended_until_ms {
            return until_ms;
        }
        self.pools.set_wall_clock(self.clocks.cached_now_ms().wrapping_sub(now_ms()).cast_signed());
        loop {
            let now_ms = now_ms();
            self.roster.update(&mut self.pools, now_ms);
            let effects = self.pools.poll(now_ms);
            if effects.is_empty() || self.failure.is_some() {
                return self.pools.wake_ms().min(self.roster.wake_ms(now_ms));
            }
            for (pool, effect) in effects {
                self.execute(pool, effect);
            }
        }
    }

    fn client(&self) -> Arc<Client> {
        Arc::clone(&self.client.borrow())
    }

    /// Subscribes to changes of the jobs, and of the slots that other jobs in their lanes free.
    fn listen(&mut self) {
        let client = self.client();
        for (pool, lane) in self.pools.lane_keys().enumerate() {
            let mut triggers = vec![(On::Key(keys::job(lane.job())), false)];
            if lane.is_queue() {
                triggers.push((On::Key(lane.open()), false));
                triggers.extend([Group::Ready, Group::Delayed].map(|group| (On::Prefix(lane.group(group)), true)));
            } else {
                triggers.extend([lane.all(), lane.key_slots()].map(|prefix| (On::Prefix(prefix), false)));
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
            Event::Joined(_, joined) if self.dismissal.is_some() => turn_away(&joined.responses),
            Event::Joined(id, Joined { responses, client, batches, run_statuses }) => {
                self.client.send_replace(Arc::clone(&client));
                self.suspended_until_ms = None;
                self.had_workers = true;
                self.workers.insert(id, Worker { responses, client, batches, counted: BTreeSet::new() });
                self.roster.join(id, now_ms());
                for (run, run_status) in run_statuses {
                    self.resume_run(id, run, run_status);
                }
            }
            Event::Batch(events) => {
                for event in events {
                    self.take(event);
                }
            }
            Event::Ready(id, more) => self.roster.add_capacity(id, more),
            Event::Finished(id, run, end) => self.on_finished(id, run, end),
            Event::Draining(id) => self.roster.drain(id),
            Event::Unauthenticated(id) => self.on_unauthenticated(id),
            Event::InvalidResult(id, run, end) => self.on_invalid_result(id, run, end),
            Event::TargetUnreadable(id, run, status) => self.on_target_unreadable(id, &run, &status),
            Event::TokenExpired(response) => {
                self.check_tokens();
                self.take(*response);
            }
            Event::Forbidden(authority, error, response) => {
                self.on_forbidden(authority, error);
                self.take(*response);
            }
            Event::Left(id) => self.on_left(id),
            Event::Begin(id, pool, run, target) => {
                // It may have been stopped meanwhile, or its worker may have left. A dismissal is about to stop it.
                if self.dismissal.is_none() && self.unsent.remove(&(run.index, run.token)).is_some() {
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
    }

    fn on_left(&mut self, id: u64) {
        for (run, _) in self.unsent.extract_if(.., |_, of| *of == id).collect::<Vec<_>>() {
            self.withdraw(id, run, End::Released);
        }
        self.workers.remove(&id);
        self.roster.leave(id, now_ms());
    }

    /// Ends the stream of a worker. It keeps its runs if it authenticates again, and otherwise they use up no attempt.
    fn on_unauthenticated(&mut self, id: u64) {
        self.roster.drain(id);
        self.disconnect(id, token_expired());
    }

    /// Disconnects the workers whose tokens are invalid, and continues with that of another.
    fn check_tokens(&mut self) {
        let invalid = self.workers.iter().filter(|(_, worker)| worker.client.user().is_err());
        for id in invalid.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.on_unauthenticated(id);
        }
        if let Some((_, newest)) = self.workers.last_key_value() {
            self.client.send_replace(Arc::clone(&newest.client));
        } else if self.dismissal.is_some() {
            self.act_as_member();
        } else {
            self.suspended_until_ms.get_or_insert(now_ms() + TAKEOVER_TIMEOUT_MS);
        }
    }

    fn disconnect(&mut self, id: u64, status: Status) {
        if let Some(worker) = self.workers.get(&id) {
            // A worker whose queue is full already counts as disconnected.
            let _ = worker.responses.try_send(Err(status));
        }
        self.on_left(id);
    }

    fn on_finished(&mut self, id: u64, run: RunId, end: End) {
        if self.roster.worker_of(run) == Some(id) {
            let end = self.roster.on_report(run, end, now_ms());
            self.pools.finished(run.0, run.1, end);
        } else if !self.workers.get_mut(&id).is_some_and(|worker| worker.counted.remove(&run)) {
            if matches!(end, End::Done(..)) {
                self.look_up_outcome(id, run);
            } else {
                self.notify(id, outcome(run.0, run.1, false));
            }
        }
    }

    /// Unless the result can never be valid, an earlier report of it may commit: a queue may have become full since.
    fn on_invalid_result(&mut self, id: u64, run: RunId, end: End) {
        let is_final = matches!(end, End::Failed(_, true));
        self.withdraw(id, run, end);
        if is_final {
            self.notify(id, outcome(run.0, run.1, false));
        } else if !self.workers.get_mut(&id).is_some_and(|worker| worker.counted.remove(&run)) {
            self.look_up_outcome(id, run);
        }
    }

    /// Responds to a result that this host cannot commit. The worker's queue limits the number of such lookups.
    fn look_up_outcome(&mut self, id: u64, (index, token): RunId) {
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
    fn withdraw(&mut self, id: u64, run: RunId, end: End) {
        if self.roster.worker_of(run) == Some(id) {
            self.roster.remove(run);
            self.pools.finished(run.0, run.1, end);
        }
    }

    /// Ends a run that its worker has not received, unless that has happened. The worker still waits for a task.
    fn cancel_unsent(&mut self, id: u64, run: RunId, end: End) {
        if self.unsent.remove(&run).is_some() {
            self.roster.remove(run);
            self.roster.add_capacity(id, 1);
            self.pools.finished(run.0, run.1, end);
        }
    }

    /// Handles an unreadable target. The task has not started, so this does not count as an attempt.
    fn on_target_unreadable(&mut self, id: u64, run: &Run, error: &Error) {
        self.cancel_unsent(id, (run.index, run.token), End::unread(&run.task));
        if !matches!(error, Error::Rejected(Reject::PermissionDenied)) {
            return;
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
            Authority::User => self.act_as_member(),
            Authority::Member => self.failure = Some(error.into()),
        }
    }

    fn act_as_member(&mut self) {
        // Otherwise a user without write permission could end the runs of others, by naming them in a hello.
        for pool in 0..self.pools.count() {
            self.pools.at(pool).forget_unadopted();
        }
        self.authority = Authority::Member;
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
            self.check_tokens();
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
    fn resume_run(&mut self, id: u64, (index, token): RunId, run_status: RunStatus) {
        let continues = match run_status {
            RunStatus::Running(lane, run) => {
                let pool = self.pools.lane_keys().position(|other| *other == lane);
                let is_adopted = pool.is_some_and(|pool| self.pools.at(pool).adopt(Run::clone(&run)));
                if is_adopted {
                    self.roster.resume(id, &run);
                }
                is_adopted
            }
            RunStatus::Committed => {
                if let Some(worker) = self.workers.get_mut(&id) {
                    worker.counted.insert((index, token));
                }
                return self.notify(id, outcome(index, token, true));
            }
            RunStatus::Lost => false,
        };
        if !continues {
            self.notify(id, Is::Stop(pb::Run { task: index, token: token.0 }));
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
                if let Some(&id) = self.unsent.get(&(index, token)) {
                    return self.cancel_unsent(id, (index, token), End::Released);
                }
                if let Some(id) = self.roster.remove((index, token)) {
                    if stop_reason == StopReason::Late {
                        self.roster.mark_unresponsive(id);
                    }
                    self.notify(id, Is::Stop(pb::Run { task: index, token: token.0 }));
                }
                self.pools.finished(index, token, stop_reason.end());
            }
            Effect::Reported(index, token, result) => {
                if let Some(id) = self.roster.remove((index, token)) {
                    let run = Some(pb::Run { task: index, token: token.0 });
                    let counts = matches!(result, Outcome::Done(_));
                    self.notify(id, Is::Outcome(pb::Outcome { run, counts, conflict: result == Outcome::Conflict }));
                }
            }
            Effect::Stalled(index, token, reason) => {
                let Some(id) = self.roster.on_stalled((index, token)) else { return };
                tracing::warn!(job = self.pools.job(pool).name, reason, "the results of a worker wait for space");
                if self.workers.get(&id).is_some_and(|worker| worker.batches) {
                    self.notify(id, Is::Waiting(reason));
                }
            }
            Effect::Outdated => self.failure = Some(Status::unavailable("the queue has other lanes now: reconnect")),
            Effect::Warn(text) => tracing::warn!(job = self.pools.job(pool).name, text, "a job has a problem"),
            Effect::Abort(reason) => self.failure = Some(Status::failed_precondition(reason)),
            Effect::Ended(_) if self.dismissal.is_some() => {}
            Effect::Ended(reason) => {
                for (id, worker) in std::mem::take(&mut self.workers) {
                    self.roster.leave(id, now_ms());
                    let response = pb::WorkResponse { is: Some(Is::Ended(reason.clone())) };
                    // A worker whose queue is full sees only the end of the stream.
                    let _ = worker.responses.try_send(Ok(response));
                }
            }
        }
    }

    /// Only the worker knows which of two streams is its current one. If it is this one, it sends a new hello.
    fn on_moved(&mut self, run: RunId) {
        if let Some(id) = self.roster.worker_of(run) {
            self.disconnect(id, Status::unavailable("a run has moved to another stream: reconnect"));
        }
    }

    /// Assigns a task to a worker whose own credentials are still valid.
    fn start(&mut self, pool: usize, run: Box<Run>) {
        let id = loop {
            match self.roster.choose(&run, now_ms()) {
                Some(id) if self.workers.get(&id).is_some_and(|it| it.client.user().is_err()) => {
                    self.on_unauthenticated(id)
                }
                Some(id) if self.dismissal.is_none() => break id,
                _ => return self.pools.finished(run.index, run.token, End::Released),
            }
        };
        self.roster.assign(id, &run, now_ms());
        let Some(target) = run.task.target.clone() else { return self.begin(id, pool, &run, None) };
        self.unsent.insert((run.index, run.token), id);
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
        let record = self.pools.job(pool);
        self.notify(
            id,
            Is::Task(pb::Task {
                run: Some(pb::Run { task: run.index, token: run.token.0 }),
                id: run.name(record),
                payload: run.task.payload.clone(),
                target: run.task.target.clone().unwrap_or_default(),
                value,
                value_revision: revision.0,
                tries: run.holder.past.tries(),
                key: if self.terms.shares_claims { Bytes::new() } else { run.key(&record.lane_of(run.index)) },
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
            Authority::Workers => (self.client(), self.terms.fences.clone()),
            Authority::User => (self.client(), Fences::default()),
            Authority::Member => (Arc::new(self.client().privileged()), Fences::default()),
        };
        let additions = Arc::clone(&self.additions);
        self.spawn(async move {
            match additions.execute_expanded(&client, txn, |txn| client.fenced_txn(txn, &fences)).await {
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
                Err(status) if is_stale_token(&status) => {
                    Event::TokenExpired(Box::new(to_event(StoreResponse::Unknown)))
                }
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

fn token_expired() -> Status {
    Status::unavailable("the token has expired: authenticate again")
}

/// Whether the request could succeed after authenticating again.
fn is_stale_token(error: &Error) -> bool {
    matches!(error, Error::Denied(Denial::InvalidToken) | Error::Rejected(Reject::OldAuthRevision))
}

fn outcome(index: u32, token: Revision, counts: bool) -> Is {
    Is::Outcome(pb::Outcome { run: Some(pb::Run { task: index, token: token.0 }), counts, conflict: false })
}
