//! Reads and revisions in a cluster of several partitions: a read shows all its partitions at one revision.
//!
//! Invariant: whatever a node is told to read, nothing will appear any more at or below the revision. That is judged by
//! the ledger of settled revisions when the read is served.

use base::{GroupId, Revision};
use kernel::Record;
use mvcc::{Engine, Joined, ReadError, Reject, Space};
use node::{Event, Request, Ticket};

use super::World;
use super::clients::Reading;
use super::expiry::commands;
use crate::counters::Counter;
use crate::history::{Asked, Told};
use crate::leases::is_own;
use crate::report::FailureKind;
use crate::revisions::Place;
use crate::settled::unstamped;

impl World<'_> {
    /// The request for a read as fresh as can be.
    pub(super) fn across(&self, read: &Reading) -> Request {
        Request::ReadPartitions { groups: self.groups_of(read) }
    }

    pub(super) fn groups_of(&self, read: &Reading) -> Vec<GroupId> {
        self.routes.groups_of(&match read {
            Reading::Range(request) => Asked::Read(request.clone()),
            Reading::Txn(txn) => Asked::ReadTxn(txn.clone()),
        })
    }

    /// The stores of these partitions at a revision; none if it was compacted.
    pub(super) fn stores_at(&mut self, machine: usize, groups: &[GroupId], revision: Revision) -> Option<Joined> {
        let spaces = groups.iter().map(|group| Space::of(*group).expect("few groups"));
        match Joined::of_groups(self.machines[machine].engine.view(), spaces, revision) {
            Ok(joined) => Some(joined),
            Err(ReadError::Reject(Reject::Compacted)) => None,
            Err(error) => {
                self.fail(FailureKind::Stopped, format!("partitions cannot be joined: {error}"));
                None
            }
        }
    }

    /// A leader writes commands with the revisions that it got from the clock.
    pub(super) fn judge_revisions(&mut self, machine: usize, batch: &[(GroupId, Vec<Record>)]) {
        let node = self.machines[machine].id;
        for (group, records) in batch.iter().filter(|(group, _)| *group != GroupId::META) {
            for entry in commands(records).filter(|entry| entry.origin.node == node) {
                let (command, revision) = unstamped(entry.payload.clone());
                let Some(revision) = revision else { continue };
                let place = Place { group: *group, index: entry.index, origin: entry.origin };
                let result = if is_own(&entry.payload) {
                    self.leases.told_at(revision);
                    self.revisions.give_to_own(revision, place)
                } else {
                    self.revisions.give(revision, place, &command)
                };
                self.counters.count(Counter::RevisionsJudged);
                self.judge(FailureKind::Agreement, result);
            }
        }
    }

    /// The node says that its stores have everything up to `revision`. Nothing if the read has to be asked for again:
    /// nobody named that revision, and it was compacted meanwhile.
    pub(super) fn read_across(
        &mut self,
        machine: usize,
        ticket: Ticket,
        read: &Reading,
        revision: Revision,
    ) -> Option<Told> {
        let groups = self.groups_of(read);
        let result = self.revisions.read(ticket.0, revision);
        self.judge(FailureKind::Agreement, result);
        self.judge_read(machine, &groups, revision);
        let Some(joined) = self.stores_at(machine, &groups, revision) else {
            self.tell(machine, Event::Request(ticket, Request::ReadPartitions { groups }));
            return None;
        };
        self.maybe_back_up_at(machine, &groups, revision);
        self.counters.count(if groups.len() > 1 { Counter::ReadsAcross } else { Counter::ReadsOfOne });
        Some(self.read(&joined, read))
    }

    /// A read barrier has shown these partitions to be complete at a revision.
    pub(super) fn judge_read(&mut self, machine: usize, groups: &[GroupId], revision: Revision) {
        self.judge_complete(machine, groups, revision);
        if let Some(process) = &mut self.machines[machine].process {
            process.freshness.passed(groups, revision);
        }
    }

    /// Nothing may appear at or below a revision that is read.
    pub(super) fn judge_complete(&mut self, machine: usize, groups: &[GroupId], revision: Revision) {
        for group in groups {
            let node = self.machines[machine].id;
            let index = Self::applied(&self.machines[machine], *group);
            let settled = &mut self.settled[*group];
            let number = settled.number_after(index);
            let result = settled.read(number, revision).map_err(|detail| format!("{group} at {node} {detail}"));
            self.judge(FailureKind::Agreement, result);
        }
    }

    /// A client hears of a write.
    pub(super) fn told_here(&mut self, machine: usize, groups: &[GroupId], revision: Revision) {
        if let Some(process) = &mut self.machines[machine].process {
            process.freshness.told(groups, revision);
        }
    }
}
