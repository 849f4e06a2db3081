//! Handles the responses to a worker pool's writes.
//!
//! Invariant: a step without a response is resent, and a rejection affects only the step that caused it.

use base::Revision;
use mvcc::TxnResult;

use super::{Effect, FULL_RETRY_MS, Held, PendingStep, RETRY_MS, Step, StopReason, StoreResponse, WorkerPool};
use crate::attempts::End;
use crate::batch;
use crate::keys::LaneKeys;
use crate::queue::shared_claim::SharedClaim;
use crate::record::{Damaged, Holder};
use crate::task::{self, Claim, IdleTask, Outcome, Run};

/// What a pool may do with a run after a step has failed its guard.
enum Ownership {
    /// Repeat the step: this pool may still change the run.
    Kept,
    /// Nothing: another pool has adopted the run.
    Moved,
    /// Nothing: the run has ended.
    Ended,
}

impl Held {
    /// Updates the run from the response to a failed adoption, or to a failed report without a result.
    fn refresh(&mut self, lane: &LaneKeys, result: &TxnResult, effects: &mut Vec<Effect>) -> Ownership {
        match task::stored_run(lane, &self.run, result) {
            Ok(Some(stored))
                if stored.changed == self.run.changed || self.sessions.contains(&stored.holder.session) =>
            {
                self.run = stored;
                Ownership::Kept
            }
            Ok(Some(_)) => Ownership::Moved,
            Ok(None) => Ownership::Ended,
            Err(damaged) => {
                effects.push(Effect::Warn(damaged.to_string()));
                Ownership::Ended
            }
        }
    }
}

impl WorkerPool {
    /// Handles the response to the write with this number.
    pub fn on_response(&mut self, number: u64, response: StoreResponse, now_ms: u64) {
        let Some(included) = self.sent.remove(&number) else { return };
        match response {
            StoreResponse::Done(revision, result) => {
                self.retry_ms = *RETRY_MS.start();
                let shared = included.iter().filter(|pending| pending.shared).count();
                let results = batch::split_results(result, included.len() - shared, shared);
                assert_eq!(results.len(), included.len(), "a batch must have one result per part");
                for (pending, result) in included.into_iter().zip(results) {
                    self.settle(pending, revision, &result, now_ms);
                }
            }
            StoreResponse::Unknown => {
                self.wait(now_ms);
                for pending in included {
                    // The payloads of many claims may be too large for one response, however often it is requested.
                    let is_repeated_claim = matches!(pending.step, Step::Claim(..)) && !pending.shared;
                    let alone = pending.alone || (is_repeated_claim && self.window.is_some());
                    self.steps.push_back(PendingStep { alone, shared: false, ..pending });
                }
            }
            StoreResponse::Full(reason) => {
                for pending in included {
                    self.on_full(pending, &reason, now_ms);
                }
            }
            StoreResponse::Refused(reason) => match <[PendingStep; 1]>::try_from(included) {
                Ok([pending]) => self.refused(pending.step, reason),
                // Resend each step alone, so that only the offending one fails.
                Err(included) => {
                    let alone =
                        included.into_iter().map(|pending| PendingStep { alone: true, shared: false, ..pending });
                    self.steps.extend(alone);
                }
            },
        }
    }

    /// Repeats a step in its smallest form. If that was refused already, it waits without holding up the others.
    fn on_full(&mut self, pending: PendingStep, reason: &str, now_ms: u64) {
        if !pending.is_brief {
            return self.steps.push_back(PendingStep { alone: true, is_brief: true, shared: false, ..pending });
        }
        let unix_ms = self.unix_ms(now_ms);
        if let Step::Report(index) = pending.step
            && let Some(held) = self.held.get_mut(&index)
        {
            self.effects.push(Effect::Stalled(index, held.run.token, reason.to_owned()));
            let is_first = !std::mem::replace(&mut held.has_stalled, true);
            // Otherwise the reaper would take the run for one that has timed out.
            if is_first || unix_ms.saturating_sub(held.run.holder.since_ms) >= self.record.job.rules.timeout_ms {
                held.run.holder.since_ms = unix_ms;
                self.push_adoption(index);
            }
        }
        if self.stalled.is_empty() {
            self.stalled_until_ms = now_ms + FULL_RETRY_MS;
        }
        self.stalled.push(pending);
    }

