//! The operator who requests more partitions, and the world's view of the splits that follow.
//!
//! Invariant: a goal is done once the committed topology has its partitions. Until then the operator repeats the
//! command whenever no growth is running, which also resumes one that has stopped or was cancelled.

use std::collections::VecDeque;
use std::ops::Bound;

use base::{GroupId, Index, LeaseId};
use mvcc::{Change, SplitState};
use node::procedure::decide_proposed_rule;
use placement::{Division, Factor, Role, Rule, Split, Topology};

use super::World;
use super::administrator::PROPOSAL_TIMEOUT_US;
use super::cluster::cluster;
use super::procedures::Finished;
use crate::counters::Counter;
use crate::fault::FaultKind;
use crate::growth::{Goal, SplitStep};
use crate::machine::Machine;
use crate::report::FailureKind;
use crate::routes::Routes;

/// The first bytes of the rows of keys, old versions, events, attachments and counts (`docs/formats/mvcc.md`).
const KEY_ROWS: &[u8] = b"chrks";

/// The goals that are not reached yet.
#[derive(Default)]
pub(super) struct Grower {
    goals: VecDeque<Goal>,
    /// The number of partitions that the first goal leads to, once its turn has come.
    to: Option<u16>,
    /// Whether the next command is `--cancel`.
    cancels: bool,
    /// No growth is requested before this time.
    rests_until: u64,
    /// The ticket and the time of the proposal in progress.
    proposal: Option<(u64, u64)>,
    /// When a command last tried to decide a rule.
    decided_at: u64,
    /// Why the last command was refused.
    refusal: Option<String>,
}

impl Grower {
    pub(super) fn add(&mut self, goal: Goal) {
        self.goals.push_back(goal);
    }

    pub(super) fn on_reply(&mut self, ticket: u64) {
        self.proposal.take_if(|(proposed, _)| *proposed == ticket);
    }
}

