//! The install thread of a node's host: makes received snapshots the state of their groups, one at a time.
//!
//! As in the server, other groups apply meanwhile, the rows and the mark are replaced in one durable step, and the node
//! is notified last.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Fault, GroupId, Revision};
use mvcc::{Batch, Engine};
use node::Event;
use storage::wal::Loaded;

use super::io::rows;
use super::{SimEvent, World};
use crate::counters::Counter;
use crate::fault::FaultKind;
use crate::machine::{Install, decode_mark, loaded, store};
use crate::random::{between, log_uniform, percent};
use crate::report::FailureKind;

/// The shortest and the longest time that an installation takes.
const DURATION_US: (u64, u64) = (100, 200_000);
/// The chance of a crash on either side of the durable step, in a run whose plan has crashes in the apply thread. The
/// planned crashes alone would rarely hit an installation.
const CRASH_PERCENT: u64 = 5;
/// How much of the log a repair reads at a time.
const REPLAYED_BYTES: usize = 256;

impl World<'_> {
    pub(super) fn submit_install(&mut self, machine: usize, install: Install) {
        self.abandon_blocked(machine, install.group);
        let Some(process) = &mut self.machines[machine].process else { return };
        process.installs.push_back(install);
        if process.installs.len() == 1 {
            self.work_on_install(machine);
        }
    }

    fn work_on_install(&mut self, machine: usize) {
        let state = &self.machines[machine];
        if state.process.as_ref().is_some_and(|process| !process.installs.is_empty()) {
            let duration = log_uniform(&mut self.random.host, DURATION_US.0, DURATION_US.1);
            self.schedule.after(duration, SimEvent::InstallDone { machine, life: state.life });
        }
    }

    pub(super) fn install_done(&mut self, machine: usize) {
        let Some(process) = &mut self.machines[machine].process else { return };
        let Some(install) = process.installs.pop_front() else { return };
        match self.install(machine, install) {
            Ok(()) => self.work_on_install(machine),
            Err(fault) => self.stop(machine, &fault),
        }
    }

    /// Called before a group applies a batch. The server relies on the node to hold back the commands of a group that
    /// installs a snapshot, and panics otherwise.
    pub(super) fn check_not_installing(&mut self, machine: usize, group: GroupId) {
        let Some(process) = &self.machines[machine].process else { return };
        assert!(process.installs.iter().all(|install| install.group != group), "{group} applies during its install");
        self.counters.add(Counter::AppliesInInstalls, u64::from(!process.installs.is_empty()));
    }

    /// Makes received rows the state of a group, atomically and durably.
    fn install(&mut self, machine: usize, install: Install) -> Result<(), Fault> {
        let Install { group, id, mark, replay, rows: new } = install;
        let index = mark.position.index;
        let (at, before) = (self.now(), self.machines[machine].applied(group));
        let node = self.machines[machine].id;
        if index < before {
            let detail = format!("{node} installs a snapshot at {index} over its state at {before}");
            self.fail(FailureKind::Agreement, detail);
        }
        let received = store(&Arc::default(), group);
        received.write(Batch { rows: new.into_iter().map(|(key, row)| (key, Some(row))).collect() })?;
        if let Some(replay) = replay {
            let Some(process) = &self.machines[machine].process else { return Ok(()) };
            let load = |from, until| match process.reader.load(group, from, until, REPLAYED_BYTES)? {
                Loaded::Entries(entries) => Ok(entries),
                Loaded::Compacted(_) => Ok(Vec::new()),
            };
            match node::replay_onto(&received, *replay, &mark, load) {
                Ok(()) => self.counters.count(Counter::RepairsWithReplay),
                Err(fault @ Fault::Io { .. }) => return Err(fault),
                Err(_) => {
                    self.notify(machine, Event::SnapshotFailed { id });
                    return Ok(());
                }
            }
        }
        let found = mvcc::mark(&*received.view())?.map(decode_mark).transpose()?;
        if found.as_ref().map(|mark| mark.position) != Some(mark.position) {
            self.notify(machine, Event::SnapshotFailed { id });
            return Ok(());
        }
        if self.maybe_crash_in_install(machine) {
            return Ok(());
        }
        let state = &mut self.machines[machine];
        let store = state.store(group);
        let mut changes: BTreeMap<_, _> = rows(&*store.view())?.into_iter().map(|(key, _)| (key, None)).collect();
        changes.extend(rows(&*received.view())?.into_iter().map(|(key, row)| (key, Some(row))));
        store.write(Batch { rows: changes.into_iter().collect() })?;
        state.flush()?;
        self.counters.add(Counter::Repairs, u64::from(state.damaged.remove(&group).is_some()));
        if self.maybe_crash_in_install(machine) {
            return Ok(());
        }
        let state = &mut self.machines[machine];
        state.load_directory()?;
        let Some(process) = &mut state.process else { return Ok(()) };
        let running = &mut process.groups[group];
        running.state = mvcc::Machine::open(&store)?;
        running.handed = index.max(running.handed);
        let installed = running.state.state();
        process.freshness.applied(group, &[], &installed);
        self.trace.note(at, 9, || format!("{node} installs a snapshot at {index}"));
        self.counters.count(Counter::SnapshotsInstalled);
        self.timeline.installs(node, at);
        // Watches read the skipped changes from the snapshot's history.
        self.publish(machine, group, (Revision(0), installed.revision), None);
        self.compare_state(machine, group, index)?;
        self.follow_members(machine);
        if group == GroupId::META {
            self.observe_topology(machine)?;
            self.follow_topology(machine)?;
            if self.config.imports {
                self.follow_import(machine)?;
            }
        }
        loaded(group, &*store.view())?.into_iter().for_each(|event| self.notify(machine, event));
        self.notify(machine, Event::SnapshotInstalled { id });
        Ok(())
    }

    /// Returns whether the machine has crashed.
    fn maybe_crash_in_install(&mut self, machine: usize) -> bool {
        let may_crash = !self.healed && self.faults.includes(FaultKind::CrashInApply);
        if !may_crash || !percent(&mut self.random.crash, CRASH_PERCENT) {
            return false;
        }
        self.counters.count(Counter::CrashesInInstalls);
        let power = percent(&mut self.random.crash, 60);
        let down_us = between(&mut self.random.crash, 10_000, 500_000);
        self.crash(machine, power, Some(down_us));
        true
    }
}
