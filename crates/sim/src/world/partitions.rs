//! Requests in a cluster of several partitions, which share a clock: each goes to the partition of its keys, and reads
//! show all partitions at one revision.
//!
//! Invariant: whatever a node is told to read, nothing will appear any more at or below the revision. That is judged by
//! the ledger of settled revisions when the read is served.

use std::collections::BTreeMap;

use base::{GroupId, Revision};
use bytes::Bytes;
use kernel::Record;
use mvcc::cross_partition::{Evaluation, split};
use mvcc::{Command, Compact, Engine, Joined, Outcome, OutcomeResult, ReadError, Reject, Space};
use node::{Event, Request, Ticket, Transact, TxnPart};
use txn::CommitProtocol;

use super::World;
use super::clients::{Call, Caller, Reading};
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
            Reading::Together(command) => Asked::Write(command.clone()),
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

    /// Every partition raises its floor.
    pub(super) fn compact_everywhere(&mut self, whole: u64, call: Call, compact: &Compact) {
        let groups: Vec<GroupId> = self.routes.partitions().collect();
        let machine = call.machine;
        self.clients.parts.insert(whole, (groups.len(), Vec::new()));
        for group in groups {
            let ticket = self.ticket();
            let part = Call { caller: Caller::Part(whole), group, ..call.clone() };
            self.clients.calls.insert(ticket, part);
            let payload = Command::Compact(compact.clone()).encode();
            self.revisions.ask(&payload);
            self.tell(machine, Event::Request(Ticket(ticket), Request::Propose { group, payload }));
        }
        self.clients.calls.insert(whole, call);
    }

    /// Several partitions do a command together. The ticket says by which commit protocol.
    pub(super) fn transact(&mut self, machine: usize, ticket: u64, call: Call, command: Command) {
        let parts = split(&command, &|span, _| self.routes.groups_in(span));
        let asked: BTreeMap<GroupId, Bytes> = parts.iter().map(|(group, part)| (*group, part.encode())).collect();
        asked.values().for_each(|operations| self.revisions.ask(operations));
        self.transactions.ask(asked, &command);
        let in_turn = CommitProtocol::ALL[ticket as usize % CommitProtocol::ALL.len()];
        let protocol = self.config.commit.unwrap_or(in_turn);
        let parts = parts.iter().map(|(group, part)| (*group, TxnPart::from(part))).collect();
        self.clients.calls.insert(ticket, Call { read: Some(Reading::Together(command)), ..call });
        let request = Request::Transact(Box::new(Transact { protocol, parts }));
        self.tell(machine, Event::Request(Ticket(ticket), request));
    }

    /// What the client hears of a command that several partitions did together, or could not do.
    pub(super) fn answer_of(
        &mut self,
        machine: usize,
        ticket: Ticket,
        evaluations: &[Bytes],
        revision: Revision,
    ) -> Option<Told> {
        let call = self.clients.calls.get(&ticket.0);
        let Some(Reading::Together(command)) = call.and_then(|call| call.read.clone()) else {
            let detail = format!("request {} is no transaction, and is answered like one", ticket.0);
            self.fail(FailureKind::Answers, detail);
            return None;
        };
        let decoded = evaluations.iter().cloned().map(Evaluation::decode).collect::<Result<Vec<_>, _>>();
        let answer = decoded.map_err(|error| error.to_string()).and_then(|evaluations| {
            mvcc::cross_partition::answer(&command, &evaluations, revision).map_err(|fault| fault.to_string())
        });
        let outcome = self.judge(FailureKind::Answers, answer)?;
        if !matches!(outcome.result, OutcomeResult::Rejected(_)) {
            self.counters.count(Counter::WritesTogether);
            self.told_here(machine, &self.routes.groups_together(&command), revision);
        }
        Some(Told::Outcome(outcome))
    }

    /// A client hears of a write.
    pub(super) fn told_here(&mut self, machine: usize, groups: &[GroupId], revision: Revision) {
        if let Some(process) = &mut self.machines[machine].process {
            process.freshness.told(groups, revision);
        }
    }

    /// A partition has done its part of a request, or not.
    pub(super) fn part_done(&mut self, machine: usize, whole: u64, told: Told) {
        let Some((missing, parts)) = self.clients.parts.get_mut(&whole) else { return };
        *missing -= 1;
        parts.push(told);
        if *missing == 0
            && let Some((_, parts)) = self.clients.parts.remove(&whole)
        {
            self.answer(machine, Ticket(whole), together(parts));
        }
    }
}

/// What came of a compaction of which each partition did a part.
fn together(parts: Vec<Told>) -> Told {
    if parts.iter().all(|part| *part == Told::NotDone) {
        return Told::NotDone;
    }
    let outcomes = parts.into_iter().map(|part| if let Told::Outcome(outcome) = part { Some(outcome) } else { None });
    let Some(mut outcomes) = outcomes.collect::<Option<Vec<Outcome>>>() else { return Told::Unknown };
    // Where the floor was higher already there was nothing to do. The last of them knows the greatest revision.
    outcomes.sort_by_key(|outcome| (matches!(outcome.result, OutcomeResult::Compact(_)), outcome.revision));
    outcomes.pop().map_or(Told::Unknown, Told::Outcome)
}
