//! The node's write-ahead log: one sequence of records for all groups, in segments of fixed size.
//!
//! Invariant: [`Wal::sync`] returns `Synced` only when every record staged before it is on stable storage. Recovery
//! returns every such record, or fails.
//!
//! ```text
//!  append ─► staging (one buffer) ─► sync: one write, one fdatasync ─► index ─► readers
//!                                     │ segment full: next one, prepared ahead by `maintain`
//! ```
//! - [`record`], [`frame`], [`segment`]: the format, from the inside out.
//! - [`staging`]: staging and placement (group commit).
//! - [`recovery`], [`scan`]: reading the files at startup. [`torn_tail`]: an interrupted write, or corruption.
//! - [`gc`]: segments that are no longer needed become spares.
//! - [`preallocation`]: spares become the next segments.
//! - [`index`], [`reader`]: where the entries are, and reading them back.
//!
//! After any error the log is poisoned: every later call returns the first fault. In particular a failed sync is never
//! repeated: the operating system may have dropped the dirty pages, and the second sync would report success.

mod frame;
mod gc;
mod index;
mod preallocation;
mod reader;
mod record;
mod recovery;
mod scan;
mod segment;
mod staging;
#[cfg(test)]
mod tests;
mod torn_tail;

use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{Fault, GroupId, Lsn, Synced};
use kernel::Record;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::disk::{BLOCK_BYTES, Disk, is_full};
use frame::frame_span;
use index::LogIndex;
use preallocation::Spares;
use record::{Change, HardState};
use segment::FIRST_FRAME;
use staging::{Active, Counters, Staging, frame_bytes_max};

pub use preallocation::Space;
pub use reader::{Loaded, WalReader};
pub use recovery::RecoveredLog;
pub use segment::{WAL_FORMAT, WalIdentity};
pub use torn_tail::TornTail;

/// Smallest segment: the header and three blocks of frames.
const SEGMENT_BYTES_MIN: u64 = 4 * BLOCK_BYTES as u64;
/// Offsets within a segment are kept in 32 bits.
const SEGMENT_BYTES_MAX: u64 = 1 << 31;
/// Segments of the smallest size at the start of a log: the first, the next, and the reserve.
const SEGMENTS_SMALL: u64 = 3;
/// So many doublings take the smallest segment beyond the largest.
const DOUBLED_MAX: u64 = 31;

/// How a log is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WalOptions {
    /// Size of new segments in bytes; a multiple of 4096. The first ones are smaller if this is large.
    pub segment_bytes: u64,
    /// Whether a log that does not exist may be made. Only for a data directory whose creation is not finished: a
    /// node that lost its log has forgotten its promises.
    pub may_create: bool,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self { segment_bytes: base::limits::WAL_SEGMENT_BYTES, may_create: false }
    }
}

impl WalOptions {
    /// The size with which segment `number` is created. A new node has three segments before its first write, and most
    /// nodes hold little data. The first three are therefore as small as the largest frame allows, and each later one
    /// doubles, up to the full size.
    fn bytes_of(&self, number: u64) -> u64 {
        let smallest = FIRST_FRAME + frame_span(frame_bytes_max(self.segment_bytes));
        let doubled = number.saturating_sub(SEGMENTS_SMALL).min(DOUBLED_MAX);
        (smallest << doubled).min(self.segment_bytes)
    }

    /// Whether a file of this size may become segment `number`: it must have that segment's size or the full size. If
    /// the disk has no space for another file, any segment size is accepted.
    fn is_size_of(&self, number: u64, bytes: u64, free_bytes: Option<u64>) -> bool {
        let wanted = self.bytes_of(number);
        let is_short = free_bytes.is_some_and(|free| free < with_margin(wanted));
        let mut sizes = (1..=SEGMENTS_SMALL + DOUBLED_MAX).map(|number| self.bytes_of(number));
        [wanted, self.segment_bytes].contains(&bytes) || is_short && sizes.any(|size| size == bytes)
    }
}

/// The free space required before a file of this size is created. Filling the disk to find out that it is full would
/// hurt every other writer.
const fn with_margin(bytes: u64) -> u64 {
    bytes + bytes / 4
}

