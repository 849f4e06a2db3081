//! Reads and revisions in a partitioned cluster. A read sees all its partitions at one revision.
//!
//! Invariant: no command appears at or below a revision after it has been read. The ledger of settled revisions checks
//! this when the read is served.

use std::sync::Arc;

use base::{GroupId, Revision};
use kernel::Record;
use mvcc::cross_partition::batch::BatchPart;
use mvcc::{Joined, ReadError, Reject};
use node::remote::read::Subject;
use node::{Event, Request, Ticket};
use txn::OpenWrites;

use super::World;
use super::clients::Reading;
use super::expiry::commands;
use crate::counters::Counter;
use crate::history::{ClientReply, ClientRequest};
use crate::leases::is_internal;
use crate::report::FailureKind;
use crate::revisions::LogPosition;
use crate::settled::{Settled, unstamped};

impl World<'_> {
    /// The read barrier request for a linearizable read.
    pub(super) fn read_barrier(&self, machine: usize, read: &Reading) -> Request {
        let subject = match read {
            Reading::Range(request) => Subject::Range(request),
            Reading::Txn(txn) => Subject::Txn(txn),
        };
        Request::ReadKeys { groups: self.groups_of(machine, read), keys: subject.keys() }
    }

    pub(super) fn groups_of(&self, machine: usize, read: &Reading) -> Vec<GroupId> {
        self.machines[machine].routes().groups_of(&match read {
            Reading::Range(request) => ClientRequest::Read(request.clone()),
            Reading::Txn(txn) => ClientRequest::ReadTxn(txn.clone()),
        })
    }

    /// Whether the machine's replica of one of these groups rejects reads, by the check that every read makes.
    pub(super) fn is_any_sealed(&self, machine: usize, groups: &[GroupId]) -> bool {
        let Some(process) = &self.machines[machine].process else { return false };
        let mut replicas = groups.iter().filter_map(|group| process.groups.get(*group));
        replicas.any(|running| running.state.state().check_readable().is_err())
    }

    /// The stores of these partitions at a revision; none if it was compacted. None of them may be sealed.
    pub(super) fn stores_at(&mut self, machine: usize, groups: &[GroupId], revision: Revision) -> Option<Joined> {
        match self.machines[machine].stores().joined(groups, revision) {
            Ok(joined) => Some(joined),
            Err(ReadError::Reject(Reject::Compacted)) => None,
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
                let result = if is_internal(&entry.payload) {
                    self.leases.record_internal(revision);
                    self.revisions.assign_internal(revision, position)
                } else if let Ok(batch) = BatchPart::decode(command.clone()) {
                    self.counters.add(Counter::BatchPrepares, u64::from(batch.size > 1));
                    self.revisions.assign_batch(revision, position, &batch)
                } else {
                    self.revisions.assign(revision, position, &command)
                };
                self.counters.count(Counter::RevisionsChecked);
                self.check(FailureKind::Agreement, result);
            }
        }
    }

    /// Serves a read whose barrier has passed at `revision`. If that revision has been compacted in the meantime,
    /// requests a new barrier and returns `None`, because the client did not choose the revision.
    pub(super) fn read_partitions(
        &mut self,
        machine: usize,
        ticket: Ticket,
        read: &Reading,
        revision: Revision,
        open: &[(GroupId, Arc<OpenWrites>)],
    ) -> Option<ClientReply> {
        let groups = self.groups_of(machine, read);
        let result = self.revisions.read(ticket.0, revision);
        self.check(FailureKind::Agreement, result);
        self.check_keys_read(machine, &groups, revision, open);
        let Some(joined) = self.stores_at(machine, &groups, revision) else {
            self.procedures.read_epochs.insert(ticket.0, self.machines[machine].routes().routing().epoch());
            self.notify(machine, Event::Request(ticket, self.read_barrier(machine, read)));
            return None;
        };
        if open.is_empty() {
            self.maybe_back_up_at(machine, &groups, revision);
        }
        self.counters.count(if groups.len() > 1 {
            Counter::CrossPartitionReads
        } else {
            Counter::SinglePartitionReads
        });
        Some(self.read(&joined, read))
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
            let index = Self::applied(&self.machines[machine], *group);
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
