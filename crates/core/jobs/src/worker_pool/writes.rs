//! Batches a worker pool's pending steps and new claims into write requests.
//!
//! Invariant: pending steps come before new claims, and a new claim is made only for an idle worker.

use std::collections::BTreeMap;

use base::Revision;
use mvcc::Txn;

use super::{Effect, PendingStep, SCAN_PAUSE_MS, Session, Step, WorkerPool};
use crate::attempts::{self, End};
use crate::batch::{Batch, PARTS_MAX};
use crate::candidates::Allocation;
use crate::keys::State;
use crate::queue::shared_claim::{self, COMMITTED_MAX, SharedClaim};
use crate::record::Holder;
use crate::task::{self, IdleTask, Outcome};
use crate::txn;

/// One in this many claims goes to the lowest priority that has tasks.
const LOWEST_EVERY: usize = 16;

/// The most tasks that are being set aside. Claims wait behind them.
const SETTING_ASIDE_MAX: usize = 2 * PARTS_MAX;

/// A request that is being built.
#[derive(Default)]
struct Request {
    batch: Batch,
    included: Vec<PendingStep>,
    /// The IDs of the tasks that it commits in the compact form, by the tokens of their runs.
    committed: BTreeMap<Revision, Vec<String>>,
}

impl WorkerPool {
    /// Sends the pending steps, and as many claims as fit. Returns whether anything was sent.
    pub(super) fn send(&mut self, now_ms: u64) -> bool {
        let unix_ms = self.unix_ms(now_ms);
        let mut request = Request::default();
        for _ in 0..self.steps.len().min(2 * PARTS_MAX) {
            if request.included.len() == PARTS_MAX {
                break;
            }
            let Some(mut pending) = self.steps.pop_front() else { break };
            if pending.alone && !request.batch.is_empty() {
                self.steps.push_back(pending);
                continue;
            }
            let is_added = match self.add_compact_commit(&mut request, &pending.step) {
                Some(is_added) => is_added,
                None => {
                    let Some(part) = self.part(&mut pending, unix_ms) else { continue };
                    request.batch.add(part).is_ok()
                }
            };
            if !is_added {
                self.steps.push_back(pending);
                continue;
            }
            let is_alone = pending.alone;
            request.included.push(pending);
            if is_alone {
                return self.write(request);
            }
        }
        self.add_claims(&mut request, unix_ms);
        !request.batch.is_empty() && self.write(request)
    }

    /// Returns whether the step fits into the request, or `None` if it is not such a commit.
    fn add_compact_commit(&mut self, request: &mut Request, step: &Step) -> Option<bool> {
        let Step::Report(index) = step else { return None };
        let held = self.held.get_mut(index).filter(|held| held.may_commit_compactly)?;
        let Some(End::Done(result, changes)) = &held.end else { return None };
        if self.is_dismissed {
            return None;
        }
        let part = shared_claim::commit(&self.lane, &held.run, result, changes)?;
        let listed = request.committed.entry(held.run.token).or_default();
        if listed.len().is_multiple_of(COMMITTED_MAX) {
            request.batch.reserve();
        }
        if request.batch.add(part).is_err() {
            return Some(false);
        }
        listed.extend(held.run.holder.past.id().map(str::to_owned));
        held.may_commit_compactly = false;
        Some(true)
    }

    fn add_claims(&mut self, request: &mut Request, unix_ms: u64) {
        let Session::Open(session) = self.session.clone() else { return };
        let common = task::may_claim(&self.lane, &session, &self.record.job.open_value());
        while request.included.len() < PARTS_MAX
            && let Some(step) = self.next_claim(&session, unix_ms)
        {
            let part = match &step {
                Step::Claim(idle, holder, _) => task::claim(&self.lane, idle, holder),
                Step::SharedClaim(claim) => claim.step(&self.lane),
                _ => {
                    self.push(step);
                    continue;
                }
            };
            if request.batch.add_shared(&common, part).is_err() {
                return self.push(step);
            }
            request.included.push(PendingStep { shared: true, ..PendingStep::new(step) });
        }
    }

    fn write(&mut self, Request { batch, included, committed }: Request) -> bool {
        let mut txn = batch.into_txn();
        for (token, ids) in committed {
            for ids in ids.chunks(COMMITTED_MAX) {
                txn.success.push(shared_claim::list_committed(&self.lane, token, self.prng.next_u64(), ids));
            }
        }
        self.next_batch += 1;
        self.effects.push(Effect::Write(self.next_batch, txn));
        self.sent.insert(self.next_batch, included);
        true
    }

    fn is_turn_of_lowest(&self) -> bool {
        self.claims % LOWEST_EVERY == LOWEST_EVERY - 1
    }

    /// Takes the task whose turn it is out of the queue.
    fn next_task(&mut self) -> Option<IdleTask> {
        if self.startable_suspects() > 0 {
            let index = self.free_suspects().next()?;
            return self.suspects.take(index);
        }
        if self.is_turn_of_lowest() && !self.queue.is_empty() {
            self.lowest.retain(|idle| !self.fresh.contains(&idle.index));
            if let Some(idle) = self.lowest.pop() {
                self.queue.retain(|other| other.index != idle.index);
                return Some(idle);
            }
        }
        match &self.window {
            Some(window) => self.queue.remove(window.choose(self.queue.len(), &mut self.prng)),
            None => self.queue.pop_front(),
        }
    }

