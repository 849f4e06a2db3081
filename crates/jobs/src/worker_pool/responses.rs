//! Handles the responses to a worker pool's writes.
//!
//! Invariant: a step without a response is resent, and a rejection affects only the step that caused it.

use base::Revision;
use mvcc::TxnResult;

use super::{Answer, Crew, CrewStep, Effect, End, Held, RETRY_MS, Sending, Session, Why};
use crate::batch;
use crate::record::Holder;
use crate::task::{self, Idle, Outcome, Run};

impl Crew {
    /// Handles the response to the write with this number.
    pub fn answered(&mut self, number: u64, answer: Answer, now_ms: u64) {
        let Some(going) = self.sent.remove(&number) else { return };
        match answer {
            Answer::Done(revision, result) => {
                self.retry_ms = *RETRY_MS.start();
                let alike = going.iter().filter(|sending| sending.alike).count();
                let answers = batch::answers_of(result, going.len() - alike, alike);
                assert_eq!(answers.len(), going.len(), "a batch must have one result per part");
                for (sending, result) in going.into_iter().zip(answers) {
                    self.settle(sending, revision, &result);
                }
            }
            Answer::Unknown => {
                self.wait(now_ms);
                let again = going.into_iter().map(|sending| Sending { alike: false, ..sending });
                self.steps.extend(again);
            }
            Answer::Refused(reason) => match <[Sending; 1]>::try_from(going) {
                Ok([sending]) => self.refused(sending.step, reason),
                // Resend each step alone, so that only the offending one fails.
                Err(going) => {
                    let alone = going.into_iter().map(|sending| Sending { alone: true, alike: false, ..sending });
                    self.steps.extend(alone);
                }
            },
        }
    }

    fn refused(&mut self, step: CrewStep, reason: String) {
        match step {
            CrewStep::Claim(idle, holder) => {
                self.claiming.remove(&idle.index);
                self.taken.give(idle.past.key.as_ref(), holder.slots);
                self.effects.push(Effect::GiveUp(format!("task {:08x} cannot be claimed: {reason}", idle.index)));
            }
            CrewStep::Report(index) => {
                let Some(held) = self.held.get_mut(&index) else { return };
                if matches!(held.end, Some(End::Done(..))) {
                    held.end = Some(End::Failed(format!("the result was refused: {reason}"), false));
                    self.effects.push(Effect::Told(index, held.run.token, Outcome::Refused));
                    self.effects
                        .push(Effect::Complain(format!("the result of task {index:08x} was refused: {reason}")));
                    self.push(CrewStep::Report(index));
                } else {
                    self.drop_run(index);
                    self.effects.push(Effect::Complain(format!("task {index:08x} cannot be released: {reason}")));
                }
            }
            CrewStep::SetAside(_) | CrewStep::Adopt(..) => self.effects.push(Effect::Complain(reason)),
        }
    }

    fn drop_run(&mut self, index: u32) -> Option<Run> {
        let held = self.held.remove(&index)?;
        self.taken.give(held.run.holder.past.key.as_ref(), held.run.holder.slots);
        // The next task can have its slot, whatever others hold.
        self.is_full = false;
        Some(held.run)
    }

    fn settle(&mut self, sending: Sending, revision: Revision, result: &TxnResult) {
        match sending.step {
            CrewStep::SetAside(_) => {}
            CrewStep::Claim(idle, holder) => self.settle_claim(&idle, &holder, revision, result),
            CrewStep::Report(index) => self.settle_report(index, result),
            CrewStep::Adopt(index, session) => {
                let Some(held) = self.held.get_mut(&index).filter(|held| held.end.is_none()) else { return };
                match task::adopted(&held.run, result) {
                    Some(true) => held.run.holder.session = session,
                    // That session has expired too; the next one adopts the run.
                    Some(false) => {}
                    None => {
                        let token = held.run.token;
                        self.drop_run(index);
                        self.effects.push(Effect::Stop(index, token, Why::Lost));
                    }
                }
            }
        }
    }

    fn settle_claim(&mut self, idle: &Idle, holder: &Holder, revision: Revision, result: &TxnResult) {
        self.claiming.remove(&idle.index);
        let run = match task::claimed(idle, holder, revision, result) {
            Ok(Some(run)) => run,
            Ok(None) => return self.taken.give(idle.past.key.as_ref(), holder.slots),
            Err(damaged) => {
                self.taken.give(idle.past.key.as_ref(), holder.slots);
                return self.effects.push(Effect::Complain(damaged.to_string()));
            }
        };
        let (index, token) = (run.index, run.token);
        let is_wanted = self.room > 0;
        self.held.insert(index, Held::new(run.clone()));
        if !is_wanted {
            return self.finished(index, token, End::Released);
        }
        self.room -= 1;
        self.effects.push(Effect::Start(Box::new(run)));
        if let Session::Open(id) = &self.session
            && *id != holder.session
        {
            self.push(CrewStep::Adopt(index, id.clone()));
        }
    }

    fn settle_report(&mut self, index: u32, result: &TxnResult) {
        let Some(held) = self.held.get_mut(&index) else { return };
        if let (Some(End::Lost), false, Session::Open(id)) = (&held.end, result.succeeded, &self.session)
            && *id != held.run.holder.session
        {
            // This pool's own session may hold the run, through an adoption whose response timed out.
            held.run.holder.session.clone_from(id);
            return self.push(CrewStep::Report(index));
        }
        let outcome = match &held.end {
            Some(End::Done(..)) => task::committed(&self.place, &held.run, result),
            _ => task::was_put_back(&self.place, result),
        };
        let outcome = outcome.unwrap_or_else(|damaged| {
            self.effects.push(Effect::Complain(damaged.to_string()));
            Outcome::Lost
        });
        let token = held.run.token;
        self.effects.push(Effect::Told(index, token, outcome.clone()));
        match outcome {
            Outcome::Refused => {
                let error = "a condition of its changes did not hold: a compared key was modified concurrently";
                held.end = Some(End::Failed(error.to_owned(), false));
                self.push(CrewStep::Report(index));
            }
            Outcome::Done(next) => {
                self.drop_run(index);
                // Its slot is free now.
                if let Some(idle) = next {
                    let before = self.queue.iter().take_while(|other| other.past.priority < idle.past.priority).count();
                    self.queue.insert(before, idle);
                }
            }
            Outcome::Lost => {
                self.drop_run(index);
                // Scans skipped the task while it was held.
                self.is_woken = true;
            }
        }
    }
}
