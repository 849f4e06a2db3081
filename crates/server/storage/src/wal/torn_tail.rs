//! Decides whether an invalid frame is a torn tail, which is truncated, or corruption, which leaves a `gap`.
//!
//! Segments are read in order, frame by frame. The log ends at the first position without a valid frame, *unless
//! something after that position proves otherwise*:
//! - a frame of a later flush, or any frame in a later segment, was written only after the position was durable:
//!   corruption;
//! - a frame of the same flush may survive a crash in the middle of a write: a torn tail, which is truncated and wiped.
//!
//! Limitation: corruption of the very last flush looks like an unfinished write, and is truncated. A `seal` soon
//! follows every flush that matters.
//!
//! The tail is wiped before anything is appended, so that frames of a flush that was never acknowledged cannot appear
//! behind later ones.

use std::sync::Arc;

use base::Fault;
use base::planted::{Defect, planted};

use super::record::damaged;
use super::scan::{Scan, Window};
use super::segment::{FIRST_FRAME, Segment};
use crate::disk::BLOCK_BYTES;

/// The end of the log was cut: a write that a crash interrupted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TornTail {
    /// The file.
    pub file: String,
    /// Where the log ends now.
    pub offset: u64,
}

impl Scan {
    /// The log ends at `offset`, or continues in the next segment. Anything behind it that was written later proves
    /// that the bytes here were durable once: returns that damage, and where the frames continue.
    ///
    /// # Errors
    /// A later frame is in the wrong place, so that anything may be missing.
    pub(super) fn check_rest(
        &self,
        position: usize,
        window: &mut Window<'_>,
        offset: u64,
    ) -> Result<Option<(Fault, u64)>, Fault> {
        let expected = match &self.last {
            Some(last) if last.more => last.flush,
            Some(last) => last.flush + 1,
            // Nothing was read at all: in a new log the first flush may be torn; a later segment is only ever first
            // when frames in it are durable.
            None if window.segment.number == 1 => 1,
            None => 0,
        };
        let sequence = self.last.map(|last| last.sequence + 1);
        // The frame at which an earlier gap ends has turned out to be invalid too.
        let mut at = if self.resumes_at == Some((position, offset)) { offset + BLOCK_BYTES as u64 } else { offset };
        while at < window.size {
            if let Some((header, meant)) = window.find(at)? {
                // The first frame of a segment is written when everything before it is durable.
                let opens = position > 0 && at == FIRST_FRAME && u64::from(meant) == at;
                let skips = opens && sequence.is_some_and(|next| header.sequence != next);
                if (header.flush > expected || skips) && !planted(Defect::DamageTruncated) {
                    let place = window.segment.place(&*self.disk);
                    let (segment, hole) = match &self.stop {
                        Some((segment, hole)) if offset == FIRST_FRAME => (&**segment, *hole),
                        _ => (window.segment, offset),
                    };
                    let detail = format!(
                        "no valid frame here, but one that was written later (flush {}, {expected} expected) at byte \
                         {at} of {place}",
                        header.flush
                    );
                    let fault = damaged(&segment.place(&*self.disk), hole, &detail);
                    return if u64::from(meant) == at { Ok(Some((fault, at))) } else { Err(fault) };
                }
            }
            at += BLOCK_BYTES as u64;
        }
        Ok(None)
    }
}

/// Clears every frame header of this segment from `from` on, and returns whether there were any. Leftovers from earlier
/// uses of the file do not verify and are left alone.
pub(super) fn wipe(segment: &Arc<Segment>, size: u64, from: u64) -> Result<bool, Fault> {
    let mut found = Vec::new();
    let mut window = Window::new(segment, size);
    // Sizes are multiples of the block.
    for at in (from..size).step_by(BLOCK_BYTES) {
        if window.find(at)?.is_some() {
            found.push(at);
        }
    }
    if planted(Defect::TailNotWiped) {
        return Ok(false);
    }
    for at in &found {
        segment.file.write_at(*at, &[0; BLOCK_BYTES])?;
    }
    // Even if nothing was found: an earlier start may have wiped it and died before its sync.
    segment.file.sync_data()?;
    Ok(!found.is_empty())
}
