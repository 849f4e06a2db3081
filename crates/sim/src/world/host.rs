//! The threads of a node's host: the node's turns, the log, the state machine, and engine maintenance.
//!
//! As in the server, the effects of a turn execute in order, all waiting batches share one write and one sync, and
//! decided commands are applied in one atomic batch with the log position. Checkpoints and the sweep run concurrently.

use std::collections::{BTreeMap, BTreeSet};

use base::{ClusterVersion, Fault, GroupId, Index, ReplicaId};
use mvcc::{Engine, EventKind, LeaseChange, OutcomeResult, SplitState, StateHash};
use node::{Effect, Event, KeyStatus, PeerMessage, Ticket};
use storage::disk::is_full;
use storage::wal::Space;
use txn::{Entry, Message};

use super::describe::{describe_entry, describe_response};
use super::{SimEvent, World};
use crate::counters::Counter;
use crate::fault::FaultKind;
use crate::history::ClientReply;
use crate::machine::{ApplyJob, CrashInCommit, IoJob, MachineStatus, decode_mark, encode_mark};
use crate::random::{between, percent};
use crate::report::FailureKind;
use crate::restrictions::Access;

/// Commands in one batch of the engine at most.
const BATCH_COMMANDS_MAX: usize = 2048;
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
/// States are compared at multiples of this index. That suffices, because diverged states stay different.
const HASHED_EVERY: u64 = 4;
/// The smallest batch of the sweep in a retired store, which must be empty at the end of the run.
const RETIRED_ROWS_MIN: usize = 100;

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
    fn notify_lazily(&mut self, machine: usize, event: Event) {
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
        self.observe_members(machine);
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
            let dies = self.dies_in_commit(machine, &effect);
            match effect {
                // A crash loses the messages in transit, so this last one is delivered immediately.
                Effect::Send(to, message) if dies.is_some_and(|dies| dies.pause.is_none()) => {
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
        self.arm(machine);
    }

    /// The pending crash that this effect triggers in a coordinator, if any.
    fn dies_in_commit(&self, machine: usize, effect: &Effect) -> Option<CrashInCommit> {
        let crash = self.machines[machine].crash_in_commit?;
        let Effect::Send(_, PeerMessage::Transaction(Message::Propose(_, entry))) = effect else { return None };
        let is_meant =
            if crash.is_decided { matches!(entry, Entry::Finish(..)) } else { matches!(entry, Entry::Prepare(_)) };
        is_meant.then_some(crash)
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
            Effect::SnapshotInstall { group, id, mark } => {
                self.submit_io(machine, IoJob::SnapshotInstall { group, id, mark });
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
        let (leads, ballot) = replica.map(|replica| (replica.is_leader(), replica.ballot())).unwrap_or_default();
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
        if self.counters.get(Counter::Syncs).is_multiple_of(AUDIT_EVERY) {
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

    pub(super) fn work_on_apply(&mut self, machine: usize) {
        let (low, high) = self.plan.shape.apply_us;
        let state = &mut self.machines[machine];
        let life = state.life;
        let Some(process) = &mut state.process else { return };
        if process.applying > 0 || process.apply.is_empty() {
            return;
        }
        let (mut commands, mut first) = (0, None);
        let batch = process.apply.iter().take_while(|job| match job {
            ApplyJob::Apply { group, commands: more, .. } => {
                commands += more.len();
                commands <= BATCH_COMMANDS_MAX && *first.get_or_insert(*group) == *group
            }
            ApplyJob::Install(_) => false,
        });
        process.applying = batch.count().max(1);
        let duration = between(&mut self.random.host, low, high);
        self.schedule.after(duration, SimEvent::ApplyDone { machine, life });
    }

    pub(super) fn apply_done(&mut self, machine: usize) {
        let Some(process) = &mut self.machines[machine].process else { return };
        let jobs: Vec<_> = process.apply.drain(..std::mem::take(&mut process.applying)).collect();
        let (mut commands, mut last) = (Vec::new(), None);
        for job in jobs {
            match job {
                ApplyJob::Apply { group, commands: more, mark } => {
                    commands.extend(more);
                    last = Some((group, mark));
                }
                ApplyJob::Install(install) => self.submit_install(machine, install),
            }
        }
        let mut commands = commands.into_iter();
        while let Some((group, mark)) = &last {
            if let Err(fault) = self.apply(machine, *group, &mut commands, mark) {
                return self.stop(machine, &fault);
            }
            last.take_if(|_| commands.len() == 0 || self.machines[machine].process.is_none());
        }
        self.work_on_apply(machine);
    }

    /// Applies one batch, and leaves the commands that do not fit.
    fn apply(
        &mut self,
        machine: usize,
        group: GroupId,
        commands: &mut std::vec::IntoIter<node::CommittedCommand>,
        last_mark: &kernel::Mark,
    ) -> Result<(), Fault> {
        self.check_not_installing(machine, group);
        let state = &mut self.machines[machine];
        let (store, settled) = (state.store(group), &mut self.settled[group]);
        let Some(process) = &mut state.process else { return Ok(()) };
        let (mut mark, now) = (last_mark.clone(), self.schedule.now());
        let before = mvcc::mark(&*store.view())?.map(decode_mark).transpose()?.unwrap_or_default();
        let mut number = settled.number_after(before.position.index);
        let (running, count) = (&mut process.groups[group], commands.len());
        let (state_before, version_before) = (running.state.state(), running.state.cluster_version());
        let is_standby = group == GroupId::META && running.state.import().is_some();
        let was_fenced = running.state.is_fenced();
        let mut apply = running.state.begin(store.view())?;
        // Sometimes drops the changes, as when a watch starts while the batch is being applied.
        let is_kept = process.watches.is_wanted() && !percent(&mut self.random.host, 2);
        // The changes show when each lease's keys were deleted.
        apply.keep_changes();
        let (mut leases, mut expired, mut unsettled) = (Vec::new(), BTreeSet::new(), None);
        let mut ended_in = Vec::new();
        let mut replies: Vec<(Ticket, ClientReply)> = Vec::new();
        while let Some(task) = commands.next() {
            let is_new = settled.is_new(number);
            let outcome = apply.command(&task.payload, is_new || task.reply.is_some())?;
            let changed = apply.take_lease_changes();
            if let Some(outcome) = outcome.clone().filter(|_| is_new) {
                let (revision, is_expiry) = (outcome.revision, matches!(outcome.result, OutcomeResult::LeaseExpire(_)));
                let added = settled.add(now, task.payload, outcome);
                unsettled = unsettled.or(added.err());
                for change in changed.iter().filter(|_| group == GroupId::META) {
                    match change {
                        LeaseChange::Closing(lease) => settled.closes(lease.id, is_expiry),
                        LeaseChange::Gone(id) => {
                            self.leases.is_over(*id, now);
                            ended_in.push(self.leases.partitions_of(*id));
                            if settled.has_expired(*id, is_expiry) {
                                self.counters.count(Counter::LeasesExpired);
                                settled.ended(*id, revision);
                                expired.insert(*id);
                            }
                        }
                        _ => {}
                    }
                }
                if let Some(users) = self.users.as_mut().filter(|_| group == GroupId::META) {
                    let has_closing_leases = settled.has_closing_leases();
                    let access = Access { auth: apply.auth(), is_fenced: apply.is_fenced(), has_closing_leases };
                    users.restrictions.on_applied(now, &access, revision.max(self.revisions.reported()));
                }
            }
            leases.extend(changed);
            number = number.map(|number| number + 1);
            replies.extend(task.reply.zip(outcome).map(|(ticket, outcome)| (ticket, ClientReply::Outcome(outcome))));
            if commands.len() > 0 && apply.is_full() {
                mark = task.mark;
                break;
            }
        }
        let (index, count) = (mark.position.index, count - commands.len());
        let (members_changed, steps) = (apply.members_changed(), apply.take_txn_steps());
        let (topology_changed, fence_changed) = (apply.topology_changed(), apply.is_fenced() != was_fenced);
        let (state_after, version) = (apply.state(), apply.cluster_version());
        let (revisions, is_stamped) = (apply.take_revisions(), apply.stamped() == count);
        let (batch, changes) = apply.finish(encode_mark(&mark));
        store.write(batch)?;
        process.freshness.applied(group, &revisions, &running.state.state());
        if group != GroupId::META {
            let first_stamp = revisions.first().copied().filter(|_| is_stamped);
            process.watches.feed.holder.borrow_mut().applied(group, &state_after, first_stamp);
            self.leases.saw(group, &changes, now);
        }
        if let Some(users) = &mut self.users {
            users.restrictions.on_changes(&changes);
        }
        let mut ends = BTreeMap::new();
        for change in &changes {
            let lease = change.events.first().and_then(|event| event.prev_kv.as_ref()).map(|pair| pair.lease);
            let is_end = change.events.iter().all(|event| event.kind == EventKind::Delete);
            if let Some(lease) = lease.filter(|lease| is_end && expired.contains(lease)) {
                ends.insert(lease, change.revision);
            }
        }
        // Uses the last deletion on each lease, because clients delete its keys only before it ends.
        ends.into_iter().for_each(|(lease, revision)| settled.ended_at(lease, revision));
        let understood = state.understands(&self.plan.shape);
        let unsettled = unsettled.map_or(Ok(()), |detail| Err(format!("{group} at {}: {detail}", state.id)));
        if members_changed {
            state.directory.load(&*store.view())?;
            self.follow_members(machine);
        }
        self.check(FailureKind::Agreement, unsettled);
        self.counters.count(Counter::Applies);
        // The first node to apply a command is almost always the leader.
        let absent = ended_in.iter().filter(|partitions| !self.machines[machine].holds_all(partitions));
        self.counters.add(Counter::AbsentLeaseEnds, absent.count() as u64);
        if let Some(number) = number {
            self.settled[group].reached(index, number);
        }
        self.observe_split(machine, (group, index), state_before.split, &changes);
        if topology_changed {
            self.observe_topology(machine)?;
        }
        if is_standby {
            self.follow_import(machine)?;
        } else if group == GroupId::META {
            self.check_imported_leases(&leases);
        }
        if let Some(down_us) = self.machines[machine].crash_in_apply.take() {
            self.faults.had_effect(FaultKind::CrashInApply);
            if percent(&mut self.random.crash, 50) {
                self.machines[machine].flush()?;
            }
            let power = percent(&mut self.random.crash, 60);
            self.crash(machine, power, Some(down_us));
            return Ok(());
        }
        if topology_changed {
            self.follow_topology(machine)?;
        }
        self.publish(machine, group, (state_before.revision, state_after.revision), is_kept.then_some(changes));
        let (at, node) = (self.now(), self.machines[machine].id);
        self.trace.note(at, 6 + 16 * machine as u64, || format!("{node} has applied {group} {index}"));
        if index.0.is_multiple_of(HASHED_EVERY) {
            self.compare_state(machine, group, index)?;
        }
        for (ticket, reply) in replies {
            self.respond(machine, ticket, reply);
        }
        if !leases.is_empty() {
            self.notify_lazily(machine, Event::LeasesChanged { group, changes: leases });
        }
        for step in &steps {
            self.trace.note(now, 8 + 16 * machine as u64, || {
                let response = step.response.as_ref().map_or_else(String::new, describe_response);
                format!("{node} has applied {group}, {}: {response}", describe_entry(&step.entry))
            });
            let result = self.transactions.step(group, step, now);
            if !self.has_lost_writes() {
                self.check(FailureKind::Agreement, result);
            }
        }
        if !steps.is_empty() {
            self.notify_lazily(machine, Event::TransactionsChanged { group, steps });
        }
        if group == GroupId::META && (fence_changed || KeyStatus::of(&state_before) != KeyStatus::of(&state_after)) {
            self.notify(machine, Event::reservation_of(group, &*store.view())?);
        }
        if version > version_before {
            self.reach_cluster_version(machine, group, version, understood);
        }
        if commands.len() == 0 {
            self.notify_lazily(machine, Event::Applied { group, index });
        }
        Ok(())
    }

    /// Checks that a member supports the cluster version that it has reached.
    fn reach_cluster_version(
        &mut self,
        machine: usize,
        group: GroupId,
        version: ClusterVersion,
        understood: ClusterVersion,
    ) {
        self.counters.count(Counter::VersionsReached);
        if version > understood {
            let node = self.machines[machine].id;
            return self.fail(
                FailureKind::Agreement,
                format!("{node} reaches cluster version {version}, but supports {understood}"),
            );
        }
        self.notify_lazily(machine, Event::ClusterVersionReached { group, version });
    }

    /// Checks that all nodes have the same state at this index.
    pub(super) fn compare_state(&mut self, machine: usize, group: GroupId, index: Index) -> Result<(), Fault> {
        let state = &self.machines[machine];
        let stored = mvcc::state(&*state.view(group))?;
        let hash = match stored.split {
            // These stores have no readable keys, but a target is compared with its source later.
            SplitState::Receiving(_) | SplitState::Retired => {
                let (revision, compacted) = (stored.revision, stored.compacted);
                Ok(StateHash { hash: stored.keys as u32, revision, current: stored.newest(), compacted })
            }
            SplitState::Sealed(..) => mvcc::hash(&*mvcc::without_split(state.view(group))?, base::Revision(0)),
            _ => mvcc::hash(&*state.view(group), base::Revision(0)),
        };
        let hash = match hash {
            Ok(hash) => hash,
            Err(mvcc::ReadError::Fault(fault)) => return Err(fault),
            Err(mvcc::ReadError::Reject(reject)) => {
                self.fail(FailureKind::Agreement, format!("the current state cannot be hashed: {reject}"));
                return Ok(());
            }
        };
        let node = state.id;
        self.trace.mix(u64::from(hash.hash));
        let result = self.checkers[group].applied(node, index, hash);
        if self.check(FailureKind::Agreement, result) == Some(true) {
            self.counters.count(Counter::HashesCompared);
        }
        Ok(())
    }

    /// Engine maintenance: flushes, sweeps, and reports the new checkpoints to the node.
    pub(super) fn checkpoint(&mut self, machine: usize) {
        let (low, high) = self.plan.shape.checkpoint_us;
        let life = self.machines[machine].life;
        let before = self.machines[machine].checkpoints.clone();
        if let Err(fault) = self.flush_and_sweep(machine) {
            return self.stop(machine, &fault);
        }
        for (group, index) in self.machines[machine].checkpoints.clone() {
            if index > before.get(&group).copied().unwrap_or_default() {
                self.notify(machine, Event::Checkpointed { group, index });
            }
        }
        let pause = between(&mut self.random.host, low, high);
        self.schedule.after(pause, SimEvent::Checkpoint { machine, life });
    }

    fn flush_and_sweep(&mut self, machine: usize) -> Result<(), Fault> {
        let state = &mut self.machines[machine];
        state.flush()?;
        let (at, node) = (self.schedule.now(), state.id);
        self.trace.note(at, 7 + 16 * machine as u64, || format!("{node} has flushed {:?}", state.checkpoints));
        self.counters.count(Counter::Checkpoints);
        for group in self.machines[machine].groups() {
            self.sweep(machine, group)?;
        }
        Ok(())
    }

    /// Sweeps a few batches at a time, so that commands are applied in between.
    fn sweep(&mut self, machine: usize, group: GroupId) -> Result<(), Fault> {
        let store = self.machines[machine].store(group);
        let rows_min = if mvcc::state(&*store.view())?.is_retired() { RETIRED_ROWS_MIN } else { 0 };
        for _ in 0..8 {
            let piece = mvcc::sweep(&*store.view(), self.plan.shape.sweep_events.max(rows_min))?;
            let done = piece.done;
            if !piece.batch.rows.is_empty() {
                store.write(piece.batch)?;
                self.counters.count(Counter::Sweeps);
            }
            if done {
                break;
            }
        }
        Ok(())
    }
}
