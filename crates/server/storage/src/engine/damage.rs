//! Finds damage in the files of a tree, and remembers it.
//!
//! A failed read raises a *suspicion*, because the library does not say which file it was. A scrub then finds the
//! damaged files, and the key ranges that each has lost. `repair` replaces them.
//!
//! Invariant: only the files count: a wrong checksum, a missing file, or a read that the disk fails. A row that does
//! not decode is probably the same on every member, and a copy from another would not help.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read as _};
use std::sync::Arc;

use base::Fault;
use bytes::Bytes;
use mvcc::Space;
use parking_lot::Mutex;
use xxhash_rust::xxh3::Xxh3;

use super::blobs::index_range;
use super::config::{damaged, read_fault, verify_version};
use super::internals::{Block, Levels, TableFile, blocks};
use super::key_ranges::{KeyRange, joined, only, overlap};
use super::store::Store;
use crate::disk::drop_cache;

/// A scrub reads this much at a time.
const READ_BYTES: usize = 1 << 20;

/// A file of a tree.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum FileId {
    Table(u64),
    Blob(u64),
    /// The list of tables with this number.
    List(u64),
}

/// A file that a scrub has found damaged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DamagedFile {
    /// Which file it is, and what is wrong.
    pub fault: Fault,
    pub(super) id: FileId,
    /// The rows that cannot be read. There are none if only an index, a filter or the list of tables is damaged.
    pub(super) lost: Vec<KeyRange>,
}

impl DamagedFile {
    /// Whether all rows of the file can still be read, so that it can be repaired without another member.
    #[must_use]
    pub fn has_all_rows(&self) -> bool {
        self.lost.is_empty()
    }

    /// Whether rows of this group may be lost.
    #[must_use]
    pub fn affects(&self, space: Space) -> bool {
        ranges_of(space).iter().any(|range| self.has_lost(range))
    }

    /// Whether a write to this group may need a lost row. None needs the history.
    #[must_use]
    pub fn affects_writes(&self, space: Space) -> bool {
        let is_history = |kind: u8| [mvcc::HISTORY_ROWS, mvcc::EVENT_ROWS].contains(&mvcc::row_kind(kind));
        space.ranges().any(|range| !is_history(range.start[0]) && self.has_lost(&range))
    }

    fn has_lost(&self, range: &KeyRange) -> bool {
        self.lost.iter().any(|lost| overlap(lost, range))
    }
}

/// Where a tree has the rows of a group, and their index rows.
pub(super) fn ranges_of(space: Space) -> Vec<KeyRange> {
    let rows: Vec<KeyRange> = match space.is_first() {
        true => vec![Bytes::from_static(mvcc::FIRST_ROW)..Bytes::from_static(&[b'z' + 1])],
        false => space.ranges().collect(),
    };
    rows.iter().cloned().chain(rows.iter().map(index_range)).collect()
}

#[derive(Default)]
struct Findings {
    /// The first damage that a read has met since the last complete scrub.
    suspicion: Option<Fault>,
    has_met_damage: bool,
    /// Those that have since been replaced are removed lazily.
    files: BTreeMap<FileId, DamagedFile>,
    /// Whether damaged tables are being replaced, and their placeholders are not among `files` yet.
    is_moving: bool,
    /// How often that has begun.
    moves: u64,
}

/// What any thread has found out about the damage of a tree.
#[derive(Clone, Default)]
pub(super) struct Damage(Arc<Mutex<Findings>>);

impl Damage {
    /// Remembers a fault of reading the tree's files, if it is damage.
    pub(super) fn note(&self, fault: Fault) -> Fault {
        if fault.is_corruption() {
            let mut findings = self.0.lock();
            findings.suspicion.get_or_insert_with(|| fault.clone());
            findings.has_met_damage = true;
        }
        fault
    }

    pub(super) fn suspicion(&self) -> Option<Fault> {
        self.0.lock().suspicion.clone()
    }

    /// Whether a scrub has found this file damaged.
    pub(super) fn includes(&self, id: FileId) -> bool {
        self.0.lock().files.contains_key(&id)
    }

    pub(super) fn has_been_met(&self) -> bool {
        self.0.lock().has_met_damage
    }

    /// Records that a scrub has read every file, or that all damage is removed.
    pub(super) fn clear_suspicion(&self) {
        self.0.lock().suspicion = None;
    }

    /// Records the result of verifying a file. Any failure but damage is returned.
    fn verified(
        &self,
        id: FileId,
        result: Result<(), Fault>,
        lost: impl FnOnce() -> Result<Vec<KeyRange>, Fault>,
    ) -> Result<(), Fault> {
        match result {
            // A sector that has failed once is not trusted again.
            Ok(()) => {}
            Err(fault) if fault.is_corruption() => {
                let file = DamagedFile { fault, id, lost: lost()? };
                let mut findings = self.0.lock();
                findings.files.insert(id, file);
                findings.has_met_damage = true;
            }
            Err(fault) => return Err(fault),
        }
        Ok(())
    }
}

