//! Gives a tree another list of tables, in one durable step.
//!
//! The library has no call for that. So the list is assembled in a scratch tree, by adding runs to its level 0 and
//! moving them down. The scratch tree's files for the list are then renamed into the real one.
//!
//! Invariant: the real tree learns of the list, and may delete the replaced tables, only when `current` durably names
//! it. It must not be compacted from [`Levels::of`] until the commit.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::atomic::Ordering;

use lsm_tree::{AbstractTree, AnyTree, Config, SequenceNumberCounter, Table, Tree};

use super::{Levels, TableFile, add_tables, move_level0, version_number};

/// The directory of the scratch tree, in that of the real one. The next swap removes what a crash has left.
const SCRATCH: &str = "scratch";

/// A list of tables that is not active yet.
pub(in crate::engine) struct Swap<'a> {
    tree: &'a Tree,
    scratch: AnyTree,
    before: &'a Levels,
}

impl<'a> Swap<'a> {
    /// Assembles the list `after`, which is to replace the list `before`. `seqno` is the tree's counter.
    /// Flushes may continue meanwhile.
    pub(in crate::engine) fn prepare(
        tree: &'a Tree,
        seqno: &SequenceNumberCounter,
        before: &'a Levels,
        after: &Levels,
    ) -> lsm_tree::Result<Self> {
        let path = tree.config.path.join(SCRATCH);
        remove_directory(&path)?;
        let config = Config::new(path, seqno.clone(), SequenceNumberCounter::default());
        let scratch = config.use_cache(tree.config.cache.clone()).use_descriptor_table(None).open()?;
        // The numbers of its lists continue those of the real tree.
        let latest = tree.get_version_history_lock().latest_version();
        scratch.get_version_history_lock().append_version(latest);
        scratch.clear()?;
        let swap = Self { tree, scratch, before };
        // The library's strategy, which release 0.5 uses, expects no empty level below one with tables.
        let levels = after.runs[1..].iter().rev().filter(|level| !level.is_empty());
        for (number, level) in (1..tree.config.level_count).rev().zip(levels) {
            for run in level.iter().rev() {
                add_tables(&swap.scratch, run, 0)?;
                move_level0(&swap.scratch, number)?;
            }
        }
        if after.level0().next().is_some() {
            swap.add_to_level0(&after.level0().collect::<Vec<_>>())?;
        }
        Ok(swap)
    }

    /// Activates the list, with the tables that were flushed meanwhile. The caller excludes further flushes. Views see
    /// it from the next sequence number on.
    pub(in crate::engine) fn commit(&self) -> lsm_tree::Result<()> {
        let known: BTreeSet<u64> = self.before.level0().map(TableFile::number).collect();
        let current = Levels::of(self.tree);
        self.add_to_level0(&current.level0().filter(|table| !known.contains(&table.number())).collect::<Vec<_>>())?;
        // The next number is skipped, because a failed flush may have activated a list with it.
        while self.scratch.current_version().id() <= version_number(self.tree) + 1 {
            add_tables(&self.scratch, [], 0)?;
        }
        let (path, version) = (&self.tree.config.path, self.scratch.current_version());
        for name in [&format!("v{}", version.id()), "current"] {
            std::fs::rename(path.join(SCRATCH).join(name), path.join(name))?;
            std::fs::File::open(path)?.sync_all()?;
        }
        let latest = self.scratch.get_version_history_lock().latest_version();
        self.tree.get_version_history_lock().append_version(latest);
        let kept: BTreeSet<u64> = version.iter_tables().map(Table::id).collect();
        for table in self.before.tables().filter(|table| !kept.contains(&table.number())) {
            table.0.is_deleted.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Adds tables, newest first, above those of level 0. Even without tables, the list gets a new sequence number.
    fn add_to_level0(&self, mut tables: &[&TableFile]) -> lsm_tree::Result<()> {
        // The library divides tables into runs only if the level has one already.
        if let [newer @ .., oldest] = tables
            && !newer.is_empty()
            && self.scratch.l0_run_count() == 0
        {
            add_tables(&self.scratch, [*oldest], 0)?;
            tables = newer;
        }
        add_tables(&self.scratch, tables.iter().copied(), 0)
    }
}

impl Drop for Swap<'_> {
    fn drop(&mut self) {
        if let Err(error) = remove_directory(&self.tree.config.path.join(SCRATCH)) {
            tracing::debug!(%error, "could not remove the scratch tree");
        }
    }
}

fn remove_directory(path: &Path) -> std::io::Result<()> {
    std::fs::remove_dir_all(path).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
