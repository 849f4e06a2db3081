//! The I/O thread of a node's host: loads entries for lagging followers, and sends and receives snapshots.

use std::collections::VecDeque;
use std::ops::Bound;

use base::codec::put_bytes;
use base::{DecodeError, Fault, Reader, limits};
use bytes::Bytes;
use mvcc::View;
use node::Event;
use storage::wal::Loaded;

use super::{SimEvent, World};
use crate::counters::Counter;
use crate::ledger::EntryKey;
use crate::machine::{ApplyJob, Install, IoJob, decode_mark};
use crate::random::between;
use crate::report::FailureKind;

type Rows = Vec<(Bytes, Bytes)>;

/// In one of this many seeds, reading the log takes [`SLOW_LOAD_FACTOR`] times as long: up to four heartbeats.
const SEEDS_PER_SLOW_DISK: u64 = 5;
const SLOW_LOAD_FACTOR: u64 = 200;
/// Loads that may wait for one follower: that of the current ballot, and those that earlier ballots have left.
const LOADS_PER_FOLLOWER_MAX: usize = 3;

impl World<'_> {
    pub(super) fn submit_io(&mut self, machine: usize, job: IoJob) {
        let Some(process) = &mut self.machines[machine].process else { return };
        process.io.push_back(job);
        self.check_loads(machine);
        self.work_on_io(machine);
    }

    fn work_on_io(&mut self, machine: usize) {
        let life = self.machines[machine].life;
        let Some(process) = &mut self.machines[machine].process else { return };
        if process.io_busy || process.io.is_empty() {
            return;
        }
        process.io_busy = true;
        let is_slow = matches!(process.io[0], IoJob::Load(..)) && self.config.seed.is_multiple_of(SEEDS_PER_SLOW_DISK);
        let duration = between(&mut self.random.host, 30, 2000) * if is_slow { SLOW_LOAD_FACTOR } else { 1 };
        self.schedule.after(duration, SimEvent::IoDone { machine, life });
    }

    pub(super) fn io_done(&mut self, machine: usize) {
        let Some(process) = &mut self.machines[machine].process else { return };
        process.io_busy = false;
        let Some(job) = process.io.pop_front() else { return };
        match self.execute_io(machine, job) {
            Ok(()) => {
                self.check_transfers(machine);
                self.work_on_io(machine);
            }
            Err(fault) => self.stop(machine, &fault),
        }
    }

    fn execute_io(&mut self, machine: usize, job: IoJob) -> Result<(), Fault> {
        let chunk_bytes = self.plan.shape.chunk_bytes;
        let (at, node) = (self.now(), self.machines[machine].id);
        let state = &mut self.machines[machine];
        let stores = state.stores();
        let is_damaged = matches!(job, IoJob::SnapshotOpen(group, _) if state.is_damaged(group));
        let Some(process) = &mut state.process else { return Ok(()) };
        match job {
            IoJob::Load(group, request) => {
                let entries = match process.reader.load(group, request.from, request.until, request.bytes_max) {
                    Ok(Loaded::Entries(entries)) => entries,
                    Ok(Loaded::Compacted(_)) => Vec::new(),
                    Err(fault) if fault.is_corruption() && process.reader.damage().is_some() => Vec::new(),
                    Err(fault) => return Err(fault),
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
            IoJob::SnapshotOpen(_, id) if is_damaged => self.notify(machine, Event::SnapshotFailed { id }),
            IoJob::SnapshotOpen(group, id) => {
                let view = stores.view(group);
                let mark = mvcc::mark(&*view)?
                    .ok_or_else(|| Fault::corrupt("the state of a leader", "it has no log position"))?;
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
            IoJob::SnapshotInstall { group, id, mark, replay } => {
                let Some(rows) = process.incoming.remove(&id) else {
                    self.notify(machine, Event::SnapshotFailed { id });
                    return Ok(());
                };
                process.apply.push_back(ApplyJob::Install(Install { group, id, mark, replay, rows }));
                self.work_on_apply(machine);
            }
            IoJob::SnapshotDiscard(id) => drop(process.incoming.remove(&id)),
        }
        Ok(())
    }

    /// Checks that a leader whose disk is slow does not queue more and more reads for the follower of the newest job.
    fn check_loads(&mut self, machine: usize) {
        let state = &self.machines[machine];
        let Some(process) = &state.process else { return };
        let Some(IoJob::Load(group, newest)) = process.io.back() else { return };
        let is_same = |job: &&IoJob| matches!(job, IoJob::Load(of, load) if of == group && load.to == newest.to);
        let loads = process.io.iter().filter(is_same).count();
        if loads > LOADS_PER_FOLLOWER_MAX {
            let detail = format!("{} has {loads} reads of its log queued for {} of {group}", state.id, newest.to);
            self.fail(FailureKind::Transfers, detail);
        }
    }

    /// Checks the number of snapshots that a host holds: open views, and received rows that are not installed yet.
    fn check_transfers(&mut self, machine: usize) {
        let state = &self.machines[machine];
        let Some(process) = &state.process else { return };
        let queued = process.apply.iter().filter(|job| matches!(job, ApplyJob::Install(_))).count();
        let (sending, receiving) = (process.outgoing.len(), process.incoming.len() + queued + process.installs.len());
        if sending > limits::SNAPSHOTS_SENDING_MAX || receiving > limits::SNAPSHOTS_RECEIVING_MAX {
            let detail = format!("{} sends {sending} and receives {receiving} snapshots at a time", state.id);
            self.fail(FailureKind::Transfers, detail);
        }
    }
}

/// All rows of a store.
pub(super) fn rows(view: &dyn View) -> Result<Rows, Fault> {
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
