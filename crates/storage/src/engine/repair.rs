//! What a tree does about the damaged files that `damage` has found: it compacts around them, and removes them.
//!
//! Invariant: an unreadable block is dropped only together with all rows of the groups that it may have held, at every
//! level and in one durable step. So no row that it has replaced or deleted comes back.

use std::collections::BTreeSet;

use base::Fault;
use mvcc::Space;

use super::LsmEngine;
use super::damage::{DamagedFile, joined, ranges_of, tables_among};
use super::disk_full::Work;
use super::internals::{Change, Levels, TableFile};
use super::store::Store;

/// The runs above the damage at which some are combined.
const COMBINED_RUNS_MIN: usize = 8;
/// A run is combined with the newer ones if it is at most this many times as large, so a row is rewritten rarely.
const COMBINED_RATIO: u64 = 2;

impl LsmEngine {
    /// Removes damaged files, and all rows of the groups that they [affect](DamagedFile::affects), atomically and
    /// durably. Nobody may use those groups any more; others can continue.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if there is further damage; [`Fault::Io`]. Nothing has changed then.
    pub fn remove_damaged(&self, files: &[DamagedFile]) -> Result<(), Fault> {
        let _replacing = self.replacing.lock();
        let _compacting = self.compacting.lock();
        let store = self.store();
        store.seal();
        store.flush()?;
        let is_affected = |space: &Space| files.iter().any(|file| file.affects(*space));
        let spaces: Vec<Space> = store.groups().into_iter().filter(is_affected).collect();
        // A lost block may also have deleted the rows of a group that has left.
        let lost = files.iter().flat_map(|file| file.lost.iter().cloned());
        let ranges = joined(spaces.iter().copied().flat_map(ranges_of).chain(lost).collect());
        if !store.remove(Change::RemoveDamaged(&ranges, &tables_among(files)), &ranges, &spaces)? {
            return Err(store.damage_or_refusal());
        }
        store.damage.clear_suspicion();
        Ok(())
    }
}

impl Store {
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
