//! The I/O thread of a node's host: loads entries for lagging followers, and sends and receives snapshots.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use base::codec::put_bytes;
use base::{DecodeError, Fault, GroupId, Reader};
use bytes::Bytes;
use kernel::Mark;
use mvcc::{Batch, Engine, View};
use node::{Event, SnapshotId};
use storage::wal::Loaded;

use super::{SimEvent, World};
use crate::counters::Counter;
use crate::ledger::EntryKey;
use crate::machine::{ApplyJob, IoJob, decode_mark, store};
use crate::random::between;
use crate::report::FailureKind;

type Rows = Vec<(Bytes, Bytes)>;

impl World<'_> {
    pub(super) fn submit_io(&mut self, machine: usize, job: IoJob) {
        let Some(process) = &mut self.machines[machine].process else { return };
        process.io.push_back(job);
        self.work_on_io(machine);
    }

    fn work_on_io(&mut self, machine: usize) {
        let life = self.machines[machine].life;
        let Some(process) = &mut self.machines[machine].process else { return };
        if process.io_busy || process.io.is_empty() {
            return;
        }
        process.io_busy = true;
        let duration = between(&mut self.random.host, 30, 2000);
        self.schedule.after(duration, SimEvent::IoDone { machine, life });
    }

    pub(super) fn io_done(&mut self, machine: usize) {
        let Some(process) = &mut self.machines[machine].process else { return };
        process.io_busy = false;
        let Some(job) = process.io.pop_front() else { return };
        match self.execute_io(machine, job) {
            Ok(()) => self.work_on_io(machine),
            Err(fault) => self.stop(machine, &fault),
        }
    }

    fn execute_io(&mut self, machine: usize, job: IoJob) -> Result<(), Fault> {
        let chunk_bytes = self.plan.shape.chunk_bytes;
        let (at, node) = (self.now(), self.machines[machine].id);
        let state = &mut self.machines[machine];
        let Some(process) = &mut state.process else { return Ok(()) };
        match job {
            IoJob::Load(group, request) => {
                let loaded = process.reader.load(group, request.from, request.until, request.bytes_max)?;
                let entries = match loaded {
                    Loaded::Entries(entries) => entries,
                    Loaded::Compacted(_) => Vec::new(),
                };
                let (durable, appended) = (state.ledger.durable(group), state.ledger.appended(group));
                let known = |entry: &&kernel::Entry| {
                    let written = durable.get(entry.index);
                    written.is_some_and(|written| *written != EntryKey::of(entry))
                        && appended.get(entry.index) == written
                };
                if let Some(wrong) = entries.iter().find(known) {
                    let detail = format!("{node} reads entry {} from its log, but wrote a different one", wrong.index);
                    self.fail(FailureKind::Recovery, detail);
                }
                self.counters.count(Counter::Loads);
                self.notify(machine, Event::Loaded { group, to: request.to, entries });
            }
            IoJob::SnapshotOpen(group, id) => {
                let view = store(&state.engine, group).view();
                let mark = mvcc::mark(&*view)?.ok_or_else(|| Fault::Corrupt {
                    place: "the state of a leader".into(),
                    detail: "it has no log position".into(),
                })?;
                let mark = decode_mark(mark)?;
                process.outgoing.insert(id, rows(&*view)?.into());
                self.trace.note(at, 8, || format!("{node} opens a snapshot at {}", mark.position.index));
                self.counters.count(Counter::SnapshotsSent);
                self.notify(machine, Event::SnapshotOpened { id, mark });
            }
            IoJob::SnapshotRead(id) => {
                if let Some(rows) = process.outgoing.get_mut(&id) {
                    let (chunk, last) = next_chunk(rows, chunk_bytes);
                    self.notify(machine, Event::SnapshotChunk { id, chunk, last });
                }
            }
            IoJob::SnapshotClose(id) => drop(process.outgoing.remove(&id)),
            IoJob::SnapshotWrite { id, sequence, chunk } => {
                if sequence == 0 {
                    process.incoming.insert(id, Vec::new());
                }
                let Some(rows) = process.incoming.get_mut(&id) else { return Ok(()) };
                let event = match decode_chunk(chunk) {
                    Ok(more) => {
                        rows.extend(more);
                        Event::SnapshotWritten { id, sequence }
                    }
                    Err(_) => {
                        process.incoming.remove(&id);
                        Event::SnapshotFailed { id }
                    }
                };
                self.notify(machine, event);
            }
            IoJob::SnapshotInstall { group, id, mark } => {
                let Some(rows) = process.incoming.remove(&id) else {
                    self.notify(machine, Event::SnapshotFailed { id });
                    return Ok(());
                };
                process.apply.push_back(ApplyJob::Install { group, id, mark, rows });
                self.work_on_apply(machine);
            }
            IoJob::SnapshotDiscard(id) => drop(process.incoming.remove(&id)),
        }
        Ok(())
    }

    /// Makes received rows the state of a group, atomically and durably.
    pub(super) fn install(&mut self, machine: usize, group: GroupId, id: SnapshotId, mark: &Mark, rows: Rows) {
        if let Err(fault) = self.try_install(machine, group, id, mark, rows) {
            self.stop(machine, &fault);
        }
    }

    fn try_install(
        &mut self,
        machine: usize,
        group: GroupId,
        id: SnapshotId,
        mark: &Mark,
        new: Rows,
    ) -> Result<(), Fault> {
        let index = mark.position.index;
        let (at, before) = (self.now(), Self::applied(&self.machines[machine], group));
        let node = self.machines[machine].id;
        if index < before {
            let detail = format!("{node} installs a snapshot at {index} over its state at {before}");
            self.fail(FailureKind::Agreement, detail);
        }
        let engine = Self::engine_from(new.clone())?;
        let found = mvcc::mark(&*engine.view())?.map(decode_mark).transpose()?;
        if found.as_ref().map(|mark| mark.position) != Some(mark.position) {
            self.notify(machine, Event::SnapshotFailed { id });
            return Ok(());
        }
        let state = &mut self.machines[machine];
        let store = state.store(group);
        let mut changes: BTreeMap<_, _> = rows(&*store.view())?.into_iter().map(|(key, _)| (key, None)).collect();
        changes.extend(new.into_iter().map(|(key, row)| (key, Some(row))));
        store.write(Batch { rows: changes.into_iter().collect() })?;
        state.flush(self.config)?;
        state.directory.load(&*state.view(GroupId::META))?;
        let Some(process) = &mut state.process else { return Ok(()) };
        let running = &mut process.groups[group];
        running.state = mvcc::Machine::open(&store)?;
        running.handed = index.max(running.handed);
        let revision = running.state.state().revision;
        self.trace.note(at, 9, || format!("{node} installs a snapshot at {index}"));
        self.counters.count(Counter::SnapshotsInstalled);
        self.timeline.installs(node, at);
        // Watches read the skipped changes from the snapshot's history.
        self.publish(machine, group, (base::Revision(0), revision), None);
        self.compare_state(machine, group, index)?;
        self.follow_members(machine);
        let leases = mvcc::leases(&*store.view())?;
        self.notify(machine, Event::LeasesLoaded { group, leases });
        self.notify(machine, Event::TransactionsLoaded { group, kept: mvcc::txn_records(&*store.view())? });
        self.notify(machine, Event::ReservationLoaded { group, reserved: mvcc::reserved_revisions(&*store.view())? });
        let level = mvcc::level(&*store.view())?;
        self.notify(machine, Event::ClusterVersionReached { group, version: level });
        self.notify(machine, Event::SnapshotInstalled { id });
        Ok(())
    }
}

