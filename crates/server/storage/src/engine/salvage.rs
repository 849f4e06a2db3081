//! Opens a scratch copy of a damaged engine with all rows that are known to be current.
//!
//! A row in a lost range is current if a newer table has it. Any other there may have been replaced or deleted by the
//! lost block.
//!
//! Invariant: the salvaged engine shows no row that may be outdated, unless it has lost its list of tables.
//! [`LostRows`] says where rows may be missing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use base::{Fault, Index};
use bytes::Bytes;
use lsm_tree::SeqNo;
use mvcc::{Batch, Space};

use super::blobs::is_index_key;
use super::damage::{FileId, tables_among};
use super::disk_full::Work;
use super::internals::{Block, Change, Levels, TableFile, blocks, find, find_value};
use super::key_ranges::KeyRange;
use super::reconstruct::{Reconstruction, reconstruct};
use super::store::{Loading, Store};
use super::{EngineOptions, LsmEngine, MARK_KEY, decode_mark};

/// A copy of an engine, without the rows that a lost block may have replaced.
pub struct Salvaged {
    /// The copy.
    pub engine: Arc<LsmEngine>,
    /// Where it may lack rows.
    pub lost: Vec<LostRows>,
    /// Whether its list of tables was lost. Nothing then proves that no table was missing or obsolete.
    pub is_unlisted: bool,
    /// The damage of the files that say which tables are current.
    pub damage: Vec<Fault>,
}

/// A range of row keys in which an engine may lack rows.
#[derive(Clone, Debug)]
pub struct LostRows {
    /// The keys, as the engine has them.
    pub range: KeyRange,
    /// The keys in it whose row, or absence, is known.
    pub known: BTreeSet<Bytes>,
    /// For each group that it is known of, a log index since which the other rows have not changed.
    pub unchanged_since: BTreeMap<Space, Index>,
}

impl LsmEngine {
    /// Opens the [copy](super::copy_engine) at `root` of an engine with these groups, and removes its damage.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if both a table and the list of tables are damaged; [`Fault::Io`].
    pub fn salvage(root: &Path, spaces: &[Space]) -> Result<Salvaged, Fault> {
        let Reconstruction { damage, is_unlisted, lost_ends } = reconstruct(root)?;
        let engine = Self::open_with(root.to_owned(), EngineOptions::default(), Loading::Tolerant)?;
        let store = engine.store();
        store.scrub(None, &mut |_| true)?;
        let files = store.damaged_files();
        let mut doubtful = BTreeSet::new();
        let mut lost = Vec::new();
        for file in &files {
            for range in &file.lost {
                lost.push(store.examine(file.id, range, spaces, &mut doubtful)?);
            }
        }
        for (number, range) in &lost_ends {
            // The sequence numbers of these rows are lost too, so their age is not known for any group.
            lost.push(store.examine(FileId::Table(*number), range, &[], &mut doubtful)?);
        }
        if !files.is_empty() {
            let tables = tables_among(&files);
            store.change_tables(Work::Reclamation, Change::DropLost(&tables), |swap| store.commit(swap))?;
            let rows = doubtful.into_iter().filter(|key| !is_index_key(key)).map(|key| (key, None));
            store.write(Batch { rows: rows.collect() })?;
        }
        for &space in spaces {
            let Some(mark) = engine.applied_mark(space)? else { continue };
            for rows in &mut lost {
                rows.unchanged_since.entry(space).or_insert(mark.position.index);
            }
        }
        Ok(Salvaged { engine: Arc::new(engine), lost, is_unlisted, damage })
    }
}

impl Store {
    /// Finds out which rows of a lost range are current, and adds the keys of the others to `doubtful`.
    fn examine(
        &self,
        file: FileId,
        range: &KeyRange,
        spaces: &[Space],
        doubtful: &mut BTreeSet<Bytes>,
    ) -> Result<LostRows, Fault> {
        let levels = Levels::of(self.tree());
        let mut known = BTreeSet::new();
        let mut seqno = None;
        if let FileId::Table(number) = file {
            for table in levels.tables().filter(|table| table.overlaps(range) || table.number() == number) {
                if table.number() == number {
                    seqno = Some(table.highest_seqno());
                }
                let keys = self.keys_in(table, range)?;
                if seqno.is_none() {
                    known.extend(keys);
                } else {
                    doubtful.extend(keys.into_iter().filter(|key| !known.contains(key)));
                }
            }
        } else {
            let newest = levels.tables().find_map(|table| find(table, &range.start).transpose());
            seqno = newest.and_then(Result::ok).map(|row| row.seqno);
            doubtful.insert(range.start.clone());
        }
        let since = |space: &Space| Some((*space, index_after(&levels, *space, seqno?)?));
        Ok(LostRows { range: range.clone(), known, unchanged_since: spaces.iter().filter_map(since).collect() })
    }

    /// The keys of the rows and deletions in a range that can be read from a table.
    fn keys_in(&self, table: &TableFile, range: &KeyRange) -> Result<Vec<Bytes>, Fault> {
        let mut keys = Vec::new();
        for block in blocks(table, Some(range)) {
            if let Block::Rows(rows) = block.map_err(|error| self.fault("read", &error))? {
                let all = rows.iter().map(|row| Bytes::copy_from_slice(&row.key.user_key));
                keys.extend(all.filter(|key| range.contains(key)));
            }
        }
        Ok(keys)
    }
}

/// The earliest log index of a group that is known to cover the batch `seqno`. Every batch writes the group's mark, and
/// older tables still have earlier versions of it.
fn index_after(levels: &Levels, space: Space, seqno: SeqNo) -> Option<Index> {
    let key = space.placed(MARK_KEY);
    let versions = levels.tables().filter_map(|table| find_value(table, &key).ok().flatten());
    let (_, mark) = versions.filter(|(written, _)| *written >= seqno).min_by_key(|(written, _)| *written)?;
    decode_mark(&Bytes::copy_from_slice(&mark), "").ok().map(|mark| mark.position.index)
}
