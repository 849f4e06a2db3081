//! A worker pool: the workers of one job that share a session. A pure state machine decides what to read, write and
//! start next.
//!
//! Invariant: a task starts only after its claim is acknowledged, and a report is retried until the store returns its
//! outcome. A lost response is harmless: every request can be resent, and then returns what the first attempt did. If a
//! pool disappears, others reclaim its tasks when its session expires.
//!
//! A worker can take its runs to another pool without this one noticing. So a pool adopts or puts back a run only while
//! it is the stored holder, or if the run is unchanged since a worker named it. Only a result needs just the token.
//!
//! ```text
//! add_workers, finished, wake, on_scan, on_response, session_* ──► WorkerPool ── poll(now) ──► Effect
//! ```

mod effect;
mod responses;
mod scan;
mod shared_claims;
mod suspects;
mod writes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Prng, Revision};
use bytes::Bytes;

pub use self::effect::{Effect, StopReason, StoreResponse};
use self::scan::Scan;
use self::shared_claims::SharedClaims;
use self::suspects::Suspects;
use crate::attempts::End;
use crate::candidates::{SlotUsage, WINDOW};
use crate::keys::LaneKeys;
use crate::layout::Layout;
use crate::queue::addition;
use crate::queue::shared_claim::SharedClaim;
use crate::queue::window::{self, Window};
use crate::record::{Holder, JobRecord, JobState};
use crate::task::{Claim, IdleTask, Outcome, Run};

/// The advice for a worker whose request was denied.
pub const PERMISSIONS: &str = "a worker needs read and write permission on sinew-jobs/";

/// Maximum requests in flight. Steps that arrive meanwhile are batched into the next request.
const BATCHES_MAX: usize = 2;
/// The pause between queue scans. It grows with each consecutive empty scan.
const SCAN_PAUSE_MS: std::ops::RangeInclusive<u64> = 10..=160;
/// How often a pool that holds tasks checks whether they are still wanted.
const CHECK_MS: u64 = 1000;
/// An unused session is closed after this time.
const SESSION_IDLE_MS: u64 = 10_000;
/// The backoff after a request without a response.
const RETRY_MS: std::ops::RangeInclusive<u64> = 50..=2000;
/// How often a step is repeated for which the store has no space.
const FULL_RETRY_MS: u64 = 1000;

#[derive(Debug, Clone)]
enum Step {
    /// With the [`Job::open_value`](crate::Job::open_value) for which its slots were chosen.
    Claim(IdleTask, Holder, Bytes),
    SharedClaim(SharedClaim),
    /// Deletes the key of a shared claim.
    Close(Bytes),
    SetAside(IdleTask),
    Report(u32),
    Adopt(u32, Revision, String),
}

#[derive(Debug, Clone)]
struct PendingStep {
    step: Step,
    /// Sent alone, because it may be the reason why its batch was rejected.
    alone: bool,
    /// The store was full, so the step abridges any error text.
    is_brief: bool,
    /// A claim under the batch's shared guard; see [`Batch::add_shared`](crate::batch::Batch::add_shared).
    shared: bool,
}

impl PendingStep {
    const fn new(step: Step) -> Self {
        Self { step, alone: false, is_brief: false, shared: false }
    }
}

#[derive(Debug)]
struct Held {
    run: Run,
    /// The sessions of this pool that may be stored with it, since an adoption can have an unknown outcome.
    sessions: BTreeSet<String>,
    end: Option<End>,
    is_stopping: bool,
    /// Why its result was not written. That is reported once the run has ended, because an earlier attempt may still
    /// commit it.
    refusal: Option<Outcome>,
    /// It has its payload from a shared claim, and no report has been sent.
    may_commit_compactly: bool,
    /// Its report has waited for space. Adoptions keep it from being reclaimed meanwhile.
    has_stalled: bool,
    /// When a scan first saw it in this pool. The time in the run itself may come from another host's clock.
    noticed_ms: Option<u64>,
}

