//! Injects the planned faults and heals them.

use base::{Fault as NodeFault, GroupId, NodeId};
use node::{Event, Request, Ticket};
use storage::disk::WriteFault;
use storage::{Disk, MemDisk};

use super::clients::{Call, Caller};
use super::cluster::cluster;
use super::operator::Change;
use super::{START_US, SimEvent, World};
use crate::counters::Counter;
use crate::fault::{Fault, FaultKind};
use crate::machine::{CrashInCommit, MachineStatus, StartError};
use crate::plan::WARM_UP_US;
use crate::random::{between, percent, pick, stream};
use crate::report::FailureKind;

/// Bytes of a block of the disk.
const BLOCK: usize = 4096;
/// The first bytes of every frame in a log segment.
const FRAME_MAGIC: &[u8] = b"SWL1";

impl World<'_> {
    pub(super) fn begin_fault(&mut self, number: usize) {
        let plan = self.plan;
        let fault = &plan.faults[number].fault;
        let at = self.now();
        if self.healed {
            return;
        }
        self.trace.note(at, 20, || format!("*** {fault}"));
        self.timeline.fault(at, fault);
        match fault {
            Fault::Crash { node, power, down_us } => self.crash_of(*node, *power, *down_us),
            Fault::CrashInTurn { node, effects, down_us } => {
                let index = self.index_of(*node);
                self.machines[index].crash_in_turn = Some((*effects, *down_us));
            }
            Fault::CrashInApply { node, down_us } => {
                let index = self.index_of(*node);
                self.machines[index].crash_in_apply = Some(*down_us);
            }
            Fault::CrashInCommit { node, is_pause, after, down_us } => {
                let index = self.index_of(*node);
                let pause = is_pause.then_some(number);
                self.machines[index].crash_in_commit = Some(CrashInCommit { pause, after: *after, down_us: *down_us });
            }
            Fault::CrashInMove { step, down_us } => self.faults.add_move_crash(*step, *down_us),
            Fault::Administer(task) => self.administrator.add(*task),
            Fault::Grow(goal) => self.grower.add(*goal),
            Fault::DisruptSplit { step, .. } => self.faults.add_split_fault(*step, number),
            Fault::Silence { group, for_us } => {
                self.network.begin_silence(number, *group);
                self.schedule.after(*for_us, SimEvent::FaultEnds(number));
            }
            Fault::CrashOnDisk { node, operations, down_us } => {
                let index = self.index_of(*node);
                let machine = &mut self.machines[index];
                if machine.process.is_some() {
                    machine.crash_on_disk = Some(*down_us);
                    machine.disk.power_off_after(*operations);
                }
            }
            Fault::CrashAll { power, down_us } => {
                for index in 0..self.machines.len() {
                    let later = between(&mut self.random.crash, 0, 2_000_000);
                    if self.machines[index].process.is_some() {
                        self.faults.had_effect(FaultKind::CrashAll);
                        self.crash(index, *power, Some(down_us + later));
                    }
                }
            }
            Fault::Lose { node } => self.lose(*node),
            Fault::Wipe { node, down_us } => self.wipe(*node, *down_us),
            Fault::DamageState { node, damage, down_us } => self.damage_state(*node, *damage, *down_us),
            Fault::OldCopy { node, after_us } => {
                let index = self.index_of(*node);
                if self.machines[index].process.is_some() && self.machines[index].copy.is_none() {
                    // The machine continues in a later life than that of the copy.
                    self.crash(index, false, Some(50_000));
                    self.machines[index].copy_disk();
                    self.schedule.after(*after_us, SimEvent::FaultEnds(number));
                }
            }
            Fault::Pause { node, for_us } => {
                let index = self.index_of(*node);
                if self.machines[index].process.is_some() {
                    self.faults.had_effect(FaultKind::Pause);
                }
                self.pause(number, index, *for_us);
            }
            Fault::ClockRate { node, ppm, for_us } => {
                let index = self.index_of(*node);
                self.machines[index].clock.set_rate(at, *ppm);
                self.faults.had_effect(FaultKind::ClockRate);
                self.schedule.after(*for_us, SimEvent::FaultEnds(number));
            }
            Fault::ClockJump { node, by_us } => {
                let index = self.index_of(*node);
                self.machines[index].clock.move_wall(*by_us);
                self.faults.had_effect(FaultKind::ClockJump);
                self.rearm(index);
            }
            Fault::Stall { node, for_us } => {
                let index = self.index_of(*node);
                let machine = &mut self.machines[index];
                machine.stalled_until = machine.stalled_until.max(at + for_us);
                if machine.process.is_some() {
                    self.faults.had_effect(FaultKind::Stall);
                    self.timeline.stalls(*node, at, at + for_us);
                }
                self.schedule.after(*for_us, SimEvent::FaultEnds(number));
            }
            Fault::Transfer { to } => self.request_transfer(self.some_group(), *to),
            Fault::Join { node } => self.operator.start_change(Change::Add(*node), FaultKind::Join),
            Fault::Leave { node } => self.operator.leave(*node),
            Fault::Replace { node, by, down_us } => self.replace(*node, *by, *down_us),
            Fault::Deafen { for_us } => self.deafen(number, *for_us),
            Fault::Cut { .. } | Fault::Clog { .. } | Fault::Weather { .. } | Fault::Replay { .. } => {
                self.begin_on_links(number, fault);
            }
            Fault::SyncError { .. }
            | Fault::WriteError { .. }
            | Fault::LostWrite { .. }
            | Fault::MisdirectedWrite { .. }
            | Fault::Rot { .. }
            | Fault::Full { .. } => self.begin_on_disk(number, fault),
        }
    }

    pub(super) fn end_fault(&mut self, number: usize) {
        let plan = self.plan;
        let at = self.now();
        match &plan.faults[number].fault {
            Fault::ClockRate { node, .. } => {
                let index = self.index_of(*node);
                self.machines[index].clock.set_rate(at, 0);
                // A wake-up that was computed with the old rate may come late.
                self.rearm(index);
            }
            Fault::Cut { .. } | Fault::Clog { .. } | Fault::Weather { .. } | Fault::Deafen { .. } => {
                self.end_on_links(number);
            }
            Fault::Full { node, .. } => {
                let index = self.index_of(*node);
                self.machines[index].disk.set_capacity(None);
            }
            Fault::OldCopy { node, .. } => self.put_back(number, *node),
            Fault::DisruptSplit { .. } => self.end_disruption(number),
            Fault::Silence { .. } => self.network.end_silence(number),
            Fault::Pause { node, .. } | Fault::Stall { node, .. } | Fault::CrashInCommit { node, .. } => {
                let index = self.index_of(*node);
                self.resume(index);
            }
            _ => {}
        }
    }

    fn begin_on_disk(&mut self, number: usize, fault: &Fault) {
        match *fault {
            Fault::SyncError { node, nth } => {
                let index = self.index_of(node);
                self.machines[index].injected.errors = true;
                self.machines[index].disk.fault_sync(nth);
            }
            Fault::WriteError { node, nth } => {
                let index = self.index_of(node);
                self.machines[index].injected.errors = true;
                self.machines[index].disk.fault_write(nth, WriteFault::Error);
            }
            Fault::LostWrite { node, nth } => {
                let index = self.index_of(node);
                self.machines[index].injected.lies = true;
                self.machines[index].disk.fault_write(nth, WriteFault::Lost);
                self.faults.had_effect(FaultKind::LostWrite);
            }
            Fault::MisdirectedWrite { node, nth, block } => {
                let index = self.index_of(node);
                self.machines[index].injected.lies = true;
                let offset = block * BLOCK as u64;
                self.machines[index].disk.fault_write(nth, WriteFault::Misdirected { offset });
                self.faults.had_effect(FaultKind::MisdirectedWrite);
            }
            Fault::Rot { node, seed } => {
                let index = self.index_of(node);
                if rot(&self.machines[index].disk, seed) {
                    self.machines[index].injected.damage = true;
                    self.faults.had_effect(FaultKind::Rot);
                }
            }
            Fault::Full { node, spare_bytes, for_us } => {
                let index = self.index_of(node);
                self.machines[index].injected.errors = true;
                let used = self.machines[index].disk.used();
                self.machines[index].disk.set_capacity(Some(used + spare_bytes));
                self.schedule.after(for_us, SimEvent::FaultEnds(number));
            }
            _ => unreachable!("{fault} is not a disk fault"),
        }
    }

    /// Pauses a machine until the plan's fault `number` ends.
    pub(super) fn pause(&mut self, number: usize, index: usize, for_us: u64) {
        let at = self.now();
        let machine = &mut self.machines[index];
        machine.paused_until = machine.paused_until.max(at + for_us);
        if machine.process.is_some() {
            let node = machine.id;
            self.timeline.pauses(node, at, at + for_us);
        }
        self.schedule.after(for_us, SimEvent::FaultEnds(number));
    }

    fn crash_of(&mut self, node: NodeId, power: bool, down_us: u64) {
        let index = self.index_of(node);
        if self.machines[index].process.is_some() {
            self.faults.had_effect(FaultKind::Crash);
            self.crash(index, power, Some(down_us));
        }
    }

    /// Crashes the process, and with `power` the machine. It restarts after `down_us`, if given.
    pub(super) fn crash(&mut self, machine: usize, power: bool, down_us: Option<u64>) {
        let now = self.now();
        let state = &mut self.machines[machine];
        let Some(process) = state.process.take() else { return };
        state.data_format = state.data_format.max(process.groups[GroupId::META].state.cluster_version());
        self.upgrade.on_exit(state, now);
        let node = state.id;
        self.trace
            .note(now, 21 + u64::from(power), || format!("{node} {}", if power { "loses power" } else { "crashes" }));
        // A write in progress may have completed partially.
        let mut process = process;
        if process.log.taking > 0 && !state.disk.is_off() {
            state.disk.power_off_after(*pick(&mut self.random.crash, &[0, 1, 1, 1, 2]));
            for (lsn, batch) in process.log.queue.iter().take(process.log.taking) {
                if process.wal.append(*lsn, batch).is_err() {
                    break;
                }
            }
            // The result is never reported.
            drop(process.wal.sync());
        }
        drop(process);
        if percent(&mut self.random.crash, 20) {
            // The crash came just after a flush of the engine.
            drop(state.flush());
        }
        state.crash_engine();
        match power {
            true if percent(&mut self.random.crash, 20) => state.disk.crash_hard(),
            true => state.disk.crash(self.random.crash.next_u64()),
            false => state.disk.kill(),
        }
        if power {
            state.clock.reboot(now);
        }
        state.life += 1;
        state.status = MachineStatus::Down;
        state.paused_until = 0;
        self.waiting[machine].clear();
        state.disarm();
        self.timeline.goes_down(node, now);
        self.timeline.stops_leading(node, now);
        self.hang_up(machine, power);
        self.break_calls(machine);
        self.copiers.abort(machine);
        if let Some(down_us) = down_us {
            let life = self.machines[machine].life;
            self.schedule.after(down_us, SimEvent::Restart { machine, life });
        }
    }

    pub(super) fn lose(&mut self, node: NodeId) {
        let index = self.index_of(node);
        if self.machines[index].status == MachineStatus::Lost {
            return;
        }
        self.faults.had_effect(FaultKind::Lose);
        self.crash(index, true, None);
        let machine = &mut self.machines[index];
        machine.life += 1;
        machine.status = MachineStatus::Lost;
    }

    /// Empties the disk. Nodes that recorded the old data directory must refuse the new one. If one of them never met
    /// the old one, it could not tell the difference, and the cluster could not survive the fault.
    pub(super) fn wipe(&mut self, node: NodeId, down_us: u64) {
        let index = self.index_of(node);
        let known = |machine: &crate::machine::Machine| {
            machine.process.as_ref().is_some_and(|process| process.peers.noted().contains_key(&node))
        };
        let silent = |machine: &&crate::machine::Machine| {
            machine.id == node || matches!(machine.status, MachineStatus::Spare | MachineStatus::Removed)
        };
        let noted = self.machines.iter().filter(|machine| !silent(machine)).all(known);
        if !noted || self.machines[index].process.is_none() || self.machines[index].injected.wiped {
            return;
        }
        self.faults.had_effect(FaultKind::Wipe);
        self.crash(index, true, Some(down_us));
        let seed = self.random.crash.next_u64();
        self.machines[index].wipe(seed);
        self.meetings.forget(node);
    }

    /// Replaces a disk with an earlier copy. Peers that have seen a later life of the machine must refuse it. A peer
    /// that has not could not detect the fault, so this waits until all have.
    fn put_back(&mut self, number: usize, node: NodeId) {
        let index = self.index_of(node);
        if self.healed || self.machines[index].injected.wiped {
            return;
        }
        let Some(copy) = self.machines[index].copy.take() else { return };
        let has_met = |host: &crate::machine::Machine| {
            matches!(
                host.status,
                MachineStatus::Spare | MachineStatus::Removed | MachineStatus::Lost | MachineStatus::Refused(_)
            ) || host.id == node
                || (host.process.is_some() && self.meetings.has_met_after((host.id, node), copy.life))
        };
        let is_known = self.machines.iter().all(has_met);
        if !is_known || self.machines[index].process.is_none() {
            self.machines[index].copy = Some(copy);
            return self.schedule.after(300_000, SimEvent::FaultEnds(number));
        }
        self.faults.had_effect(FaultKind::OldCopy);
        self.crash(index, true, Some(100_000));
        self.machines[index].put_back(copy);
        self.meetings.forget(node);
    }

    /// Attempts to start the machine's process.
    pub(super) fn start(&mut self, machine: usize) {
        let now = self.now();
        let random = self.random.host.next_u64();
        if self.machines[machine].status != MachineStatus::Down {
            return;
        }
        self.install_release(machine);
        let state = &mut self.machines[machine];
        state.life += 1;
        let node = state.id;
        match state.start(self.config, &self.plan.shape, now, random) {
            Ok(started) => {
                self.trace.note(now, 23, || {
                    let torn = if started.torn.is_some() { ", truncates a torn tail" } else { "" };
                    format!("{node} starts, supports cluster version {}{torn}", state.release)
                });
                self.counters.add(Counter::TornTails, u64::from(started.torn.is_some()));
                self.counters.add(Counter::Recoveries, u64::from(!started.fresh));
                state.process = Some(started.process);
                state.status = MachineStatus::Running;
                state.publish_cursor(self.config);
                self.timeline.comes_up(node, now);
                self.check_listed(machine);
                self.dial_all(machine);
                self.measure_usage(machine);
                let (low, high) = self.plan.shape.checkpoint_us;
                let life = self.machines[machine].life;
                let pause = between(&mut self.random.host, low, high);
                self.schedule.after(pause, SimEvent::Checkpoint { machine, life });
                self.schedule_upkeep(machine, 50_000);
                self.schedule.after(10, SimEvent::Turn { machine, life });
            }
            Err(StartError::Forgot(detail)) if state.injected.lies => {
                self.counters.count(Counter::UndetectableDamage);
                self.refuse(machine, format!("the drive lost the end of the log: {detail}"));
            }
            Err(StartError::Forgot(detail)) => {
                self.fail(FailureKind::Recovery, format!("{node} starts without what it had promised: {detail}"));
            }
            Err(StartError::Fault(fault)) => self.start_failed(machine, &fault),
        }
    }

    fn start_failed(&mut self, machine: usize, fault: &NodeFault) {
        let now = self.now();
        let state = &mut self.machines[machine];
        let (node, life) = (state.id, state.life);
        self.trace.note(now, 24, || format!("{node} cannot start: {fault}"));
        if state.disk.is_off() {
            let down_us = state.crash_on_disk.take().unwrap_or(100_000);
            state.disk.crash(self.random.crash.next_u64());
            self.schedule.after(down_us, SimEvent::Restart { machine, life });
            return;
        }
        if !self.machines[machine].is_expected(fault) {
            return self.fail(FailureKind::Stopped, format!("{node} cannot start: {fault}"));
        }
        match fault {
            NodeFault::Io { .. } => {
                let pause = between(&mut self.random.crash, 200_000, 2_000_000);
                self.schedule.after(pause, SimEvent::Restart { machine, life });
            }
            NodeFault::Corrupt { .. } | NodeFault::Refused(_) => self.refuse(machine, fault.to_string()),
        }
    }

    /// The machine stays down.
    pub(super) fn refuse(&mut self, machine: usize, reason: String) {
        self.counters.count(Counter::Refusals);
        let (at, node) = (self.now(), self.machines[machine].id);
        self.trace.note(at, 25, || format!("{node} stays down: {reason}"));
        self.machines[machine].status = MachineStatus::Refused(reason);
    }

    fn deafen(&mut self, number: usize, for_us: u64) {
        let group = self.some_group();
        let Some(leader) = cluster!(self).leader(group) else { return };
        let node = self.machines[leader].id;
        let links: Vec<_> = self.network.all().into_iter().filter(|link| link.1 == node).collect();
        self.network.begin_clog(number, links);
        self.faults.had_effect(FaultKind::Deafen);
        self.schedule.after(for_us, SimEvent::FaultEnds(number));
        self.request_transfer(group, None);
    }

    fn request_transfer(&mut self, group: GroupId, to: Option<NodeId>) {
        let to = to.map(|node| self.holder_in_place_of(node, group));
        let leader = cluster!(self).leader(group);
        let Some(machine) = leader.filter(|leader| Some(self.machines[*leader].id) != to) else { return };
        self.faults.had_effect(FaultKind::Transfer);
        let ticket = self.ticket();
        let life = self.machines[machine].life;
        self.clients.calls.insert(ticket, Call { caller: Caller::Operator, machine, life, group, read: None });
        let request = Request::TransferLeadership { group, to };
        self.notify(machine, Event::Request(Ticket(ticket), request));
    }

    /// `node` if it serves the group, and otherwise a node that does.
    fn holder_in_place_of(&self, node: NodeId, group: GroupId) -> NodeId {
        match self.topology.rows.get(&group).map(placement::Row::holders) {
            Some(holders) if !holders.contains(&node) => holders[node.0 as usize % holders.len()],
            _ => node,
        }
    }

    /// Ends all faults that are not permanent.
    pub(super) fn heal(&mut self) {
        let now = self.now();
        self.trace.note(now, 26, || "*** all faults are healed".to_owned());
        self.healed = true;
        self.faults.cancel_move_crashes();
        self.clients.skip_overdue(now);
        self.timeline.heals(now);
        self.heal_links();
        for machine in 0..self.machines.len() {
            let state = &mut self.machines[machine];
            state.paused_until = state.paused_until.min(now);
            state.stalled_until = state.stalled_until.min(now);
            state.disarm();
            state.clock.set_rate(now, 0);
            state.disk.set_capacity(None);
            if !state.disk.is_off() {
                // Cancels the disk faults that have not been triggered.
                state.disk.kill();
            }
            let life = state.life;
            self.rearm(machine);
            self.resume(machine);
            if self.machines[machine].status == MachineStatus::Down {
                let delay = between(&mut self.random.crash, 1_000, 300_000);
                self.schedule.after(delay, SimEvent::Restart { machine, life });
            }
        }
    }

    /// The phase of the run, for counting.
    pub(super) fn phase(&self) -> Counter {
        let first = self.plan.faults.first().map_or(WARM_UP_US, |planned| planned.at);
        match self.now() {
            _ if self.healed => Counter::DoneAfter,
            now if now < START_US + first => Counter::DoneBefore,
            _ => Counter::DoneDuring,
        }
    }
}

