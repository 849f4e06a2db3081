//! Writes the tables with which a tree has only the live rows of a key range, or no rows in some ranges.
//!
//! ```text
//!            before                        after merging ▒
//! level 0    [────────▒▒▒▒▒▒▒────]         [────────       ────]
//! level 5    [──────▒▒][▒▒][▒▒▒──]         [──────]         [──]
//! level 6    [────][──▒▒▒▒][▒▒▒▒─]         [────][─][▒▒▒▒▒▒▒][─]
//! ```
//! Invariant: every level loses all its rows in the ranges, so no deletion is removed without the rows that it hides.
//! All other rows stay in their runs, unless whole runs are combined. The tree itself is not changed.

use std::collections::BTreeSet;
use std::iter::Peekable;
use std::ops::Bound;
use std::path::PathBuf;

use base::planted::{Defect, planted};
use lsm_tree::config::BloomConstructionPolicy;
use lsm_tree::merge::Merger;
use lsm_tree::table::Writer;
use lsm_tree::{Checksum, CompressionType, Slice, Table, Tree};

use super::{Block, Levels, Row, Run, TableFile, blocks, placeholder, row_bytes};
use crate::engine::config::FILTER_BITS_PER_ROW;
use crate::engine::early_writeback::{EarlyWriteback, TABLES};
use crate::engine::key_ranges::{KeyRange, difference, joined};

type Bounds = (Bound<Slice>, Bound<Slice>);

