//! Reads and revisions in a partitioned cluster. A read sees all its partitions at one revision.
//!
//! Invariant: no command appears at or below a revision after it has been read. The ledger of settled revisions checks
//! this when the read is served.

use std::sync::Arc;

use base::{GroupId, Revision};
use bytes::Bytes;
use kernel::Record;
use mvcc::{Command, Joined, ReadError, Reject};
use txn::{Entry, OpenWrites, Txn};

use super::World;
use super::expiry::commands;
use crate::counters::Counter;
use crate::leases::is_internal;
use crate::report::FailureKind;
use crate::revisions::LogPosition;
use crate::settled::{Settled, unstamped};

impl World<'_> {
    /// The stores of these partitions at a revision; none if it was compacted, or if one of them has been sealed since
    /// a read opened it.
    pub(super) fn stores_at(&mut self, machine: usize, groups: &[GroupId], revision: Revision) -> Option<Joined> {
        match self.machines[machine].stores().joined(groups, revision) {
            Ok(joined) => Some(joined),
            Err(ReadError::Reject(Reject::Compacted | Reject::Moved)) => None,
            Err(error) => {
                self.fail(FailureKind::Stopped, format!("partitions cannot be joined: {error}"));
                None
            }
        }
    }

    /// Checks the revisions of the commands that a leader appends.
    pub(super) fn check_revisions(&mut self, machine: usize, batch: &[(GroupId, Vec<Record>)]) {
        let node = self.machines[machine].id;
        for (group, records) in batch.iter().filter(|(group, _)| *group != GroupId::META) {
            for entry in commands(records).filter(|entry| entry.origin.node == node) {
                let (command, revision) = unstamped(entry.payload.clone());
                let Some(revision) = revision else { continue };
                let position = LogPosition { group: *group, index: entry.index, origin: entry.origin };
                let ordered = ordered_transaction(&entry.payload);
                let result = if is_internal(&entry.payload) {
                    self.leases.record_internal(revision);
                    self.revisions.assign_internal(revision, position, ordered.as_ref())
                } else {
                    self.revisions.assign(revision, position, ordered.as_ref(), &command)
                };
                self.counters.count(Counter::RevisionsChecked);
                self.check(FailureKind::Agreement, result);
            }
        }
    }

    /// A read barrier has shown these partitions to be complete at a revision.
    pub(super) fn check_read(&mut self, machine: usize, groups: &[GroupId], revision: Revision) {
        self.check_complete(machine, groups, revision);
        if let Some(process) = &mut self.machines[machine].process {
            process.freshness.passed(groups, revision);
        }
    }

    /// Like [`Self::check_read`], for a read barrier that may have passed open transactions.
    pub(super) fn check_keys_read(
        &mut self,
        machine: usize,
        groups: &[GroupId],
        revision: Revision,
        open: &[(GroupId, Arc<OpenWrites>)],
    ) {
        if open.is_empty() {
            return self.check_read(machine, groups, revision);
        }
        self.counters.count(Counter::ReadsPastTransactions);
        if let Some(process) = &mut self.machines[machine].process {
            process.freshness.passed_keys(groups, revision, open);
        }
        self.check_readable(machine, groups, revision);
    }

    /// Checks a read of some keys. Each group that the node takes to be complete at the revision must be so.
    pub(super) fn check_readable(&mut self, machine: usize, groups: &[GroupId], revision: Revision) {
        for group in groups.chunks(1) {
            let process = self.machines[machine].process.as_ref();
            let is_complete = process.is_some_and(|process| process.freshness.complete_to(group) >= revision);
            let read = if is_complete { Settled::read } else { Settled::read_keys };
            self.check_settled(machine, group, |settled, number| read(settled, number, revision));
        }
    }

    /// Checks that no command at or below `revision` is missing in these groups.
    pub(super) fn check_complete(&mut self, machine: usize, groups: &[GroupId], revision: Revision) {
        self.check_settled(machine, groups, |settled, number| settled.read(number, revision));
    }

    fn check_settled(
        &mut self,
        machine: usize,
        groups: &[GroupId],
        read: impl Fn(&mut Settled, Option<usize>) -> Result<(), String>,
    ) {
        for group in groups {
            let node = self.machines[machine].id;
            let index = self.machines[machine].applied(*group);
            let settled = &mut self.settled[*group];
            let number = settled.number_after(index);
            let result = read(settled, number).map_err(|detail| format!("{group} at {node} {detail}"));
            self.check(FailureKind::Agreement, result);
        }
    }

    /// Records that the node has reported a write at this revision.
    pub(super) fn record_reported(&mut self, machine: usize, groups: &[GroupId], revision: Revision) {
        if let Some(process) = &mut self.machines[machine].process {
            process.freshness.acknowledge(groups, revision);
        }
    }
}

/// The transaction of a command that is an ordered prepare.
fn ordered_transaction(payload: &Bytes) -> Option<Txn> {
    let Ok(Command::Stamped(stamped)) = Command::decode(payload.clone()) else { return None };
    let Command::Transaction(Entry::Prepare(part)) = stamped.command else { return None };
    part.is_ordered().then_some(part.txn)
}
