//! Sends the commands of the operator who requests other partitions (see `goals`), and follows splits and merges.

use std::ops::Bound;

use base::{GroupId, Index, LeaseId};
use mvcc::{Change, SplitState};
use placement::{Division, Replacement, Role, Topology};
use procedures::procedure::decide_proposed_rule;

use super::World;
use super::cluster::cluster;
use super::goals::GoalStep;
use super::procedures::Finished;
use crate::counters::Counter;
use crate::fault::FaultKind;
use crate::growth::{Goal, SplitStep};
use crate::machine::Machine;
use crate::report::FailureKind;
use crate::routes::Routes;

/// The first bytes of the rows of keys, old versions, events, attachments and counts (`docs/formats/mvcc.md`).
const KEY_ROWS: &[u8] = b"chrks";

impl World<'_> {
    /// Continues the first goal.
    pub(super) fn grow(&mut self) {
        let Some(goal) = self.grower.goal() else { return };
        self.maybe_decide_rule();
        match self.grower.step(goal, cluster!(self), self.healed) {
            GoalStep::Wait => {}
            GoalStep::Request(to) => self.request_growth(goal, to),
            GoalStep::Done => self.faults.had_effect(FaultKind::Grow),
        }
    }

    /// Cancels the growth, and repeats its command after a while.
    pub(super) fn cancel_growth(&mut self, rest_us: u64) {
        self.grower.cancel(self.now() + rest_us);
        self.grow();
    }

    /// As in the server, the command decides a rule that its proposer has left undecided. The operator repeats it for
    /// that purpose once per second.
    fn maybe_decide_rule(&mut self) {
        let Some(machine) = cluster!(self).leader(GroupId::META) else { return };
        let process = self.machines[machine].process.as_ref().expect("a leader is running");
        if process.groups[GroupId::META].state.rules().proposed().is_some() && self.grower.begin_deciding(self.now()) {
            let ticket = self.ticket();
            self.start_procedure(ticket, self.own_call(machine), async |host| {
                // After a failure, the operator repeats the command.
                decide_proposed_rule(&*host).await.ok();
                Ok(Finished::Background)
            });
        }
    }

    fn request_growth(&mut self, goal: Goal, to: u16) {
        let now = self.now();
        let Some((machine, cluster)) = self.gather() else { return };
        let (command, next) = self.grower.decide(self.config, &self.machines[machine], &cluster, (goal, to));
        match next {
            Ok(next) => {
                let ticket = self.propose_topology(machine, &next, None, &command);
                self.grower.on_sent(ticket, now);
            }
            Err(refusal) => self.trace.note(now, 45, || format!("{command} is refused: {refusal}")),
        }
    }

    /// Follows the growth from the topology `before` to the newest one.
    pub(super) fn observe_growth(&mut self, before: &Topology) {
        let topology = std::sync::Arc::clone(&self.topology);
        if let Some((attempt, replacement)) = before.attempt().zip(before.attempted())
            && topology.is_over(attempt.number)
        {
            let step = if topology.epoch > before.epoch {
                self.observe_switch(&replacement, &attempt.split.division);
                SplitStep::Switched
            } else {
                self.counters.count(Counter::SplitsAborted);
                self.counters.add(Counter::GrowthsCancelled, u64::from(topology.growth.is_none()));
                SplitStep::Aborted
            };
            self.disrupt_at_source(step, attempt.split.source.group());
        }
        let is_removed = |group: &&GroupId| before.role(**group) == Role::Retired && topology.is_removed(**group);
        self.counters.add(Counter::GroupsRemoved, before.rows.keys().filter(is_removed).count() as u64);
        if let Some(started) = topology.attempt().filter(|_| topology.attempts > before.attempts) {
            self.disrupt_at_source(SplitStep::Planned, started.split.source.group());
        }
        let is_stopped = |topology: &Topology| topology.growth.as_ref().map(placement::Growth::is_stopped);
        let is_resumed = (is_stopped(before), is_stopped(&topology)) == (Some(true), Some(false));
        self.counters.add(Counter::GrowthsResumed, u64::from(is_resumed));
    }

    fn observe_switch(&mut self, replacement: &Replacement, division: &Division) {
        let (counter, automatic) = match replacement.sources[..] {
            [source] if source.group() == GroupId::META => (Counter::SplitsOfOne, Counter::AutomaticSplits),
            [_] => (Counter::SplitsOfSeveral, Counter::AutomaticSplits),
            _ => (Counter::Merges, Counter::AutomaticMerges),
        };
        self.counters.count(counter);
        self.counters.add(automatic, u64::from(self.topology.auto.is_some()));
        self.counters.add(Counter::SplitsByRule, u64::from(matches!(division, Division::Prefix(_))));
        self.counters.add(Counter::SplitsAtKeys, division.bounds().len() as u64);
        let compared = self.splits.on_switch(replacement);
        let compared = if self.has_lost_writes() { compared.ok() } else { self.check(FailureKind::Split, compared) };
        self.counters.add(Counter::SplitEventsCompared, compared.unwrap_or_default());
        for source in &replacement.sources {
            let read_at = self.settled[source.group()].read_at();
            replacement.targets.iter().for_each(|target| self.settled[target.group()].inherit(read_at));
            self.monitor.retire(source.group());
        }
        self.routes = Routes::of(self.config, &self.topology);
    }

    fn disrupt_at_source(&mut self, step: SplitStep, source: GroupId) {
        cluster!(self).leader(source).into_iter().for_each(|machine| self.disrupt_soon(step, machine));
    }

    /// A replica whose split state was `before` has applied its log up to `index`, with these changes.
    pub(super) fn observe_split(
        &mut self,
        machine: usize,
        (group, index): (GroupId, Index),
        before: SplitState,
        changes: &[Change],
    ) {
        let state = &self.machines[machine];
        let Some(process) = state.process.as_ref().filter(|_| self.config.grows) else { return };
        let split = process.groups[group].state.state().split;
        if matches!(before, SplitState::Sealed(..)) && process.groups[group].led != base::Ballot::ZERO {
            let is_reopened = matches!(split, SplitState::Reopened { .. } | SplitState::Copying(_));
            self.counters.add(Counter::SourcesReopened, u64::from(is_reopened));
            self.counters.add(Counter::DrainedCommits, if is_reopened { 0 } else { changes.len() as u64 });
        }
        let result = self.splits.on_apply((group, index), split, changes, || state.view(group));
        if !self.has_lost_writes() {
            self.check(FailureKind::Split, result);
        }
    }

    /// Describes what is left to do for a growth, or after one, if anything.
    pub(super) fn unfinished_growth(&self) -> Option<String> {
        if let Some(unfinished) = self.grower.unfinished(&self.topology) {
            return Some(unfinished);
        }
        let mut machines =
            cluster!(self).running().filter(|machine| self.config.grows && !self.operator.is_orphaned(machine));
        machines.find_map(|machine| {
            let leftover = |(group, _)| Some(format!("{group} at {} {}", machine.id, self.leftover(machine, group)?));
            self.checkers.iter().find_map(leftover)
        })
    }

    fn leftover(&self, machine: &Machine, group: GroupId) -> Option<&'static str> {
        if self.topology.is_removed(group) {
            return (machine.holds(group) || machine.has_rows(group)).then_some("is not deleted after its removal");
        }
        let groups = &machine.process.as_ref()?.groups;
        let (state, view) = (groups.get(group)?.state.state(), machine.view(group));
        if self.topology.role(group) == Role::Retired {
            // The wait triples the length of a run, so only some have it.
            let awaits_removal = self.config.seed % 4 == 3 && self.config.defect.is_none() && group != GroupId::META;
            if awaits_removal {
                return Some("is not removed");
            }
            let mut rows = view.scan(Bound::Unbounded, Bound::Unbounded).flatten();
            let has_keys = rows.any(|(row_key, _)| KEY_ROWS.contains(&row_key[0]));
            return (has_keys || !state.is_retired()).then_some("has keys after its split");
        }
        if state.split.source().is_some() || state.check_readable().is_err() {
            return Some("is still in a split");
        }
        let attached = mvcc::attached_leases(&*view, LeaseId(i64::MIN), 1);
        (attached != Ok(Vec::new()) && !self.has_lost_writes()).then_some("has keys of a lease")
    }
}
