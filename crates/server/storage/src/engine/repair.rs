//! What a tree does about the damaged files that `damage` has found: it compacts around them, and replaces them.
//!
//! Invariant: the keys of a lost block stay unreadable until all rows of their group are removed, at every level and
//! in one durable step. So no row that the block has replaced or deleted comes back.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::Fault;
use mvcc::Space;

use super::LsmEngine;
use super::backpressure::LEVEL0_RUNS_STORABLE;
use super::blobs::Update;
use super::damage::{DamagedFile, ranges_of, tables_among};
use super::disk_full::Work;
use super::internals::{Change, Levels, Swap, TableFile};
use super::key_ranges::{KeyRange, difference, joined};
use super::new_tables::NewTables;
use super::store::Store;

/// The runs above the damage at which some are combined.
const COMBINED_RUNS_MIN: usize = 8;
/// A run is combined with the newer ones if it is at most this many times as large, so a row is rewritten rarely.
const COMBINED_RATIO: u64 = 2;

impl LsmEngine {
    /// Rewrites damaged files without the rows of the `chosen` groups, which lose all their rows in the same durable
    /// step. Nobody may use those groups any more. The others keep their rows and can continue. Their lost ranges
    /// remain unreadable, and are still reported as damage.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if there is further damage; [`Fault::Io`]. Nothing has changed then.
    pub fn remove_damaged(&self, files: &[DamagedFile], chosen: &[Space]) -> Result<(), Fault> {
        let _replacing = self.replacing.lock();
        let store = self.store();
        store.seal();
        store.flush()?;
        let _compacting = self.lock_compactions();
        let nothing = NewTables { tables: Vec::new(), blobs: Update::new(&store.blobs) };
        store.run_maintenance(Work::Replacement, || store.swap_damaged(files, chosen, nothing))
    }

    /// Replaces all rows of a group with those of `new`, or removes them, without reading the old ones. The caller
    /// holds `replacing`, and the group has no other writer.
    pub(super) fn replace_damaged(&self, space: Space, new: Option<&Arc<Store>>) -> Result<(), Fault> {
        let store = self.store();
        // A row in a buffer would hide the new one in the tree.
        store.seal();
        store.flush()?;
        let _compacting = self.lock_compactions();
        store.run_maintenance(Work::Replacement, || {
            let tables = store.tables_with_changes(space, Box::new(std::iter::empty()), new)?;
            store.check_level0("install", LEVEL0_RUNS_STORABLE)?;
            store.swap_damaged(&store.damaged_files(), &[space], tables)
        })
    }
}

/// The rows of the `chosen` groups, and the lost ranges that no `kept` group needs. A lost block may also have deleted
/// the rows of a group that has left.
fn removed_ranges(files: &[DamagedFile], chosen: &[Space], kept: &[Space]) -> Vec<KeyRange> {
    let kept = joined(kept.iter().copied().flat_map(ranges_of).collect());
    let unneeded = files.iter().flat_map(|file| &file.lost).flat_map(|lost| difference(lost, &kept));
    joined(chosen.iter().copied().flat_map(ranges_of).chain(unneeded).collect())
}

impl Store {
    /// Whether a damaged file keeps the rows of a group from being read or removed.
    pub(super) fn has_damage_around(&self, space: Space) -> bool {
        let files = self.damaged_files();
        files.iter().any(|file| file.affects(space))
            || self.reads_any(Change::Remove(&ranges_of(space)), &tables_among(&files))
    }

    /// Rewrites damaged files without the `chosen` groups, and adds the `new` rows of those, in one durable step. The
    /// caller excludes compactions.
    fn swap_damaged(&self, files: &[DamagedFile], chosen: &[Space], new: NewTables<'_>) -> Result<(), Fault> {
        let NewTables { tables, mut blobs } = new;
        // The first flush of a new group must be in all of these or in none, or its rows would count as unneeded.
        let flusher = self.flusher.lock();
        let before = Levels::of(self.tree());
        let mut kept = self.groups();
        kept.retain(|space| !chosen.contains(space));
        let ranges = removed_ranges(files, chosen, &kept);
        for range in &ranges {
            blobs.release(range);
        }
        drop(flusher);
        let damaged = tables_among(files);
        let change = Change::RemoveDamaged { ranges: &ranges, damaged: &damaged, added: &tables };
        if self.reads_any(change, &self.damaged_tables()) {
            return Err(self.damage_or_refusal());
        }
        let commit = |swap: &Swap<'_>| {
            if let Err(fault) = self.commit(swap) {
                // The list on disk may name the new tables.
                blobs.keep_files();
                return Err(fault);
            }
            self.disk_full.learn(tables.iter().map(TableFile::number));
            blobs.commit();
            Ok(())
        };
        self.swap_tables(before, change, |swap| self.keeping_damage(|| self.change_rows(chosen, || commit(swap))))?;
        self.remove_blobs();
        self.damage.clear_suspicion();
        Ok(())
    }

    /// A compaction that reads no damaged table: it only bounds the runs of level 0. Returns whether one was due.
    pub(super) fn compact_around(&self, damaged: &BTreeSet<u64>) -> Result<bool, Fault> {
        let mut runs = Levels::of(self.tree()).runs_above(damaged);
        if runs.len() < COMBINED_RUNS_MIN {
            return Ok(false);
        }
        let mut newer_bytes = 0;
        let is_similar = |run: &&Vec<TableFile>| {
            let bytes: u64 = run.iter().map(TableFile::bytes).sum();
            let is_similar = newer_bytes == 0 || bytes <= COMBINED_RATIO * newer_bytes;
            newer_bytes += bytes;
            is_similar
        };
        let count = runs.iter().take_while(is_similar).count();
        runs.truncate(count.max(2));
        self.change_tables(Work::Compaction, Change::Combine(&runs), |swap| self.commit(swap))
    }

    /// The fault for work that damage prevents.
    pub(super) fn damage_or_refusal(&self) -> Fault {
        let file = self.damaged_files().into_iter().next();
        file.map_or_else(|| Fault::Refused(format!("the files of {} have changed", self.place())), |file| file.fault)
    }
}