    fn refused(&mut self, step: Step, reason: String) {
        match step {
            Step::Claim(idle, holder, _) => {
                self.end_claim(idle.index);
                self.taken.release(idle.past.key.as_ref(), holder.slots);
                let label = task::label(idle.index, &idle.past);
                self.effects.push(Effect::Abort(format!("task {label} cannot be claimed: {reason}")));
            }
            Step::SharedClaim(claim) => {
                for idle in &claim.tasks {
                    self.end_claim(idle.index);
                }
                self.effects.push(Effect::Abort(format!("tasks cannot be claimed: {reason}")));
            }
            Step::Report(index) => {
                let Some(held) = self.held.get_mut(&index) else { return };
                let label = task::label(index, &held.run.holder.past);
                if matches!(held.end, Some(End::Done(..))) {
                    held.end = Some(End::Failed(format!("the result was refused: {reason}"), false));
                    held.refusal = Some(Outcome::Refused);
                    self.effects.push(Effect::Warn(format!("the result of task {label} was refused: {reason}")));
                    self.push(Step::Report(index));
                } else {
                    if let Some(claims) = &mut self.shared_claims {
                        claims.leave_to_reaper(index);
                    }
                    self.stop_and_drop(index, StopReason::Lost);
                    self.effects.push(Effect::Warn(format!("task {label} cannot be released: {reason}")));
                }
            }
            Step::SetAside(idle) => {
                self.setting_aside.remove(&idle.index);
                self.effects.push(Effect::Warn(reason));
            }
            Step::Close(_) | Step::Adopt(..) => self.effects.push(Effect::Warn(reason)),
        }
    }

    fn end_claim(&mut self, index: u32) {
        self.claiming.remove(&index);
        self.suspects.claimed.remove(&index);
    }

    fn drop_run(&mut self, index: u32) -> Option<Run> {
        let held = self.held.remove(&index)?;
        if let Some(claims) = &mut self.shared_claims {
            claims.on_run_ended(index);
        }
        self.taken.release(held.run.holder.past.key.as_ref(), held.run.holder.slots);
        // The next task can have its slot, whatever others hold.
        self.is_full = false;
        // The scan that this change caused may have come first, and skipped the task because it was held.
        self.is_woken |= self.window.is_some();
        Some(held.run)
    }

    fn stop_and_drop(&mut self, index: u32, reason: StopReason) {
        if let Some(run) = self.drop_run(index) {
            self.effects.push(Effect::Stop(index, run.token, reason));
            // Scans skipped the task while it was held.
            self.is_woken = true;
        }
    }

    fn settle(&mut self, pending: PendingStep, revision: Revision, result: &TxnResult, now_ms: u64) {
        match pending.step {
            Step::Close(_) => {}
            Step::SetAside(idle) => {
                self.setting_aside.remove(&idle.index);
                // The scan that this change caused may have come first, and skipped the task.
                self.is_woken = true;
            }
            Step::SharedClaim(claim) => self.settle_shared_claim(&claim, revision, result),
            Step::Claim(idle, holder, _) => self.settle_claim(&idle, &holder, revision, result),
            Step::Report(index) => self.settle_report(index, result, self.unix_ms(now_ms)),
            Step::Adopt(index, token, session) => self.settle_adoption(index, token, session, revision, result),
        }
    }

    fn settle_adoption(
        &mut self,
        index: u32,
        token: Revision,
        session: String,
        revision: Revision,
        result: &TxnResult,
    ) {
        let Some(held) = self.held.get_mut(&index).filter(|held| held.run.token == token) else { return };
        let is_shared = matches!(held.run.claim, Claim::Shared { .. });
        if result.succeeded {
            held.run.holder.session = session;
            held.run.changed = revision;
            if is_shared {
                held.run.claim = Claim::Own { created: revision };
                held.run.holder.token = Some(token.0);
            }
        } else if held.end.is_none() || held.has_stalled {
            // A shared claim may still hold, if the session has expired or another task has the key of the run.
            let stored = task::run_with_number(&self.lane, &held.run, result).ok().flatten();
            let is_key_taken = stored.is_some_and(|stored| stored.holder.past.id() != held.run.holder.past.id());
            if is_shared && (is_key_taken || !task::has_session(result)) {
                return;
            }
            match held.refresh(&self.lane, result, &mut self.effects) {
                Ownership::Kept if task::has_session(result) => self.push(Step::Adopt(index, token, session)),
                // That session has expired too; the next one adopts the run.
                Ownership::Kept => {}
                // The response to its report decides.
                Ownership::Moved | Ownership::Ended if held.end.is_some() => {}
                Ownership::Moved => self.stop_and_drop(index, StopReason::Moved),
                Ownership::Ended => self.stop_and_drop(index, StopReason::Lost),
            }
        }
    }

    fn settle_claim(&mut self, idle: &IdleTask, holder: &Holder, revision: Revision, result: &TxnResult) {
        self.end_claim(idle.index);
        self.on_claim(idle.past.key.as_deref(), result);
        if idle.past.was_lost && !result.succeeded {
            self.suspects.on_missed();
        }
        match task::claimed(idle, holder, revision, result) {
            // The pool may have adopted another run of the task meanwhile.
            Ok(Some(run)) if !self.holds(run.index, run.token) => self.start(run),
            Ok(_) => self.taken.release(idle.past.key.as_ref(), holder.slots),
            Err(damaged) => {
                if self.window.is_some()
                    && let Ok(Some(run)) = task::claimed_run(idle, holder, revision, result)
                {
                    return self.fail_damaged(run, &damaged);
                }
                self.taken.release(idle.past.key.as_ref(), holder.slots);
                self.effects.push(Effect::Warn(damaged.to_string()));
            }
        }
    }

