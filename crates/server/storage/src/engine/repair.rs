//! What a tree does about the damaged files that `damage` has found: it compacts around them, and removes them.
//!
//! Invariant: the keys of a lost block stay unreadable until all rows of their group are removed, at every level and
//! in one durable step. So no row that the block has replaced or deleted comes back.

use std::collections::BTreeSet;

use base::Fault;
use mvcc::Space;

use super::LsmEngine;
use super::damage::{DamagedFile, ranges_of, tables_among};
use super::disk_full::Work;
use super::internals::{Change, Levels, TableFile};
use super::key_ranges::{KeyRange, difference, joined};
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
        self.remove_groups(files, &|space| files.iter().any(|file| file.affects(space)))
    }

    /// Like [`Self::remove_damaged`], but removes only the chosen groups. The others keep their rows, and their
    /// lost ranges remain unreadable, so a scrub finds that damage again.
    ///
    /// # Errors
    /// As for [`Self::remove_damaged`].
    pub fn remove_groups(&self, files: &[DamagedFile], is_chosen: &dyn Fn(Space) -> bool) -> Result<(), Fault> {
        let _replacing = self.replacing.lock();
        let _compacting = self.compacting.lock();
        let store = self.store();
        store.seal();
        store.flush()?;
        let (chosen, kept): (Vec<Space>, Vec<Space>) = store.groups().into_iter().partition(|space| is_chosen(*space));
        let ranges = removed_ranges(files, &chosen, &kept);
        if !store.remove(Change::RemoveDamaged(&ranges, &tables_among(files)), &ranges, &chosen)? {
            return Err(store.damage_or_refusal());
        }
        store.damage.clear_suspicion();
        Ok(())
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