impl Held {
    fn new(run: Run) -> Self {
        Self {
            run,
            sessions: BTreeSet::new(),
            end: None,
            is_stopping: false,
            refusal: None,
            may_commit_compactly: false,
            has_stalled: false,
            noticed_ms: None,
        }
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
pub struct WorkerPool {
    record: JobRecord,
    lane: LaneKeys,
    pub(crate) layout: Layout,
    prng: Prng,
    /// How long an idle pool waits for a wake-up before it scans anyway.
    poll_interval_ms: u64,
    /// Workers without a task.
    idle_workers: usize,
    /// Scans even without workers, because a [`crate::PoolSet`] assigns them on demand.
    always_scans: bool,
    session: Session,
    idle_since_ms: u64,
    queue: VecDeque<IdleTask>,
    /// Tasks of the lowest priority; they may be in the queue as well.
    lowest: Vec<IdleTask>,
    suspects: Suspects,
    /// How many of them may be claimed now.
    pub(crate) suspect_slots: usize,
    /// Present if runs may share claims.
    shared_claims: Option<SharedClaims>,
    /// Claims so far. Turns are counted here because each scan replaces the queue.
    claims: usize,
    has_more: bool,
    /// A task could not be tried because all slots are taken.
    is_full: bool,
    taken: SlotUsage,
    claiming: BTreeSet<u32>,
    /// The tasks whose [`Step::SetAside`] has no response yet.
    setting_aside: BTreeSet<u32>,
    /// Tasks claimed since the current scan started, which may still list them.
    fresh: BTreeSet<u32>,
    held: BTreeMap<u32, Held>,
    steps: VecDeque<PendingStep>,
    sent: BTreeMap<u64, Vec<PendingStep>>,
    /// The steps that wait for space in the store, and when they are repeated.
    stalled: Vec<PendingStep>,
    stalled_until_ms: u64,
    next_batch: u64,
    scan: Option<Scan>,
    /// Present if the job is a queue.
    window: Option<Window>,
    scanned_ms: Option<u64>,
    scan_pause_ms: u64,
    next_due_ms: Option<u64>,
    /// See [`Self::set_wall_clock`].
    wall_ahead_ms: i64,
    blocked_from: Bytes,
    is_woken: bool,
    /// A claim in a queue has failed since the last scan began. Its task may still wait, without a further change.
    has_lost_claim: bool,
    resume_ms: u64,
    retry_ms: u64,
    is_closing: bool,
    /// See [`Self::dismiss`].
    is_dismissed: bool,
    /// The reason why no work remains.
    over: Option<String>,
    effects: Vec<Effect>,
}

impl WorkerPool {
    /// A pool for the tasks of a job in one of its lanes, without workers yet.
    #[must_use]
    pub fn new(record: JobRecord, lane: LaneKeys, seed: u64, poll_interval_ms: u64) -> Self {
        Self {
            window: record.job.is_queue().then(|| Window::new(lane.clone(), CHECK_MS, poll_interval_ms)),
            lane,
            layout: Layout::Version7,
            record,
            prng: Prng::new(seed),
            poll_interval_ms,
            idle_workers: 0,
            always_scans: false,
            session: Session::Closed,
            idle_since_ms: 0,
            queue: VecDeque::new(),
            lowest: Vec::new(),
            suspects: Suspects::default(),
            suspect_slots: usize::MAX,
            shared_claims: None,
            claims: 0,
            has_more: false,
            is_full: false,
            taken: SlotUsage::default(),
            claiming: BTreeSet::new(),
            setting_aside: BTreeSet::new(),
            fresh: BTreeSet::new(),
            held: BTreeMap::new(),
            steps: VecDeque::new(),
            sent: BTreeMap::new(),
            stalled: Vec::new(),
            stalled_until_ms: 0,
            next_batch: 0,
            scan: None,
            scanned_ms: None,
            scan_pause_ms: *SCAN_PAUSE_MS.start(),
            next_due_ms: None,
            wall_ahead_ms: 0,
            blocked_from: Bytes::new(),
            is_woken: false,
            has_lost_claim: false,
            resume_ms: 0,
            retry_ms: *RETRY_MS.start(),
            is_closing: false,
            is_dismissed: false,
            over: None,
            effects: Vec::new(),
        }
    }

    /// The keys of its lane.
    #[must_use]
    pub fn lane(&self) -> &LaneKeys {
        &self.lane
    }

    /// The job as last read.
    #[must_use]
    pub fn job(&self) -> &JobRecord {
        &self.record
    }

    /// Workers without a task.
    #[must_use]
    pub fn idle_workers(&self) -> usize {
        self.idle_workers
    }

    /// Adds idle workers.
    pub fn add_workers(&mut self, more: usize) {
        self.idle_workers += more;
    }

    /// Removes idle workers.
    pub fn remove_workers(&mut self, fewer: usize) {
        self.idle_workers = self.idle_workers.saturating_sub(fewer);
    }

    /// Lets the first runs of compact tasks share claims. Such a run has no key that a fence could name.
    pub fn share_claims(&mut self) {
        self.shared_claims.get_or_insert_default();
    }

    /// The runs that the next poll starts.
    pub(crate) fn starts(&self) -> impl Iterator<Item = &Run> {
        self.effects.iter().filter_map(|effect| if let Effect::Start(run) = effect { Some(&**run) } else { None })
    }

    /// The tasks that are about to start, and whose last run was lost.
    pub(crate) fn claimed_suspects(&self) -> usize {
        self.suspects.claimed.len() + self.starts().filter(|run| run.holder.past.was_lost).count()
    }

    /// Makes the pool scan for tasks even when it has no workers.
    pub fn scan_without_workers(&mut self) {
        self.always_scans = true;
    }

    /// Removes the workers for which it has no tasks, and returns their number.
    pub fn withdraw(&mut self) -> usize {
        let surplus = self.free().saturating_sub(self.waiting());
        self.idle_workers -= surplus;
        surplus
    }

    /// The number of tasks that could be claimed, as of the last scan.
    #[must_use]
    pub fn waiting(&self) -> usize {
        if self.is_full || self.is_closing { 0 } else { self.queue.len() + self.startable_suspects() }
    }

    fn startable_suspects(&self) -> usize {
        if self.record.job.state == JobState::Open { self.free_suspects().take(self.suspect_slots).count() } else { 0 }
    }

    /// The suspects whose numbers no run of this pool has.
    fn free_suspects(&self) -> impl Iterator<Item = u32> {
        self.suspects.numbers().filter(|index| !self.is_busy_with(*index))
    }

    fn is_busy_with(&self, index: u32) -> bool {
        self.held.contains_key(&index) || self.claiming.contains(&index) || self.setting_aside.contains(&index)
    }

    /// In a queue, when the task became due that one more worker would get.
    pub(crate) fn waiting_since_ms(&self) -> Option<u64> {
        self.queue.get(self.free())?.past.queued.as_ref().map(|queued| queued.position)
    }

    /// The number of tasks held or being claimed.
    #[must_use]
    pub fn busy(&self) -> usize {
        self.held.len() + self.claiming.len()
    }

    /// Whether this pool still holds the run.
    #[must_use]
    pub fn holds(&self, index: u32, token: Revision) -> bool {
        self.held.get(&index).is_some_and(|held| held.run.token == token)
    }

    /// Whether this write contains a result. If it is denied, the cause may be a task's own keys, so the response is
    /// [`StoreResponse::Refused`]. If the cause is the worker, the report of that failure is denied too.
    #[must_use]
    pub fn writes_result(&self, number: u64) -> bool {
        let is_done = |index: u32| self.held.get(&index).is_some_and(|held| matches!(held.end, Some(End::Done(..))));
        let mut steps = self.sent.get(&number).into_iter().flatten();
        steps.any(|pending| matches!(pending.step, Step::Report(index) if is_done(index)))
    }

    /// Takes over the stored run of a reconnecting worker. Returns false if the run is already lost or being stopped.
    pub fn adopt(&mut self, run: Run) -> bool {
        let index = run.index;
        match self.held.get_mut(&index) {
            Some(held) if held.run.token != run.token || held.is_stopping => return false,
            Some(Held { end: Some(End::Lost | End::Interrupted), .. }) => return false,
            // It was read before this pool gave it a key of its own.
            Some(Held { run: Run { claim: Claim::Own { .. }, .. }, .. })
                if matches!(run.claim, Claim::Shared { .. }) => {}
            // Another pool may have held it in the meantime.
            Some(held) => {
                held.run = run;
                held.may_commit_compactly = false;
            }
            None => {
                self.taken.add(run.holder.past.key.as_ref(), run.holder.slots);
                self.held.insert(index, Held::new(run));
            }
        }
        // Even if this pool is the holder, the write invalidates the delayed adoptions of other pools.
        self.push_adoption(index);
        true
    }

    pub(crate) fn set_worker(&mut self, index: u32, token: Revision, name: &str) {
        let records_runs = self.records_runs();
        if let Some(held) = self.held.get_mut(&index).filter(|held| held.run.token == token)
            && records_runs
        {
            name.clone_into(&mut held.run.holder.past.worker);
        }
    }

    /// Whether a task's history has the start and the worker of its last run.
    fn records_runs(&self) -> bool {
        self.window.is_some() && self.layout == Layout::Version7
    }

    /// A worker has ended its run. Nothing happens if the task is no longer held.
    pub fn finished(&mut self, index: u32, token: Revision, mut end: End) {
        let Some(held) = self.held.get_mut(&index).filter(|held| held.run.token == token) else { return };
        if let (End::Done(_, changes), Some(id)) = (&mut end, held.run.holder.past.id()) {
            addition::spare_own_task(&mut changes.ops, &self.lane, id);
        }
        match (&held.end, &end) {
            (None, _) => {
                held.end = Some(end);
                self.push(Step::Report(index));
            }
            (Some(End::Done(..)), _) => {}
            // The run is already ending without this result.
            (Some(_), End::Done(..)) => drop(held.refusal.get_or_insert(Outcome::Refused)),
            (Some(_), _) => {}
        }
    }

    /// Notifies the pool that its session is open.
    pub fn session_opened(&mut self, id: &str) {
        self.session = Session::Open(id.to_owned());
        for index in self.held.keys().copied().collect::<Vec<_>>() {
            self.push_adoption(index);
        }
    }

    /// Whether this is its session.
    #[must_use]
    pub fn has_session(&self, id: &str) -> bool {
        matches!(&self.session, Session::Open(open) if open == id)
    }

    /// Says how far the time of day is ahead of the monotonic time that all other methods take. Only the times that are
    /// stored with tasks use it.
    pub const fn set_wall_clock(&mut self, ahead_ms: i64) {
        self.wall_ahead_ms = ahead_ms;
    }

    const fn unix_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_add_signed(self.wall_ahead_ms)
    }

    /// The session expired or could not be created. Runs continue, and count unless they have been reclaimed.
    pub fn session_lost(&mut self, now_ms: u64) {
        self.session = Session::Closed;
        self.wait(now_ms);
    }

    /// Releases all tasks. Closing is complete when [`WorkerPool::is_done`] returns true.
    pub fn close(&mut self) {
        self.is_closing = true;
        self.idle_workers = 0;
        self.queue.clear();
        self.stop_all(StopReason::Closing);
    }

    /// Closes a pool whose workers have lost their fence or a permission. From now on, it writes only the keys of the
    /// job. Its runs end as [`End::Interrupted`].
    pub fn dismiss(&mut self) {
        self.is_dismissed = true;
        self.close();
    }

    /// Stores with each run that its worker is stopping, so that it uses up no attempt if this pool is killed too.
    pub fn mark_draining(&mut self) {
        if self.layout == Layout::Version6 {
            return;
        }
        for held in self.held.values_mut() {
            held.run.holder.is_draining = true;
        }
        for index in self.held.keys().copied().collect::<Vec<_>>() {
            self.push_adoption(index);
        }
    }

    /// Forgets the runs that a worker has named, but that this pool has not adopted.
    pub fn forget_unadopted(&mut self) {
        self.held.retain(|_, held| held.sessions.contains(&held.run.holder.session));
    }

    /// Whether no task is held and no write is pending.
    #[must_use]
    pub fn is_done(&self) -> bool {
        let has_writes = !self.steps.is_empty() || !self.sent.is_empty() || !self.stalled.is_empty();
        self.held.is_empty() && !has_writes && self.shared_claims.as_ref().is_none_or(|it| it.close_ms().is_none())
    }

    /// Whether it wants tasks and the last scan found none.
    #[must_use]
    pub fn is_starved(&self) -> bool {
        self.scanned_ms.is_some() && self.wants_tasks() && !self.has_more && !self.is_closing
    }

    /// Returns the actions that are due.
    pub fn poll(&mut self, now_ms: u64) -> Vec<Effect> {
        self.maybe_scan(now_ms);
        self.maybe_change_session(now_ms);
        if now_ms >= self.stalled_until_ms {
            self.steps.extend(self.stalled.drain(..));
        }
        if let Some(claims) = &mut self.shared_claims {
            let is_writing = !self.steps.is_empty() || self.is_closing;
            self.steps.extend(claims.take_ended(is_writing, now_ms).into_iter().map(Step::Close).map(PendingStep::new));
        }
        while self.sent.len() < BATCHES_MAX && now_ms >= self.resume_ms && self.send(now_ms) {}
        if self.held.is_empty()
            && self.claiming.is_empty()
            && let Some(reason) = self.over.take()
        {
            self.effects.push(Effect::Ended(reason));
        }
        std::mem::take(&mut self.effects)
    }

    /// When to call [`WorkerPool::poll`] again if nothing happens before.
    #[must_use]
    pub fn wake_ms(&self) -> u64 {
        let last_scan_ms = self.scanned_ms.unwrap_or(0);
        let mut next = u64::MAX;
        if self.scan.is_none() {
            if self.needs_checks() {
                next = last_scan_ms + CHECK_MS;
            }
            if self.wants_tasks() {
                let is_urgent = self.is_woken || self.has_more && !self.is_full;
                let due = self
                    .next_due_ms
                    .map_or(u64::MAX, |due| due.saturating_sub_signed(self.wall_ahead_ms))
                    .max(last_scan_ms + self.scan_pause_ms);
                next =
                    next.min(due).min(last_scan_ms + if is_urgent { self.scan_pause_ms } else { self.idle_pause_ms() });
            }
            next = next.max(self.resume_ms);
        }
        let waits = !self.steps.is_empty() && self.sent.len() < BATCHES_MAX;
        if waits || self.session == Session::Closed && self.needs_session() {
            next = next.min(self.resume_ms);
        }
        if !self.stalled.is_empty() {
            next = next.min(self.stalled_until_ms);
        }
        if let Some(close_ms) = self.shared_claims.as_ref().and_then(SharedClaims::close_ms) {
            next = next.min(close_ms);
        }
        if matches!(self.session, Session::Open(_)) && !self.needs_session() {
            next = next.min(self.idle_since_ms + SESSION_IDLE_MS + 1);
        }
        next
    }

    /// How long the pool waits for a wake-up before it scans anyway.
    fn idle_pause_ms(&self) -> u64 {
        if self.has_lost_claim { *SCAN_PAUSE_MS.end() } else { self.poll_interval_ms }
    }

    fn push(&mut self, step: Step) {
        self.steps.push_back(PendingStep::new(step));
    }

    /// Moves a run to the current session. Without one, the next session adopts it.
    fn push_adoption(&mut self, index: u32) {
        let Session::Open(id) = &self.session else { return };
        let Some(held) = self.held.get_mut(&index) else { return };
        held.sessions.insert(id.clone());
        let step = Step::Adopt(index, held.run.token, id.clone());
        self.push(step);
    }

    fn wait(&mut self, now_ms: u64) {
        self.resume_ms = now_ms + self.retry_ms;
        self.retry_ms = (self.retry_ms * 2).min(*RETRY_MS.end());
    }

    /// Idle workers for which no claim is pending.
    pub(crate) fn free(&self) -> usize {
        if self.is_closing { 0 } else { self.idle_workers.saturating_sub(self.claiming.len()) }
    }

    fn wants_tasks(&self) -> bool {
        let scanned = if self.window.is_some() { window::TASKS_MAX } else { WINDOW };
        let enough = if self.has_more { scanned / 4 } else { 1 };
        (self.free() > 0 || self.always_scans) && (self.is_full || self.queue.len() < enough)
    }

    /// Whether it must scan periodically even without idle workers: the job may have ended, or another pool may have
    /// claimed the queued tasks.
    fn needs_checks(&self) -> bool {
        !self.held.is_empty() || self.is_woken && !self.is_closing || self.always_scans && !self.queue.is_empty()
    }

    fn stop_all(&mut self, reason: StopReason) {
        for held in self.held.values_mut().filter(|held| held.end.is_none() && !held.is_stopping) {
            held.is_stopping = true;
            self.effects.push(Effect::Stop(held.run.index, held.run.token, reason));
        }
    }

    fn needs_session(&self) -> bool {
        // Opening one takes two writes, for which a new task of a queue should not wait.
        if self.window.is_some() && !self.is_closing && (self.idle_workers > 0 || self.always_scans) {
            return true;
        }
        !self.held.is_empty()
            || !self.claiming.is_empty()
            || self.free() > 0 && self.queue.len() + self.startable_suspects() > 0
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
}
