//! A worker pool: the workers of one job that share a session. A pure state machine decides what to read, write and
//! start next.
//!
//! Invariant: a task starts only after its claim is acknowledged, and a report is retried until the store returns its
//! outcome. A lost response is harmless: every request can be resent, and then returns what the first attempt did. If a
//! pool disappears, others reclaim its tasks when its session expires.
//!
//! ```text
//! add_workers, finished, wake, on_scan, on_response, session_* ──► WorkerPool ── poll(now) ──► Effect
//! ```

mod responses;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::{Prng, Revision};
use bytes::Bytes;
use mvcc::{Txn, TxnResult};

use crate::batch::{Batch, PARTS_MAX};
use crate::keys::{Place, State};
use crate::queue::{Free, Look, Seen, Taken, WINDOW};
use crate::record::{Holder, JobState, Known, Past};
use crate::task::{self, Changes, Idle, Outcome, Run};

/// Maximum requests in flight. Steps that arrive meanwhile are batched into the next request.
const BATCHES_MAX: usize = 2;
/// The pause between queue scans. It grows with each consecutive empty scan.
const LOOK_PAUSE_MS: std::ops::RangeInclusive<u64> = 10..=160;
/// How often a pool that holds tasks checks whether they are still wanted.
const CHECK_MS: u64 = 1000;
/// An unused session is closed after this time.
const SESSION_IDLE_MS: u64 = 10_000;
/// The backoff after a request without a response.
const RETRY_MS: std::ops::RangeInclusive<u64> = 50..=2000;
/// How long a worker that times out a run itself has to report it.
const LATE_GRACE_MS: u64 = 2000;
/// One in this many claims goes to the lowest priority that has tasks.
const LOWEST_EVERY: usize = 16;
/// Error texts are truncated to this size.
pub const ERROR_BYTES_MAX: usize = 4096;

/// An action for the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Run this read, and pass the response to [`WorkerPool::on_scan`](super::WorkerPool::on_scan).
    Look(Txn),
    /// Run this write, and pass the number and response to [`WorkerPool::on_response`](super::WorkerPool::on_response).
    Write(u64, Txn),
    /// Create a lease with a session key, and call `session_opened` or `session_lost` on the pool.
    OpenSession,
    /// Revoke the lease of this session.
    CloseSession(String),
    /// Assign this run to a worker, and call `finished` on the pool when it ends.
    Start(Box<Run>),
    /// Stop the worker, and call `finished` with [`End::Released`], or with [`End::interrupted`] for
    /// [`StopReason::Closing`].
    Stop(u32, Revision, Why),
    /// The outcome of a report.
    Told(u32, Revision, Outcome),
    /// A warning for the operator.
    Complain(String),
    /// No work remains, for this reason.
    Ended(String),
    /// The job has not ended, but this pool cannot work on it, for this reason.
    GiveUp(String),
}

/// Why a worker must stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Why {
    /// Another worker holds the task, or may hold it.
    Lost,
    /// The run exceeded the job's timeout.
    Late,
    /// The job was cancelled.
    Cancelled,
    /// The crew is closing.
    Closing,
}

/// How a run ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// With a result.
    Done(Bytes, Changes),
    /// With an error, and `true` if a retry would not help.
    Failed(String, bool),
    /// Without running: the task is released for another worker.
    Released,
    /// With an unknown outcome: the worker was lost.
    Lost,
}

impl End {
    /// The target could not be read. Another worker may succeed, unless the target cannot be a key: earlier releases
    /// accepted such tasks.
    #[must_use]
    pub fn unread(task: &crate::Task) -> Self {
        crate::input::check_target(task).map_or_else(|reason| Self::Failed(reason, true), |()| Self::Released)
    }

    /// The end of a run whose worker is shutting down. It counts as an attempt, since the task may have had its effect.
    #[must_use]
    pub fn interrupted() -> Self {
        Self::Failed("its worker was stopped; it may have run".to_owned(), false)
    }

    /// The end of a run that exceeded `timeout`.
    #[must_use]
    pub fn late(timeout: Duration) -> Self {
        Self::Failed(format!("no result within {timeout:?}"), false)
    }
}

/// The store's response to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// Applied at this revision.
    Done(Revision, TxnResult),
    /// The outcome is unknown, or the failure is transient.
    Unknown,
    /// Rejected permanently.
    Refused(String),
}

