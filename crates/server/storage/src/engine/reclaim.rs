//! Frees disk space in bounded steps: rewrites a slice of the tree without its garbage, or removes whole key ranges.
//!
//! Invariant: each step is atomic and durable. The caller excludes compactions during a step, and runs them in between.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use base::Fault;
use lsm_tree::SeqNo;
use mvcc::{Space, View};
use tracing::debug;

use super::backpressure::LEVEL0_RUNS_STORABLE;
use super::blobs::{Update, index_range};
use super::disk_full::{Work, free_beyond};
use super::internals::{Change, Levels, Swap, TableFile, rewrite};
use super::key_ranges::KeyRange;
use super::slices::{Effort, Goal, Slice, garbage_bytes_min, whole, worthwhile};
use super::store::{Store, bytes_to_write};
use super::survey::{GroupSize, Sample};
use crate::disk::is_full;
use crate::free_space::no_space;

/// The names of the work in faults.
const OPERATION: &str = "reclaim space";
const REWRITE: &str = "rewrite tables";
/// A thorough reclamation rewrites a tree of up to this many full tables completely.
const SMALL_TREE_TABLES: u64 = 2;
/// More than a table needs for a row besides its key and value: lengths, sequence number, index and filter.
const ROW_OVERHEAD_BYTES: u64 = 24;

/// A series of steps that frees the garbage that existed at its start; see [`super::LsmEngine::reclaim`].
#[derive(Clone, Copy, Debug)]
pub struct Reclamation {
    effort: Effort,
    horizon: SeqNo,
    has_begun: bool,
    bytes_left: u64,
}

impl Reclamation {
    /// An estimate of the bytes that the remaining steps read, as of the last step.
    #[must_use]
    pub const fn bytes_left(self) -> u64 {
        self.bytes_left
    }
}

impl Store {
    /// Brings the survey up to date by one step. Returns whether it is complete.
    pub(super) fn update_survey(&self) -> bool {
        let mut survey = self.survey.lock();
        let flusher = self.flusher.lock();
        let (levels, flushed_buffers) = (Levels::of(self.tree()), self.flushed_buffers());
        let blob_bytes = self.blobs.group_bytes();
        drop(flusher);
        let table_bytes = self.full_table_bytes(&levels);
        let is_complete = survey.update(&levels, table_bytes, &|error| drop(self.fault("read", error)));
        if is_complete {
            let mut sizes = survey.sizes();
            for (space, bytes) in blob_bytes {
                *sizes.entry(space).or_default() += GroupSize { key_bytes: bytes, other_bytes: 0, disk_bytes: bytes };
            }
            self.ledger.lock().surveyed(sizes, flushed_buffers);
        }
        is_complete
    }

    /// Flushes the deletions that matter for this effort.
    pub(super) fn begin_reclamation(self: &Arc<Self>, effort: Effort) -> Result<Reclamation, Fault> {
        let horizon = self.published();
        if !self.is_level0_full() {
            if effort > Effort::Routine || self.has_buffered_garbage() {
                match self.flush_deletions(effort) {
                    Err(fault) if !is_full(&fault) || effort > Effort::Routine => return Err(fault),
                    // The garbage that is in the tables already may make space for the flush.
                    Ok(_) | Err(_) => {}
                }
            }
        } else if effort > Effort::Routine && self.has_space_for_remaining_rows()? {
            // Attempts that fail for lack of disk space must not use up the last runs of level 0.
            self.seal();
            let _one = self.flusher.lock();
            self.run_maintenance(Work::Reclamation, || self.flush_once(LEVEL0_RUNS_STORABLE))?;
        }
        Ok(Reclamation { effort, horizon, has_begun: false, bytes_left: 0 })
    }

    /// Flushes the write buffers. If the disk is too full for a flush that would free space, requests what it needs.
    fn flush_deletions(&self, effort: Effort) -> Result<bool, Fault> {
        // Repeated attempts must not add a buffer each, or writes would stall, the compaction of history among them.
        if effort > Effort::Routine || !self.waits_for_space() {
            self.seal();
        }
        let flushed = self.flush();
        if flushed.as_ref().is_err_and(is_full) {
            let layers = self.layers();
            // A delete frees nothing while the buffers still have its values as history.
            let written_bytes = bytes_to_write(&layers.sealed);
            let is_deleted = |key: &[u8]| layers.get_sealed(key) == Some(None);
            if self.has_garbage_beyond(written_bytes, is_deleted) {
                self.disk_full.request_space(written_bytes);
            }
        }
        flushed
    }

    /// Whether the write buffers delete enough of the tables and blobs. An idle member would never flush them.
    fn has_buffered_garbage(&self) -> bool {
        let layers = self.layers();
        self.has_garbage_beyond(0, |key| layers.get(key, SeqNo::MAX) == Some(None))
    }

    /// Whether the deleted rows of the tables and blobs exceed `cost_bytes` by enough to be worth freeing.
    fn has_garbage_beyond(&self, cost_bytes: u64, is_deleted: impl Fn(&[u8]) -> bool) -> bool {
        let survey = self.survey.lock();
        let bytes: u64 = survey.live_samples().filter(|it| is_deleted(&it.key)).map(Sample::bytes).sum();
        bytes + self.blobs.bytes_of_rows(is_deleted) >= cost_bytes + garbage_bytes_min(self.options.table_bytes)
    }