/// What happens to the rows of some key ranges.
#[derive(Clone, Copy)]
pub(in crate::engine) enum Change<'a> {
    /// The newest version of each moves to the last level, unless it is a deletion.
    Merge(&'a KeyRange),
    /// They are removed. The ranges are in order, and do not overlap.
    Remove(&'a [KeyRange]),
    /// Like [`Self::Remove`], and the tables with these numbers are rewritten. Their lost keys outside the ranges
    /// remain unreadable.
    RemoveDamaged(&'a [KeyRange], &'a BTreeSet<u64>),
    /// The tables with these numbers keep only what can be read, so older rows reappear in their lost ranges.
    DropLost(&'a BTreeSet<u64>),
    /// These runs, which [`Levels::runs_above`] has chosen, become one. It keeps their deletions.
    Combine(&'a [Run]),
}

impl Change<'_> {
    /// Whether the change may need all rows of this table in some range.
    pub(in crate::engine) fn reads(self, table: &TableFile) -> bool {
        let overlaps = |ranges: &[KeyRange]| ranges.iter().any(|range| table.overlaps(range));
        match self {
            Self::Merge(range) => table.overlaps(range),
            Self::Remove(ranges) => overlaps(ranges),
            Self::RemoveDamaged(ranges, damaged) => overlaps(ranges) && !damaged.contains(&table.number()),
            Self::DropLost(_) => false,
            Self::Combine(runs) => runs.iter().flatten().any(|it| it.number() == table.number()),
        }
    }
}

/// The levels after a change. The new tables are durable, and have about `table_bytes` before compression.
pub(in crate::engine) fn rewrite(
    tree: &Tree,
    before: &Levels,
    change: Change<'_>,
    table_bytes: u64,
) -> lsm_tree::Result<Levels> {
    let writeback = EarlyWriteback::new(&tree.config.path);
    let mut output = Output { tree, table_bytes, writeback, change };
    let (ranges, merged) = match change {
        Change::Merge(range) => (std::slice::from_ref(range), Some(output.write(live_rows(before, range))?)),
        Change::Remove(ranges) | Change::RemoveDamaged(ranges, _) => (ranges, None),
        Change::DropLost(_) => (&[][..], None),
        Change::Combine(runs) => return output.combine(before, runs),
    };
    let mut runs = Vec::new();
    for (number, level) in before.runs.iter().enumerate() {
        let merged = merged.as_ref().filter(|_| number + 1 == before.runs.len());
        let mut kept = Vec::from_iter(merged.cloned());
        for run in level {
            kept.push(output.without(run, ranges, merged.is_some())?);
        }
        kept.retain(|run| !run.is_empty());
        runs.push(kept);
    }
    Ok(Levels { runs })
}

/// The newest version of each row in a range, without deletions. A view that needs an older one has older tables.
fn live_rows<'a>(levels: &'a Levels, range: &'a KeyRange) -> impl Iterator<Item = lsm_tree::Result<Row>> + 'a {
    let rows_of = |run: &'a Run| {
        let tables = run.iter().filter(|table| table.overlaps(range));
        tables.flat_map(|table| table.0.range(bounds(range)))
    };
    let rows = newest(Merger::new(levels.runs.iter().flatten().map(rows_of).collect()));
    rows.filter(|row| !row.as_ref().is_ok_and(Row::is_tombstone))
}

/// The first version of each row.
fn newest(rows: impl Iterator<Item = lsm_tree::Result<Row>>) -> impl Iterator<Item = lsm_tree::Result<Row>> {
    let mut previous = None;
    rows.filter(move |row| {
        let Ok(row) = row else { return true };
        previous.replace(row.key.user_key.clone()).as_ref() != Some(&row.key.user_key)
    })
}

/// The rows of these blocks up to the next lost one.
fn rows_until_lost(
    blocks: &mut Peekable<impl Iterator<Item = lsm_tree::Result<Block>>>,
) -> impl Iterator<Item = lsm_tree::Result<Row>> {
    std::iter::from_fn(move || blocks.next_if(|block| !is_lost(block))).flat_map(|block| match block {
        Ok(Block::Rows(rows)) => rows.into_iter().map(Ok).collect(),
        Ok(Block::Lost(_)) => Vec::new(),
        Err(error) => vec![Err(error)],
    })
}

/// A block with an empty range had only older versions of the row before it. All versions belong in one table.
fn is_lost(block: &lsm_tree::Result<Block>) -> bool {
    matches!(block, Ok(Block::Lost(range)) if !range.is_empty())
}

fn bounds(range: &KeyRange) -> Bounds {
    (Bound::Included(Slice::new(&range.start)), Bound::Excluded(Slice::new(&range.end)))
}

/// The parts of a table's key range that are outside the ranges, which all overlap it.
fn gaps(table: &TableFile, ranges: &[KeyRange]) -> Vec<Bounds> {
    let (mut gaps, mut from) = (Vec::new(), table.first_key());
    for range in ranges {
        if range.start > from {
            gaps.push((Bound::Included(Slice::new(from)), Bound::Excluded(Slice::new(&range.start))));
        }
        from = &range.end;
    }
    gaps.extend((from <= table.last_key()).then(|| (Bound::Included(Slice::new(from)), Bound::Unbounded)));
    gaps
}

struct Output<'a> {
    tree: &'a Tree,
    table_bytes: u64,
    writeback: EarlyWriteback,
    change: Change<'a>,
}

