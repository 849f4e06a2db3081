//! The workers of one job, or of several together, that are connected to one client thread.
//!
//! Invariant: a worker that goes away keeps its tasks for a while, because it may come back by another stream. Then its
//! runs count as lost, unless another crew has adopted them. A host that cannot go on ends its streams with the reason
//! and lets its sessions run out, so that the workers can take their runs elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::sinew::v1 as pb;
use api::sinew::v1::work_response::Is;
use base::Revision;
use bytes::Bytes;
use jobs::{Effect, End, JobRecord, Outcome, PoolSet, Run, StopReason, StoreResponse, keys};
use mvcc::{RangeRequest, Reject, Txn};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::client::Client;
use super::hello::{Fate, Fates};
use super::{answer_of, range, session};
use crate::clock::unix_ms;
use crate::errors::{Denial, Error};
use crate::shared::key_waits::On;

/// An idle crew is woken by changes; it polls at this interval only in case one was missed.
const PATIENCE_MS: u64 = 30_000;
/// How long a disconnected worker keeps its tasks.
const RETURN_MS: u64 = 5_000;

pub(super) type Answers = mpsc::Sender<Result<pb::WorkResponse, Status>>;

/// An input of the crew host.
pub(super) enum Event {
    /// A worker has connected, with the runs that it holds.
    Joined(u64, Answers, Arc<Client>, Fates),
    /// A worker has room for more tasks.
    Ready(u64, usize),
    /// A worker has ended a run.
    Finished(u64, u32, Revision, End),
    /// A worker has disconnected.
    Left(u64),
    /// A worker has reported a result that cannot be written, and why not.
    Unfit(u64, u32, Revision, String),
    /// The target of the task assigned to a worker cannot be read.
    Unread(u64, Box<Run>, Error),
    /// The token of the workers is no longer valid.
    SignedOut,
    /// A task of a crew can begin, with the value of its target.
    Begin(u64, usize, Box<Run>, Option<(Bytes, Revision)>),
    /// This and the following variants are inputs for the crew with the given index.
    Looked(usize, StoreResponse),
    Answered(usize, u64, StoreResponse),
    Opened(usize, Result<String, Error>),
    SessionEnded(usize, String),
    Woken(usize),
}

struct Worker {
    answers: Answers,
    room: usize,
    /// The worker has not reported ready since one of its runs timed out.
    is_silent: bool,
    /// Runs in the worker's hello that were committed already. It has their outcome, but may still repeat its report.
    counted: BTreeSet<(u32, Revision)>,
}

pub(super) struct WorkerPoolHost {
    /// The client of the newest worker, which has the newest token.
    client: watch::Sender<Arc<Client>>,
    crews: PoolSet,
    events: mpsc::UnboundedSender<Event>,
    workers: BTreeMap<u64, Worker>,
    /// Whether any worker has joined yet; the host starts just before its first worker joins.
    had_workers: bool,
    /// The worker that holds each run.
    runs: BTreeMap<(u32, Revision), u64>,
    /// Why the host cannot go on.
    given_up: Option<Status>,
    /// Runs whose worker is gone, and until when they wait for it.
    orphans: BTreeMap<(u32, Revision), u64>,
    /// The session id of each crew.
    sessions: BTreeMap<usize, String>,
    background: Vec<JoinHandle<()>>,
}

impl Drop for WorkerPoolHost {
    fn drop(&mut self) {
        self.background.iter().for_each(JoinHandle::abort);
    }
}

impl WorkerPoolHost {
    pub(super) fn new(client: Arc<Client>, jobs: &[JobRecord], events: mpsc::UnboundedSender<Event>) -> Self {
        let seed = unix_ms() ^ u64::from_le_bytes(client.next_lease_id().0.to_le_bytes());
        let crews = PoolSet::new(jobs, seed, PATIENCE_MS);
        Self {
            client: watch::Sender::new(client),
            crews,
            events,
            workers: BTreeMap::new(),
            had_workers: false,
            runs: BTreeMap::new(),
            given_up: None,
            orphans: BTreeMap::new(),
            sessions: BTreeMap::new(),
            background: Vec::new(),
        }
    }