impl Store {
    /// The damaged files that the tree still has.
    pub(super) fn damaged_files(&self) -> Vec<DamagedFile> {
        let findings = self.damage.0.lock();
        let mut files: Vec<DamagedFile> = findings.files.values().cloned().collect();
        if files.is_empty() || findings.is_moving {
            return files;
        }
        let moves = findings.moves;
        drop(findings);
        let tables: BTreeSet<u64> = Levels::of(self.tree()).table_numbers().collect();
        let is_gone = |file: &mut DamagedFile| match file.id {
            FileId::Table(number) => !tables.contains(&number),
            FileId::Blob(number) => !self.blobs.is_referenced(number),
            FileId::List(number) => number != self.list_number(),
        };
        let gone: Vec<DamagedFile> = files.extract_if(.., is_gone).collect();
        let mut findings = self.damage.0.lock();
        if findings.moves != moves {
            drop(findings);
            return self.damaged_files();
        }
        for file in gone {
            findings.files.remove(&file.id);
        }
        files
    }

    /// Runs `replace`, which may replace damaged tables by placeholders. The lost rows that remain are reported at all
    /// times, so their replicas never count as usable.
    pub(super) fn keeping_damage(&self, replace: impl FnOnce() -> Result<(), Fault>) -> Result<(), Fault> {
        let mut findings = self.damage.0.lock();
        findings.is_moving = true;
        findings.moves += 1;
        drop(findings);
        let replaced = replace().and_then(|()| {
            let levels = Levels::of(self.tree());
            levels.tables().filter(|table| table.may_be_placeholder()).try_for_each(|table| {
                let result = verify_table(table, &mut |_| true).map(drop);
                self.damage.verified(FileId::Table(table.number()), result, || self.lost_ranges(table))
            })
        });
        self.damage.0.lock().is_moving = false;
        replaced
    }

    /// The numbers of the damaged tables.
    pub(super) fn damaged_tables(&self) -> BTreeSet<u64> {
        tables_among(&self.damaged_files())
    }

    /// Verifies the tables and blobs that may have rows in these ranges, or all of them. Returns false if `read` has
    /// interrupted that.
    pub(super) fn scrub(&self, within: Option<&[KeyRange]>, read: &mut dyn FnMut(u64) -> bool) -> Result<bool, Fault> {
        let is_wanted = |overlaps: &dyn Fn(&KeyRange) -> bool| within.is_none_or(|ranges| ranges.iter().any(overlaps));
        // Only one table is held at a time, so that a slow scrub keeps no replaced ones on the disk.
        let numbers: Vec<u64> = Levels::of(self.tree()).table_numbers().collect();
        for number in numbers {
            let table = Levels::of(self.tree()).tables().find(|table| table.number() == number).cloned();
            let Some(table) = table.filter(|table| is_wanted(&|range| table.overlaps(range))) else { continue };
            let Some(result) = verify_table(&table, read).transpose() else { return Ok(false) };
            self.damage.verified(FileId::Table(number), result, || self.lost_ranges(&table))?;
        }
        for (number, keys) in self.blobs.keys_by_blob() {
            if !keys.iter().any(|key| is_wanted(&|range| range.start <= **key && range.end > **key)) {
                continue;
            }
            let result = self.blobs.verify(number, &keys);
            let bytes = *result.as_ref().unwrap_or(&0);
            let lost = || Ok(keys.iter().map(|key| only(key)).collect());
            self.damage.verified(FileId::Blob(number), result.map(drop), lost)?;
            if !read(bytes) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Verifies the list of tables, which is otherwise read only at a start. The caller excludes compactions.
    pub(super) fn scrub_list(&self) -> Result<(), Fault> {
        let _flusher = self.flusher.lock();
        let result = verify_version(&self.path).map(drop);
        self.damage.verified(FileId::List(self.list_number()), result, || Ok(Vec::new()))
    }

    fn lost_ranges(&self, table: &TableFile) -> Result<Vec<KeyRange>, Fault> {
        let mut lost = Vec::new();
        for block in blocks(table, None) {
            match block.map_err(|error| self.fault("read", &error))? {
                Block::Lost(range) if !range.is_empty() => lost.push(range),
                Block::Lost(_) | Block::Rows(_) => {}
            }
        }
        Ok(joined(lost))
    }
}

/// The numbers of those files that are tables.
pub(super) fn tables_among(files: &[DamagedFile]) -> BTreeSet<u64> {
    let number = |file: &DamagedFile| match file.id {
        FileId::Table(number) => Some(number),
        FileId::Blob(_) | FileId::List(_) => None,
    };
    files.iter().filter_map(number).collect()
}

/// Compares a whole file on the device with its checksum in the list of tables. `None` if `read` has interrupted that.
fn verify_table(table: &TableFile, read: &mut dyn FnMut(u64) -> bool) -> Result<Option<()>, Fault> {
    let path = table.path();
    let fault = |error: io::Error| read_fault(path, &error);
    let mut file = File::open(path).map_err(fault)?;
    drop_cache(&file);
    let mut hasher = Xxh3::new();
    let mut buffer = vec![0; READ_BYTES];
    loop {
        match file.read(&mut buffer).map_err(fault)? {
            0 if hasher.digest128() == table.checksum() => return Ok(Some(())),
            0 => return Err(damaged(path, "the checksum of the table does not match")),
            length if read(length as u64) => hasher.update(&buffer[..length]),
            _ => return Ok(None),
        }
    }
}