/// All rows of a store.
fn rows(view: &dyn View) -> Result<Rows, Fault> {
    view.scan(Bound::Unbounded, Bound::Unbounded).collect()
}

/// Takes rows off the front until the chunk is full; whether it is the last one.
fn next_chunk(rows: &mut VecDeque<(Bytes, Bytes)>, bytes_max: usize) -> (Bytes, bool) {
    let mut out = Vec::new();
    while let Some((key, value)) = rows.front() {
        if !out.is_empty() && out.len() + key.len() + value.len() > bytes_max {
            break;
        }
        put_bytes(&mut out, key);
        put_bytes(&mut out, value);
        rows.pop_front();
    }
    (out.into(), rows.is_empty())
}

fn decode_chunk(chunk: Bytes) -> Result<Rows, DecodeError> {
    let mut reader = Reader::new(chunk);
    let mut rows = Vec::new();
    while reader.remaining() > 0 {
        rows.push((reader.bytes("row key")?, reader.bytes("row value")?));
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_carry_all_rows_in_order() {
        let rows: Rows = (0..20u8).map(|n| (Bytes::from(vec![n]), Bytes::from(vec![n; usize::from(n)]))).collect();
        let mut rest = VecDeque::from(rows.clone());
        let (mut found, mut chunks) = (Vec::new(), 0);
        loop {
            let (chunk, last) = next_chunk(&mut rest, 30);
            found.extend(decode_chunk(chunk).expect("own chunk"));
            chunks += 1;
            if last {
                break;
            }
        }
        assert_eq!(found, rows);
        assert!(chunks > 5, "{chunks} chunks");
    }
}
