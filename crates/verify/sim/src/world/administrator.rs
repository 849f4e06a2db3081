//! The administrator of a managed cluster. As the server does, it gathers the nodes' reports on any member, calls
//! `placement::admin`, and proposes the result.
//!
//! Invariant: a task is done once the committed topology shows it. A lost or outdated proposal is made again, which is
//! safe because topologies are replaced by compare-and-swap.

use std::sync::Arc;

use base::{GroupId, NodeId};
use mvcc::{Command, MemberStep, TopologyChange};
use node::{Event, Request, Ticket};
use placement::admin::Cluster;
use placement::{Intent, Topology};

use super::World;
use super::clients::{Call, Caller};
use super::cluster::cluster;
use super::tasks::{is_done, is_leaving};
use crate::config::Profile;
use crate::counters::Counter;
use crate::elastic::{Task, zone_of};
use crate::fault::FaultKind;
use crate::machine::{Machine, MachineStatus};
use crate::members::{is_quorum, record};

impl World<'_> {
    /// Continues the first task.
    pub(super) fn administer(&mut self) {
        self.follow_records();
        if self.healed && self.administrator.next_task().is_none() && self.config.profile != Profile::OverTheLimit {
            self.administrator.clean_up(cluster!(self));
        }
        while let Some(task) = self.administrator.next_task() {
            let is_done = match task {
                Task::LoseZone { zone, down_us } => self.healed || self.maybe_lose_zone(zone, down_us),
                Task::LoseMajority(partition) => self.healed || self.maybe_lose_majority(partition),
                _ => is_done(task, &self.topology),
            };
            if !is_done {
                return self.propose_task(task);
            }
            self.faults.had_effect(FaultKind::Administer);
            self.administrator.finish_task();
        }
    }

    /// Starts the machines that were admitted, and directs clients to the nodes that serve.
    fn follow_records(&mut self) {
        for index in 0..self.machines.len() {
            let machine = &self.machines[index];
            let (node, record) = (machine.id, self.topology.nodes.get(&machine.id));
            let own = machine.process.as_ref().and_then(|process| process.topology.nodes.get(&node));
            if record.is_some() && machine.status == MachineStatus::Spare {
                self.machines[index].join(Arc::clone(&self.topology));
                self.start_member(self.topology.nodes.keys().copied().collect(), node);
            } else if record.map_or(self.topology.is_managed, |record| is_leaving(record.intent)) {
                self.counters.add(Counter::MembersRemoved, u64::from(self.operator.set_member(node, false)));
            } else if own.is_some_and(|own| own.has_started && own.intent != Intent::Learn) {
                self.counters.add(Counter::MembersJoined, u64::from(self.operator.set_member(node, true)));
            }
        }
    }

    fn propose_task(&mut self, task: Task) {
        let now = self.now();
        if self.administrator.is_waiting(now) {
            return;
        }
        let Some((machine, cluster)) = self.gather() else { return };
        if self.administrator.needs_revision(task) {
            let ticket = self.request_recovery_revision(machine);
            return self.administrator.on_sent(ticket, now);
        }
        let next = match self.administrator.decide(self.config, task, &cluster) {
            Some(Ok(next)) if self.abandons_intact_node(&next) => return self.maybe_skip_task(),
            Some(Ok(next)) => next,
            Some(Err(refusal)) => {
                self.trace.note(now, 45, || format!("{task:?} is refused: {refusal}"));
                return self.maybe_skip_task();
            }
            None => return self.maybe_skip_task(),
        };
        let step = if let Task::Join(node) | Task::AddLearner(node) = task {
            Some(MemberStep::Add(record(node)))
        } else {
            None
        };
        if let Task::Remove(node) | Task::RemoveAtOnce(node) = task {
            let index = self.index_of(node);
            self.machines[index].injected.removed = true;
        }
        let ticket = self.propose_topology(machine, &next, step, &format!("{task:?}"));
        self.administrator.on_sent(ticket, now);
    }

    /// Proposes the result of a command on a machine. Returns the ticket.
    pub(super) fn propose_topology(
        &mut self,
        machine: usize,
        next: &Topology,
        step: Option<MemberStep>,
        command: &str,
    ) -> u64 {
        assert_eq!(self.topology.violation_by(next), None, "{command} has changed {:?}", self.topology);
        let founders = self.machines[machine].directory.records();
        let change = TopologyChange { version: next.version, topology: next.encode(), founders, step };
        let (group, payload) = (GroupId::META, Command::Topology(Box::new(change)).encode());
        let (ticket, life) = (self.ticket(), self.machines[machine].life);
        self.clients.calls.insert(ticket, Call { caller: Caller::Members, machine, life, group, read: None });
        self.trace.note(self.schedule.now(), 42, || format!("{command}: sends #{ticket} to n{}", machine + 1));
        self.notify(machine, Event::Request(Ticket(ticket), Request::Propose { group, payload }));
        ticket
    }

    /// Whether a topology removes a node at once that is only down. That may cost a partition its majority, so the
    /// administrator waits for the node instead.
    fn abandons_intact_node(&self, next: &Topology) -> bool {
        let is_intact = |node: &NodeId| !self.machines[self.index_of(*node)].is_destroyed();
        next.nodes.iter().any(|(node, record)| {
            let was_leaving = self.topology.nodes.get(node).is_some_and(|before| is_leaving(before.intent));
            record.intent == Intent::Remove && !was_leaving && is_intact(node)
        })
    }

    /// Skips a task that has been impossible for a while. A lost partition must be recovered in any case.
    fn maybe_skip_task(&mut self) {
        if self.administrator.on_refused(self.schedule.now()) && !self.config.loses_partition {
            self.counters.count(Counter::TasksSkipped);
            self.administrator.finish_task();
        }
    }

    /// A member that would pass a read barrier, another one each time, and the cluster as it sees it.
    pub(super) fn gather(&self) -> Option<(usize, Cluster)> {
        let now = self.now();
        let leader = self.machines[cluster!(self).leader(GroupId::META)?].id;
        let is_usable = |machine: &&Machine| {
            let version = machine.process.as_ref().map(|process| process.topology.version);
            let is_current = version == Some(self.topology.version) && machine.is_ready();
            let serves = self.operator.is_member(machine.id) && machine.is_working(now);
            is_current && serves && self.network.are_connected(&[machine.id, leader])
        };
        let usable: Vec<&Machine> = self.machines.iter().filter(is_usable).collect();
        let member = usable.get((self.tickets.next as usize).checked_rem(usable.len())?)?;
        Some((self.index_of(member.id), cluster!(self).gather(member)?))
    }

    /// Cuts the power of a zone, unless it has half of the voters that some group has or is about to have.
    fn maybe_lose_zone(&mut self, zone: u64, down_us: Option<u64>) -> bool {
        let survives = |node: &NodeId| zone_of(*node) != zone;
        let is_majority = |nodes: Vec<NodeId>| 2 * nodes.iter().filter(|node| survives(node)).count() > nodes.len();
        let current = || cluster!(self).groups().flat_map(|group| self.checkers[group].memberships.current());
        let is_safe = current().all(|members| is_quorum(members, |replica| survives(&members.nodes[&replica])))
            && self.topology.rows.values().all(|row| {
                let ordered = row.order().unwrap_or(row.members()).iter().filter(|replica| replica.is_voter);
                is_majority(row.target.clone()) && is_majority(ordered.map(|replica| replica.node).collect())
            });
        if !is_safe {
            return false;
        }
        self.counters.count(Counter::ZonesLost);
        for node in (1..=self.config.nodes_max()).map(NodeId).filter(|node| zone_of(*node) == zone) {
            match down_us {
                Some(_) => self.crash(self.index_of(node), true, down_us),
                None => self.lose(node),
            }
        }
        true
    }
}