#[derive(Debug, Clone)]
enum CrewStep {
    Claim(Idle, Holder),
    SetAside(Idle),
    Report(u32),
    Adopt(u32, String),
}

#[derive(Debug, Clone)]
struct Sending {
    step: CrewStep,
    /// Sent alone, because it may be the reason why its batch was rejected.
    alone: bool,
    /// A claim under the batch's shared guard; see [`Batch::add_shared`](crate::batch::Batch::add_shared).
    alike: bool,
}

#[derive(Debug)]
struct Held {
    run: Run,
    end: Option<End>,
    is_stopping: bool,
    /// When a scan first saw it in this pool. The time in the run itself may come from another host's clock.
    noticed_ms: Option<u64>,
}

impl Held {
    fn new(run: Run) -> Self {
        Self { run, end: None, is_stopping: false, noticed_ms: None }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Session {
    Closed,
    Opening,
    Open(String),
}

/// The workers of one job behind one session.
#[derive(Debug)]
pub struct Crew {
    known: Known,
    place: Place,
    prng: Prng,
    /// How long an idle pool waits for a wake-up before it scans anyway.
    patience_ms: u64,
    /// Workers without a task.
    room: usize,
    /// Scans even without workers, because a [`crate::PoolSet`] assigns them on demand.
    is_scout: bool,
    session: Session,
    idle_since_ms: u64,
    queue: VecDeque<Idle>,
    /// Tasks of the lowest priority; they may be in the queue as well.
    lowest: Vec<Idle>,
    /// Claims so far. Turns are counted here because each look replaces the queue.
    claims: usize,
    has_more: bool,
    /// A task could not be tried because all slots are taken.
    is_full: bool,
    taken: Taken,
    claiming: BTreeSet<u32>,
    /// Tasks claimed since the current scan started, which may still list them.
    fresh: BTreeSet<u32>,
    held: BTreeMap<u32, Held>,
    steps: VecDeque<Sending>,
    sent: BTreeMap<u64, Vec<Sending>>,
    next_batch: u64,
    look: Option<Look>,
    looked_ms: Option<u64>,
    look_pause_ms: u64,
    next_due_ms: Option<u64>,
    blocked_from: Bytes,
    is_woken: bool,
    resume_ms: u64,
    retry_ms: u64,
    is_closing: bool,
    /// The reason why no work remains.
    over: Option<String>,
    effects: Vec<Effect>,
}

impl Crew {
    /// A crew for the tasks of a job in one of its lanes, without workers yet.
    #[must_use]
    pub fn new(known: Known, place: Place, seed: u64, patience_ms: u64) -> Self {
        Self {
            place,
            known,
            prng: Prng::new(seed),
            patience_ms,
            room: 0,
            is_scout: false,
            session: Session::Closed,
            idle_since_ms: 0,
            queue: VecDeque::new(),
            lowest: Vec::new(),
            claims: 0,
            has_more: false,
            is_full: false,
            taken: Taken::default(),
            claiming: BTreeSet::new(),
            fresh: BTreeSet::new(),
            held: BTreeMap::new(),
            steps: VecDeque::new(),
            sent: BTreeMap::new(),
            next_batch: 0,
            look: None,
            looked_ms: None,
            look_pause_ms: *LOOK_PAUSE_MS.start(),
            next_due_ms: None,
            blocked_from: Bytes::new(),
            is_woken: false,
            resume_ms: 0,
            retry_ms: *RETRY_MS.start(),
            is_closing: false,
            over: None,
            effects: Vec::new(),
        }
    }

    /// The keys of its lane.
    #[must_use]
    pub fn place(&self) -> &Place {
        &self.place
    }

    /// The job as last read.
    #[must_use]
    pub fn job(&self) -> &Known {
        &self.known
    }

    /// Workers without a task.
    #[must_use]
    pub fn room(&self) -> usize {
        self.room
    }

    /// Adds idle workers.
    pub fn ready(&mut self, more: usize) {
        self.room += more;
    }

    /// Removes idle workers.
    pub fn left(&mut self, fewer: usize) {
        self.room = self.room.saturating_sub(fewer);
    }

    /// Makes the pool scan for tasks even when it has no workers.
    pub fn scout(&mut self) {
        self.is_scout = true;
    }

    /// Removes the workers for which it has no tasks, and returns their number.
    pub fn withdraw(&mut self) -> usize {
        let surplus = self.free().saturating_sub(self.waiting());
        self.room -= surplus;
        surplus
    }

    /// The number of tasks that could be claimed, as of the last scan.
    #[must_use]
    pub fn waiting(&self) -> usize {
        if self.is_full || self.is_closing { 0 } else { self.queue.len() }
    }

    /// The number of tasks held or being claimed.
    #[must_use]
    pub fn busy(&self) -> usize {
        self.held.len() + self.claiming.len()
    }

    /// Notifies the pool that the job has changed.
    pub fn woken(&mut self) {
        self.is_woken = true;
    }

    /// Whether this pool still holds the run.
    #[must_use]
    pub fn holds(&self, index: u32, token: Revision) -> bool {
        self.held.get(&index).is_some_and(|held| held.run.token == token)
    }

    /// Takes over the stored run of a reconnecting worker. Returns false if the run is already lost or being stopped.
    pub fn bring(&mut self, run: Run) -> bool {
        let (index, session) = (run.index, run.holder.session.clone());
        match self.held.get_mut(&index) {
            Some(held) if held.run.token != run.token || held.is_stopping || held.end == Some(End::Lost) => {
                return false;
            }
            // Another pool may have held it in the meantime.
            Some(held) => held.run.holder = run.holder,
            None => {
                self.taken.add(run.holder.past.key.as_ref(), run.holder.slots);
                self.held.insert(index, Held::new(run));
            }
        }
        if let Session::Open(id) = &self.session
            && *id != session
        {
            self.push(CrewStep::Adopt(index, id.clone()));
        }
        true
    }

    /// A worker has ended its run. Nothing happens if the task is no longer held.
    pub fn finished(&mut self, index: u32, token: Revision, end: End) {
        let Some(held) = self.held.get_mut(&index).filter(|held| held.run.token == token) else { return };
        if held.end.is_none() {
            held.end = Some(end);
            self.push(CrewStep::Report(index));
        }
    }

    /// Notifies the pool that its session is open.
    pub fn session_opened(&mut self, id: &str) {
        self.session = Session::Open(id.to_owned());
        let strange = self.held.values().filter(|held| held.end.is_none() && held.run.holder.session != id);
        let strange: Vec<_> = strange.map(|held| held.run.index).collect();
        strange.into_iter().for_each(|index| self.push(CrewStep::Adopt(index, id.to_owned())));
    }

    /// Whether this is its session.
    #[must_use]
    pub fn has_session(&self, id: &str) -> bool {
        matches!(&self.session, Session::Open(open) if open == id)
    }

    /// The session expired or could not be created. Runs continue, and count unless they have been reclaimed.
    pub fn session_lost(&mut self, now_ms: u64) {
        self.session = Session::Closed;
        self.wait(now_ms);
    }

    /// Releases all tasks. Closing is complete when [`WorkerPool::is_done`] returns true.
    pub fn close(&mut self) {
        self.is_closing = true;
        self.room = 0;
        self.queue.clear();
        self.stop_all(Why::Closing);
    }

    /// Whether no task is held and no write is pending.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.held.is_empty() && self.steps.is_empty() && self.sent.is_empty()
    }

    /// Whether it wants tasks and the last scan found none.
    #[must_use]
    pub fn is_hungry(&self) -> bool {
        self.looked_ms.is_some() && self.wants_tasks() && !self.has_more && !self.is_closing
    }

    /// Returns the actions that are due.
    pub fn poll(&mut self, now_ms: u64) -> Vec<Effect> {
        self.maybe_look(now_ms);
        self.maybe_change_session(now_ms);
        while self.sent.len() < BATCHES_MAX && now_ms >= self.resume_ms && self.send(now_ms) {}
        if self.held.is_empty()
            && self.claiming.is_empty()
            && let Some(reason) = self.over.take()
        {
            self.effects.push(Effect::Ended(reason));
        }
        std::mem::take(&mut self.effects)
    }

    /// When to call [`Crew::poll`] again if nothing happens before.
    #[must_use]
    pub fn wake_ms(&self) -> u64 {
        let looked = self.looked_ms.unwrap_or(0);
        let mut next = u64::MAX;
        if self.look.is_none() {
            if self.needs_checks() {
                next = looked + CHECK_MS;
            }
            if self.wants_tasks() {
                let is_urgent = self.is_woken || self.has_more && !self.is_full;
                let due = self.next_due_ms.unwrap_or(u64::MAX).max(looked + self.look_pause_ms);
                next = next.min(due).min(looked + if is_urgent { self.look_pause_ms } else { self.patience_ms });
            }
            next = next.max(self.resume_ms);
        }
        let waits = !self.steps.is_empty() && self.sent.len() < BATCHES_MAX;
        if waits || self.session == Session::Closed && self.needs_session() {
            next = next.min(self.resume_ms);
        }
        if matches!(self.session, Session::Open(_)) && !self.needs_session() {
            next = next.min(self.idle_since_ms + SESSION_IDLE_MS + 1);
        }
        next
    }

    fn push(&mut self, step: CrewStep) {
        self.steps.push_back(Sending { step, alone: false, alike: false });
    }

    fn wait(&mut self, now_ms: u64) {
        self.resume_ms = now_ms + self.retry_ms;
        self.retry_ms = (self.retry_ms * 2).min(*RETRY_MS.end());
    }

    /// Idle workers for which no claim is pending.
    pub(crate) fn free(&self) -> usize {
        if self.is_closing { 0 } else { self.room.saturating_sub(self.claiming.len()) }
    }

    fn wants_tasks(&self) -> bool {
        let enough = if self.has_more { WINDOW / 4 } else { 1 };
        (self.free() > 0 || self.is_scout) && (self.is_full || self.queue.len() < enough)
    }

    /// Whether it must scan periodically even without idle workers: the job may have ended, or another pool may have
    /// claimed the queued tasks.
    fn needs_checks(&self) -> bool {
        !self.held.is_empty() || self.is_woken && !self.is_closing || self.is_scout && !self.queue.is_empty()
    }

    fn maybe_look(&mut self, now_ms: u64) {
        if self.look.is_some() || now_ms < self.resume_ms || self.is_closing && self.held.is_empty() {
            return;
        }
        let since = self.looked_ms.map_or(u64::MAX, |looked| now_ms.saturating_sub(looked));
        let is_due = self.next_due_ms.is_some_and(|due| due <= now_ms);
        let finds = (self.has_more && !self.is_full) || self.is_woken || is_due || since >= self.patience_ms;
        let checks = self.needs_checks() && since >= CHECK_MS;
        if since >= self.look_pause_ms && (checks || self.wants_tasks() && finds) {
            let look = Look::new(&self.known, &self.place, now_ms, std::mem::take(&mut self.blocked_from));
            self.effects.push(Effect::Look(look.request()));
            self.look = Some(look);
            self.looked_ms = Some(now_ms);
            self.is_woken = false;
            self.fresh.clone_from(&self.claiming);
        }
    }

    /// Handles the response to a scan.
    pub fn looked(&mut self, answer: Answer, now_ms: u64) {
        let Some(look) = self.look.take() else { return };
        self.stop_late_runs(now_ms);
        let seen = match answer {
            // A lagging member may not have seen the job yet, or its latest state.
            Answer::Done(revision, result) if revision >= self.known.changed => look.read(result, &mut self.prng),
            Answer::Done(..) | Answer::Unknown => {
                self.is_woken = true;
                return self.wait(now_ms);
            }
            Answer::Refused(reason) => return self.effects.push(Effect::GiveUp(reason)),
        };
        match seen {
            Ok(seen) => self.see(seen),
            Err(damaged) => self.effects.push(Effect::GiveUp(damaged.to_string())),
        }
    }

    /// Fails the timed-out runs of unresponsive workers: while a task is held, no other worker of this pool gets it.
    fn stop_late_runs(&mut self, now_ms: u64) {
        let timeout_ms = self.known.job.rules.timeout_ms;
        let mut late = Vec::new();
        for held in self.held.values_mut().filter(|held| held.end.is_none()) {
            if now_ms.saturating_sub(*held.noticed_ms.get_or_insert(now_ms) + LATE_GRACE_MS) >= timeout_ms {
                held.is_stopping = true;
                late.push((held.run.index, held.run.token));
            }
        }
        for (index, token) in late {
            self.effects.push(Effect::Stop(index, token, Why::Late));
            self.finished(index, token, End::late(Duration::from_millis(timeout_ms)));
        }
    }

    /// Stops the runs whose tasks are back in the queue, because they were reclaimed.
    fn stop_lost_runs(&mut self, queued: &[Idle]) {
        for idle in queued {
            let Some(held) = self.held.get_mut(&idle.index) else { continue };
            if idle.changed > held.run.token && held.end.is_none() && !held.is_stopping {
                held.is_stopping = true;
                self.effects.push(Effect::Stop(idle.index, held.run.token, Why::Lost));
            }
        }
    }

    fn see(&mut self, mut seen: Seen) {
        self.effects.extend(seen.damaged.drain(..).map(|damaged| Effect::Complain(damaged.to_string())));
        // A new job of the same name may have other lanes: it needs a crew of its own.
        let Some(job) = seen.job.take().filter(|job| job.created == self.known.created) else {
            self.over = Some("the job was removed".to_owned());
            (self.has_more, self.next_due_ms) = (false, None);
            self.queue.clear();
            return self.stop_all(Why::Lost);
        };
        self.known = job;
        match self.known.job.state {
            JobState::Ended | JobState::Removing => {
                self.over = Some(self.known.job.shortfall().unwrap_or_else(|| "all tasks are done".to_owned()));
                self.stop_all(Why::Lost);
            }
            JobState::Cancelling if !self.known.job.lets_finish => self.stop_all(Why::Cancelled),
            _ => self.over = None,
        }
        self.stop_lost_runs(&seen.tasks);
        self.taken.see(&seen, self.known.limit_in(&self.place));
        for held in self.held.values() {
            self.taken.add(held.run.holder.past.key.as_ref(), held.run.holder.slots);
        }
        for sending in self.steps.iter().chain(self.sent.values().flatten()) {
            if let CrewStep::Claim(idle, holder) = &sending.step {
                self.taken.add(idle.past.key.as_ref(), holder.slots);
            }
        }
        self.is_full = false;
        self.has_more = seen.has_more && seen.is_open;
        self.next_due_ms = seen.next_due_ms.filter(|_| seen.is_open);
        self.blocked_from = seen.blocked_from;
        self.lowest = seen.lowest;
        self.queue.clear();
        if seen.is_open && !self.is_closing {
            let is_new = |idle: &Idle| !self.fresh.contains(&idle.index) && !self.held.contains_key(&idle.index);
            self.queue.extend(seen.tasks.into_iter().filter(is_new));
        }
        let longer = (self.look_pause_ms * 2).min(*LOOK_PAUSE_MS.end());
        self.look_pause_ms = if self.queue.is_empty() { longer } else { *LOOK_PAUSE_MS.start() };
    }

    fn stop_all(&mut self, why: Why) {
        for held in self.held.values_mut().filter(|held| held.end.is_none() && !held.is_stopping) {
            held.is_stopping = true;
            self.effects.push(Effect::Stop(held.run.index, held.run.token, why));
        }
    }

    fn needs_session(&self) -> bool {
        !self.held.is_empty() || !self.claiming.is_empty() || self.free() > 0 && !self.queue.is_empty()
    }

    fn maybe_change_session(&mut self, now_ms: u64) {
        let is_needed = self.needs_session();
        if is_needed {
            self.idle_since_ms = now_ms;
        }
        match &self.session {
            Session::Closed if is_needed && !self.is_closing && now_ms >= self.resume_ms => {
                self.session = Session::Opening;
                self.effects.push(Effect::OpenSession);
            }
            Session::Open(id) if !is_needed && now_ms > self.idle_since_ms + SESSION_IDLE_MS => {
                self.effects.push(Effect::CloseSession(id.clone()));
                self.session = Session::Closed;
            }
            Session::Closed | Session::Opening | Session::Open(_) => {}
        }
    }

    /// Sends the pending steps, and as many claims as fit. Returns whether anything was sent.
    fn send(&mut self, now_ms: u64) -> bool {
        let (mut batch, mut going) = (Batch::default(), Vec::new());
        for _ in 0..self.steps.len().min(2 * PARTS_MAX) {
            if going.len() == PARTS_MAX {
                break;
            }
            let Some(sending) = self.steps.pop_front() else { break };
            let Some(part) = self.part(&sending, now_ms) else { continue };
            if sending.alone && !batch.is_empty() || batch.add(part).is_err() {
                self.steps.push_back(sending);
                continue;
            }
            let is_alone = sending.alone;
            going.push(sending);
            if is_alone {
                return self.write(batch, going);
            }
        }
        while going.len() < PARTS_MAX
            && let Some(step) = self.next_claim(now_ms)
        {
            let CrewStep::Claim(idle, holder) = &step else {
                self.push(step);
                continue;
            };
            let common = task::may_claim(&self.place, &holder.session);
            let is_full = batch.add_alike(&common, task::claim(&self.place, idle, holder)).is_err();
            if is_full {
                self.push(step);
                break;
            }
            going.push(Sending { step, alone: false, alike: true });
        }
        !batch.is_empty() && self.write(batch, going)
    }

    fn write(&mut self, batch: Batch, going: Vec<Sending>) -> bool {
        self.next_batch += 1;
        self.effects.push(Effect::Write(self.next_batch, batch.into_txn()));
        self.sent.insert(self.next_batch, going);
        true
    }

    fn is_turn_of_lowest(&self) -> bool {
        self.claims % LOWEST_EVERY == LOWEST_EVERY - 1
    }

    /// Takes the task whose turn it is out of the queue.
    fn next_task(&mut self) -> Option<Idle> {
        if self.is_turn_of_lowest() && !self.queue.is_empty() {
            self.lowest.retain(|idle| !self.fresh.contains(&idle.index));
            if let Some(idle) = self.lowest.pop() {
                self.queue.retain(|other| other.index != idle.index);
                return Some(idle);
            }
        }
        self.queue.pop_front()
    }

    /// The next task to try, with its slots.
    fn next_claim(&mut self, now_ms: u64) -> Option<CrewStep> {
        let Session::Open(session) = self.session.clone() else { return None };
        while self.free() > 0 {
            let idle = self.next_task()?;
            if self.held.contains_key(&idle.index) || self.claiming.contains(&idle.index) {
                continue;
            }
            match self.taken.take(&self.known, &idle, &mut self.prng) {
                Free::Slots(slots) => {
                    self.claims += 1;
                    self.claiming.insert(idle.index);
                    self.fresh.insert(idle.index);
                    let holder = Holder { session, since_ms: now_ms, slots, past: idle.past.clone() };
                    return Some(CrewStep::Claim(idle, holder));
                }
                Free::JobIsFull => {
                    if self.is_turn_of_lowest() {
                        self.lowest.push(idle.clone());
                    }
                    self.queue.push_front(idle);
                    self.is_full = true;
                    return None;
                }
                Free::KeyIsFull if matches!(idle.state, State::Blocked { .. }) => {}
                Free::KeyIsFull => return Some(CrewStep::SetAside(idle)),
            }
        }
        None
    }

    /// The transaction for a step, or `None` if the step is obsolete.
    fn part(&mut self, sending: &Sending, now_ms: u64) -> Option<Txn> {
        match &sending.step {
            CrewStep::Claim(idle, holder) => Some(task::claim_again(&self.place, idle, holder)),
            CrewStep::SetAside(idle) => Some(task::set_aside(&self.place, idle, idle.past.key.as_ref()?)),
            CrewStep::Adopt(index, session) => {
                let held = self.held.get(index).filter(|held| held.end.is_none())?;
                Some(task::adopt(&self.place, &held.run, session))
            }
            CrewStep::Report(index) => {
                let held = self.held.get(index)?;
                let (run, past) = (&held.run, &held.run.holder.past);
                Some(match held.end.as_ref()? {
                    End::Done(result, changes) => task::commit(&self.place, run, result, changes),
                    End::Released => task::put_back(&self.place, run, &State::Ready { priority: past.priority }, past),
                    End::Failed(error, is_final) => {
                        let past = Past { errors: past.errors + 1, error: shortened(error), ..past.clone() };
                        let to =
                            if *is_final { State::Failed } else { after(&self.known, &past, now_ms, &mut self.prng) };
                        task::put_back(&self.place, run, &to, &past)
                    }
                    End::Lost => {
                        let past = Past { losses: past.losses + 1, error: task::LOST.to_owned(), ..past.clone() };
                        let to = after(&self.known, &past, now_ms, &mut self.prng);
                        task::abandon(&self.place, run, &to, &past)
                    }
                })
            }
        }
    }
}

fn after(known: &Known, past: &Past, now_ms: u64, prng: &mut Prng) -> State {
    let rules = &known.job.rules;
    task::after_failure(past, rules.tries, rules.pause_ms, now_ms, prng.next_u64())
}

/// Truncates an error text at a character boundary.
fn shortened(error: &str) -> String {
    error[..error.floor_char_boundary(ERROR_BYTES_MAX)].to_owned()
}
