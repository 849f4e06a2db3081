//! The threads of a node's host that run its turns and write its log. `state_machines` has the others.
//!
//! As in the server, the effects of a turn execute in order, and all waiting batches share one write and one sync.

use base::{Fault, GroupId, Index, ReplicaId};
use node::{Effect, Event, PeerMessage};
use storage::disk::is_full;
use storage::wal::Space;
use txn::{Entry, Message};

use super::{SimEvent, World};
use crate::counters::Counter;
use crate::fault::{CommitStep, FaultKind};
use crate::machine::{ApplyJob, CrashInCommit, IoJob, MachineStatus};
use crate::random::{between, percent};
use crate::report::FailureKind;

/// Log maintenance runs after the log has been idle for this long.
const LOG_IDLE_US: u64 = 50_000;
/// The number of batches between two rounds of maintenance on a busy log.
const UPKEEP_EVERY: u32 = 64;
/// How long a removed node keeps running, so that its last responses are delivered.
const REMOVAL_GRACE_US: u64 = 1_000_000;
/// The number of turns between checks of the node's invariants.
const CHECK_EVERY: u64 = 8;
/// The number of syncs between comparisons of a disk with its ledger.
const AUDIT_EVERY: u64 = 48;

impl World<'_> {
    /// Queues an event for the node, and schedules a turn.
    pub(super) fn notify(&mut self, machine: usize, event: Event) {
        let life = self.machines[machine].life;
        let Some(process) = &mut self.machines[machine].process else { return };
        process.inbox.push(event);
        if !process.turn_scheduled {
            process.turn_scheduled = true;
            let delay = between(&mut self.random.host, 2, 60);
            self.schedule.after(delay, SimEvent::Turn { machine, life });
        }
    }

    /// Queues an event from the apply thread. As in the server, it causes a turn only if the node is waiting for it.
    pub(super) fn notify_lazily(&mut self, machine: usize, event: Event) {
        let Some(process) = &mut self.machines[machine].process else { return };
        if process.node.waits_for_apply() {
            return self.notify(machine, event);
        }
        process.inbox.push(event);
    }

    pub(super) fn wake(&mut self, machine: usize, at: u64) {
        let now = self.machines[machine].clock.read(self.now());
        let Some(process) = &mut self.machines[machine].process else { return };
        if process.wake_at != at {
            return;
        }
        process.wake_at = u64::MAX;
        if process.node.next_deadline() <= now { self.turn(machine) } else { self.arm(machine) }
    }

    /// Schedules a wake-up at the node's next deadline.
    fn arm(&mut self, machine: usize) {
        let now = self.now();
        let state = &mut self.machines[machine];
        let life = state.life;
        let Some(process) = &mut state.process else { return };
        let due = match state.clock.when(process.node.next_deadline()) {
            due if due > now => due,
            // Nothing should be overdue after a turn. If something is, time must still advance.
            _ => now + 50_000,
        };
        if due < process.wake_at {
            process.wake_at = due;
            self.schedule.at(due, SimEvent::Wake { machine, life, at: due });
        }
    }

    /// Recomputes the wake-up after a change to the clock.
    pub(super) fn rearm(&mut self, machine: usize) {
        if let Some(process) = &mut self.machines[machine].process {
            process.wake_at = u64::MAX;
        }
        self.arm(machine);
    }

    /// One turn of the node.
    pub(super) fn turn(&mut self, machine: usize) {
        self.counters.count(Counter::Turns);
        let world = self.now();
        let state = &mut self.machines[machine];
        let now = state.clock.read(world);
        let Some(process) = &mut state.process else { return };
        process.turn_scheduled = false;
        process.turns += 1;
        for event in std::mem::take(&mut process.inbox) {
            process.node.handle(now, event);
        }
        if process.node.next_deadline() <= now {
            process.node.handle(now, Event::Tick);
        }
        let effects = process.node.finish_turn(now);
        if process.turns.is_multiple_of(CHECK_EVERY) {
            process.node.check();
        }
        if let Some(group) = process.node.group_with_lost_entries() {
            let (place, detail) = (format!("the log of {group}"), "it has lost acknowledged entries".to_owned());
            let is_reverted = state.injected.wiped;
            return self
                .stop(machine, &if is_reverted { Fault::Refused(detail) } else { Fault::corrupt(place, detail) });
        }
        self.observe_members(machine);
        self.check_proposals(machine, &effects);
        let mut is_paused = false;
        for effect in effects {
            if is_paused && matches!(effect, Effect::Send(_, PeerMessage::Transaction(_))) {
                // The other partitions do not receive this message. It is retransmitted later.
                continue;
            }
            if let Some((effects, down_us)) = &mut self.machines[machine].crash_in_turn {
                if *effects == 0 {
                    let down_us = *down_us;
                    self.faults.had_effect(FaultKind::CrashInTurn);
                    let power = percent(&mut self.random.crash, 60);
                    return self.crash(machine, power, Some(down_us));
                }
                *effects -= 1;
            }
            let pending = self.pending_crash(machine, &effect);
            let dies = pending.and_then(|(crash, is_due)| is_due.then_some(crash));
            match effect {
                // A crash loses the messages in transit, so the last ones are delivered immediately.
                Effect::Send(to, message) if pending.is_some_and(|(crash, _)| crash.pause.is_none()) => {
                    let mut frame = Vec::new();
                    message.encode(&mut frame);
                    self.arrive_frame((self.machines[machine].id, to), None, frame.into());
                }
                effect => self.execute(machine, effect),
            }
            if let Some(CrashInCommit { pause, down_us, .. }) = dies {
                self.faults.had_effect(FaultKind::CrashInCommit);
                match pause {
                    Some(fault) => {
                        self.machines[machine].crash_in_commit = None;
                        self.pause(fault, machine, down_us);
                        is_paused = true;
                    }
                    None => return self.crash(machine, false, Some(down_us)),
                }
            }
            if self.machines[machine].process.is_none() || self.failure.is_some() {
                return;
            }
        }
        self.observe(machine);
        self.maybe_end_repair(machine);
        self.maybe_serve_held(machine);
        self.arm(machine);
    }

    /// The pending crash of a coordinator that must follow this effect, if any, and whether it follows at once.
    fn pending_crash(&self, machine: usize, effect: &Effect) -> Option<(CrashInCommit, bool)> {
        let crash = self.machines[machine].crash_in_commit?;
        let Effect::Send(_, PeerMessage::Transaction(Message::Propose(group, entry))) = effect else { return None };
        match (crash.after, entry) {
            (CommitStep::FirstPrepare, Entry::Prepare(_)) | (CommitStep::Outcome, Entry::Finish(..)) => {
                Some((crash, true))
            }
            (CommitStep::LastPrepare, Entry::Prepare(part)) => {
                Some((crash, part.txn.participants().last() == Some(group)))
            }
            _ => None,
        }
    }

    fn execute(&mut self, machine: usize, effect: Effect) {
        let at = self.now();
        match effect {
            Effect::Persist(lsn, batch) => {
                self.trace.note(at, 1 + 16 * machine as u64, || format!("n{} writes {lsn}", machine + 1));
                self.only_confirmed_leaders_end_leases(machine, &batch);
                self.check_revisions(machine, &batch);
                self.observe_orders(machine, &batch);
                self.observe_restrictions(machine, &batch);
                let (cut, compacted) = self.machines[machine].ledger.issue(lsn, &batch);
                self.counters.add(Counter::Truncations, cut);
                self.counters.add(Counter::LogCompactions, compacted);
                if let Some(process) = &mut self.machines[machine].process {
                    process.log.queue.push_back((lsn, batch));
                }
                self.work_on_log(machine);
            }
            Effect::Send(to, message) => {
                if let PeerMessage::Group(message) = &message {
                    let state = &self.machines[machine];
                    let checked = state.ledger.check(message, state.checkpoint(message.group));
                    let checked = checked.map_err(|detail| format!("{} to {to} {detail}", state.id));
                    let leaves = self.checkers[message.group].confirmations.leaves(state.clock.read(at), message);
                    let leaves = leaves.map_err(|detail| format!("{} to {to} {detail}", state.id));
                    if self.check(FailureKind::Durability, checked) == Some(true) {
                        self.counters.count(Counter::PromisesChecked);
                    }
                    self.check(FailureKind::Agreement, leaves);
                }
                self.only_leaders_end_leases(machine, to, &message);
                self.send(machine, to, &message);
            }
            Effect::Apply { group, commands, mark } => {
                self.decide(machine, group, mark.position.index);
                let result = self.replicas.on_commit(group, &mark.membership);
                self.check(FailureKind::Placement, result);
                if let Some(process) = &mut self.machines[machine].process {
                    process.apply.push_back(ApplyJob::Apply { group, commands, mark });
                }
                self.work_on_apply(machine);
            }
            Effect::Reply(ticket, response) => self.reply(machine, ticket, &response),
            Effect::Load(group, request) => self.submit_io(machine, IoJob::Load(group, request)),
            Effect::SnapshotOpen(group, id) => self.submit_io(machine, IoJob::SnapshotOpen(group, id)),
            Effect::SnapshotRead(id) => self.submit_io(machine, IoJob::SnapshotRead(id)),
            Effect::SnapshotClose(id) => self.submit_io(machine, IoJob::SnapshotClose(id)),
            Effect::SnapshotWrite { id, sequence, chunk, .. } => {
                self.submit_io(machine, IoJob::SnapshotWrite { id, sequence, chunk });
            }
            Effect::SnapshotInstall { group, id, mark, replay } => {
                self.submit_io(machine, IoJob::SnapshotInstall { group, id, mark, replay });
            }
            Effect::SnapshotDiscard(id) => self.submit_io(machine, IoJob::SnapshotDiscard(id)),
            Effect::ChangeReplica { group, change, topology } => self.begin_change(machine, group, change, topology),
        }
    }

    /// Checks that the entries up to `until`, which the node is about to apply, are decided.
    fn decide(&mut self, machine: usize, group: GroupId, until: Index) {
        let is_removed = self.topology.is_removed(group);
        let Some(process) = &mut self.machines[machine].process else { return };
        let handed = &mut process.groups[group].handed;
        let from = std::mem::replace(handed, until).next();
        if is_removed {
            // The replicas that made up the quorum may be deleted already.
            return;
        }
        let status = process.node.status(group);
        let (machines, replicas, checker) = (&self.machines, &self.replicas, &mut self.checkers[group]);
        let (node, log) = (machines[machine].id, machines[machine].ledger.appended(group));
        // The node may have dropped the replica later in this turn.
        let ballot = status.map_or(log.promised, |status| status.ballot);
        let result = (from.0..=until.0).map(Index).try_for_each(|index| {
            let key = log.get(index).ok_or_else(|| format!("{node} applies {index}, which is not in its log"))?;
            let holds = |replica: ReplicaId| {
                let holder = replicas.node_of(group, replica);
                holder.is_some_and(|holder| machines[holder.0 as usize - 1].held(group, index, key))
            };
            checker.decide((node, ballot), index, key, holds).map(drop)
        });
        self.check(FailureKind::Agreement, result);
    }

    /// Records the memberships in effect, before any effect that depends on them is checked.
    fn observe_members(&mut self, machine: usize) {
        let life = self.machines[machine].life;
        let Some(process) = &mut self.machines[machine].process else { return };
        let mut changed = Vec::new();
        for (group, running) in process.groups.iter_mut() {
            let Some(replica) = process.node.replica(group) else { continue };
            let membership = replica.membership();
            if running.membership != Some(membership.index) && !membership.voters.is_empty() {
                running.membership = Some(membership.index);
                let is_new = self.checkers[group].memberships.meet(membership);
                self.counters.add(Counter::JointMemberships, u64::from(is_new && membership.is_joint()));
                changed.extend(is_new.then_some(group));
            }
        }
        // The partitions follow this group.
        let is_removed = process.node.replica(GroupId::META).is_some_and(kernel::Replica::is_removed);
        let is_out = || process.node.cluster_status().is_some_and(|status| status.removed.is_some());
        if is_removed && !process.leaves && is_out() {
            process.leaves = true;
            self.schedule.after(REMOVAL_GRACE_US, SimEvent::StopRemoved { machine, life });
        }
        changed.into_iter().for_each(|group| self.observe_change(machine, group));
    }

    /// Stops a removed node at the end of its grace period.
    pub(super) fn stop_removed(&mut self, machine: usize) {
        let fault = Fault::Refused(format!("{} was removed", self.machines[machine].id));
        self.stop(machine, &fault);
    }

    /// Records changes of leadership after a turn.
    fn observe(&mut self, machine: usize) {
        self.machines[machine].groups().for_each(|group| self.observe_role(machine, group));
    }

    fn observe_role(&mut self, machine: usize, group: GroupId) {
        let now = self.now();
        let state = &mut self.machines[machine];
        let Some(process) = &mut state.process else { return };
        let replica = process.node.replica(group);
        let (leads, ballot) = replica.map_or_default(|replica| (replica.is_leader(), replica.ballot()));
        let led = &mut process.groups[group].led;
        if leads == (*led != base::Ballot::ZERO) {
            return;
        }
        let node = state.id;
        if !leads {
            *led = base::Ballot::ZERO;
            if group == GroupId::META {
                self.timeline.stops_leading(node, now);
            }
            self.trace.note(now, 2, || format!("{node} stops leading {group}"));
            return self.start_copiers(machine);
        }
        *led = ballot;
        let result = self.checkers[group].leads(node, ballot, state.ledger.appended(group));
        self.timeline.elected(group, node, now);
        if group == GroupId::META {
            self.timeline.leads(node, ballot, now);
        }
        self.trace.note(now, 3, || format!("{node} leads {group} in {ballot}"));
        self.counters.count(Counter::Elections);
        self.check(FailureKind::Agreement, result);
        self.start_copiers(machine);
    }

    /// Stops the process because of a fault.
    pub(super) fn stop(&mut self, machine: usize, fault: &Fault) {
        if self.machines[machine].disk.is_off() {
            // The healing clears the planned downtime.
            let down_us = self.machines[machine].crash_on_disk.take().unwrap_or(100_000);
            self.faults.had_effect(FaultKind::CrashOnDisk);
            return self.crash(machine, true, Some(down_us));
        }
        if !self.machines[machine].is_expected(fault) {
            let node = self.machines[machine].id;
            return self.fail(FailureKind::Stopped, format!("{node} stops without an injected fault: {fault}"));
        }
        self.counters.count(Counter::Stopped);
        let now = self.now();
        let node = self.machines[machine].id;
        self.trace.note(now, 4, || format!("{node} stops: {fault}"));
        match fault {
            Fault::Io { .. } => {
                let kind = match fault {
                    _ if is_full(fault) => FaultKind::Full,
                    Fault::Io { operation: "write", .. } => FaultKind::WriteError,
                    _ => FaultKind::SyncError,
                };
                self.faults.had_effect(kind);
                let power = percent(&mut self.random.crash, 50);
                let down_us = between(&mut self.random.crash, 200_000, 3_000_000);
                self.crash(machine, power, Some(down_us));
            }
            Fault::Refused(_) if self.machines[machine].injected.removed => {
                self.crash(machine, false, None);
                self.counters.count(Counter::RemovedNodesStopped);
                self.machines[machine].status = MachineStatus::Removed;
            }
            Fault::Corrupt { .. } | Fault::Refused(_) => {
                self.crash(machine, false, None);
                self.refuse(machine, fault.to_string());
            }
        }
    }

    fn work_on_log(&mut self, machine: usize) {
        let (low, high) = self.plan.shape.sync_us;
        let now = self.now();
        let state = &mut self.machines[machine];
        let life = state.life;
        let Some(process) = &mut state.process else { return };
        if process.log.taking > 0 || process.log.queue.is_empty() {
            return;
        }
        process.log.taking = process.log.queue.len();
        process.log.writing_since = now;
        let duration = between(&mut self.random.host, low, high);
        self.schedule.after(duration, SimEvent::LogDone { machine, life });
    }

    pub(super) fn log_done(&mut self, machine: usize) {
        let Some(process) = &mut self.machines[machine].process else { return };
        let taking = std::mem::take(&mut process.log.taking);
        let batches: Vec<_> = process.log.queue.drain(..taking).collect();
        let appended = batches.iter().try_for_each(|(lsn, batch)| process.wal.append(*lsn, batch));
        let synced = appended.and_then(|()| process.wal.sync());
        let synced = match synced {
            Ok(synced) => synced,
            Err(fault) => return self.stop(machine, &fault),
        };
        process.log.since_upkeep += 1;
        let busy = process.log.since_upkeep >= UPKEEP_EVERY;
        let at = self.now();
        let lsn = *synced.get();
        self.trace.note(at, 5 + 16 * machine as u64, || format!("n{} has synced {lsn}", machine + 1));
        self.machines[machine].ledger.synced(lsn);
        self.counters.count(Counter::Syncs);
        if self.counters.get(Counter::Syncs).is_multiple_of(AUDIT_EVERY) && !self.config.is_timed {
            self.audit(machine);
        }
        self.notify(machine, Event::Persisted(synced));
        if busy {
            self.maintain_log(machine);
        }
        self.work_on_log(machine);
        self.schedule_upkeep(machine, LOG_IDLE_US);
    }

    /// Checks that everything promised would survive a crash at this moment.
    fn audit(&mut self, machine: usize) {
        let state = &self.machines[machine];
        // A disk with lost writes or corruption is checked when the node starts from it.
        if state.injected.lies || state.injected.damage || state.disk.is_off() || state.is_repairing() {
            return;
        }
        let result = state.audit(self.config, &self.plan.shape).map_err(|detail| format!("{}: {detail}", state.id));
        self.counters.count(Counter::Audits);
        self.counters.count(Counter::LastMembers);
        self.check(FailureKind::Recovery, result);
    }

    pub(super) fn schedule_upkeep(&mut self, machine: usize, delay: u64) {
        let life = self.machines[machine].life;
        let Some(process) = &mut self.machines[machine].process else { return };
        if process.log.since_upkeep > 0 && !process.log.upkeep_scheduled {
            process.log.upkeep_scheduled = true;
            self.schedule.after(delay, SimEvent::LogUpkeep { machine, life });
        }
    }

    pub(super) fn log_upkeep(&mut self, machine: usize) {
        let Some(process) = &mut self.machines[machine].process else { return };
        process.log.upkeep_scheduled = false;
        if process.log.taking > 0 {
            return self.schedule_upkeep(machine, LOG_IDLE_US);
        }
        if self.maintain_log(machine) {
            self.schedule_upkeep(machine, 300);
        }
    }

    /// Seals the idle logs of the nodes that may suffer damage, and retires their damaged segments.
    pub(super) fn care_for_logs(&mut self) {
        for node in self.plan.victims() {
            let machine = self.index_of(node);
            let is_working = self.machines[machine].is_working(self.now());
            let Some(process) = &mut self.machines[machine].process else { continue };
            if !is_working || !process.log.queue.is_empty() {
                continue;
            }
            let unreadable = process.reader.unreadable();
            if let Err(fault) = process.wal.seal().and_then(|()| process.wal.retire_damaged()) {
                self.stop(machine, &fault);
            }
            for (group, index) in unreadable {
                self.notify(machine, Event::EntryUnreadable { group, index });
            }
        }
    }

    /// Runs one step of log maintenance. Returns whether more work remains.
    fn maintain_log(&mut self, machine: usize) -> bool {
        let Some(process) = &mut self.machines[machine].process else { return false };
        match process.wal.maintain() {
            Ok(more) => {
                if !more {
                    process.log.since_upkeep = 0;
                }
                if matches!(process.wal.space(), Space::Low { .. }) {
                    self.faults.had_effect(FaultKind::Full);
                }
                more
            }
            Err(fault) => {
                self.stop(machine, &fault);
                false
            }
        }
    }
}
