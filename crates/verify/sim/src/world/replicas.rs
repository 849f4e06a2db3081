//! Follows the topology on a node's host: creates, deletes and recovers replicas, makes new ones readable, and installs
//! the routing after a split.
//!
//! As in the server, a change consists of several durable steps, and a crash can separate any two. The identity file
//! decides: a start wipes every group that it does not list.

use std::sync::Arc;

use base::{Fault, GroupId, ReplicaId, Revision};
use kernel::Member;
use node::moves::{self, ReplicaChange};
use node::refound::Refounding;
use node::{Event, Usage};
use placement::{Role, Topology};
use procedures::host::Member as _;

use super::clients::{Call, Caller};
use super::cluster::cluster;
use super::io::rows;
use super::procedures::Finished;
use super::{SimEvent, World};
use crate::agreement::AgreementChecker;
use crate::counters::Counter;
use crate::elastic::MoveStep;
use crate::machine::{ApplyJob, IoJob, PendingChange, Process, Stage, stored_topology};
use crate::random::log_uniform;
use crate::report::FailureKind;
use crate::settled::Settled;

/// The shortest and the longest time that a step takes.
const STEP_US: (u64, u64) = (100, 50_000);
/// The workloads store so little that they would stay below the lowest threshold for a split.
const DATA_SCALE: u64 = 32;
/// With that scale, a split could otherwise give almost every key a partition, which makes a run slow.
const HALVINGS_MAX: usize = 3;