    /// Runs as long as there are workers, or tasks that wait for them.
    pub(super) async fn run(mut self, mut happened: mpsc::UnboundedReceiver<Event>) {
        self.listen();
        loop {
            self.lose_orphans();
            let effects = self.crews.poll(unix_ms());
            effects.into_iter().for_each(|(crew, effect)| self.carry_out(crew, effect));
            if self.given_up.is_some() || self.had_workers && self.workers.is_empty() && self.crews.is_done() {
                // A worker that joins at this moment is told to retry, and then gets a new host.
                happened.close();
                while let Ok(event) = happened.try_recv() {
                    if let Event::Joined(_, answers, ..) = event {
                        let _ = answers.try_send(Err(Status::unavailable("the crew has just ended: try again")));
                    }
                }
                break;
            }
            let orphans = self.orphans.values().min().copied().unwrap_or(u64::MAX);
            let wake = self.crews.wake_ms().min(orphans).saturating_sub(unix_ms()).clamp(1, PATIENCE_MS);
            tokio::select! {
                event = happened.recv() => {
                    let mut next = event;
                    while let Some(event) = next {
                        self.take(event);
                        next = happened.try_recv().ok();
                    }
                }
                () = sleep_until(Instant::now() + Duration::from_millis(wake)) => {}
            }
        }
        if let Some(status) = self.given_up.take() {
            return self.workers.values().for_each(|worker| drop(worker.answers.try_send(Err(status.clone()))));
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
        let signs = self.crews.lane_keys().enumerate().flat_map(|(crew, place)| {
            let signs = [On::Prefix(place.all()), On::Key(keys::job(place.job())), On::Prefix(place.key_slots())];
            signs.map(|sign| (crew, sign))
        });
        for (crew, sign) in signs {
            let wait = self.client.borrow().wait_for(sign);
            let events = self.events.clone();
            match wait {
                Ok(wait) => self.background.push(tokio::spawn(async move {
                    loop {
                        wait.changed().await;
                        if events.send(Event::Woken(crew)).is_err() {
                            return;
                        }
                    }
                })),
                Err(status) => tracing::warn!(%status, "workers look for tasks less often"),
            }
        }
    }

    fn take(&mut self, event: Event) {
        match event {
            Event::Joined(id, answers, client, held) => {
                self.client.send_replace(client);
                self.had_workers = true;
                self.workers.insert(id, Worker { answers, room: 0, is_silent: false, counted: BTreeSet::new() });
                held.into_iter().for_each(|(run, fate)| self.welcome(id, run, fate));
            }
            Event::Ready(id, more) => {
                if let Some(worker) = self.workers.get_mut(&id) {
                    worker.room += more;
                    worker.is_silent = false;
                    self.crews.add_workers(more);
                }
            }
            Event::Finished(id, index, token, end) => self.on_finished(id, (index, token), end),
            Event::Unfit(id, index, token, error) => {
                self.take_away(id, (index, token), End::Failed(error, true));
                self.tell(id, outcome(index, token, false));
            }
            Event::Unread(id, run, status) => self.on_unread(id, &run, &status),
            Event::SignedOut => self.given_up = Some(Status::unavailable("the token has expired: sign in again")),
            Event::Left(id) => {
                if let Some(worker) = self.workers.remove(&id) {
                    self.crews.remove_workers(worker.room);
                }
                let until = unix_ms() + RETURN_MS;
                let left: BTreeSet<_> = self.runs.iter().filter(|(_, of)| **of == id).map(|(run, _)| *run).collect();
                for run in left {
                    self.runs.remove(&run);
                    self.orphans.insert(run, until);
                }
            }
            Event::Begin(id, crew, run, target) => self.begin(id, crew, &run, target),
            Event::Looked(crew, answer) => self.crews.at(crew).on_scan(answer, unix_ms()),
            Event::Answered(crew, number, answer) => self.crews.at(crew).on_response(number, answer, unix_ms()),
            Event::Opened(crew, Ok(id)) => {
                self.sessions.insert(crew, id.clone());
                self.crews.at(crew).session_opened(&id);
                let (client, events) = (self.client.subscribe(), self.events.clone());
                self.background.push(tokio::spawn(async move {
                    session::keep(client, id.clone()).await;
                    let _ = events.send(Event::SessionEnded(crew, id));
                }));
            }
            Event::Opened(crew, Err(status)) => self.on_no_session(crew, status),
            Event::SessionEnded(crew, id) if self.sessions.get(&crew) == Some(&id) => {
                self.sessions.remove(&crew);
                self.crews.at(crew).session_lost(unix_ms());
            }
            Event::SessionEnded(..) => {}
            Event::Woken(crew) => self.crews.at(crew).wake(),
        }
        self.background.retain(|task| !task.is_finished());
    }

    fn on_finished(&mut self, id: u64, run: (u32, Revision), end: End) {
        if self.runs.get(&run) == Some(&id) {
            self.crews.finished(run.0, run.1, end);
        } else if !self.workers.get_mut(&id).is_some_and(|worker| worker.counted.remove(&run)) {
            self.tell(id, outcome(run.0, run.1, false));
        }
    }

    /// Ends a run of this worker, which is told no outcome.
    fn take_away(&mut self, id: u64, run: (u32, Revision), end: End) {
        if self.runs.get(&run) == Some(&id) {
            self.runs.remove(&run);
            self.crews.finished(run.0, run.1, end);
        }
    }

    /// The task has not begun, so this costs it no try.
    fn on_unread(&mut self, id: u64, run: &Run, error: &Error) {
        self.runs.remove(&(run.index, run.token));
        self.orphans.remove(&(run.index, run.token));
        self.crews.finished(run.index, run.token, End::unread(&run.task));
        if !matches!(error, Error::Rejected(Reject::PermissionDenied)) {
            return self.take(Event::Ready(id, 1));
        }
        if let Some(worker) = self.workers.get(&id) {
            let target = run.task.target.as_deref().unwrap_or_default();
            let reason = format!("{error}: a worker must be allowed to read its target {target}");
            let _ = worker.answers.try_send(Err(Status::permission_denied(reason)));
        }
        self.take(Event::Left(id));
    }

    fn on_no_session(&mut self, crew: usize, error: Error) {
        tracing::debug!(status = %error, "a crew has no session");
        self.crews.at(crew).session_lost(unix_ms());
        if is_about_token(&error) {
            self.take(Event::SignedOut);
        } else if matches!(error, Error::Rejected(Reject::PermissionDenied)) {
            let reason = format!("{error}: a worker must be allowed to write {}", keys::ROOT);
            self.given_up = Some(Status::permission_denied(reason));
        } else if self.client().leader().is_none() {
            self.given_up = Some(Status::unavailable("this member has no leader: try another one"));
        }
    }

    /// Handles a run that a joining worker holds from an earlier stream, to this member or another.
    fn welcome(&mut self, id: u64, (index, token): (u32, Revision), fate: Fate) {
        let goes_on = match fate {
            Fate::Running(place, run) => {
                let crew = self.crews.lane_keys().position(|other| *other == place);
                crew.is_some_and(|crew| self.crews.at(crew).adopt(*run))
            }
            Fate::Committed => {
                if let Some(worker) = self.workers.get_mut(&id) {
                    worker.counted.insert((index, token));
                }
                return self.tell(id, outcome(index, token, true));
            }
            Fate::Lost => false,
        };
        if goes_on {
            self.orphans.remove(&(index, token));
            self.runs.insert((index, token), id);
        } else {
            self.tell(id, Is::Stop(pb::Run { task: index, token: token.0 }));
        }
    }

    fn lose_orphans(&mut self) {
        let now = unix_ms();
        let lost: Vec<_> = self.orphans.iter().filter(|(_, until)| **until <= now).map(|(run, _)| *run).collect();
        for (index, token) in lost {
            self.orphans.remove(&(index, token));
            self.crews.finished(index, token, End::Lost);
        }
    }

    fn carry_out(&mut self, crew: usize, effect: Effect) {
        let client = self.client();
        match effect {
            Effect::Scan(txn) => self.ask(txn, move |answer| Event::Looked(crew, answer)),
            Effect::Write(number, txn) => self.ask(txn, move |answer| Event::Answered(crew, number, answer)),
            Effect::OpenSession => {
                let place = self.crews.at(crew).lane().clone();
                self.spawn(async move { Event::Opened(crew, session::open(&client, &place).await) });
            }
            Effect::CloseSession(id) => {
                self.sessions.remove(&crew);
                tokio::spawn(async move { session::close(&client, &id).await });
            }
            Effect::Start(run) => self.start(crew, run),
            Effect::Stop(index, token, why) => {
                if let Some(id) = self.runs.remove(&(index, token)) {
                    self.workers.entry(id).and_modify(|worker| worker.is_silent |= why == StopReason::Late);
                    self.tell(id, Is::Stop(pb::Run { task: index, token: token.0 }));
                }
                self.crews.finished(index, token, End::Released);
            }
            Effect::Reported(index, token, told) => {
                let counts = matches!(told, Outcome::Done(_));
                if let Some(id) = self.runs.remove(&(index, token)) {
                    self.tell(id, outcome(index, token, counts));
                }
            }
            Effect::Warn(text) => tracing::warn!(job = self.crews.job(crew).name, text, "a job has a problem"),
            Effect::Abort(reason) => self.given_up = Some(Status::failed_precondition(reason)),
            Effect::Ended(reason) => {
                let workers = std::mem::take(&mut self.workers);
                for worker in workers.into_values() {
                    self.crews.remove_workers(worker.room);
                    let answer = pb::WorkResponse { is: Some(Is::Ended(reason.clone())) };
                    // A worker whose queue is full sees only the end of the stream.
                    let _ = worker.answers.try_send(Ok(answer));
                }
            }
        }
    }

    /// Gives a task to the worker with the most room; to a silent one only if no other has any.
    fn start(&mut self, crew: usize, run: Box<Run>) {
        let free = self.workers.iter_mut().filter(|(_, worker)| worker.room > 0);
        let chosen = free.max_by_key(|(_, worker)| (!worker.is_silent, worker.room));
        let Some((&id, worker)) = chosen else {
            return self.crews.finished(run.index, run.token, End::Released);
        };
        worker.room -= 1;
        self.runs.insert((run.index, run.token), id);
        let Some(target) = run.task.target.clone() else { return self.begin(id, crew, &run, None) };
        let client = self.client();
        self.spawn(async move {
            let read = range(&client, RangeRequest { key: target.into(), ..RangeRequest::default() }).await;
            match read {
                Ok(mut found) => {
                    let value = found.pop().map_or_else(Default::default, |kv| (kv.value, kv.mod_revision));
                    Event::Begin(id, crew, run, Some(value))
                }
                Err(status) => Event::Unread(id, run, status),
            }
        });
    }

    fn begin(&self, id: u64, crew: usize, run: &Run, target: Option<(Bytes, Revision)>) {
        let (value, revision) = target.unwrap_or_default();
        self.tell(
            id,
            Is::Task(pb::Task {
                run: Some(pb::Run { task: run.index, token: run.token.0 }),
                id: format!("{}/{:08x}", self.crews.job(crew).name, run.index),
                payload: run.task.payload.clone(),
                target: run.task.target.clone().unwrap_or_default(),
                value,
                value_revision: revision.0,
                tries: run.holder.past.tries(),
            }),
        );
    }

    /// Queues a message for a worker. A worker whose queue is full counts as disconnected.
    fn tell(&self, id: u64, is: Is) {
        let Some(worker) = self.workers.get(&id) else { return };
        if worker.answers.try_send(Ok(pb::WorkResponse { is: Some(is) })).is_err() {
            let _ = self.events.send(Event::Left(id));
        }
    }

    fn ask(&self, txn: Txn, heard: impl FnOnce(StoreResponse) -> Event + Send + 'static) {
        let client = self.client();
        self.spawn(async move {
            match client.txn(txn).await {
                Err(status) if is_about_token(&status) => Event::SignedOut,
                told => heard(answer_of(told)),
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

/// Whether a request would be allowed after signing in again.
fn is_about_token(error: &Error) -> bool {
    matches!(error, Error::Denied(Denial::InvalidToken) | Error::Rejected(Reject::OldAuthRevision))
}

fn outcome(index: u32, token: Revision, counts: bool) -> Is {
    Is::Outcome(pb::Outcome { run: Some(pb::Run { task: index, token: token.0 }), counts })
}
