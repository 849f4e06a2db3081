//! The write path of the log: stages records, writes and syncs them, and rotates to the next segment when one is full.

use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{Ballot, Fault, GroupId, Lsn, Synced};
use kernel::{Position, Record};

use super::Wal;
use super::record::{Change, HardState};
use super::segment::FIRST_FRAME;
use super::staging::Active;
use crate::disk::is_full;

impl Wal {
    /// Stages the records of one turn, all groups together, under the number `lsn`. Nothing is written yet. Records of
    /// one group keep their order; the turn becomes durable as a whole or not at all.
    ///
    /// # Errors
    /// A record too large for a segment is refused and poisons the log, since part of the turn is staged already.
    ///
    /// # Panics
    /// If `lsn` does not rise, or entries leave a hole in a group's log: bugs of the caller.
    pub fn append(&mut self, lsn: Lsn, batch: &[(GroupId, Vec<Record>)]) -> Result<(), Fault> {
        self.check()?;
        assert!(lsn.0 > self.counters.lsn, "turn {lsn} after turn {}", self.counters.lsn);
        self.counters.lsn = lsn.0;
        let staged = self.stage(batch);
        self.poison_on_error(staged)
    }

    fn stage(&mut self, batch: &[(GroupId, Vec<Record>)]) -> Result<(), Fault> {
        let index = self.index.read();
        for (group, records) in batch {
            for record in records {
                match record {
                    Record::HardState { promised, accepted, commit } => {
                        let hard = HardState { promised: *promised, accepted: *accepted, commit: *commit };
                        self.staging.put(&index, *group, Change::HardState(hard), None)?;
                    }
                    Record::Append(entries) => {
                        for entry in entries {
                            let (stamp, origin) = (entry.stamp, entry.origin);
                            let change = Change::Entry { index: entry.index, stamp, origin };
                            self.staging.put(&index, *group, change, Some(entry))?;
                        }
                    }
                    Record::Truncate { from } => {
                        self.staging.put(&index, *group, Change::Truncate { from: *from }, None)?;
                    }
                    Record::Compact { base, keep_suffix } => {
                        let change = Change::Compact { base: *base, keep_suffix: *keep_suffix };
                        self.staging.put(&index, *group, change, None)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Stages that a group's replica has left this node: its log and promises are gone with the next sync. A replica
    /// of the group that comes later is another one and must have another id.
    ///
    /// # Errors
    /// If the log is poisoned.
    pub fn forget(&mut self, group: GroupId) -> Result<(), Fault> {
        self.check()?;
        let index = self.index.read();
        self.staging.put(&index, group, Change::Forget, None)
    }

    /// Stages that a group's log is replaced by an empty one that starts after `base`, which is committed. The next
    /// sync makes all of this durable, or nothing.
    ///
    /// # Errors
    /// If the log is poisoned.
    pub fn restart(&mut self, group: GroupId, base: Position) -> Result<(), Fault> {
        self.forget(group)?;
        let hard = Record::HardState { promised: base.stamp, accepted: Ballot::ZERO, commit: base.index };
        let staged = self.stage(&[(group, vec![Record::Compact { base, keep_suffix: false }, hard])]);
        self.poison_on_error(staged)
    }

    /// Writes everything staged and makes it durable: one write and one `fdatasync` per segment touched, that is one
    /// nearly always. Returns the last turn that is durable.
    ///
    /// # Errors
    /// Any. The log is poisoned: it is unknown whether the staged turns will be found at the next start.
    pub fn sync(&mut self) -> Result<Synced<Lsn>, Fault> {
        self.check()?;
        if !self.staging.is_empty() {
            let flushed = self.flush();
            self.poison_on_error(flushed)?;
        }
        // A turn without records is durable together with everything before it.
        self.synced = Lsn(self.counters.lsn);
        Ok(Synced::attest(self.synced))
    }

    fn flush(&mut self) -> Result<(), Fault> {
        self.staging.close();
        let mut locations = Vec::new();
        let mut ends = Vec::new();
        let mut first = 0;
        while first < self.staging.frames() {
            let fitting = self.staging.fitting(first, &self.active);
            if fitting == 0 {
                // Everything in the old segment is durable before the new one gets its first frame: recovery relies on
                // this when it treats a gap before a later segment as corruption.
                match self.rotate() {
                    Err(fault) if is_full(&fault) && planted(Defect::HalfBatch) => break,
                    rotated => rotated?,
                }
                continue;
            }
            let placed = self.staging.place(first, first + fitting, &self.active, &mut self.counters, &mut locations);
            let bytes = self.staging.bytes_of(&placed);
            self.active.segment.file.write_at(self.active.offset, bytes)?;
            let durable = self.active.segment.file.sync_data();
            if !planted(Defect::SyncRetried) {
                durable?;
            }
            self.active.offset += bytes.len() as u64;
            ends.push((self.active.segment.short_number(), self.active.offset));
            self.written_bytes += bytes.len() as u64;
            self.flushes += 1;
            first += fitting;
        }
        self.counters.flush += 1;
        self.is_sealed = false;
        let index = Arc::clone(&self.index);
        let mut index = index.write();
        self.staging.finish(&mut index, &locations);
        index.ends.extend(ends);
        self.spares.flushed(&mut index);
        Ok(())
    }

    pub(super) fn rotate(&mut self) -> Result<(), Fault> {
        let (segment, size) = self.next_segment()?;
        let number = u32::try_from(segment.number)
            .map_err(|_| Fault::Refused("the log has used up its segment numbers".to_owned()))?;
        let segment = Arc::new(segment);
        self.write_index().segments.insert(number, Arc::clone(&segment));
        self.active = Active { segment, offset: FIRST_FRAME, size };
        Ok(())
    }
}
