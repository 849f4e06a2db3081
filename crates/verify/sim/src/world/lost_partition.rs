//! Destroys the majority of a partition, and restarts its ledgers when it is founded again.
//!
//! Such a recovery may lose acknowledged writes, so neither the history of the run nor the atomicity of transactions is
//! checked. Every other check continues: no node may stop, no revision may be used twice, and all requests,
//! transactions, leases and watches must finish.

use std::sync::Arc;

use base::{GroupId, NodeId};
use kernel::{Mark, Member, Membership};

use super::World;
use super::clients::{Call, Caller};
use super::procedures::Finished;
use crate::agreement::AgreementChecker;
use crate::counters::Counter;
use crate::elastic::Task;
use crate::members::is_quorum;
use crate::report::FailureKind;

impl World<'_> {
    /// Destroys two of the three voters of a partition, if group 0 can do without them. The administrator then removes
    /// them, and recovers each partition that they both held.
    pub(super) fn maybe_lose_majority(&mut self, partition: GroupId) -> bool {
        let voters: Vec<NodeId> = self.topology.rows[&partition].voters().collect();
        let is_spared = |lost: &Vec<NodeId>| {
            let mut current = self.checkers[GroupId::META].memberships.current();
            current.all(|members| is_quorum(members, |replica| !lost.contains(&members.nodes[&replica])))
        };
        let all_but = |survivor| voters.iter().copied().filter(|voter| voter != survivor).collect();
        let Some(lost) = voters.iter().map(all_but).find(is_spared) else { return false };
        for node in &lost {
            self.lose(*node);
            self.administrator.add(Task::Remove(*node));
        }
        for (partition, row) in &self.topology.rows {
            if lost.iter().all(|node| row.replica_on(*node).is_some()) {
                self.administrator.add(Task::Recover(*partition));
            }
        }
        true
    }

    /// Requests the revision of a recovery from the oracle.
    pub(super) fn request_recovery_revision(&mut self, machine: usize) -> u64 {
        let (ticket, life) = (self.ticket(), self.machines[machine].life);
        let call = Call { caller: Caller::Members, machine, life, group: GroupId::META, read: None };
        self.start_procedure(ticket, call, async |host| host.skip_revisions().await.map(Finished::RecoveryRevision));
        ticket
    }

    /// Records the recoveries in the committed topology. From then on, the old replicas may be deleted.
    pub(super) fn record_recoveries(&mut self) {
        for (partition, row) in Arc::clone(&self.topology).rows.iter().filter(|(_, row)| row.recovery().is_some()) {
            let members: Vec<_> = row.members().iter().map(|it| Member { replica: it.id, node: it.node }).collect();
            let membership = Membership { index: row.index(), ..Membership::initial(&members) };
            let result = self.replicas.on_commit(*partition, &Arc::new(membership));
            self.check(FailureKind::Placement, result);
        }
    }

    /// Whether a recovery may have lost acknowledged writes, or parts of transactions.
    pub(super) const fn has_lost_writes(&self) -> bool {
        self.counters.get(Counter::PartitionsRecovered) > 0
    }

    /// A machine has written the first state of a partition that is founded again, which has these records.
    pub(super) fn restart_ledgers(&mut self, partition: GroupId, mark: &Mark, records: &[txn::Record]) {
        self.counters.count(Counter::PartitionsRecovered);
        self.checkers[partition] = AgreementChecker::starting_at(mark);
        self.settled[partition].restart_at(mark.position.index, records);
    }
}