    /// Reads at most as much as the disk could hold. Blobs are not copied, and the obsolete ones are deleted first, so
    /// their space counts as free.
    fn has_space_for_remaining_rows(self: &Arc<Self>) -> Result<bool, Fault> {
        let Some(free) = free_beyond(&self.path) else { return Ok(true) };
        let mut left = free + self.blobs.bytes();
        for row in Arc::clone(self).pinned_view().scan(Bound::Unbounded, Bound::Unbounded) {
            let (key, value) = row?;
            let Some(rest) = left.checked_sub((key.len() + value.len()) as u64 + ROW_OVERHEAD_BYTES) else {
                return Ok(false);
            };
            left = rest;
        }
        Ok(true)
    }

    /// Performs one step. Returns whether there may be another.
    pub(super) fn reclaim(&self, reclamation: &mut Reclamation) -> Result<bool, Fault> {
        self.check_usable()?;
        self.remove_blobs();
        if !self.update_survey() {
            return Ok(true);
        }
        let Some(slice) = self.choose_slice(reclamation)? else { return Ok(false) };
        debug!(freed_bytes = slice.freed_bytes, written_bytes = slice.written_bytes, "rewriting a slice of the tables");
        self.change_tables(Work::Reclamation, Change::Merge(&slice.range), |swap| self.commit(swap))
    }

    fn choose_slice(&self, reclamation: &mut Reclamation) -> Result<Option<Slice>, Fault> {
        let Reclamation { effort, horizon, .. } = *reclamation;
        let table_bytes = self.full_table_bytes(&Levels::of(self.tree()));
        let free_bytes = free_beyond(&self.path).unwrap_or(u64::MAX);
        let survey = self.survey.lock();
        let mut slices = worthwhile(survey.tables(), Goal { effort, horizon, table_bytes, free_bytes });
        if !std::mem::replace(&mut reclamation.has_begun, true) && effort == Effort::Thorough {
            let whole = whole(&survey);
            if (1..=SMALL_TREE_TABLES * table_bytes).contains(&whole.read_bytes()) {
                slices.insert(0, whole);
            }
        }
        let damaged = self.damaged_tables();
        slices.retain(|slice| !self.reads_any(Change::Merge(&slice.range), &damaged));
        reclamation.bytes_left = slices.iter().map(Slice::read_bytes).sum();
        match slices.iter().map(|slice| slice.needed_bytes).min() {
            Some(needed) if needed > free_bytes => Err(no_space(OPERATION, &self.path, free_bytes, needed)),
            _ => Ok(slices.into_iter().find(|slice| slice.needed_bytes <= free_bytes)),
        }
    }

    /// Whether these ranges have so many rows that removing them is cheaper than deleting each.
    pub(super) fn is_worth_removing(&self, ranges: &[KeyRange]) -> bool {
        while !self.update_survey() {}
        let is_inside = |key: &[u8]| ranges.iter().any(|range| range.start <= *key && range.end > *key);
        let survey = self.survey.lock();
        let bytes: u64 = survey.samples().filter(|it| is_inside(&it.key)).map(Sample::bytes).sum();
        bytes + self.blobs.bytes_of_rows(is_inside) >= garbage_bytes_min(self.options.table_bytes)
    }

    /// Removes the rows that a group has in these ranges of the tables, which are in order. It reads and writes only
    /// the tables that cross their bounds. The buffers must have no values in the ranges. Returns false if a damaged
    /// table prevents that.
    pub(super) fn remove_ranges(&self, space: Space, ranges: &[KeyRange]) -> Result<bool, Fault> {
        let ranges: Vec<KeyRange> = ranges.iter().cloned().chain(ranges.iter().map(index_range)).collect();
        let mut blobs = Update::new(&self.blobs);
        for range in &ranges {
            blobs.release(range);
        }
        let commit = |swap: &Swap<'_>| self.change_rows(&[space], || self.commit(swap).map(|()| blobs.commit()));
        let is_removed = self.change_tables(Work::Reclamation, Change::Remove(&ranges), commit)?;
        self.remove_blobs();
        Ok(is_removed)
    }

    /// Writes the tables for a change, and has `commit` activate them while nothing is flushed. Returns false and does
    /// nothing if the change needs a table that is known to be damaged.
    pub(super) fn change_tables(
        &self,
        work: Work,
        change: Change<'_>,
        commit: impl FnOnce(&Swap<'_>) -> Result<(), Fault>,
    ) -> Result<bool, Fault> {
        self.run_maintenance(work, || {
            if self.reads_any(change, &self.damaged_tables()) {
                return Ok(false);
            }
            self.swap_tables(Levels::of(self.tree()), change, commit).map(|()| true)
        })
    }

    /// The maintenance step of [`Self::change_tables`]. Since `before`, tables may only have been added to level 0.
    pub(super) fn swap_tables(
        &self,
        before: Levels,
        change: Change<'_>,
        commit: impl FnOnce(&Swap<'_>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let fault = |error| self.fault(REWRITE, &error);
        let after = rewrite(self.tree(), &before, change, self.full_table_bytes(&before)).map_err(fault)?;
        let swap = Swap::prepare(self.tree(), &self.seqno, &before, &after).map_err(fault)?;
        let flusher = self.flusher.lock();
        commit(&swap)?;
        drop((flusher, swap, after));
        self.settle_versions(before)
    }

    pub(super) fn reads_any(&self, change: Change<'_>, tables: &BTreeSet<u64>) -> bool {
        let is_read = |table: &TableFile| tables.contains(&table.number()) && change.reads(table);
        !tables.is_empty() && Levels::of(self.tree()).tables().any(is_read)
    }

    pub(super) fn commit(&self, swap: &Swap<'_>) -> Result<(), Fault> {
        swap.commit().map_err(|error| self.fault(REWRITE, &error))
    }
}