impl World<'_> {
    /// Records the topology in a machine's state of group 0 as committed.
    pub(super) fn observe_topology(&mut self, machine: usize) -> Result<(), Fault> {
        let Some(topology) = stored_topology(&*self.machines[machine].view(GroupId::META))? else { return Ok(()) };
        // A node that applies smaller batches may see an attempt that the first one skipped.
        for group in topology.rows.keys().copied() {
            if self.checkers.get(group).is_none() {
                self.checkers.set(group, Some(AgreementChecker::default()));
                self.settled.set(group, Some(Settled::default()));
            }
        }
        if topology.version > self.topology.version {
            let is_dead = |topology: &Topology, node| topology.nodes.get(node).is_some_and(|record| record.is_dead);
            let died = topology.nodes.keys().filter(|node| is_dead(&topology, node) && !is_dead(&self.topology, node));
            self.counters.add(Counter::NodesDeclaredDead, died.count() as u64);
            self.counters.count(Counter::Topologies);
            self.trace.note(self.schedule.now(), 46, || super::describe::describe_topology(&topology));
            let before = std::mem::replace(&mut self.topology, topology);
            self.record_recoveries();
            self.observe_growth(&before);
        }
        let groups = self.checkers.iter().map(|(group, _)| group);
        for group in groups.filter(|group| self.topology.is_removed(*group)).collect::<Vec<_>>() {
            self.replicas.abandon(group);
        }
        Ok(())
    }

    /// Passes on the topology in a machine's state of group 0, if it is newer than the last one.
    pub(super) fn follow_topology(&mut self, machine: usize) -> Result<(), Fault> {
        let Some(topology) = stored_topology(&*self.machines[machine].view(GroupId::META))? else { return Ok(()) };
        let Some(process) = &mut self.machines[machine].process else { return Ok(()) };
        if moves::is_newer(&topology, &process.topology) {
            process.topology = Arc::clone(&topology);
            self.notify(machine, Event::TopologyChanged(topology));
            if let Some(before) = self.machines[machine].follow_splits(self.config) {
                let live = self.partitions(machine);
                before.partitions().filter(|it| !live.contains(it)).for_each(|it| self.feed_forgets(machine, it));
                self.reroute_watches(machine, before.routing());
            }
            self.complete_replicas(machine);
            self.plan_soon(machine);
            self.start_copiers(machine);
        }
        Ok(())
    }

    /// Reports the size of each replica, and what the planner needs. Simulated nodes have no quota.
    pub(super) fn measure_usage(&mut self, machine: usize) {
        let state = &self.machines[machine];
        let size = |group| {
            let rows = rows(&*state.view(group)).expect("the engine in memory does not fail");
            (group, rows.iter().map(|(key, row)| (key.len() + row.len()) as u64).sum())
        };
        let replica_bytes: std::collections::BTreeMap<_, _> = state.groups().map(size).collect();
        let Some(topology) = state.process.as_ref().map(|process| Arc::clone(&process.topology)) else { return };
        let is_measured = |group: &GroupId| topology.role(*group) != Role::Live || state.is_readable(*group);
        let views = state.groups().filter(is_measured).map(|group| (group, state.view(group))).collect();
        let (now, routes) = (state.clock.read(self.now()), state.routes());
        let Some(Process { meter, requests, .. }) = self.machines[machine].process.as_deref_mut() else { return };
        let measures = meter.measure(now, (&topology, routes.routing().map()), views, requests.take());
        let (mut measures, used_bytes) =
            (measures.expect("the engine in memory does not fail"), replica_bytes.values().sum::<u64>());
        measures.data.values_mut().for_each(|measure| measure.amount *= DATA_SCALE);
        for steps in measures.halvings.values_mut() {
            steps.truncate(HALVINGS_MAX);
            steps.iter_mut().for_each(|step| step.bytes *= DATA_SCALE);
        }
        let state = &self.machines[machine];
        measures.damaged = state.groups().filter(|group| state.is_damaged(*group)).collect();
        let stored_bytes = used_bytes * self.plan.shape.stored_scale;
        let incomplete = measures.damaged.clone();
        let responding = cluster!(self).responding(state.id);
        let intact_members = responding.filter(|other| other.is_intact()).map(|other| other.id).collect();
        let sizes = Usage { used_bytes, stored_bytes, replica_bytes, ..Usage::default() };
        let usage = Usage { incomplete, intact_members, measures, ..sizes };
        self.notify(machine, Event::UsageMeasured(usage));
    }

    /// Requests a read barrier for each replica of a live partition that votes but is not readable yet.
    pub(super) fn complete_replicas(&mut self, machine: usize) {
        let (node, life) = (self.machines[machine].id, self.machines[machine].life);
        for group in self.machines[machine].groups().skip(1) {
            let state = &mut self.machines[machine];
            let replica = state.replica_id(group).filter(|_| !state.is_readable(group) && !state.lacks(group));
            let (Some(replica), Some(process)) = (replica, &mut state.process) else { continue };
            let votes = process.topology.rows.get(&group).is_some_and(|row| {
                row.members().iter().any(|member| member.node == node && member.id == replica && member.is_voter)
            });
            if votes && process.topology.role(group) == Role::Live && process.completing.insert(group) {
                let (ticket, call) =
                    (self.ticket(), Call { caller: Caller::Refresh, machine, life, group, read: None });
                self.start_procedure(ticket, call, async move |host| {
                    Ok(Finished::Completion(group, replica, host.read_barrier(vec![group]).await.ok()))
                });
            }
        }
    }

    /// The read barrier of a new replica has passed at `revision`, or has failed and will be repeated.
    pub(super) fn on_completion(
        &mut self,
        machine: usize,
        group: GroupId,
        replica: ReplicaId,
        revision: Option<Revision>,
    ) {
        let is_same = self.machines[machine].replica_id(group) == Some(replica);
        let Some(process) = &mut self.machines[machine].process else { return };
        process.completing.remove(&group);
        if let Some(revision) = revision.filter(|_| is_same && process.topology.role(group) == Role::Live) {
            process.freshness.add(group, revision);
            self.plan_soon(machine);
        }
    }

    /// Starts the change that the node has requested.
    pub(super) fn begin_change(
        &mut self,
        machine: usize,
        group: GroupId,
        change: ReplicaChange,
        topology: Arc<Topology>,
    ) {
        let (now, node) = (self.now(), self.machines[machine].id);
        self.trace.note(now, 47, || format!("{node} begins {change:?} of {group}"));
        let Some(process) = &mut self.machines[machine].process else { return };
        let earlier = process.changes.insert(group, PendingChange { change, topology, stage: Stage::Drain });
        assert!(earlier.is_none(), "{node} requests {change:?} of {group} during another change");
        self.schedule_change_step(machine, group);
    }

    /// Takes the next step of a change.
    pub(super) fn change_step(&mut self, machine: usize, group: GroupId) {
        let Some(process) = &self.machines[machine].process else { return };
        let PendingChange { change, topology, stage } = process.changes[&group].clone();
        if is_in_use(process, group) {
            return self.schedule_change_step(machine, group);
        }
        let crash_point = match (change, &stage) {
            (ReplicaChange::Delete, Stage::List) => Some(MoveStep::BeforeUnlisting),
            (_, Stage::List) => Some(MoveStep::BeforeListing),
            (_, Stage::RestartLog(_)) => Some(MoveStep::AfterLogDeletion),
            (_, Stage::DeleteLog) => Some(MoveStep::AfterUnlisting),
            (_, Stage::DeleteRows) => Some(MoveStep::AfterLogDeletion),
            (_, Stage::Open) => Some(MoveStep::AfterListing),
            (_, Stage::Drain) => None,
        };
        if crash_point.is_some_and(|step| self.maybe_crash_in_move(machine, step)) {
            return;
        }
        let next = match self.execute_step(machine, group, change, &topology, stage) {
            Ok(next) => next,
            Err(fault) => return self.stop(machine, &fault),
        };
        let Some(process) = &mut self.machines[machine].process else { return };
        match next {
            Some(stage) => {
                process.changes.insert(group, PendingChange { change, topology, stage });
                self.schedule_change_step(machine, group);
            }
            None => drop(process.changes.remove(&group)),
        }
    }

    /// Returns the stage that follows, unless the change is complete.
    fn execute_step(
        &mut self,
        machine: usize,
        group: GroupId,
        change: ReplicaChange,
        topology: &Arc<Topology>,
        stage: Stage,
    ) -> Result<Option<Stage>, Fault> {
        let state = &mut self.machines[machine];
        let replica = match change {
            ReplicaChange::Create(replica) | ReplicaChange::Found(replica) | ReplicaChange::Recover { replica, .. } => {
                Some(replica)
            }
            ReplicaChange::Delete => None,
        };
        Ok(Some(match (stage, change) {
            (Stage::Drain, ReplicaChange::Recover { replica, index, recovery }) => {
                let member = Member { replica, node: state.id };
                let refounding = Refounding { member, index, revision: recovery.revision };
                let mark = state.refound(self.config, &self.plan.shape, group, refounding)?;
                let records = mvcc::txn_records(&*state.view(group))?.records;
                self.close_replica(machine, group);
                self.restart_ledgers(group, &mark, &records);
                Stage::RestartLog(mark)
            }
            (Stage::Drain, ReplicaChange::Found(_)) => {
                state.found(group, &moves::founding_mark(topology, group))?;
                Stage::List
            }
            (Stage::Drain, _) => {
                self.close_replica(machine, group);
                Stage::List
            }
            (Stage::RestartLog(mark), _) => {
                state.restart_log(group, Some(&mark))?;
                Stage::List
            }
            (Stage::List, _) => {
                state.list(group, replica, topology)?;
                self.check_listed(machine);
                if replica.is_some() { Stage::Open } else { Stage::DeleteLog }
            }
            (Stage::DeleteLog, _) => {
                state.restart_log(group, None)?;
                Stage::DeleteRows
            }
            (Stage::DeleteRows, _) => {
                state.delete_rows(group)?;
                self.counters.count(Counter::ReplicasDeleted);
                self.notify(machine, Event::ReplicaChanged { group, start: None });
                return Ok(None);
            }
            (Stage::Open, _) => {
                let events = state.open(self.config, &self.plan.shape, group, self.random.host.next_u64())?;
                self.counters.count(Counter::ReplicasCreated);
                self.counters.add(Counter::ReplicasReturned, u64::from(self.replicas.has_left(group, state.id)));
                events.into_iter().for_each(|event| self.notify(machine, event));
                return Ok(None);
            }
        }))
    }

    /// Makes a replica inaccessible, if there is one.
    fn close_replica(&mut self, machine: usize, group: GroupId) {
        self.abandon_blocked(machine, group);
        self.machines[machine].damaged.remove(&group);
        self.machines[machine].close(group);
        self.feed_forgets(machine, group);
    }

    /// Checks the replicas that a machine lists against the ledger.
    pub(super) fn check_listed(&mut self, machine: usize) {
        let state = &self.machines[machine];
        // The other nodes refuse a machine that has lost its data, so its replicas never take part.
        if let Some(process) = state.process.as_ref().filter(|_| !state.injected.wiped) {
            let result = self.replicas.on_list(state.id, &process.holdings.replicas);
            self.check(FailureKind::Placement, result);
        }
    }

    fn schedule_change_step(&mut self, machine: usize, group: GroupId) {
        let delay = log_uniform(&mut self.random.host, STEP_US.0, STEP_US.1);
        self.schedule.after(delay, SimEvent::ChangeStep { machine, life: self.machines[machine].life, group });
    }
}

/// Whether a thread of the host has an earlier job of a group.
fn is_in_use(process: &Process, group: GroupId) -> bool {
    let applies = process.apply.iter().any(|job| match job {
        ApplyJob::Apply { group: of, .. } => *of == group,
        ApplyJob::Install(install) => install.group == group,
    });
    let reads = process.io.iter().any(|job| match job {
        IoJob::Load(of, _) | IoJob::SnapshotOpen(of, _) | IoJob::SnapshotInstall { group: of, .. } => *of == group,
        IoJob::SnapshotRead(_) | IoJob::SnapshotClose(_) | IoJob::SnapshotWrite { .. } | IoJob::SnapshotDiscard(_) => {
            false
        }
    });
    let writes = process.log.queue.iter().flat_map(|(_, batch)| batch).any(|(of, _)| *of == group);
    applies || reads || writes || process.installs.iter().any(|install| install.group == group)
}
