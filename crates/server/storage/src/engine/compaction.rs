//! Performs the compactions that `compaction_strategy` chooses. See decision 0058.
//!
//! Invariant: the library never compacts a tree that is being read. It would compare all pairs of a level's tables, and
//! sync several files, under the lock that every read needs.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use base::Fault;
use lsm_tree::AbstractTree;
use tracing::debug;

use super::compaction_strategy::{Extent, Strategy, compacted_bytes_max, grown_table_bytes, urgent_runs};
use super::internals::{Change, Levels, TableFile};
use super::store::Store;

/// The sizes of tables without compression, by their numbers. The library does not keep them in memory.
#[derive(Default)]
pub(super) struct TableSizes(BTreeMap<u64, u64>);

impl TableSizes {
    /// The sizes only steer the work, so an estimate does for an unreadable table. The survey reports its damage.
    fn of(&mut self, table: &TableFile) -> u64 {
        *self.0.entry(table.number()).or_insert_with(|| match table.read_data_bytes() {
            // Tables are cut by the size of their rows, which counts the shared prefixes of keys.
            Ok(bytes) => bytes.max(table.row_bytes_min()),
            Err(error) => {
                debug!(table = table.number(), %error, "cannot read the size of a table");
                table.row_bytes_min()
            }
        })
    }

    /// The size of all tables. It also forgets replaced tables, once those are the majority.
    fn total(&mut self, levels: &Levels) -> u64 {
        if self.0.len() > 2 * levels.tables().count() {
            self.0 = levels.tables().map(|table| (table.number(), self.of(table))).collect();
        }
        levels.tables().map(|table| self.of(table)).sum()
    }

    fn extents<'a>(&mut self, tables: impl Iterator<Item = &'a TableFile>) -> Vec<Extent<'a>> {
        let extent = |table: &'a TableFile| Extent {
            number: table.number(),
            first_key: table.first_key(),
            last_key: table.last_key(),
            bytes: self.of(table),
        };
        tables.map(extent).collect()
    }
}

impl Store {
    /// The size of a full table in a tree with these levels, without compression.
    pub(super) fn full_table_bytes(&self, levels: &Levels) -> u64 {
        grown_table_bytes(self.table_sizes.lock().total(levels), self.options.table_bytes)
    }

    /// Performs one compaction if one is due. Returns whether it did.
    pub(super) fn compact_once(&self) -> Result<bool, Fault> {
        let before = Levels::of(self.tree());
        let disk_bytes = self.tree().disk_space();
        let table_bytes = self.options.table_bytes;
        self.urgent_runs.store(urgent_runs(disk_bytes, table_bytes), Ordering::Relaxed);

        let mut sizes = self.table_sizes.lock();
        let copied_bytes = disk_bytes.min(compacted_bytes_max(sizes.total(&before), table_bytes));
        let level0 = sizes.extents(before.level0());
        let levels: Vec<_> = before.lower_runs().map(|run| sizes.extents(run.iter())).collect();
        drop(sizes);

        let strategy = if self.disk_full.has_space_for_a_copy(copied_bytes) {
            let extra_seeks = self.extra_seeks.load(Ordering::Relaxed);
            Strategy::new(self.layers().resident.all(), extra_seeks, disk_bytes, table_bytes)
        } else {
            Strategy::frugal(table_bytes)
        };
        let steps = strategy.choose(&level0, &levels);
        let Some(first) = steps.first() else { return Ok(false) };
        // Deeper levels may be compacted first, which saves scans nothing.
        let shrinks_level0 = level0.iter().any(|table| first.tables.contains(&table.number));
        self.swap_tables(before, Change::Compact(&steps), |swap| self.commit(swap))?;
        if shrinks_level0 {
            self.extra_seeks.store(0, Ordering::Relaxed);
        }
        Ok(true)
    }
}
