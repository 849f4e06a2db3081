//! Writes the tables with which a tree is compacted, has only the live rows of a key range, or no rows in some ranges.
//!
//! ```text
//!            before                        after merging ▒
//! level 0    [────────▒▒▒▒▒▒▒────]         [────────       ────]
//! level 5    [──────▒▒][▒▒][▒▒▒──]         [──────]         [──]
//! level 6    [────][──▒▒▒▒][▒▒▒▒─]         [────][─][▒▒▒▒▒▒▒][─]
//! ```
//! Invariant: every level loses all its rows in the ranges, so no deletion is removed without the rows that it hides.
//! All other rows stay in their runs, unless whole tables are merged. The tree itself is not changed.

use std::collections::BTreeSet;
use std::iter::Peekable;
use std::ops::Bound;

use base::planted::{Defect, planted};
use lsm_tree::merge::Merger;
use lsm_tree::{Slice, Tree};

use super::{Block, Format, Levels, Row, Run, TableFile, TableWriter, blocks};
use crate::engine::compaction_strategy::{Destination, Method, Step};
use crate::engine::key_ranges::{KeyRange, difference, joined};

type Bounds = (Bound<Slice>, Bound<Slice>);

/// What happens to the rows of some key ranges.
#[derive(Clone, Copy)]
pub(in crate::engine) enum Change<'a> {
    /// The newest version of each moves to the last level, unless it is a deletion.
    Merge(&'a KeyRange),
    /// They are removed. The ranges are in order, and do not overlap.
    Remove(&'a [KeyRange]),
    /// Like [`Self::Remove`], and the tables with the `damaged` numbers are rewritten. Their lost keys outside the
    /// ranges remain unreadable. The `added` run has new rows in the ranges.
    RemoveDamaged { ranges: &'a [KeyRange], damaged: &'a BTreeSet<u64>, added: &'a [TableFile] },
    /// The tables with these numbers keep only what can be read, so older rows reappear in their lost ranges.
    DropLost(&'a BTreeSet<u64>),
    /// These runs, which [`Levels::runs_above`] has chosen, become one. It keeps their deletions.
    Combine(&'a [Run]),
    /// A compaction. Deletions are dropped when they are merged into the last level.
    Compact(&'a [Step]),
}

impl Change<'_> {
    /// Whether the change may need all rows of this table in some range.
    pub(in crate::engine) fn reads(self, table: &TableFile) -> bool {
        let overlaps = |ranges: &[KeyRange]| ranges.iter().any(|range| table.overlaps(range));
        match self {
            Self::Merge(range) => table.overlaps(range),
            Self::Remove(ranges) => overlaps(ranges),
            Self::RemoveDamaged { ranges, damaged, .. } => overlaps(ranges) && !damaged.contains(&table.number()),
            Self::DropLost(_) => false,
            Self::Combine(runs) => runs.iter().flatten().any(|it| it.number() == table.number()),
            Self::Compact(steps) => steps.iter().any(|step| step.tables.contains(&table.number())),
        }
    }
}

/// The levels after a change. The new tables are durable, and have about `table_bytes` before compression, unless
/// the change names their size.
pub(in crate::engine) fn rewrite(
    tree: &Tree,
    before: &Levels,
    change: Change<'_>,
    table_bytes: u64,
) -> lsm_tree::Result<Levels> {
    let mut output = Output { writer: TableWriter::new(tree, Format::Compressed), table_bytes, change };
    let (ranges, merged) = match change {
        Change::Merge(range) => (std::slice::from_ref(range), Some(output.write(live_rows(before, range))?)),
        Change::Remove(ranges) | Change::RemoveDamaged { ranges, .. } => (ranges, None),
        Change::DropLost(_) => (&[][..], None),
        Change::Combine(runs) => return output.combine(before, runs),
        Change::Compact(steps) => return output.compact(before, steps),
    };
    let mut runs = Vec::new();
    for (number, level) in before.runs.iter().enumerate() {
        let merged = merged.as_ref().filter(|_| number + 1 == before.runs.len());
        let mut kept = Vec::new();
        for run in level {
            kept.push(output.without(run, ranges, merged.is_some())?);
        }
        // The library would join two runs by comparing all pairs of their tables.
        match (merged, kept.first_mut()) {
            (Some(merged), Some(run)) => insert(run, merged.clone()),
            (Some(merged), None) => kept.push(merged.clone()),
            (None, _) => {}
        }
        kept.retain(|run| !run.is_empty());
        runs.push(kept);
    }
    if let Change::RemoveDamaged { added: added @ [_, ..], .. } = change {
        runs[0].insert(0, added.to_vec());
    }
    Ok(Levels { runs })
}

/// Puts tables into the gap that a run has for them.
fn insert(run: &mut Run, tables: Run) {
    run.extend(tables);
    run.sort_by(|one, other| one.first_key().cmp(other.first_key()));
}

/// The newest version of each row of some runs. It reads their files, and displaces nothing in the block cache.
fn merged_rows(runs: &[Run]) -> impl Iterator<Item = lsm_tree::Result<Row>> {
    fn scan(table: &TableFile) -> Box<dyn Iterator<Item = lsm_tree::Result<Row>>> {
        match table.0.scan() {
            Ok(rows) => Box::new(rows),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }
    newest(Merger::new(runs.iter().map(|run| run.iter().flat_map(scan)).collect()))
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
    writer: TableWriter,
    table_bytes: u64,
    change: Change<'a>,
}

impl Output<'_> {
    fn compact(&mut self, before: &Levels, steps: &[Step]) -> lsm_tree::Result<Levels> {
        let mut level0 = before.runs[0].clone();
        // The first of these is the new level, which may stay empty.
        let mut lower: Vec<Run> = std::iter::once(Run::new()).chain(before.lower_runs().cloned()).collect();
        for step in steps {
            let mut taken: Vec<Run> = Vec::new();
            for run in level0.iter_mut().chain(&mut lower) {
                taken.push(run.extract_if(.., |table| step.tables.contains(&table.number())).collect());
            }
            let position = match step.destination {
                Destination::NewLevel => 0,
                Destination::Level(level) => level + 1,
            };
            let is_last = position + 1 == lower.len();
            let is_obsolete = |row: &Row| is_last && row.is_tombstone();
            let tables = match step.method {
                Method::Move => taken.concat(),
                Method::Merge { table_bytes } => {
                    self.table_bytes = table_bytes;
                    self.write(merged_rows(&taken).filter(|row| !row.as_ref().is_ok_and(is_obsolete)))?
                }
            };
            insert(&mut lower[position], tables);
        }
        level0.retain(|run| !run.is_empty());
        lower.retain(|run| !run.is_empty());
        let mut runs = vec![Vec::new(); before.runs.len()];
        for level in runs[2..].iter_mut().rev() {
            *level = Vec::from_iter(lower.pop());
        }
        runs[1] = lower;
        runs[0] = level0;
        Ok(Levels { runs })
    }

    /// The levels with one new run instead of these.
    fn combine(&mut self, before: &Levels, runs: &[Run]) -> lsm_tree::Result<Levels> {
        let combined = self.write(merged_rows(runs))?;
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
            if let Change::RemoveDamaged { damaged, .. } | Change::DropLost(damaged) = self.change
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
                if matches!(self.change, Change::RemoveDamaged { .. }) {
                    run.push(self.writer.write_placeholder(&range, table.highest_seqno())?);
                }
                lost.push(range);
            }
        }
        Ok(run)
    }

    /// Writes rows, which come in order.
    fn write(&mut self, rows: impl Iterator<Item = lsm_tree::Result<Row>>) -> lsm_tree::Result<Run> {
        for row in rows {
            let bytes = self.writer.write(row?, self.table_bytes)?;
            self.writer.writeback.compacted(bytes)?;
        }
        self.writer.finish()
    }
}
