//! Hosts the worker pools for the workers of one job, or one set of jobs, that are connected to one client thread.
//!
//! Invariant: a disconnected worker keeps its tasks for a grace period, because it may reconnect on another stream.
//! After that its runs end, unless another pool has adopted them. A host that cannot continue terminates its
//! streams with the reason and lets its sessions expire, so that the workers can resume their runs elsewhere. If the
//! workers have lost their fence or a permission, they could not, so the host first releases their runs.

mod authority;
mod effects;
mod reports;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::sinew::v1 as pb;
use api::sinew::v1::work_response::Is;
use base::Revision;
use bytes::Bytes;
use jobs::keys::Group;
use jobs::queue::workers::Presence;
use jobs::run_status::RunStatuses;
use jobs::task::RunId;
use jobs::{End, JobRecord, Layout, PoolSet, Roster, Run, StoreResponse, keys};
use member::clock::unix_ms;
use member::errors::Error;
use member::metrics::queues::Runs;
use member::request::Fences;
use member::shared::key_waits::{On, Wait, Wakeup};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use self::authority::token_expired;
use crate::additions::Additions;
use crate::client::Client;
use crate::member_clocks::MemberClocks;
use crate::session;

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
    pub(crate) name: String,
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
    /// The list of the workers was written, or not.
    Listed(Result<(), Error>),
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
    presence: Presence,
    /// The metrics of each queue, by its name.
    runs: BTreeMap<String, Runs>,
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
        let queues = jobs.iter().filter(|record| record.job.is_queue() && keys::check_name(&record.name).is_ok());
        let runs = queues.map(|record| (record.name.clone(), client.runs(&record.name))).collect();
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
            presence: Presence::default(),
            runs,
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
        self.pools.set_layout(self.client().layout());
        loop {
            let now_ms = now_ms();
            self.roster.update(&mut self.pools, now_ms);
            let effects = self.pools.poll(now_ms);
            if effects.is_empty() || self.failure.is_some() {
                return self.pools.wake_ms().min(self.roster.wake_ms(now_ms)).min(self.maybe_list_workers(now_ms));
            }
            for (pool, effect) in effects {
                self.execute(pool, effect);
            }
        }
    }

    /// Writes which workers its queues have, if that has changed. Returns when to call this again.
    fn maybe_list_workers(&mut self, now_ms: u64) -> u64 {
        let client = self.client();
        if self.runs.is_empty() || self.dismissal.is_some() || client.layout() == Layout::Version6 {
            return u64::MAX;
        }
        let mut lanes = Vec::new();
        for (pool, lane) in self.pools.lane_keys().enumerate() {
            if lane.is_first_of_queue() {
                lanes.extend(self.sessions.get(&pool).map(|session| (lane, session.as_str())));
            }
        }
        if lanes.is_empty() {
            return u64::MAX;
        }
        if let Some(step) = self.presence.poll(&lanes, self.roster.runs(), now_ms) {
            self.spawn(async move { Event::Listed(client.txn(step).await.map(drop)) });
        }
        self.presence.wake_ms()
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
                let waited = [lane.group(Group::Ready), lane.group(Group::Delayed), lane.key_slots(), lane.job_slots()];
                triggers.extend(waited.map(|prefix| (On::Prefix(prefix), true)));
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
            Event::Joined(id, Joined { responses, client, name, batches, run_statuses }) => {
                self.client.send_replace(Arc::clone(&client));
                self.suspended_until_ms = None;
                self.had_workers = true;
                self.workers.insert(id, Worker { responses, client, batches, counted: BTreeSet::new() });
                self.roster.join(id, now_ms());
                self.presence.join(id, &name);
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
            Event::Listed(result) => {
                let result = result.inspect_err(|error| tracing::debug!(%error, "cannot list the workers of a queue"));
                self.presence.on_written(result.is_ok());
            }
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
        self.presence.leave(id);
    }

    fn disconnect(&mut self, id: u64, status: Status) {
        if let Some(worker) = self.workers.get(&id) {
            // A worker whose queue is full already counts as disconnected.
            let _ = worker.responses.try_send(Err(status));
        }
        self.on_left(id);
    }

    /// Ends a run of this worker without sending it an outcome.
    fn withdraw(&mut self, id: u64, run: RunId, end: End) {
        if self.roster.worker_of(run) == Some(id) {
            self.roster.remove(run);
            self.pools.finished(run.0, run.1, end);
        }
    }

    /// Queues a message for a worker. A worker whose queue is full counts as disconnected.
    fn notify(&self, id: u64, is: Is) {
        let Some(worker) = self.workers.get(&id) else { return };
        if worker.responses.try_send(Ok(pb::WorkResponse { is: Some(is) })).is_err() {
            let _ = self.events.send(Event::Left(id));
        }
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
