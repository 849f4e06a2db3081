//! Prepares the next segment before it is needed, from a new file or from one that `gc` has released.
//!
//! One prepared segment makes rotation free, and one spare file is the reserve, so that when the disk
//! fills up the log still has a segment and a half in which to handle that cleanly. A log without a prepared segment
//! gets one even if that leaves no margin on the disk: without it no leader can be elected.

use std::path::Path;
use std::sync::Arc;

use base::Fault;
use base::planted::{Defect, planted};

use super::frame::frame_span;
use super::index::LogIndex;
use super::segment::{DIR, FIRST_FRAME, Segment, segment_name, spare_name, write_header};
use super::staging::frame_bytes_max;
use super::{Wal, with_margin};
use crate::disk::{BLOCK_BYTES, File, is_full};
use crate::free_space::no_space;

/// Bytes filled with zeros, or rewritten, per step.
pub(super) const STEP_BYTES: u64 = 1024 * 1024;
/// Complete files kept for reuse. Only bursts of large values leave this many, and would otherwise fill new ones.
const SPARES_MAX: usize = 12;
/// On a full disk the log reserves this much space for the records that it rewrites to free old segments.
const GC_RESERVE_BYTES: u64 = 2 * STEP_BYTES;

/// How much space the log has left.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Space {
    /// The next segment and a reserve are prepared, or will be.
    Ample,
    /// The disk is full. The log can take this many more bytes. Proposals should be refused now.
    Low {
        /// Bytes left in prepared segments.
        bytes: u64,
        /// The error from the disk.
        fault: Fault,
    },
}

pub(super) struct Spare {
    pub(super) name: String,
    file: Arc<dyn File>,
    /// Bytes that are filled.
    pub(super) filled: u64,
}

/// Files that wait for their next use.
pub(crate) struct Spares {
    /// The next segment, ready to be written.
    pub(super) next: Option<(Segment, u64)>,
    /// Complete files.
    pub(super) ready: Vec<Spare>,
    /// A file being made.
    filling: Option<Spare>,
    /// Released segments, waiting for the flush that records their release.
    pub(super) leaving: Vec<Arc<Segment>>,
    /// How many of them may be reused, because that flush is durable.
    left: usize,
    counter: u64,
    pub(super) full: Option<Fault>,
}

impl Spares {
    pub(crate) fn new(counter: u64) -> Self {
        Self { next: None, ready: Vec::new(), filling: None, leaving: Vec::new(), left: 0, counter, full: None }
    }

    /// A flush is durable, and with it the mark that releases the leaving segments; their entries are elsewhere now.
    pub(crate) fn flushed(&mut self, index: &mut LogIndex) {
        self.left = self.leaving.len();
        for segment in &self.leaving {
            index.segments.retain(|number, _| u64::from(*number) != segment.number);
            index.ends.retain(|number, _| u64::from(*number) != segment.number);
        }
    }

    /// Adds a segment that was released before the last restart but still exists.
    pub(crate) fn add_left(&mut self, segment: Segment) {
        self.leaving.push(Arc::new(segment));
        self.left = self.leaving.len();
    }

    /// Whether a released segment waits for the flush that records its release.
    pub(super) fn awaits_flush(&self) -> bool {
        self.left < self.leaving.len()
    }

    /// Bytes for frames in the next segment, if it is ready.
    pub(crate) fn next_capacity(&self) -> u64 {
        self.next.as_ref().map_or(0, |(_, size)| size - FIRST_FRAME)
    }

    pub(crate) fn set_next(&mut self, segment: Segment, size: u64) {
        self.next = Some((segment, size));
    }

    pub(crate) fn add_ready(&mut self, name: String, file: Arc<dyn File>, filled: u64) {
        self.ready.push(Spare { name, file, filled });
    }

    pub(crate) fn ready(&self) -> usize {
        self.ready.len()
    }
}

impl Wal {
    /// One bounded step of maintenance: releases old segments, prepares the next ones. Must be called
    /// after a sync and when idle; returns whether there is more to do right now. A step writes at most about 1 MiB.
    ///
    /// # Errors
    /// As [`Wal::sync`]. A full disk is no error here: see [`Wal::space`].
    pub fn maintain(&mut self) -> Result<bool, Fault> {
        self.check()?;
        let step = self.maintain_step();
        self.poison_on_error(step)
    }