/// Statistics for metrics and status.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WalStats {
    /// Segments that hold frames.
    pub segments: u64,
    /// Bytes of entries still needed.
    pub live_bytes: u64,
    /// Flushes (calls of `fdatasync` on behalf of [`Wal::sync`]) since the log was opened.
    pub flushes: u64,
    /// Bytes written since the log was opened, padding included.
    pub written_bytes: u64,
    /// Bytes waiting for the next sync.
    pub staged_bytes: u64,
}

/// The log. One thread at a time writes it; readers go through [`Wal::reader`].
pub struct Wal {
    disk: Arc<dyn Disk>,
    identity: WalIdentity,
    options: WalOptions,
    index: Arc<RwLock<LogIndex>>,
    staging: Staging,
    active: Active,
    counters: Counters,
    spares: Spares,
    synced: Lsn,
    poison: Option<Fault>,
    flushes: u64,
    written_bytes: u64,
}

impl Wal {
    /// Opens the log in `wal/` on `disk`, verifying every byte that is still needed, and cutting a torn tail. What is
    /// found is durable when this returns.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if something that was durable is damaged or missing; [`Fault::Refused`] if the log belongs to
    /// another node or format, or the options make no sense; [`Fault::Io`].
    pub fn open(
        disk: Arc<dyn Disk>,
        identity: WalIdentity,
        options: WalOptions,
    ) -> Result<(Self, RecoveredLog), Fault> {
        let bytes = options.segment_bytes;
        if !bytes.is_multiple_of(BLOCK_BYTES as u64) || !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&bytes) {
            return Err(Fault::Refused(format!(
                "a log segment of {bytes} bytes is invalid: use a multiple of {BLOCK_BYTES} from {SEGMENT_BYTES_MIN} \
                 to {SEGMENT_BYTES_MAX}"
            )));
        }
        recovery::open(disk, identity, options)
    }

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
            self.written_bytes += bytes.len() as u64;
            self.flushes += 1;
            first += fitting;
        }
        self.counters.flush += 1;
        let index = Arc::clone(&self.index);
        let mut index = index.write();
        self.staging.finish(&mut index, &locations);
        self.spares.flushed(&mut index);
        Ok(())
    }

    fn rotate(&mut self) -> Result<(), Fault> {
        let (segment, size) = self.next_segment()?;
        let number = u32::try_from(segment.number)
            .map_err(|_| Fault::Refused("the log has used up its segment numbers".to_owned()))?;
        let segment = Arc::new(segment);
        self.write_index().segments.insert(number, Arc::clone(&segment));
        self.active = Active { segment, offset: FIRST_FRAME, size };
        Ok(())
    }

    /// A handle that reads durable entries, from any thread.
    #[must_use]
    pub fn reader(&self) -> WalReader {
        WalReader { disk: Arc::clone(&self.disk), index: Arc::clone(&self.index) }
    }

    /// The file that is being written, for messages to the operator.
    #[must_use]
    pub fn place(&self) -> String {
        self.active.segment.place(&*self.disk)
    }

    /// Bytes that can be written without first making a segment on the spot, which takes long.
    #[must_use]
    pub fn room(&self) -> u64 {
        (self.active.size - self.active.offset).max(self.spares.next_room())
    }

    /// The number for the next turn.
    #[must_use]
    pub const fn next_lsn(&self) -> Lsn {
        Lsn(self.counters.lsn + 1)
    }

    /// The last turn that is durable.
    #[must_use]
    pub const fn synced(&self) -> Lsn {
        self.synced
    }

    /// Statistics for metrics and status.
    #[must_use]
    pub fn stats(&self) -> WalStats {
        let index = self.read_index();
        WalStats {
            segments: index.segments.len() as u64,
            live_bytes: index.live(),
            flushes: self.flushes,
            written_bytes: self.written_bytes,
            staged_bytes: self.staging.bytes() as u64,
        }
    }

    fn check(&self) -> Result<(), Fault> {
        self.poison.clone().map_or(Ok(()), Err)
    }

    fn poison_on_error<T>(&mut self, result: Result<T, Fault>) -> Result<T, Fault> {
        if let Err(fault) = &result {
            self.poison = Some(fault.clone());
        }
        result
    }

    fn read_index(&self) -> RwLockReadGuard<'_, LogIndex> {
        self.index.read()
    }

    fn write_index(&self) -> RwLockWriteGuard<'_, LogIndex> {
        self.index.write()
    }
}
