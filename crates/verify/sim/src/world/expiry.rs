//! Checks that a leader expires a lease only after its deadline has passed and a quorum has then confirmed the
//! leadership.
//!
//! Invariant: the check runs before the proposal is written, so a missing confirmation is detected even if the node is
//! still the leader.

use base::{GroupId, NodeId};
use kernel::{Entry, EntryKind, Record};
use mvcc::Command;
use node::PeerMessage;

use super::World;
use crate::counters::Counter;
use crate::report::FailureKind;

impl World<'_> {
    /// Checks that lease expirations and checkpoints are never forwarded. Only a confirmed leader may propose them.
    pub(super) fn only_leaders_end_leases(&mut self, machine: usize, to: NodeId, message: &PeerMessage) {
        let PeerMessage::Forward { payload, .. } = message else { return };
        self.counters.count(Counter::Forwards);
        if let Ok(Command::LeaseExpire(_) | Command::LeaseCheckpoint(_)) = Command::decode(payload.clone()) {
            let node = self.machines[machine].id;
            let detail =
                format!("{node} forwards a lease expiration or checkpoint to {to}, but only a leader may propose one");
            self.fail(FailureKind::Agreement, detail);
        }
    }

    /// Checks that the leader confirmed its leadership between a lease's deadline and proposing its expiration.
    pub(super) fn only_confirmed_leaders_end_leases(&mut self, machine: usize, batch: &[(GroupId, Vec<Record>)]) {
        let state = &self.machines[machine];
        let Some(process) = &state.process else { return };
        let (mut ended, mut result) = (0, Ok(()));
        for (group, records) in batch {
            let Some(replica) = process.node.replica(*group) else { continue };
            let leader = (replica.replica_id(), replica.ballot());
            let own = commands(records).filter(|entry| entry.origin == leader.1);
            for entry in own.filter(|_| replica.is_leader()) {
                let Ok(Command::LeaseExpire(end)) = Command::decode(entry.payload.clone()) else { continue };
                for lease in end.leases {
                    let until = process.node.lease_deadline(*group, lease.id);
                    result = result.and_then(|()| self.checkers[*group].ends_lease(leader, lease.id, until));
                    ended += 1;
                }
            }
        }
        self.counters.add(Counter::EndsConfirmed, ended);
        self.check(FailureKind::Agreement, result);
    }
}

/// The commands that these records append.
pub(super) fn commands(records: &[Record]) -> impl Iterator<Item = &Entry> {
    let appended = records.iter().filter_map(|record| match record {
        Record::Append(entries) => Some(entries),
        _ => None,
    });
    appended.flat_map(|entries| entries.iter()).filter(|entry| entry.kind == EntryKind::Command)
}
