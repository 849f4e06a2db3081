//! Gives disk space back while it is short: surplus spares are removed, and the large segments of releases up to 0.3
//! are replaced.
//!
//! Invariant: the log keeps a prepared segment, or a spare for it, and so the space that it needs to record deletes and
//! to free old segments.

use base::Fault;

use super::Wal;
use super::segment::FIRST_FRAME;

/// Segments are worth rewriting if their size is at least this multiple of their live entries. Rewritten entries take
/// less than that, so they are not rewritten again.
pub(super) const SPARSE_FACTOR: u64 = 3;

impl Wal {
    /// Sets whether disk space is short. While it is, [`Wal::maintain`] frees old segments sooner.
    pub const fn set_shrinking(&mut self, is_shrinking: bool) {
        self.is_shrinking = is_shrinking;
    }

    /// One bounded step of freeing disk space, including maintenance; returns whether there is more to do right now.
    /// It may use space that [`Wal::ensure_capacity`] has found, and it syncs what is staged.
    ///
    /// # Errors
    /// As [`Wal::sync`].
    pub fn shrink(&mut self) -> Result<bool, Fault> {
        self.check()?;
        if !self.is_shrinking {
            return Ok(false);
        }
        // A segment is free only after the next flush, and no write may come that causes one.
        if !self.staging.is_empty() && self.has_space_for_staged() {
            self.sync()?;
            return Ok(true);
        }
        let step = self.give_up_a_file();
        Ok(self.poison_on_error(step)? || self.maintain()?)
    }

    /// The total size of the segments in use with a number below `until`, and the bytes of their live entries.
    pub(super) fn usage_before(&self, until: u64) -> (u64, u64) {
        let index = self.read_index();
        let (mut bytes, mut live) = (0, 0);
        for (number, segment) in &index.segments {
            if (self.counters.oldest..until).contains(&segment.number) {
                bytes += segment.bytes;
                live += index.live_in(*number);
            }
        }
        (bytes, live)
    }

    /// Removes one spare, or leaves a large active segment. Returns whether it did.
    fn give_up_a_file(&mut self) -> Result<bool, Fault> {
        if self.spares.next.is_none() {
            return Ok(false);
        }
        let large = self.spares.ready.iter().position(|spare| spare.filled > self.options.segment_bytes);
        if let Some(position) = large.or((self.spares.ready.len() > 1).then_some(0)) {
            let name = self.spares.ready.remove(position).name;
            self.disk.remove(&name)?;
            return Ok(true);
        }
        if self.spares.ready.is_empty() || !self.staging.is_empty() {
            return Ok(false);
        }
        // Recovery expects a frame in every segment before the last one.
        if self.active.size > self.options.segment_bytes && self.active.offset > FIRST_FRAME {
            let (bytes, live) = self.usage_before(u64::MAX);
            if live * SPARSE_FACTOR <= bytes {
                self.rotate()?;
                return Ok(true);
            }
        }
        Ok(false)
    }
}
