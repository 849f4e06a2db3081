//! The workers of one job that share a session: what is read, written and started next, as a function of what happened.
//!
//! Invariant: a task is started only after the answer that it was claimed, and a report is repeated until the store
//! says what became of it. An answer that was lost changes nothing: each request can be sent again, and then tells what
//! the first one did. A crew that vanishes leaves tasks that others take back when its session ends.
//!
//! ```text
//! ready, finished, woken, looked, answered, session_* ──► Crew ── poll(now) ──► Effect
//! ```

mod answers;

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

/// Requests on their way at a time. What comes meanwhile goes into the next one together.
const BATCHES_MAX: usize = 2;
/// Between two looks at the queue; the longer, the more looks in a row have found nothing.
const LOOK_PAUSE_MS: std::ops::RangeInclusive<u64> = 10..=160;
/// A crew that holds tasks looks this often whether they are still wanted.
const CHECK_MS: u64 = 1000;
/// A session that nobody needs ends after this time.
const SESSION_IDLE_MS: u64 = 10_000;
/// Pauses after a request without an answer.
const RETRY_MS: std::ops::RangeInclusive<u64> = 50..=2000;
/// A worker that ends a late run itself has this long to say so.
const LATE_GRACE_MS: u64 = 2000;
/// One of so many tasks comes from the lowest priority that has any.
const LOWEST_EVERY: usize = 16;
/// Bytes of an error that are kept.
pub const ERROR_BYTES_MAX: usize = 4096;

/// What the host is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Read this, and call [`Crew::looked`].
    Look(Txn),
    /// Carry this out, and call [`Crew::answered`] with the number.
    Write(u64, Txn),
    /// Make a lease with the key of a session, and call [`Crew::session_opened`] or [`Crew::session_lost`].
    OpenSession,
    /// End that lease.
    CloseSession(String),
    /// Have a worker do this, and call [`Crew::finished`].
    Start(Box<Run>),
    /// Have the worker stop, and call [`Crew::finished`] with [`End::Released`]; for [`Why::Closing`] with
    /// [`End::interrupted`].
    Stop(u32, Revision, Why),
    /// What became of a report.
    Told(u32, Revision, Outcome),
    /// Something that people should know.
    Complain(String),
    /// There is nothing more to do, and why.
    Ended(String),
    /// The job has not ended, but this crew cannot work for it, and why.
    GiveUp(String),
}

/// Why a worker must stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Why {
    /// Somebody else has the task, or may have it.
    Lost,
    /// The run has taken longer than the job allows.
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
    /// With an error. `true` if another run would not help.
    Failed(String, bool),
    /// Not at all: somebody else is to do it.
    Released,
    /// Nobody knows: its worker is gone.
    Lost,
}

impl End {
    /// The target could not be read. Another worker may succeed, unless the target cannot be a key: earlier releases
    /// accepted such tasks.
    #[must_use]
    pub fn unread(task: &crate::Task) -> Self {
        crate::input::check_target(task).map_or_else(|reason| Self::Failed(reason, true), |()| Self::Released)
    }

    /// That of a run whose worker is shutting down. It counts as a try, since the task may have had its effect.
    #[must_use]
    pub fn interrupted() -> Self {
        Self::Failed("its worker was stopped; it may have run".to_owned(), false)
    }

    /// That of a run that took longer than this.
    #[must_use]
    pub fn late(timeout: Duration) -> Self {
        Self::Failed(format!("no result within {timeout:?}"), false)
    }
}

/// The answer to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// Carried out at this revision.
    Done(Revision, TxnResult),
    /// Nobody knows, or it is worth another try.
    Unknown,
    /// Refused for a reason that stays.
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
    /// It may be what others were refused for.
    alone: bool,
    /// It is a claim like others beside it, see [`Batch::add_alike`].
    alike: bool,
}

#[derive(Debug)]
struct Held {
    run: Run,
    end: Option<End>,
    is_stopping: bool,
    /// When a look first found it here. The time in the run itself may be that of another host's clock.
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
    /// How long an idle crew waits for a sign before it looks by itself.
    patience_ms: u64,
    /// Workers without a task.
    room: usize,
    /// It looks for tasks also without workers: somebody decides who gets them.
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
    /// Claimed since the look that is under way began, which may still show them.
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
    /// Why there is nothing more to do.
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