impl World<'_> {
    /// Continues the first goal.
    pub(super) fn grow(&mut self) {
        let Some(goal) = self.grower.goals.front().copied() else { return };
        let count = self.routes.partitions().count() as u16;
        let to = *self.grower.to.get_or_insert(match goal {
            Goal::Grow(times) => count * times,
            Goal::Split { into, .. } => count + into,
        });
        self.maybe_decide_rule();
        match &self.topology.growth {
            Some(growth) if !growth.is_stopped() && !self.grower.cancels => {}
            Some(_) => self.request_growth(goal, to),
            // A growth that was cancelled after some of its splits may have left a number that does not divide.
            None if count >= to || matches!(goal, Goal::Grow(_)) && !to.is_multiple_of(count) => {
                self.faults.had_effect(FaultKind::Grow);
                self.grower.goals.pop_front();
                (self.grower.to, self.grower.cancels) = (None, false);
            }
            None => {
                self.grower.cancels = false;
                if self.healed || self.now() >= self.grower.rests_until {
                    self.request_growth(goal, to);
                }
            }
        }
    }

    /// Cancels the growth, and repeats its command after a while.
    pub(super) fn cancel_growth(&mut self, rest_us: u64) {
        (self.grower.cancels, self.grower.rests_until) = (true, self.now() + rest_us);
        self.grow();
    }

    /// As in the server, the command decides a rule that its proposer has left undecided. The operator repeats it for
    /// that purpose once per second.
    fn maybe_decide_rule(&mut self) {
        let now = self.now();
        let Some(machine) =
            cluster!(self).leader(GroupId::META).filter(|_| now >= self.grower.decided_at + PROPOSAL_TIMEOUT_US)
        else {
            return;
        };
        let process = self.machines[machine].process.as_ref().expect("a leader is running");
        if process.groups[GroupId::META].state.rules().proposed().is_some() {
            self.grower.decided_at = now;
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
        if self.grower.proposal.is_some_and(|(_, at)| now < at + PROPOSAL_TIMEOUT_US) {
            return;
        }
        let Some((machine, cluster)) = self.gather() else { return };
        let routing = self.machines[machine].stores().routing().expect("the engine in memory holds only valid rules");
        // Without remote calls, a partitioned node cannot give up a replica before the switch.
        let may_place = !self.config.is_elastic && (self.config.remote_calls || !self.config.is_partitioned());
        let factor = (may_place && self.config.seed % 8 == 3).then_some(Factor::Three);
        let next = match goal {
            _ if self.grower.cancels => cluster.cancel_growth(),
            Goal::Grow(_) => cluster.grow(routing.map(), to, &[self.config.rule()], factor),
            Goal::Split { prefix, into } => {
                let rule = Rule::new(prefix.as_bytes(), Split::Keys).expect("the prefix is a directory");
                cluster.split(routing.map(), &rule, into, factor)
            }
        };
        let command = if self.grower.cancels { "a cancellation".to_owned() } else { format!("{goal:?}") };
        self.grower.refusal = next.as_ref().err().map(ToString::to_string);
        match next {
            Ok(next) => self.grower.proposal = Some((self.propose_topology(machine, &next, None, &command), now)),
            Err(refusal) => self.trace.note(now, 45, || format!("{command} is refused: {refusal}")),
        }
    }

    /// Follows the growth from the topology `before` to the newest one.
    pub(super) fn observe_growth(&mut self, before: &Topology) {
        let topology = std::sync::Arc::clone(&self.topology);
        for split in &topology.splits[before.splits.len()..] {
            let source = split.source.group();
            self.counters.count(if source == GroupId::META { Counter::SplitsOfOne } else { Counter::SplitsOfSeveral });
            self.counters.add(Counter::SplitsByRule, u64::from(matches!(split.division, Division::Prefix(_))));
            let compared = self.splits.on_switch(split);
            let compared =
                if self.has_lost_writes() { compared.ok() } else { self.check(FailureKind::Split, compared) };
            self.counters.add(Counter::SplitEventsCompared, compared.unwrap_or_default());
            let read_at = self.settled[source].read_at();
            split.targets.iter().for_each(|target| self.settled[target.group()].inherit(read_at));
            self.monitor.retire(source);
            self.routes = Routes::after(self.config, &topology.splits);
            self.disrupt_at_source(SplitStep::Switched, source);
        }
        if let Some(ended) = before.attempt().filter(|attempt| topology.is_over(attempt.number))
            && !topology.splits.contains(&ended.split)
        {
            self.counters.count(Counter::SplitsAborted);
            self.counters.add(Counter::GrowthsCancelled, u64::from(topology.growth.is_none()));
            self.disrupt_at_source(SplitStep::Aborted, ended.split.source.group());
        }
        if let Some(started) = topology.attempt().filter(|_| topology.attempts > before.attempts) {
            self.disrupt_at_source(SplitStep::Planned, started.split.source.group());
        }
        let is_stopped = |topology: &Topology| topology.growth.as_ref().map(placement::Growth::is_stopped);
        let is_resumed = (is_stopped(before), is_stopped(&topology)) == (Some(true), Some(false));
        self.counters.add(Counter::GrowthsResumed, u64::from(is_resumed));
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
        if let Some(goal) = self.grower.goals.front() {
            return Some(format!(
                "{goal:?} is not done: {:?}, refusal {:?}",
                self.topology.growth, self.grower.refusal
            ));
        }
        let mut machines =
            cluster!(self).running().filter(|machine| self.config.grows && !self.operator.is_orphaned(machine));
        machines.find_map(|machine| {
            let leftover = |(group, _)| Some(format!("{group} at {} {}", machine.id, self.leftover(machine, group)?));
            self.checkers.iter().find_map(leftover)
        })
    }

    fn leftover(&self, machine: &Machine, group: GroupId) -> Option<&'static str> {
        if cluster!(self).is_abandoned(group) {
            return (machine.holds(group) || machine.has_rows(group)).then_some("is not deleted after its abort");
        }
        let (state, view) = (machine.process.as_ref()?.groups.get(group)?.state.state(), machine.view(group));
        if self.topology.role(group) == Role::Retired {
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