    fn settle_shared_claim(&mut self, claim: &SharedClaim, revision: Revision, result: &TxnResult) {
        for idle in &claim.tasks {
            self.end_claim(idle.index);
        }
        self.on_claim(None, result);
        let runs = claim.runs(revision, result);
        if let Some(claims) = &mut self.shared_claims {
            claims.insert(&claim.key, runs.iter().map(|(run, _)| run.index));
        }
        for (mut run, task) in runs {
            match task {
                Ok(task) => {
                    run.task.payload = task.payload;
                    run.holder.past.added_ms = task.added_ms;
                    self.start(run);
                }
                Err(damaged) => self.fail_damaged(run, &damaged),
            }
        }
    }

    fn on_claim(&mut self, key: Option<&str>, result: &TxnResult) {
        if let Some(window) = &mut self.window {
            window.on_claim(key, result.succeeded);
            self.has_lost_claim |= !result.succeeded;
        }
    }

    fn fail_damaged(&mut self, run: Run, damaged: &Damaged) {
        let (index, token) = (run.index, run.token);
        self.hold(run);
        self.finished(index, token, End::Failed(damaged.to_string(), true));
    }

    fn start(&mut self, run: Run) {
        let (index, token) = (run.index, run.token);
        let has_session = self.has_session(&run.holder.session);
        self.hold(run.clone());
        if self.idle_workers == 0 || self.is_closing {
            return self.finished(index, token, End::Released);
        }
        self.idle_workers -= 1;
        self.effects.push(Effect::Start(Box::new(run)));
        if !has_session {
            self.push_adoption(index);
        }
    }

    fn hold(&mut self, run: Run) {
        let sessions = [run.holder.session.clone()].into();
        let may_commit_compactly = matches!(run.claim, Claim::Shared { .. });
        self.held.insert(run.index, Held { sessions, may_commit_compactly, ..Held::new(run) });
    }

    fn settle_report(&mut self, index: u32, result: &TxnResult, unix_ms: u64) {
        let Some(held) = self.held.get_mut(&index) else { return };
        if !result.succeeded && !matches!(held.end, Some(End::Done(..))) {
            match held.refresh(&self.lane, result, &mut self.effects) {
                Ownership::Kept => return self.push(Step::Report(index)),
                Ownership::Moved => return self.stop_and_drop(index, StopReason::Moved),
                Ownership::Ended => {}
            }
        } else if !result.succeeded {
            // Whichever pool has adopted the run, its result needs just the token.
            let adopted = task::stored_run(&self.lane, &held.run, result).ok().flatten();
            if let Some(stored) = &adopted {
                held.run.claim = stored.claim;
                held.run.holder.token = stored.holder.token;
            }
            // A compact commit reads nothing.
            if adopted.is_some() || result.responses.is_empty() {
                return self.push(Step::Report(index));
            }
        }
        let outcome = match &held.end {
            Some(End::Done(..)) => task::committed(&self.lane, &held.run, result),
            _ if held.refusal.is_some() && !result.succeeded => task::committed(&self.lane, &held.run, result),
            _ => task::was_put_back(&self.lane, result),
        };
        let outcome = outcome.unwrap_or_else(|damaged| {
            self.effects.push(Effect::Warn(damaged.to_string()));
            Outcome::Lost
        });
        if outcome != Outcome::Conflict {
            let stays_refused = result.succeeded || outcome == Outcome::Lost;
            let refusal = if stays_refused { held.refusal.take() } else { None };
            self.effects.push(Effect::Reported(index, held.run.token, refusal.unwrap_or_else(|| outcome.clone())));
        }
        match outcome {
            Outcome::Conflict => {
                if let Some(End::Done(_, changes)) = &held.end {
                    held.end = Some(End::Conflict(task::conflict(changes, result)));
                }
                held.refusal = Some(Outcome::Conflict);
                self.push(Step::Report(index));
            }
            Outcome::Done(next) => {
                if let Some(outcome) = held.end.as_ref().and_then(End::outcome)
                    && self.window.is_some()
                {
                    self.effects.push(Effect::Counted(outcome, unix_ms.saturating_sub(held.run.holder.since_ms)));
                }
                self.drop_run(index);
                // Its slot is free now.
                if let Some(idle) = next {
                    let before = self.queue.iter().take_while(|other| other.past.priority < idle.past.priority).count();
                    self.queue.insert(before, idle);
                }
            }
            Outcome::Lost | Outcome::Refused => {
                self.drop_run(index);
                // Scans skipped the task while it was held.
                self.is_woken = true;
            }
        }
    }
}
