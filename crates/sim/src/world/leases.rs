//! Leases over several partitions, as the gateway of a node handles them: a partition is told of a lease before it gets
//! a key of it, and a client hears of a revocation when no key is left.

use base::{GroupId, LeaseId};
use mvcc::Command;
use mvcc::cross_partition::split;
use node::routing::LeaseCopies;
use node::{Event, LeaseAsk, Request, Response, Ticket};

use super::World;
use super::clients::{Call, Caller};
use crate::counters::Counter;
use crate::history::{Asked, Told};
use crate::report::FailureKind;

/// What goes on once a question about a lease is answered.
pub(crate) enum LeaseErrand {
    /// A write, and the leases that its partitions may not know.
    Write { whole: u64, call: Call, command: Command, unknown: Vec<(LeaseId, GroupId)> },
    /// The answer to a revocation.
    Tell { whole: u64, told: Told },
}

impl World<'_> {
    /// A command, in whosever name.
    pub(super) fn write(&mut self, machine: usize, ticket: u64, call: Call, command: Command) {
        let unknown = if self.config.has_clock() { self.unknown_leases(machine, &command) } else { Vec::new() };
        self.write_under(machine, ticket, call, command, unknown);
    }

    /// The leases that a command puts keys on, with the partitions that do not know them on this node.
    fn unknown_leases(&mut self, machine: usize, command: &Command) -> Vec<(LeaseId, GroupId)> {
        if !matches!(command, Command::Put(_) | Command::Txn(_)) {
            return Vec::new();
        }
        let copies = match self.routes.group_of(&Asked::Write(command.clone())) {
            Some(group) => LeaseCopies::of([(group, command.needs())]),
            None => {
                let parts = split(command, &|span, _| self.routes.groups_in(span));
                LeaseCopies::of(parts.iter().map(|(group, part)| (*group, part.needs())))
            }
        };
        let unknown = copies.missing(|group| self.machines[machine].view(group));
        let unknown = unknown.map_err(|fault| format!("a lease is unreadable: {fault}"));
        self.judge(FailureKind::Stopped, unknown).unwrap_or_default()
    }

    fn write_under(
        &mut self,
        machine: usize,
        whole: u64,
        call: Call,
        command: Command,
        mut unknown: Vec<(LeaseId, GroupId)>,
    ) {
        let Some((lease, partition)) = unknown.pop() else { return self.write_now(machine, whole, call, command) };
        self.clients.calls.insert(whole, call.clone());
        let ask = LeaseAsk::EnsureCopy { partition, newer_than: 0 };
        self.ask_about_lease(machine, lease, ask, LeaseErrand::Write { whole, call, command, unknown });
    }

    fn write_now(&mut self, machine: usize, ticket: u64, call: Call, command: Command) {
        match &command {
            Command::Compact(compact) if self.config.has_clock() => {
                return self.compact_everywhere(ticket, call, compact);
            }
            Command::LeaseRevoke(revoke) if self.config.has_clock() => drop(self.revoking.insert(ticket, revoke.id)),
            _ => {}
        }
        let Some(group) = self.routes.group_of(&Asked::Write(command.clone())) else {
            return self.transact(machine, ticket, call, command);
        };
        let payload = command.encode();
        self.revisions.ask(&payload);
        self.clients.calls.insert(ticket, call);
        self.tell(machine, Event::Request(Ticket(ticket), Request::Propose { group, payload }));
    }

    /// A lease was revoked, or not: its keys go after that.
    pub(super) fn wait_for_end(&mut self, machine: usize, whole: u64, lease: LeaseId, told: Told) {
        self.ask_about_lease(machine, lease, LeaseAsk::WaitUntilEnded, LeaseErrand::Tell { whole, told });
    }

    fn ask_about_lease(&mut self, machine: usize, lease: LeaseId, ask: LeaseAsk, errand: LeaseErrand) {
        let ticket = self.ticket();
        let life = self.machines[machine].life;
        self.lease_errands.insert(ticket, errand);
        self.clients
            .calls
            .insert(ticket, Call { caller: Caller::Lease, machine, life, group: GroupId::META, read: None });
        self.tell(machine, Event::Request(Ticket(ticket), Request::Lease { group: GroupId::META, lease, ask }));
    }

    /// The leader of group 0 has answered, or nobody has.
    pub(super) fn lease_told(&mut self, machine: usize, ticket: Ticket, response: &Response) {
        self.clients.calls.remove(&ticket.0);
        let is_answer = matches!(response, Response::Done | Response::Lease(_));
        match self.lease_errands.remove(&ticket.0) {
            Some(LeaseErrand::Write { whole, call, command, unknown }) if is_answer => {
                self.counters.add(Counter::LeasesSpread, u64::from(*response == Response::Done));
                self.write_under(machine, whole, call, command, unknown);
            }
            Some(LeaseErrand::Write { whole, .. }) => self.answer(machine, Ticket(whole), Told::NotDone),
            Some(LeaseErrand::Tell { whole, told }) => {
                self.answer(machine, Ticket(whole), if is_answer { told } else { Told::Unknown });
            }
            None => {}
        }
    }
}