    /// The next task to try, with its slots.
    fn next_claim(&mut self, session: &str, unix_ms: u64) -> Option<Step> {
        while self.free() > 0 && self.setting_aside.len() < SETTING_ASIDE_MAX {
            let idle = self.next_task()?;
            if self.is_busy_with(idle.index) {
                continue;
            }
            if idle.must_join_line() {
                return Some(self.set_aside(idle));
            }
            if idle.past.was_lost && self.suspect_slots == 0 {
                self.suspects.insert(idle);
                continue;
            }
            let holder = Holder { session: session.to_owned(), since_ms: unix_ms, ..Holder::default() };
            if idle.is_as_added && self.shared_claims.is_some() && self.record.job.rules.limit.is_none() {
                return Some(Step::SharedClaim(self.share_claim(idle, holder)));
            }
            match self.taken.take(&self.record, &idle, &mut self.prng) {
                Allocation::Slots(slots) => {
                    self.begin_claim(&idle);
                    let mut past = idle.past.clone();
                    if self.records_runs() {
                        past.started_ms = unix_ms;
                        past.worker.clear();
                    }
                    return Some(Step::Claim(idle, Holder { slots, past, ..holder }, self.record.job.open_value()));
                }
                Allocation::JobIsFull => {
                    if idle.is_suspect() {
                        self.suspects.insert(idle);
                    } else {
                        if self.is_turn_of_lowest() {
                            self.lowest.push(idle.clone());
                        }
                        self.queue.push_front(idle);
                    }
                    self.is_full = true;
                    // Most changes free no slot, and each would cause a scan.
                    self.scan_pause_ms = self.scan_pause_ms.max(*SCAN_PAUSE_MS.start());
                    return None;
                }
                Allocation::KeyIsFull if matches!(idle.state, State::Blocked { .. }) => {}
                Allocation::KeyIsFull => return Some(self.set_aside(idle)),
            }
        }
        None
    }

    fn set_aside(&mut self, idle: IdleTask) -> Step {
        self.setting_aside.insert(idle.index);
        self.fresh.insert(idle.index);
        Step::SetAside(idle)
    }

    /// Claims a task together with as many of the following ones as may share the claim.
    fn share_claim(&mut self, first: IdleTask, holder: Holder) -> SharedClaim {
        self.begin_claim(&first);
        let mut claim = SharedClaim { key: self.lane.shared_claim(self.prng.next_u64()), tasks: vec![first], holder };
        while self.free() > 0
            && let Some(window) = &self.window
            && claim.tasks.len() < window.shared_max()
        {
            let at = window.choose(self.queue.len(), &mut self.prng);
            let fits =
                |idle: &IdleTask| idle.is_as_added && !self.is_busy_with(idle.index) && claim.has_space_for(idle);
            if !self.queue.get(at).is_some_and(fits) {
                break;
            }
            let Some(idle) = self.queue.remove(at) else { break };
            self.begin_claim(&idle);
            claim.tasks.push(idle);
        }
        claim
    }

    fn begin_claim(&mut self, idle: &IdleTask) {
        self.claims += 1;
        self.claiming.insert(idle.index);
        self.fresh.insert(idle.index);
        if idle.past.was_lost {
            self.suspect_slots -= 1;
            self.suspects.claimed.insert(idle.index);
        }
    }

    /// The transaction for a step, or `None` if the step is obsolete.
    fn part(&mut self, pending: &mut PendingStep, unix_ms: u64) -> Option<Txn> {
        let is_brief = pending.is_brief;
        match &mut pending.step {
            // A claim may have waited for space for longer than its run may take.
            Step::Claim(idle, holder, open_value) => {
                holder.since_ms = unix_ms;
                if is_brief {
                    holder.past.abridge();
                }
                Some(task::claim_again(&self.lane, idle, holder, open_value))
            }
            Step::SharedClaim(claim) => {
                claim.holder.since_ms = unix_ms;
                Some(claim.step_again(&self.lane))
            }
            Step::Close(key) => Some(txn::always(vec![txn::delete(key.clone())])),
            Step::SetAside(idle) => {
                if is_brief {
                    idle.past.abridge();
                }
                Some(task::set_aside(&self.lane, idle, idle.past.key.as_ref()?))
            }
            Step::Adopt(index, token, session) => {
                let has_session = self.has_session(session);
                let held = self.held.get_mut(index).filter(|held| held.run.token == *token)?;
                if held.end.is_some() && !held.has_stalled {
                    return None;
                }
                if is_brief {
                    held.run.holder.past.abridge();
                }
                has_session.then(|| task::adopt(&self.lane, &held.run, session))
            }
            Step::Report(index) => self.report(*index, is_brief, unix_ms),
        }
    }

    fn report(&mut self, index: u32, is_brief: bool, unix_ms: u64) -> Option<Txn> {
        let held = self.held.get_mut(&index)?;
        let end = held.end.as_mut()?;
        // This cannot happen earlier, because the response to a report in flight is parsed according to its end.
        if self.is_dismissed && matches!(end, End::Done(..) | End::Failed(..)) {
            if matches!(end, End::Done(..)) {
                held.refusal = Some(Outcome::Refused);
            }
            *end = End::Interrupted;
        }
        if is_brief {
            held.run.holder.past.abridge();
        }
        if let End::Done(result, changes) = end {
            return Some(task::commit(&self.lane, &held.run, result, changes));
        }
        let (to, mut past) =
            attempts::after(&self.record.job, self.layout, &held.run.holder.past, end, unix_ms, self.prng.next_u64());
        if is_brief {
            past.abridge();
        }
        let mut report = task::abandon(&self.lane, &held.run, &to, &past);
        if held.refusal.is_some() {
            report.failure.extend(task::read_outcome(&self.lane, &held.run));
        }
        Some(report)
    }
}