    /// How much space is left, as of the last [`Wal::maintain`].
    #[must_use]
    pub fn space(&self) -> Space {
        match &self.spares.full {
            None => Space::Ample,
            Some(fault) => {
                let ready: u64 = self.spares.ready.iter().map(|spare| spare.filled - FIRST_FRAME).sum();
                let bytes = self.active.size - self.active.offset + self.spares.next_capacity() + ready;
                Space::Low { bytes, fault: fault.clone() }
            }
        }
    }

    /// Ensures that records of this size can be written without running out of space. Returns `false` if the disk is
    /// too full: the caller then keeps the records, continues to call [`Wal::maintain`], and retries.
    ///
    /// # Errors
    /// As [`Wal::sync`].
    pub fn ensure_capacity(&mut self, bytes: u64) -> Result<bool, Fault> {
        self.check()?;
        loop {
            let kept = if self.spares.full.is_some() { GC_RESERVE_BYTES } else { 0 };
            if self.has_capacity(bytes + kept) {
                return Ok(true);
            }
            match self.fill_spare(u64::MAX) {
                Ok(()) => {}
                Err(fault) if is_full(&fault) => {
                    let dropped = self.drop_filling();
                    self.poison_on_error(dropped)?;
                    self.spares.full = Some(fault);
                    return Ok(self.has_capacity(bytes + GC_RESERVE_BYTES));
                }
                Err(fault) => return self.poison_on_error(Err(fault)),
            }
        }
    }

    /// Whether what is staged can be written without making a file.
    #[must_use]
    pub fn has_space_for_staged(&self) -> bool {
        self.has_capacity(0)
    }

