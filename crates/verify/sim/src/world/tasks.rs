//! The tasks of the administrator of a managed cluster, which `administrator` carries out.
//!
//! Invariant: only the first task is in progress, with at most one proposal that has not timed out.

use std::collections::{BTreeSet, VecDeque};

use base::{NodeId, Revision};
use placement::admin::{Cluster, Refusal};
use placement::{Intent, Topology, WEIGHT};

use super::cluster::ClusterView;
use crate::config::Config;
use crate::elastic::Task;

/// A task that is refused for this long is skipped.
const REFUSAL_TIMEOUT_US: u64 = 4_000_000;
/// A proposal without a response is made again after this time.
pub(super) const PROPOSAL_TIMEOUT_US: u64 = 1_000_000;

/// The tasks that are not done yet.
#[derive(Default)]
pub(super) struct Administrator {
    tasks: VecDeque<Task>,
    /// When the first task was first refused.
    refused_at: Option<u64>,
    /// The ticket and the time of the proposal in progress.
    proposal: Option<(u64, u64)>,
    /// The revision for the next attempt at a recovery.
    revision: Option<Revision>,
    /// The destroyed nodes whose removal was requested after the healing.
    written_off: BTreeSet<NodeId>,
}

impl Administrator {
    pub(super) fn add(&mut self, task: Task) {
        self.tasks.push_back(task);
    }

    pub(super) fn next_task(&self) -> Option<Task> {
        self.tasks.front().copied()
    }

    pub(super) fn on_reply(&mut self, ticket: u64) {
        self.proposal.take_if(|(proposed, _)| *proposed == ticket);
    }

    pub(super) fn on_revision(&mut self, ticket: u64, revision: Revision) {
        if self.proposal.take_if(|(requested, _)| *requested == ticket).is_some() {
            self.revision = Some(revision);
        }
    }

    pub(super) fn finish_task(&mut self) {
        self.tasks.pop_front();
        (self.refused_at, self.proposal, self.revision) = (None, None, None);
    }

    /// Whether the last proposal may still get its response.
    pub(super) fn is_waiting(&self, now: u64) -> bool {
        self.proposal.is_some_and(|(_, at)| now < at + PROPOSAL_TIMEOUT_US)
    }

    pub(super) const fn on_sent(&mut self, ticket: u64, now: u64) {
        self.proposal = Some((ticket, now));
    }

    /// Whether a revision must be requested from the oracle before the task can be decided.
    pub(super) const fn needs_revision(&self, task: Task) -> bool {
        matches!(task, Task::Recover(_)) && self.revision.is_none()
    }

    /// The first task is impossible now. Returns whether it has been so for a while.
    pub(super) fn on_refused(&mut self, now: u64) -> bool {
        now >= *self.refused_at.get_or_insert(now) + REFUSAL_TIMEOUT_US
    }

    /// Resumes the planner and removes the nodes that will never return.
    pub(super) fn clean_up(&mut self, cluster: ClusterView<'_>) {
        if cluster.topology.is_paused {
            self.add(Task::SetPaused(false));
        }
        for machine in cluster.machines.iter().filter(|machine| machine.is_destroyed()) {
            if cluster.topology.nodes.contains_key(&machine.id) && self.written_off.insert(machine.id) {
                self.add(Task::Remove(machine.id));
            }
        }
    }

    /// The topology that a task proposes; `None` for one that changes no topology.
    pub(super) fn decide(
        &mut self,
        config: &Config,
        task: Task,
        cluster: &Cluster,
    ) -> Option<Result<Topology, Refusal>> {
        Some(match task {
            Task::Join(node) => cluster.admit(node, node.0, &config.zone(node), WEIGHT),
            Task::AddLearner(node) => cluster.announce(node, true),
            Task::Promote(node) => cluster.promote(node),
            Task::Drain(node) => cluster.drain(node),
            Task::CancelDrain(node) => cluster.cancel_drain(node),
            Task::Remove(node) => cluster.remove(node, config.loses_partition),
            Task::RemoveAtOnce(node) => cluster.remove_at_once(node),
            Task::SetFactor(factor) => cluster.set(Some(factor), None),
            Task::SetGracePeriod(period) => cluster.set(None, Some(period)),
            Task::SetPaused(is_paused) => Ok(cluster.pause(is_paused)),
            Task::Recover(partition) => {
                cluster.recover_partition(partition, self.revision.take()?).map(|(next, _)| next)
            }
            Task::LoseZone { .. } | Task::LoseMajority(_) => return None,
        })
    }
}

pub(super) const fn is_leaving(intent: Intent) -> bool {
    matches!(intent, Intent::Leave | Intent::Remove)
}

/// Whether a topology shows the effect of a task.
pub(super) fn is_done(task: Task, topology: &Topology) -> bool {
    let intent = |node| topology.nodes.get(&node).map(|record| record.intent);
    match task {
        Task::Join(node) | Task::AddLearner(node) => intent(node).is_some(),
        Task::Promote(node) => intent(node) != Some(Intent::Learn),
        Task::Drain(node) => topology.is_managed && intent(node) != Some(Intent::Serve),
        Task::CancelDrain(node) => intent(node) != Some(Intent::Drain),
        Task::Remove(node) | Task::RemoveAtOnce(node) => topology.is_managed && intent(node).is_none_or(is_leaving),
        Task::SetFactor(factor) => topology.factor == Some(factor),
        Task::SetGracePeriod(period) => topology.grace_period.as_millis() == period.as_millis(),
        Task::SetPaused(is_paused) => topology.is_paused == is_paused,
        Task::Recover(partition) => {
            // The row of a target is removed when its split is aborted.
            let row = topology.rows.get(&partition);
            row.is_none_or(|row| row.voters().all(|voter| intent(voter) == Some(Intent::Serve)))
        }
        Task::LoseZone { .. } | Task::LoseMajority(_) => false,
    }
}