    /// Where the job's keys lie.
    #[must_use]
    pub fn place(&self) -> &Place {
        &self.place
    }

    /// The job as it was seen last.
    #[must_use]
    pub fn job(&self) -> &Known {
        &self.known
    }

    /// Workers without a task.
    #[must_use]
    pub fn room(&self) -> usize {
        self.room
    }

    /// So many more workers have nothing to do.
    pub fn ready(&mut self, more: usize) {
        self.room += more;
    }

    /// So many workers without a task are gone.
    pub fn left(&mut self, fewer: usize) {
        self.room = self.room.saturating_sub(fewer);
    }

    /// Has it look for tasks also when it has no workers.
    pub fn scout(&mut self) {
        self.is_scout = true;
    }

    /// Takes the workers away that it has no tasks for.
    pub fn withdraw(&mut self) -> usize {
        let surplus = self.free().saturating_sub(self.waiting());
        self.room -= surplus;
        surplus
    }

    /// Tasks that workers could have now, as far as is known.
    #[must_use]
    pub fn waiting(&self) -> usize {
        if self.is_full || self.is_closing { 0 } else { self.queue.len() }
    }

    /// Tasks that it has, or is about to have.
    #[must_use]
    pub fn busy(&self) -> usize {
        self.held.len() + self.claiming.len()
    }

    /// Something about the job has changed.
    pub fn woken(&mut self) {
        self.is_woken = true;
    }

    /// Whether this run is still this crew's.
    #[must_use]
    pub fn holds(&self, index: u32, token: Revision) -> bool {
        self.held.get(&index).is_some_and(|held| held.run.token == token)
    }

    /// Takes over a run that a worker brings along, as the store has it. Returns false if it is too late for that.
    pub fn bring(&mut self, run: Run) -> bool {
        let (index, session) = (run.index, run.holder.session.clone());
        match self.held.get_mut(&index) {
            Some(held) if held.run.token != run.token || held.is_stopping || held.end == Some(End::Lost) => {
                return false;
            }
            // It may have been with another crew in between.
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

    /// There is a session for the tasks of this crew.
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

    /// The session has ended, or could not be made. Runs go on: they count unless somebody has taken them back.
    pub fn session_lost(&mut self, now_ms: u64) {
        self.session = Session::Closed;
        self.wait(now_ms);
    }

    /// Gives everything back. Done when [`Crew::is_done`] says so.
    pub fn close(&mut self) {
        self.is_closing = true;
        self.room = 0;
        self.queue.clear();
        self.stop_all(Why::Closing);
    }

    /// Whether nothing is held, and nothing on its way.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.held.is_empty() && self.steps.is_empty() && self.sent.is_empty()
    }

    /// Whether there are workers and nothing for them, as far as is known.
    #[must_use]
    pub fn is_hungry(&self) -> bool {
        self.looked_ms.is_some() && self.wants_tasks() && !self.has_more && !self.is_closing
    }

    /// What to do now.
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

    /// Workers for whom no task is claimed yet.
    pub(crate) fn free(&self) -> usize {
        if self.is_closing { 0 } else { self.room.saturating_sub(self.claiming.len()) }
    }

    fn wants_tasks(&self) -> bool {
        let enough = if self.has_more { WINDOW / 4 } else { 1 };
        (self.free() > 0 || self.is_scout) && (self.is_full || self.queue.len() < enough)
    }

    /// Whether it looks now and then also without room: the job may have ended, and what waits for workers of others
    /// may be taken by somebody else meanwhile.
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

    /// The answer to a look.
    pub fn looked(&mut self, answer: Answer, now_ms: u64) {
        let Some(look) = self.look.take() else { return };
        self.stop_late_runs(now_ms);
        let seen = match answer {
            // A member that lags may not have heard of the job yet, or not that it goes on.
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

    /// Fails the runs of workers that say nothing: a task that is held here goes to no other worker of this crew.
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

    /// Stops the runs whose tasks are in the queue again: somebody has taken them back.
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

    /// Sends what waits, with as many claims as there is room for. Returns whether there was anything.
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

    /// The transaction of a step; none if there is nothing left to do.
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

/// The beginning of an error, cut between two characters.
fn shortened(error: &str) -> String {
    error[..error.floor_char_boundary(ERROR_BYTES_MAX)].to_owned()
}
