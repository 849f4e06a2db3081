//! Disrupts a split at one of its steps.
//!
//! A fault strikes after a random delay, so that the entries of the next step may be unsent, replicated or committed.

use super::{SimEvent, World};
use crate::fault::{Fault, FaultKind};
use crate::growth::{Disruption, SplitStep};
use crate::random::{log_uniform, percent, pick};

impl World<'_> {
    /// A split whose copier runs on `machine` has taken a step.
    pub(super) fn disrupt_soon(&mut self, step: SplitStep, machine: usize) {
        let Some(fault) = self.faults.take_split_fault(step) else { return };
        let (commit_us, random) = (self.plan.shape.commit_us(), &mut self.random.splits);
        let delay = if percent(random, 25) { 0 } else { log_uniform(random, commit_us / 30, 2 * commit_us) };
        self.schedule.after(delay, SimEvent::DisruptSplit { fault, machine });
    }

    /// Injects the plan's fault with this number.
    pub(super) fn disrupt_split(&mut self, number: usize, machine: usize) {
        let Fault::DisruptSplit { step, disruption, for_us } = self.plan.faults[number].fault else { return };
        if self.healed || self.machines[machine].process.is_none() {
            return;
        }
        let (now, node) = (self.now(), self.machines[machine].id);
        self.trace.note(now, 49, || format!("*** {disruption:?} after {step:?} at {node}"));
        self.faults.had_effect(FaultKind::DisruptSplit);
        match disruption {
            Disruption::Crash => {
                self.counters.count(step.counter());
                let power = percent(&mut self.random.splits, 60);
                self.crash(machine, power, Some(for_us));
            }
            Disruption::Pause => self.pause(number, machine, for_us),
            Disruption::Isolate => {
                let links: Vec<_> = self.network.all().into_iter().filter(|it| it.0 == node || it.1 == node).collect();
                self.network.begin_clog(number, links);
                self.schedule.after(for_us, SimEvent::FaultEnds(number));
            }
            Disruption::SilenceTarget => {
                if let Some(replacement) = self.topology.attempted().or(self.topology.replacements.last().cloned()) {
                    self.network.begin_silence(number, pick(&mut self.random.splits, &replacement.targets).group());
                    self.schedule.after(for_us, SimEvent::FaultEnds(number));
                }
            }
            Disruption::Cancel => self.cancel_growth(for_us),
        }
    }

    /// Ends whatever the plan's fault with this number has done.
    pub(super) fn end_disruption(&mut self, number: usize) {
        self.network.end_silence(number);
        self.end_on_links(number);
        (0..self.machines.len()).for_each(|machine| self.resume(machine));
    }
}
