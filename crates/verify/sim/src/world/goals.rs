//! The goals of the operator who requests other partitions, which `growing` carries out.
//!
//! Invariant: a goal is done once the committed topology has its partitions. Until then the operator repeats the
//! command whenever no growth is running, which also resumes one that has stopped or was cancelled.

use std::collections::VecDeque;
use std::time::Duration;

use placement::admin::Cluster;
use placement::{Auto, Factor, Rule, Split, Topology};

use super::cluster::ClusterView;
use super::tasks::PROPOSAL_TIMEOUT_US;
use crate::config::Config;
use crate::growth::Goal;
use crate::machine::Machine;

/// The phases of [`Goal::Auto`].
const AUTO_PHASES: [Option<Auto>; 3] = {
    let merge_after = Duration::from_secs(1);
    let splits = Auto { split_bytes: 1024, split_rate: 5, spread_bytes: 0, merge_after };
    [Some(splits), Some(Auto { split_bytes: 1 << 30, split_rate: 10_000, spread_bytes: 1 << 30, merge_after }), None]
};
/// A phase ends after this many splits and merges, or after this time.
const PHASE_EPOCHS: u32 = 3;
const PHASE_US: u64 = 6_000_000;

/// What the first goal needs next.
pub(super) enum GoalStep {
    Wait,
    /// A command that leads to this number of partitions.
    Request(u16),
    Done,
}

/// The goals that are not reached yet.
#[derive(Default)]
pub(super) struct Grower {
    goals: VecDeque<Goal>,
    /// The number of partitions that the first goal leads to, once its turn has come.
    to: Option<u16>,
    /// The position in [`AUTO_PHASES`], and the epoch and the time at which it took effect.
    phase: (usize, Option<(u32, u64)>),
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

    pub(super) fn goal(&self) -> Option<Goal> {
        self.goals.front().copied()
    }

    /// The next step of the first goal, which is `goal`. A goal that is done is removed.
    pub(super) fn step(&mut self, goal: Goal, cluster: ClusterView<'_>, healed: bool) -> GoalStep {
        let count = cluster.routes.partitions().count() as u16;
        let to = *self.to.get_or_insert(match goal {
            Goal::Grow(times) => count * times,
            Goal::Split { into, .. } => count + into,
            Goal::SplitAt(_) => count + 1,
            Goal::Merge(_) => (count - 1).max(2),
            Goal::Auto => count,
        });
        let is_reached = match goal {
            // A growth that was cancelled after some of its splits may have left a number that does not divide.
            Goal::Grow(_) => count >= to || !to.is_multiple_of(count),
            Goal::Split { .. } | Goal::SplitAt(_) => count >= to,
            Goal::Merge(_) => count <= to || cluster.topology.neighbours().next().is_none(),
            Goal::Auto => self.advance_phase(cluster, healed),
        };
        let is_due = match &cluster.topology.growth {
            None if is_reached => {
                self.goals.pop_front();
                (self.to, self.phase, self.cancels) = Default::default();
                return GoalStep::Done;
            }
            growth if goal == Goal::Auto => {
                self.cancels &= growth.is_some();
                self.cancels || cluster.topology.auto != AUTO_PHASES[self.phase.0]
            }
            Some(growth) => growth.is_stopped() || self.cancels,
            None => {
                self.cancels = false;
                healed || cluster.now >= self.rests_until
            }
        };
        let is_waiting = self.proposal.is_some_and(|(_, at)| cluster.now < at + PROPOSAL_TIMEOUT_US);
        if is_due && !is_waiting { GoalStep::Request(to) } else { GoalStep::Wait }
    }

    /// Returns whether the last phase has taken effect.
    fn advance_phase(&mut self, cluster: ClusterView<'_>, healed: bool) -> bool {
        let (topology, settings) = (cluster.topology, AUTO_PHASES[self.phase.0]);
        if settings.is_some() && topology.auto == settings {
            let (epoch, at) = *self.phase.1.get_or_insert((topology.epoch, cluster.now));
            if topology.epoch >= epoch + PHASE_EPOCHS || cluster.now >= at + PHASE_US / if healed { 2 } else { 1 } {
                self.phase = (self.phase.0 + 1, None);
            }
        }
        settings.is_none() && topology.auto.is_none()
    }

    /// Runs the next command as `machine` would. Returns its description, and the next topology or the refusal.
    pub(super) fn decide(
        &mut self,
        config: &Config,
        machine: &Machine,
        cluster: &Cluster,
        (goal, to): (Goal, u16),
    ) -> (String, Result<Topology, String>) {
        let routing = machine.stores().routing().expect("the engine in memory holds only valid rules");
        // Without remote calls, a partitioned node cannot give up a replica before the switch.
        let may_place = !config.is_elastic && (config.remote_calls || !config.is_partitioned());
        let factor = (may_place && config.seed % 8 == 3).then_some(Factor::Three);
        let next = match goal {
            _ if self.cancels => cluster.cancel_growth(),
            Goal::Grow(_) => cluster.grow(routing.map(), to, &[config.rule()], factor),
            Goal::Split { prefix, into } => {
                let rule = Rule::new(prefix.as_bytes(), Split::Keys).expect("the prefix is a directory");
                cluster.split(routing.map(), &rule, into, factor)
            }
            Goal::SplitAt(key) => cluster.split_at(routing.map(), &[key.into()], factor),
            Goal::Merge(nth) => {
                let pairs: Vec<_> = cluster.topology.neighbours().collect();
                cluster.merge(routing.map(), pairs[nth % pairs.len()])
            }
            Goal::Auto => cluster.automate(AUTO_PHASES[self.phase.0], factor),
        };
        let command = if self.cancels { "a cancellation".to_owned() } else { format!("{goal:?}") };
        let next = next.map_err(|refusal| refusal.to_string());
        self.refusal = next.as_ref().err().cloned();
        (command, next)
    }

    pub(super) const fn on_sent(&mut self, ticket: u64, now: u64) {
        self.proposal = Some((ticket, now));
    }

    /// Makes the next command a cancellation, after which no growth is requested before `rests_until`.
    pub(super) const fn cancel(&mut self, rests_until: u64) {
        (self.cancels, self.rests_until) = (true, rests_until);
    }

    /// Whether a command may try to decide a rule now. If so, the next one has to wait.
    pub(super) const fn begin_deciding(&mut self, now: u64) -> bool {
        let is_due = now >= self.decided_at + PROPOSAL_TIMEOUT_US;
        if is_due {
            self.decided_at = now;
        }
        is_due
    }

    /// Describes the first goal, if there is one.
    pub(super) fn unfinished(&self, topology: &Topology) -> Option<String> {
        Some(format!("{:?} is not done: {:?}, refusal {:?}", self.goal()?, topology.growth, self.refusal))
    }
}