    /// Whether the last attempt to make a file for the log failed, because the disk is full.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.spares.full.is_some()
    }

    /// Whether records of so many bytes fit into the segments that exist, beside those that are staged, however they
    /// are divided into frames. A frame that does not fit the rest of a segment leaves that rest empty.
    fn has_capacity(&self, bytes: u64) -> bool {
        let frame_max = frame_span(frame_bytes_max(self.options.segment_bytes));
        let bytes = bytes + self.staging.bytes() as u64;
        // Each frame has a header and ends at a block.
        let bytes = bytes + (bytes / frame_max + 1) * 2 * BLOCK_BYTES as u64;
        let frame = bytes.min(frame_max);
        let ready = self.spares.ready.iter().map(|spare| spare.filled - FIRST_FRAME);
        let segments = [self.active.size - self.active.offset, self.spares.next_capacity()].into_iter().chain(ready);
        let rests = segments.filter_map(|capacity| capacity.checked_sub(frame));
        let (count, rest) = rests.fold((0_u64, 0), |(count, sum), rest| (count + 1, sum + rest));
        // Each segment leaves less than a frame empty. That says little if it holds only one frame, but then any two
        // consecutive segments hold more than one.
        count > 0 && bytes <= (rest + frame).max(count.div_ceil(2) * frame)
    }

    fn maintain_step(&mut self) -> Result<bool, Fault> {
        // These write no data, so they share a step with the rest. Otherwise a busy log would leave no step for that.
        // Each syncs the directory, and a log that was retained for a lagging member releases hundreds at once.
        for _ in 0..self.spares.left.min(SPARES_MAX) {
            self.recycle()?;
        }
        Ok(self.prepare_and_collect()? || self.spares.left > 0)
    }

    fn prepare_and_collect(&mut self) -> Result<bool, Fault> {
        if self.spares.next.is_none() {
            self.prepare_next()?;
        }
        // Filling a file takes many steps. A log that is written faster than that always has one to fill, and would
        // never release a segment if that had to wait.
        if self.spares.full.is_none() && self.collect()? {
            return Ok(true);
        }
        // Segments that are about to come free are cheaper than new files. They come free with the next flush, which a
        // full log cannot wait for: writes are refused until it has found space again.
        let soon = self.spares.full.is_none() && self.spares.next.is_some() && !self.spares.leaving.is_empty();
        if (self.spares.next.is_none() || self.spares.ready.is_empty()) && !soon {
            match self.fill_spare(STEP_BYTES) {
                Ok(()) => return Ok(true),
                Err(fault) if is_full(&fault) => {
                    self.drop_filling()?;
                    self.spares.full = Some(fault);
                }
                Err(fault) => return Err(fault),
            }
        } else if self.spares.next.is_some() && !self.spares.ready.is_empty() {
            self.spares.full = None;
        }
        self.collect()
    }

    /// The segment to write to after the active one; made on the spot if maintenance did not keep up.
    pub(super) fn next_segment(&mut self) -> Result<(Segment, u64), Fault> {
        if self.spares.next.is_none() {
            while self.spares.ready.is_empty() {
                self.fill_spare(u64::MAX).map_err(|fault| self.explain_full(fault))?;
            }
            self.prepare_next()?;
        }
        Ok(self.spares.next.take().expect("just prepared"))
    }

    fn explain_full(&self, fault: Fault) -> Fault {
        match fault {
            Fault::Io { operation, path, cause, is_disk_full: true } => Fault::Io {
                operation,
                path,
                cause: format!(
                    "{cause}; the log needs {} more bytes. Nothing that was acknowledged is lost: free that much space \
                     and restart the node",
                    self.options.segment_bytes
                ),
                is_disk_full: true,
            },
            other => other,
        }
    }

    /// Turns a complete spare file into the next segment: header first, then the name.
    fn prepare_next(&mut self) -> Result<(), Fault> {
        let Some(spare) = self.spares.ready.pop() else { return Ok(()) };
        let number = self.active.segment.number + 1;
        write_header(&*spare.file, self.identity, number, spare.filled)?;
        self.disk.rename(&spare.name, &segment_name(number))?;
        if !planted(Defect::DirectoryUnsynced) {
            self.disk.sync_dir(DIR)?;
        }
        let segment = Segment { number, file: spare.file, bytes: spare.filled, incarnation: self.identity.incarnation };
        self.spares.next = Some((segment, spare.filled));
        Ok(())
    }

    /// Creates a spare file, at most `step` bytes of it now. Zeros are written so that later writes change data only
    /// and `fdatasync` has no metadata to commit: half the latency.
    fn fill_spare(&mut self, step: u64) -> Result<(), Fault> {
        let mut spare = match self.spares.filling.take() {
            Some(spare) => spare,
            None => self.begin_spare()?,
        };
        let until = spare.filled.saturating_add(step).min(self.options.segment_bytes);
        let filled = spare.file.zero_fill(spare.filled, until).and_then(|()| spare.file.sync_data());
        if filled.is_ok() {
            spare.filled = until;
        }
        if spare.filled == self.options.segment_bytes {
            self.spares.ready.push(spare);
        } else {
            self.spares.filling = Some(spare);
        }
        filled
    }

    fn begin_spare(&mut self) -> Result<Spare, Fault> {
        let free = self.disk.free_bytes(DIR)?;
        let size = self.options.segment_bytes;
        let needed = with_margin(size);
        let free = free.filter(|free| *free < needed);
        let full = free.map(|free| no_space("create a log segment", Path::new(&self.disk.describe(DIR)), free, needed));
        if let Some(fault) = &full {
            let has_none = self.spares.next.is_none() && self.spares.ready.is_empty();
            // File systems take a little for themselves.
            if !has_none || free.is_some_and(|free| free < size + size / 64) {
                return Err(fault.clone());
            }
        }
        self.spares.full = full;
        self.spares.counter += 1;
        let name = spare_name(self.spares.counter);
        let file = self.disk.create(&name)?;
        Ok(Spare { name, file, filled: 0 })
    }

    fn drop_filling(&mut self) -> Result<(), Fault> {
        match self.spares.filling.take() {
            Some(spare) => self.disk.remove(&spare.name),
            None => Ok(()),
        }
    }

    /// Reuses the file of a segment that was released, or removes it.
    fn recycle(&mut self) -> Result<(), Fault> {
        self.spares.left -= 1;
        let segment = self.spares.leaving.remove(0);
        let name = segment_name(segment.number);
        let size = segment.bytes;
        let wanted = self.spares.ready.len() < SPARES_MAX && !self.read_index().damage.reaches(segment.number);
        match Arc::into_inner(segment) {
            // On a full disk a file of another size is better than none.
            Some(segment) if wanted && (size == self.options.segment_bytes || self.spares.full.is_some()) => {
                self.spares.counter += 1;
                let spare = spare_name(self.spares.counter);
                self.disk.rename(&name, &spare)?;
                // The name must be gone before the contents change, or a crash could leave a numbered segment with
                // the header of another.
                if !planted(Defect::DirectoryUnsynced) {
                    self.disk.sync_dir(DIR)?;
                }
                self.spares.add_ready(spare, segment.file, size);
                self.spares.full = None;
                if self.spares.next.is_some() { self.drop_filling() } else { Ok(()) }
            }
            // A reader still holds it, it may have a bad sector, or there are enough spares.
            _ => {
                self.disk.remove(&name)?;
                self.disk.sync_dir(DIR)
            }
        }
    }
}
