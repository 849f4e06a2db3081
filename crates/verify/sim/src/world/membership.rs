//! Carries out the steps of the operator: sends its requests, and starts and destroys machines.

use std::collections::BTreeSet;

use base::{GroupId, NodeId};
use node::{Event, Ticket};

use super::clients::{Call, Caller};
use super::cluster::cluster;
use super::operator::{Action, Change, next_action};
use super::{SimEvent, World};
use crate::counters::Counter;
use crate::fault::FaultKind;
use crate::machine::MachineStatus;
use crate::members::Directory;
use crate::random::{between, percent};

impl World<'_> {
    /// Continues the pending changes. Requests go to the leader; a refused or lost request is repeated.
    pub(super) fn operate(&mut self) {
        for (position, change) in self.operator.due() {
            let Some(first) = cluster!(self).leader(GroupId::META) else { continue };
            match next_action(cluster!(self), first, change) {
                Action::Wait => {}
                Action::Send(leader, request) => {
                    let ticket = self.ticket();
                    let life = self.machines[leader].life;
                    let call =
                        Call { caller: Caller::Members, machine: leader, life, group: GroupId::META, read: None };
                    self.clients.calls.insert(ticket, call);
                    self.operator.on_sent(position, ticket);
                    if let Change::Remove(node) = change {
                        let gone = self.index_of(node);
                        self.machines[gone].injected.removed = true;
                    }
                    let now = self.now();
                    self.trace.note(now, 42, || format!("{change:?}: sends #{ticket} to n{}: {request:?}", leader + 1));
                    self.notify(leader, Event::Request(Ticket(ticket), request));
                }
                Action::Start(node) => self.start_member(self.machines[first].directory.members.clone(), node),
                Action::Done => {
                    self.faults.had_effect(self.operator.finish(position));
                    self.counters.count(match change {
                        Change::Add(_) => Counter::MembersJoined,
                        Change::Remove(_) => Counter::MembersRemoved,
                    });
                }
            }
        }
    }

    /// Starts a machine with an empty disk as the added member, with this list of the others.
    pub(super) fn start_member(&mut self, mut members: BTreeSet<NodeId>, node: NodeId) {
        members.insert(node);
        let index = self.index_of(node);
        let delay = between(&mut self.random.crash, 10_000, 1_000_000);
        let machine = &mut self.machines[index];
        machine.directory = Directory::new(members);
        machine.status = MachineStatus::Down;
        let life = machine.life;
        self.schedule.after(delay, SimEvent::Restart { machine: index, life });
    }

    /// A member loses its disk, or its whole machine, and is replaced by a new one.
    pub(super) fn replace(&mut self, node: NodeId, by: NodeId, down_us: u64) {
        if !self.operator.is_member(node) {
            return;
        }
        if percent(&mut self.random.crash, 50) {
            self.wipe(node, down_us);
        } else {
            self.lose(node);
        }
        self.operator.start_change(Change::Remove(node), FaultKind::Replace);
        self.operator.start_change(Change::Add(by), FaultKind::Replace);
    }
}