/// Flips bits in a log frame other than the newest. A later frame proves that it had been written completely.
fn rot(disk: &MemDisk, seed: u64) -> bool {
    let mut prng = stream(seed, 4);
    let mut frames = Vec::new();
    for name in disk.list("wal").unwrap_or_default() {
        let Some(number) = name.strip_suffix(".log").and_then(|hex| u64::from_str_radix(hex, 16).ok()) else {
            continue;
        };
        let path = format!("wal/{name}");
        let contents = disk.contents(&path).unwrap_or_default();
        for (index, block) in contents.chunks(BLOCK).enumerate() {
            let word = |at: usize| u32::from_le_bytes([block[at], block[at + 1], block[at + 2], block[at + 3]]);
            // Left over from an earlier life of the file: no part of the log.
            if block.len() < 64 || !block.starts_with(FRAME_MAGIC) || u64::from(word(49)) != number {
                continue;
            }
            let flush = u64::from(word(24)) | u64::from(word(28)) << 32;
            frames.push((flush, path.clone(), (index * BLOCK) as u64, u64::from(word(12))));
        }
    }
    let Some(newest) = frames.iter().map(|(flush, ..)| *flush).max() else { return false };
    frames.retain(|(flush, ..)| *flush < newest);
    if frames.is_empty() {
        return false;
    }
    let (_, path, offset, body) = &frames[prng.below(frames.len() as u64) as usize];
    let within = if percent(&mut prng, 20) { prng.below(57) } else { 64 + prng.below((*body).max(1)) };
    disk.flip(path, offset + within, 1 << prng.below(8));
    if percent(&mut prng, 30) {
        // A failing drive: all old frames are corrupted.
        for (_, path, offset, body) in &frames {
            disk.flip(path, offset + 64 + prng.below((*body).max(1)), 1 << prng.below(8));
        }
    }
    true
}
