//! The threads of a node's host that apply commands and maintain the engine.
//!
//! As in the server, decided commands are applied in atomic batches with the log position. Checkpoints and the sweep
//! run concurrently.

use std::collections::{BTreeMap, BTreeSet};

use base::{Fault, GroupId, Index};
use mvcc::{Engine, EventKind, LeaseChange, OutcomeResult, SplitState, StateHash, TxnStep};
use node::{Event, KeyStatus, Ticket};

use super::describe::describe_step;
use super::versions::check_applied;
use super::{SimEvent, World};
use crate::counters::Counter;
use crate::fault::FaultKind;
use crate::history::ClientReply;
use crate::machine::{ApplyJob, decode_mark, encode_mark};
use crate::random::{between, percent};
use crate::report::FailureKind;
use crate::restrictions::Access;
use crate::transactions::count_step;

/// Commands in one batch of the engine at most.
const BATCH_COMMANDS_MAX: usize = 2048;
/// States are compared at multiples of this index. That suffices, because diverged states stay different.
const HASHED_EVERY: u64 = 4;
/// The smallest batch of the sweep in a retired store, which must be empty at the end of the run.
const RETIRED_ROWS_MIN: usize = 100;

impl World<'_> {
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
                ApplyJob::Apply { group, commands, .. } if self.maybe_block(machine, group, &commands) => {}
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
        let local_now = state.clock.read(self.schedule.now());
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
        let mut steps = Vec::new();
        let mut replies: Vec<(Ticket, ClientReply)> = Vec::new();
        while let Some(task) = commands.next() {
            let is_new = settled.is_new(number);
            let checked = check_applied(&task.payload, apply.cluster_version(), &self.stored);
            unsettled = unsettled.or(checked.err());
            let outcome = apply.command(&task.payload, is_new || task.reply.is_some())?;
            let changed = apply.take_lease_changes();
            let new_steps = apply.take_txn_steps();
            if let Some(outcome) = outcome.clone().filter(|_| is_new) {
                let (revision, is_expiry) = (outcome.revision, matches!(outcome.result, OutcomeResult::LeaseExpire(_)));
                let added = settled.add(now, task.payload, outcome, &new_steps);
                unsettled = unsettled.or(added.err());
                for step in &new_steps {
                    count_step(step, &mut self.counters);
                }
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
            steps.extend(new_steps);
            number = number.map(|number| number + 1);
            replies.extend(task.reply.zip(outcome).map(|(ticket, outcome)| (ticket, ClientReply::Outcome(outcome))));
            if commands.len() > 0 && apply.is_full() {
                mark = task.mark;
                break;
            }
        }
        let (index, count) = (mark.position.index, count - commands.len());
        let members_changed = apply.members_changed();
        let (topology_changed, fence_changed) = (apply.topology_changed(), apply.is_fenced() != was_fenced);
        let (state_after, version) = (apply.state(), apply.cluster_version());
        let (revisions, is_stamped) = (apply.take_revisions(), apply.stamped() == count);
        let (batch, changes) = apply.finish(encode_mark(&mark));
        let is_kept = is_kept && !running.state.has_dropped_changes(state_before.revision);
        store.write(batch)?;
        process.freshness.applied(group, &revisions, &running.state.state());
        if group != GroupId::META {
            let first_stamp = revisions.first().copied().filter(|_| is_stamped);
            process.watches.feed.holder.borrow_mut().applied(local_now, group, &state_after, first_stamp);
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
        let unsettled = unsettled.map_or(Ok(()), |detail| Err(format!("{group} at {}: {detail}", state.id)));
        if members_changed {
            state.directory.load(&*store.view())?;
            self.follow_members(machine);
        }
        self.check(FailureKind::Agreement, unsettled);
        self.check_steps(machine, group, &steps);
        let counted = self.revisions.on_applied(group, &revisions);
        self.check(FailureKind::Agreement, counted);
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
        if index.0.is_multiple_of(HASHED_EVERY) && !self.config.is_timed {
            self.compare_state(machine, group, index)?;
        }
        for (ticket, reply) in replies {
            self.respond(machine, ticket, reply);
        }
        if !leases.is_empty() {
            self.notify_lazily(machine, Event::LeasesChanged { group, changes: leases });
        }
        if !steps.is_empty() {
            self.notify_lazily(machine, Event::TransactionsChanged { group, steps });
        }
        if group == GroupId::META && (fence_changed || KeyStatus::of(&state_before) != KeyStatus::of(&state_after)) {
            self.notify(machine, Event::reservation_of(group, &*store.view())?);
        }
        if version > version_before {
            self.reach_cluster_version(machine, group, version);
        }
        if commands.len() == 0 {
            self.notify_lazily(machine, Event::Applied { group, index });
        }
        Ok(())
    }

    /// Records the steps of transactions in their ledger.
    fn check_steps(&mut self, machine: usize, group: GroupId, steps: &[TxnStep]) {
        let now = self.now();
        let node = self.machines[machine].id;
        for step in steps {
            let describe = || format!("{node} has applied {group}, {}", describe_step(step));
            self.trace.note(now, 8 + 16 * machine as u64, describe);
            let result = self.transactions.step(group, step, now);
            if !self.has_lost_writes() {
                self.check(FailureKind::Agreement, result);
            }
        }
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
