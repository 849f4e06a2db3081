//! The node's write-ahead log: one sequence of records for all groups, in segments of fixed size.
//!
//! Invariant: [`Wal::sync`] returns `Synced` only when every record staged before it is on stable storage. Recovery
//! returns every such record, or fails.
//!
//! ```text
//!  append ─► staging (one buffer) ─► sync: one write, one fdatasync ─► index ─► readers
//!                                     │ segment full: next one, prepared ahead by `maintain`
//! ```
//! - `record`, `frame`, `segment`: the format, from the inside out.
//! - `staging`: staging and placement (group commit). `writer`: writing, syncing and segment rotation.
//! - `recovery`, `scan`: reading the files at startup. `torn_tail`: an interrupted write, or corruption.
//! - `seal`: the records that prove what the log had. `gap`: whether they prove that damage has lost nothing.
//! - `damage`: finds damage while the log is in use, and retires its segment. `salvage`: reads what is left of a log.
//! - `gc`: segments that are no longer needed become spares.
//! - `preallocation`: spares become the next segments. `shrink`: disk space is given back while it is short.
//! - `index`, `reader`: where the entries are, and reading them back.
//!
//! After any error the log is poisoned: every later call returns the first fault. In particular a failed sync is never
//! repeated: the operating system may have dropped the dirty pages, and the second sync would report success.

mod damage;
mod frame;
mod gap;
mod gc;
mod index;
mod preallocation;
mod reader;
mod record;
mod recovery;
mod salvage;
mod scan;
mod seal;
mod segment;
mod shrink;
mod staging;
#[cfg(test)]
mod tests;
mod torn_tail;
mod writer;

use std::sync::Arc;

use base::{Fault, Lsn};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::disk::{BLOCK_BYTES, Disk};
use frame::{FRAME_BYTES_MAX, frame_span};
use index::LogIndex;
use preallocation::Spares;
use segment::FIRST_FRAME;
use staging::{Active, Counters, Staging};

pub use preallocation::Space;
pub use reader::{Loaded, WalReader};
pub use recovery::RecoveredLog;
pub use salvage::SalvagedLog;
pub use segment::{WAL_FORMAT, WalIdentity};
pub use torn_tail::TornTail;

/// Smallest segment: the header and three blocks of frames.
const SEGMENT_BYTES_MIN: u64 = 4 * BLOCK_BYTES as u64;
/// Offsets within a segment are kept in 32 bits.
const SEGMENT_BYTES_MAX: u64 = 1 << 31;
/// The default is as small as the largest frame allows, because a log has several segments beside its live entries.
const SEGMENT_BYTES: u64 = FIRST_FRAME + frame_span(FRAME_BYTES_MAX);

/// How a log is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WalOptions {
    /// Size of new segments in bytes; a multiple of 4096. Existing ones may have another.
    pub segment_bytes: u64,
    /// Whether a log that does not exist may be made. Only for a data directory whose creation is not finished: a
    /// node that lost its log has forgotten its promises.
    pub may_create: bool,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self { segment_bytes: SEGMENT_BYTES, may_create: false }
    }
}

/// The free space required before a file of this size is created. Filling the disk to find out that it is full would
/// cause other writes to the disk to fail.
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
    /// See [`Wal::set_shrinking`].
    is_shrinking: bool,
    /// Whether the last flush is a [seal](Wal::seal), and the segment that has the latest one.
    is_sealed: bool,
    sealed_segment: u64,
    synced: Lsn,
    poison: Option<Fault>,
    flushes: u64,
    written_bytes: u64,
}

impl Wal {
    /// Opens the log in `wal/` on `disk`, verifying every byte that is still needed, and cutting a torn tail. What is
    /// found is durable when this returns. If an older part is damaged, [`RecoveredLog::group`] decides for each group.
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
    pub fn capacity(&self) -> u64 {
        (self.active.size - self.active.offset).max(self.spares.next_capacity())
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
