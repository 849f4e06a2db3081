//! Starts a cluster from the logs of an older release, and checks how their transactions end.
//!
//! Invariant: the ledgers know the stored entries as if a node had just written them, so all other checks cover them.

use base::{NodeId, ReplicaId};

use super::{START_US, World};
use crate::counters::Counter;
use crate::history::{ClientReply, ClientRequest, Operation};
use crate::report::FailureKind;
use crate::revisions::LogPosition;
use crate::settled::unstamped;
use crate::stored_logs::StoredLogs;

impl World<'_> {
    /// Writes the logs of the founders before their first start.
    pub(super) fn store_logs(&mut self) {
        let logs = StoredLogs::draw(self.config);
        for (node, records) in &logs.records {
            let (machine, incarnation) = (self.index_of(*node), self.random.host.next_u64());
            let written = self.machines[machine].store_logs(&self.plan.shape, incarnation, records);
            written.expect("no fault has been injected yet");
            let replicas = records.iter().map(|(group, _)| (*group, ReplicaId(node.0))).collect();
            let listed = self.replicas.on_list(*node, &replicas);
            self.check(FailureKind::Placement, listed);
        }
        for (txn, client) in logs.transactions.iter().zip(self.clients.count()..) {
            for operations in txn.parts.values() {
                self.revisions.on_command(operations);
            }
            self.transactions.on_command(txn.parts.clone(), &txn.command);
            self.clients.history.push(Operation {
                client,
                node: NodeId(1),
                connection: 0,
                called_at: START_US,
                returned_at: None,
                request: ClientRequest::Write(txn.command.clone()),
                reply: ClientReply::Unknown,
            });
        }
        for (group, entries) in &logs.entries {
            for entry in entries {
                let (operations, Some(revision)) = unstamped(entry.payload.clone()) else { continue };
                let position = LogPosition { group: *group, index: entry.index, origin: entry.origin };
                let assigned = self.revisions.assign(revision, position, None, &operations);
                self.check(FailureKind::Agreement, assigned);
            }
        }
        self.stored = logs;
    }

    /// Checks that no decision in the stored logs was reversed. The ledger of transactions has checked that each ended
    /// in the same way in all participants.
    pub(super) fn check_stored_transactions(&mut self) {
        if self.has_lost_writes() {
            return;
        }
        for txn in std::mem::take(&mut self.stored.transactions) {
            match (self.transactions.is_committed(txn.id), txn.must_commit) {
                (true, true) => self.counters.count(Counter::StoredDecisions),
                (true, false) => self.counters.count(Counter::StoredCommits),
                (false, false) => self.counters.count(Counter::StoredAborts),
                (false, true) => {
                    self.fail(FailureKind::Agreement, format!("{} is aborted, but the stored logs commit it", txn.id));
                }
            }
        }
    }
}
