//! Frees old segments whose records are no longer needed.
//!
//! Only the oldest segment is ever freed. Records in it that are still needed (promises, bases, the tail of
//! a group that seldom writes) are first written again at the log's end. A frame that names a later oldest segment,
//! once durable, is the point of no return; only then is the file reused. Like raft-engine's rewrite, or the cleaner of
//! a log-structured file system (Rosenblum and Ousterhout, 1991).

use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{Fault, GroupId};
use kernel::Entry;

use super::Wal;
use super::preallocation::STEP_BYTES;
use super::reader::Loaded;
use super::record::Change;
use super::shrink::SPARSE_FACTOR;

/// Entries looked up per rewriting step.
const STEP_ENTRIES: usize = 1024;
/// With fewer segments than this nothing is rewritten: waiting is cheaper.
const SEGMENTS_BEFORE_REWRITE: usize = 4;
/// With more segments than this even a well-filled oldest segment is rewritten, if most of the log is garbage. Fewer
/// would copy the retained entries of idle groups about as often as a busy group writes that many bytes.
const SEGMENTS_BEFORE_CLEANING: usize = 16;

impl Wal {
    /// Syncs a long log if only the lack of a flush keeps it from freeing segments. Call this while no writes arrive,
    /// and [`Wal::maintain`] afterwards. Returns whether it synced.
    ///
    /// # Errors
    /// As [`Wal::sync`].
    pub fn sync_to_free_segments(&mut self) -> Result<bool, Fault> {
        self.check()?;
        if self.read_index().segments.len() < SEGMENTS_BEFORE_CLEANING {
            return Ok(false);
        }
        if self.staging.is_empty() && self.spares.awaits_flush() {
            let staged = self.restage_a_promise();
            self.poison_on_error(staged)?;
        }
        if self.staging.is_empty() || !self.has_space_for_staged() {
            return Ok(false);
        }
        self.sync().map(|_| true)
    }

    /// Releases the oldest segments, or stages some of their live records for rewriting. Returns whether it did.
    pub(super) fn collect(&mut self) -> Result<bool, Fault> {
        let has_worked = self.collect_oldest()?;
        // A busy log fills several segments between two steps. The loop ends when anything is staged.
        while has_worked && self.collect_oldest()? {}
        Ok(has_worked)
    }

    fn collect_oldest(&mut self) -> Result<bool, Fault> {
        // What is staged may truncate or overwrite what would be staged after it here.
        if !self.staging.is_empty() {
            return Ok(false);
        }
        let index = self.read_index();
        let first = u32::try_from(self.counters.oldest).unwrap_or(u32::MAX);
        let count = index.segments.range(first..).count();
        let Some((&oldest, segment)) = index.segments.range(first..).next() else { return Ok(false) };
        if segment.number == self.active.segment.number {
            return Ok(false);
        }
        let segment = Arc::clone(segment);
        let live = index.live_in(oldest);
        let is_damaged = index.damage.reaches(segment.number);
        if live > 0 && index.unreadable().next().is_some() {
            return Ok(false);
        }
        drop(index);
        if live > 0 && !is_damaged && !self.is_worth_rewriting(count, live, segment.bytes) {
            return Ok(false);
        }
        if live > 0 && !self.rewrite_entries(oldest)? {
            return Ok(true);
        }
        if !planted(Defect::LiveRecordsDropped) {
            self.rewrite_states(oldest)?;
        }
        if (self.spares.full.is_some() || self.is_shrinking || is_damaged) && self.staging.is_empty() {
            self.restage_a_promise()?;
        }
        self.counters.oldest = segment.number + 1;
        self.spares.leaving.push(segment);
        Ok(true)
    }

    /// Whether to rewrite the `live` bytes of the oldest of `count` segments, whose size is `bytes`.
    fn is_worth_rewriting(&self, count: usize, live: u64, bytes: u64) -> bool {
        let is_full = self.spares.full.is_some();
        if (count >= SEGMENTS_BEFORE_REWRITE || is_full) && live <= bytes / 8 {
            return true;
        }
        if self.is_shrinking && !is_full {
            let (bytes, live) = self.usage_before(self.active.segment.number);
            if live * SPARSE_FACTOR <= bytes {
                return true;
            }
        }
        if count < SEGMENTS_BEFORE_CLEANING {
            return false;
        }
        let (bytes, live) = self.usage_before(u64::MAX);
        live < bytes / 2
    }

    /// Stages the entries of a segment again, in order. Returns whether all of them were staged.
    fn rewrite_entries(&mut self, oldest: u32) -> Result<bool, Fault> {
        let reader = self.reader();
        let mut budget = STEP_BYTES;
        let index = self.read_index();
        let groups: Vec<GroupId> =
            index.groups.iter().filter(|(_, log)| log.live_in(oldest) > 0).map(|(group, _)| *group).collect();
        drop(index);
        for group in groups {
            let mut wanted = self.read_index().groups[&group].indexes_in(oldest, STEP_ENTRIES);
            let complete = wanted.len() < STEP_ENTRIES;
            wanted.reverse();
            while let Some(at) = wanted.pop() {
                let entries = match reader.load(group, at, at.next(), usize::MAX) {
                    Ok(Loaded::Entries(entries)) => entries,
                    Ok(Loaded::Compacted(_)) => Vec::new(),
                    // The reader has noted the entry, and the segment waits until it is compacted.
                    Err(fault) if fault.is_corruption() => return Ok(false),
                    Err(fault) => return Err(fault),
                };
                for entry in entries {
                    budget = budget.saturating_sub(entry.payload.len() as u64 + 64);
                    self.restage(group, &entry)?;
                }
                if budget == 0 {
                    return Ok(false);
                }
            }
            if !complete {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn restage(&mut self, group: GroupId, entry: &Entry) -> Result<(), Fault> {
        let change = Change::Entry { index: entry.index, stamp: entry.stamp, origin: entry.origin };
        let index = self.index.read();
        self.staging.put(&index, group, change, Some(entry))
    }

    /// Stages a redundant record. The segment is free only after the next frame, and on a full disk no other write may
    /// be possible until then.
    fn restage_a_promise(&mut self) -> Result<(), Fault> {
        let index = self.index.read();
        match index.groups.iter().next() {
            Some((group, log)) => self.staging.put(&index, *group, Change::HardState(log.hard), None),
            None => Ok(()),
        }
    }

    /// Stages the promises and bases that a segment holds the newest record of.
    fn rewrite_states(&mut self, oldest: u32) -> Result<(), Fault> {
        let index = self.index.read();
        for (group, log) in &index.groups {
            if log.hard_segment == oldest {
                self.staging.put(&index, *group, Change::HardState(log.hard), None)?;
            }
            if log.base_segment == oldest {
                let change = Change::Compact { base: log.base, keep_suffix: true };
                self.staging.put(&index, *group, change, None)?;
            }
        }
        Ok(())
    }
}
