//! Batches a worker pool's pending steps and new claims into write requests.
//!
//! Invariant: pending steps come before new claims, and a new claim is made only for an idle worker.

use base::Prng;
use mvcc::Txn;

use super::{Effect, End, PendingStep, Session, Step, WorkerPool};
use crate::batch::{Batch, PARTS_MAX};
use crate::candidates::Allocation;
use crate::keys::State;
use crate::record::{Holder, JobRecord, TaskHistory};
use crate::task::{self, IdleTask};
use crate::txn;

/// One in this many claims goes to the lowest priority that has tasks.
const LOWEST_EVERY: usize = 16;
/// The error of a dismissed run that must not be repeated.
const DISMISSED: &str = "its worker lost its lock or lacks a permission; it may have run";

impl WorkerPool {
    /// Sends the pending steps, and as many claims as fit. Returns whether anything was sent.
    pub(super) fn send(&mut self, now_ms: u64) -> bool {
        let (mut batch, mut included) = (Batch::default(), Vec::new());
        for _ in 0..self.steps.len().min(2 * PARTS_MAX) {
            if included.len() == PARTS_MAX {
                break;
            }
            let Some(pending) = self.steps.pop_front() else { break };
            let Some(part) = self.part(&pending, self.unix_ms(now_ms)) else { continue };
            if pending.alone && !batch.is_empty() || batch.add(part).is_err() {
                self.steps.push_back(pending);
                continue;
            }
            let is_alone = pending.alone;
            included.push(pending);
            if is_alone {
                return self.write(batch, included);
            }
        }
        while included.len() < PARTS_MAX
            && let Some(step) = self.next_claim(self.unix_ms(now_ms))
        {
            let Step::Claim(idle, holder) = &step else {
                self.push(step);
                continue;
            };
            let common = task::may_claim(&self.lane, &holder.session);
            let is_full = batch.add_shared(&common, task::claim(&self.lane, idle, holder)).is_err();
            if is_full {
                self.push(step);
                break;
            }
            included.push(PendingStep { step, alone: false, shared: true });
        }
        !batch.is_empty() && self.write(batch, included)
    }

    fn write(&mut self, batch: Batch, included: Vec<PendingStep>) -> bool {
        self.next_batch += 1;
        self.effects.push(Effect::Write(self.next_batch, batch.into_txn()));
        self.sent.insert(self.next_batch, included);
        true
    }

    fn is_turn_of_lowest(&self) -> bool {
        self.claims % LOWEST_EVERY == LOWEST_EVERY - 1
    }

    /// Takes the task whose turn it is out of the queue.
    fn next_task(&mut self) -> Option<IdleTask> {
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
    fn next_claim(&mut self, unix_ms: u64) -> Option<Step> {
        let Session::Open(session) = self.session.clone() else { return None };
        while self.free() > 0 {
            let idle = self.next_task()?;
            if self.held.contains_key(&idle.index) || self.claiming.contains(&idle.index) {
                continue;
            }
            match self.taken.take(&self.record, &idle, &mut self.prng) {
                Allocation::Slots(slots) => {
                    self.claims += 1;
                    self.claiming.insert(idle.index);
                    self.fresh.insert(idle.index);
                    let holder = Holder { session, since_ms: unix_ms, slots, past: idle.past.clone() };
                    return Some(Step::Claim(idle, holder));
                }
                Allocation::JobIsFull => {
                    if self.is_turn_of_lowest() {
                        self.lowest.push(idle.clone());
                    }
                    self.queue.push_front(idle);
                    self.is_full = true;
                    return None;
                }
                Allocation::KeyIsFull if matches!(idle.state, State::Blocked { .. }) => {}
                Allocation::KeyIsFull => return Some(Step::SetAside(idle)),
            }
        }
        None
    }

    /// The transaction for a step, or `None` if the step is obsolete.
    fn part(&mut self, pending: &PendingStep, unix_ms: u64) -> Option<Txn> {
        match &pending.step {
            Step::Claim(idle, holder) => Some(task::claim_again(&self.lane, idle, holder)),
            Step::SetAside(idle) => Some(task::set_aside(&self.lane, idle, idle.past.key.as_ref()?)),
            Step::Adopt(index, token, session) => {
                let held = self.held.get(index).filter(|held| held.run.token == *token && held.end.is_none())?;
                self.has_session(session).then(|| task::adopt(&self.lane, &held.run, session))
            }
            Step::Report(index) => self.report(*index, unix_ms),
        }
    }

    fn report(&mut self, index: u32, unix_ms: u64) -> Option<Txn> {
        let held = self.held.get_mut(&index)?;
        let end = held.end.as_mut()?;
        // This cannot happen earlier, because the response to a report in flight is parsed according to its end.
        if self.is_dismissed && matches!(end, End::Done(..) | End::Failed(..)) {
            held.is_refused |= matches!(end, End::Done(..));
            *end =
                if self.record.job.rules.tries > 1 { End::Released } else { End::Failed(DISMISSED.to_owned(), true) };
        }
        let mut past = held.run.holder.past.clone();
        let to = match &*end {
            End::Done(result, changes) => return Some(task::commit(&self.lane, &held.run, result, changes)),
            End::Released => State::Ready { priority: past.priority },
            End::Failed(error, is_final) => {
                past.errors = past.errors.saturating_add(1);
                past.error = task::shortened(error);
                if *is_final { State::Failed } else { after(&self.record, &past, unix_ms, &mut self.prng) }
            }
            End::Lost => {
                past.losses = past.losses.saturating_add(1);
                task::LOST.clone_into(&mut past.error);
                after(&self.record, &past, unix_ms, &mut self.prng)
            }
        };
        let mut report = task::abandon(&self.lane, &held.run, &to, &past);
        if held.is_refused {
            report.failure.insert(0, txn::get(held.run.committed_key(&self.lane)));
        }
        Some(report)
    }
}

fn after(record: &JobRecord, past: &TaskHistory, unix_ms: u64, prng: &mut Prng) -> State {
    let rules = &record.job.rules;
    task::after_failure(past, rules.tries, rules.pause_ms, unix_ms, prng.next_u64())
}
