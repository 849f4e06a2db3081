//! Crashes the node that takes a step of a move.
//!
//! The steps of the planner and of a leader are log entries. Their node crashes after a random delay, so that the entry
//! may be lost, replicated or committed.

use base::GroupId;
use kernel::Record;
use mvcc::Command;
use node::moves;
use placement::{Replica, Topology};

use super::expiry::commands;
use super::{SimEvent, World};
use crate::elastic::MoveStep;
use crate::fault::FaultKind;
use crate::random::{log_uniform, percent};

impl World<'_> {
    /// Crashes a machine if a fault waits for this step. Returns whether it did.
    pub(super) fn maybe_crash_in_move(&mut self, machine: usize, step: MoveStep) -> bool {
        let Some(down_us) = self.faults.take_move_crash(step) else { return false };
        self.faults.had_effect(FaultKind::CrashInMove);
        self.counters.count(step.counter());
        let power = percent(&mut self.random.crash, 60);
        self.crash(machine, power, Some(down_us));
        true
    }

    /// Looks for new orders among the entries that the planner appends.
    pub(super) fn observe_orders(&mut self, machine: usize, batch: &[(GroupId, Vec<Record>)]) {
        let (node, mut steps) = (self.machines[machine].id, Vec::new());
        let meta = batch.iter().filter(|(group, _)| *group == GroupId::META && self.faults.has_move_crashes());
        for entry in meta.flat_map(|(_, records)| commands(records)).filter(|entry| entry.origin.node == node) {
            let Ok(Command::Topology(change)) = Command::decode(entry.payload.clone()) else { continue };
            let next = Topology::decode(change.topology).expect("the code under test has encoded it");
            for (partition, row) in &next.rows {
                let before = self.topology.rows.get(partition).and_then(|row| row.order());
                let order = row.order().filter(|order| Some(*order) != before);
                let kinds = [MoveStep::OrderLearner, MoveStep::OrderVoters, MoveStep::OrderRemoval];
                steps.extend(order.and_then(|order| classify(row.members(), order, kinds)));
            }
        }
        steps.into_iter().for_each(|step| self.crash_soon(machine, step));
    }

    /// A membership of a group has come into effect for the first time, which is on its leader.
    pub(super) fn observe_change(&mut self, machine: usize, group: GroupId) {
        let replica = self.machines[machine].process.as_ref().and_then(|process| process.node.replica(group));
        let Some((before, next)) = replica.map(|replica| (&replica.mark().membership, replica.membership())) else {
            return;
        };
        let kinds = [MoveStep::AddLearner, MoveStep::ChangeVoters, MoveStep::RemoveReplica];
        let step = match classify(&moves::replicas(before), &moves::replicas(next), kinds) {
            _ if before.is_joint() => None,
            _ if group == GroupId::META => (before.voters != next.voters).then_some(MoveStep::ChangeMetaVoters),
            step => step,
        };
        step.into_iter().for_each(|step| self.crash_soon(machine, step));
    }

    fn crash_soon(&mut self, machine: usize, step: MoveStep) {
        if self.faults.waits_for_move(step) {
            let commit_us = self.plan.shape.commit_us();
            let delay = log_uniform(&mut self.random.crash, commit_us / 30, 2 * commit_us);
            self.schedule.after(delay, SimEvent::CrashInMove { machine, life: self.machines[machine].life, step });
        }
    }
}

/// Selects the step for a change that adds a learner, changes the voters, or removes a replica.
fn classify(before: &[Replica], next: &[Replica], [add, vote, remove]: [MoveStep; 3]) -> Option<MoveStep> {
    let voters = |members: &[Replica]| members.iter().filter(|member| member.is_voter).copied().collect::<Vec<_>>();
    match next.len().cmp(&before.len()) {
        _ if voters(before) != voters(next) => Some(vote),
        std::cmp::Ordering::Greater => Some(add),
        std::cmp::Ordering::Less => Some(remove),
        std::cmp::Ordering::Equal => None,
    }
}