impl Output<'_> {
    /// The levels with one new run instead of these.
    fn combine(&mut self, before: &Levels, runs: &[Run]) -> lsm_tree::Result<Levels> {
        let rows = runs.iter().map(|run| run.iter().flat_map(|table| table.0.iter()));
        let combined = self.write(newest(Merger::new(rows.collect())))?;
        let replaced: BTreeSet<u64> = runs.iter().flatten().map(TableFile::number).collect();
        let mut runs = before.runs.clone();
        for run in &mut runs[0] {
            run.retain(|table| !replaced.contains(&table.number()));
        }
        runs[0].insert(0, combined);
        runs[0].retain(|run| !run.is_empty());
        Ok(Levels { runs })
    }

    /// A run without its rows in the ranges. With `must_clear`, none of its tables spans a range either.
    fn without(&mut self, run: &Run, ranges: &[KeyRange], must_clear: bool) -> lsm_tree::Result<Run> {
        let mut kept = Run::new();
        for table in run {
            let ranges: Vec<_> = ranges.iter().filter(|range| table.overlaps(range)).cloned().collect();
            if let Change::RemoveDamaged(_, damaged) | Change::DropLost(damaged) = self.change
                && damaged.contains(&table.number())
            {
                kept.extend(self.replace_damaged(table, &ranges)?);
                continue;
            }
            let mut inside = ranges.iter().flat_map(|range| table.0.range(bounds(range)));
            let outside = gaps(table, &ranges).into_iter().map(|gap| table.0.range(gap));
            let may_stay = outside.len() > 0 && !must_clear;
            if ranges.is_empty()
                || may_stay && (inside.next().transpose()?.is_none() || planted(Defect::CrossingTablesKept))
            {
                kept.push(table.clone());
            } else if must_clear {
                for rows in outside {
                    kept.extend(self.write(rows)?);
                }
            } else {
                kept.extend(self.write(outside.flatten())?);
            }
        }
        Ok(kept)
    }

    /// The tables that replace a damaged one, without its rows in the ranges.
    fn replace_damaged(&mut self, table: &TableFile, ranges: &[KeyRange]) -> lsm_tree::Result<Run> {
        let mut run = Run::new();
        let mut blocks = blocks(table, None).peekable();
        let mut lost: Vec<KeyRange> = Vec::new();
        while blocks.peek().is_some() {
            // The block after a lost one may begin with older versions of a lost row.
            let is_dropped = |row: &Row| {
                let key: &[u8] = &row.key.user_key;
                ranges.iter().chain(&lost).any(|range| range.start <= *key && range.end > *key)
            };
            run.extend(self.write(rows_until_lost(&mut blocks).filter(|row| !row.as_ref().is_ok_and(is_dropped)))?);
            let mut next_lost = Vec::new();
            while let Some(Ok(Block::Lost(range))) = blocks.next_if(is_lost) {
                next_lost.extend(difference(&range, ranges));
            }
            for range in joined(next_lost) {
                if matches!(self.change, Change::RemoveDamaged(..)) {
                    let (number, path) = self.next_file();
                    let checksum = placeholder::write(&path, number, &range, table.highest_seqno())?;
                    run.push(self.open(path, checksum)?);
                }
                lost.push(range);
            }
        }
        Ok(run)
    }

    fn next_file(&self) -> (u64, PathBuf) {
        let number = self.tree.table_id_counter.next();
        (number, self.tree.config.path.join(TABLES).join(number.to_string()))
    }

    fn open(&self, path: PathBuf, checksum: Checksum) -> lsm_tree::Result<TableFile> {
        let blocks = self.tree.config.cache.clone();
        let files = self.tree.config.descriptor_table.clone();
        Table::recover(path, checksum, 0, self.tree.id, blocks, files, false, false).map(TableFile)
    }

    /// Writes rows, which come in order, in the format of the tables below level 0.
    fn write(&mut self, rows: impl Iterator<Item = lsm_tree::Result<Row>>) -> lsm_tree::Result<Run> {
        let mut rows = rows.peekable();
        let mut run = Run::new();
        while rows.peek().is_some() {
            let (number, path) = self.next_file();
            let mut writer = Writer::new(path.clone(), number, self.tree.config.level_count - 1)?
                .use_partitioned_index()
                .use_partitioned_filter()
                .use_data_block_compression(CompressionType::Lz4)
                .use_bloom_policy(BloomConstructionPolicy::BitsPerKey(FILTER_BITS_PER_ROW));
            let mut written = 0;
            while let Some(row) = rows.next().transpose()? {
                let bytes = row_bytes(&row);
                written += bytes as u64;
                // All versions of a row belong in one table.
                let is_other = |next: &Row| next.key.user_key != row.key.user_key;
                let is_last = written >= self.table_bytes && matches!(rows.peek(), Some(Ok(next)) if is_other(next));
                writer.write(row)?;
                self.writeback.compacted(bytes)?;
                if is_last {
                    break;
                }
            }
            if let Some((_, checksum)) = writer.finish()? {
                run.push(self.open(path, checksum)?);
            }
        }
        Ok(run)
    }
}
