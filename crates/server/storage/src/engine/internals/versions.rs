//! Adds tables to a tree, and reads or releases its earlier versions. A version is a list of tables.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::compaction::MoveDown;
use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::{AbstractTree, KvPair, SeqNo, Slice, Tree};

use super::{Row, TableFile, row_bytes};

type Rows = Box<dyn DoubleEndedIterator<Item = lsm_tree::Result<KvPair>>>;
/// Scans one version of a tree, and keeps its files.
pub(in crate::engine) type PinnedVersion = Box<dyn Fn(Bound<Bytes>, Bound<Bytes>) -> Rows + Send + Sync>;

/// The number of the latest version.
pub(in crate::engine) fn version_number(tree: &Tree) -> u64 {
    tree.current_version().id()
}

/// The rows below `seqno`, in the version that was the latest then.
pub(in crate::engine) fn pin_version(tree: &Tree, seqno: SeqNo) -> PinnedVersion {
    let version = tree.get_version_history_lock().get_version_for_snapshot(seqno);
    Box::new(move |from, to| {
        let rows = Tree::create_internal_range(version.clone(), &(from, to), seqno, None);
        Box::new(rows.map(|row| row.map(|row| (row.key.user_key, row.value))))
    })
}

/// The number of the latest version, and its rows in a range, with `None` for each deleted one. `on_read` is given the
/// size of everything that is read, also of hidden rows. Returns nothing if no table in the range has deletions.
pub(in crate::engine) fn scan_with_deletions(
    tree: &Tree,
    from: &Bound<Bytes>,
    to: &Bound<Bytes>,
    on_read: fn(usize),
) -> Option<(u64, impl DoubleEndedIterator<Item = lsm_tree::Result<Option<KvPair>>> + use<>)> {
    let bounds = (from.as_ref().map(|key| Slice::new(key)), to.as_ref().map(|key| Slice::new(key)));
    let version = tree.current_version();
    let runs = || {
        let runs = version.iter_levels().flat_map(|level| level.iter());
        runs.filter_map(|run| run.range_overlap_indexes(&bounds).map(|(first, last)| (run, first..=last)))
    };
    runs().flat_map(|(run, tables)| &run[tables]).find(|table| table.tombstone_count() > 0)?;
    let runs = runs().map(|(run, tables)| {
        let (run, bounds) = (Arc::clone(run), bounds.clone());
        tables.flat_map(move |table| run[table].range(bounds.clone()))
    });
    let all = Merger::new(runs.collect()).inspect(move |row| on_read(row.as_ref().map_or(0, row_bytes)));
    let live = |row: Row| (!row.is_tombstone()).then_some((row.key.user_key, row.value));
    Some((version.id(), MvccStream::new(all).map(move |row| row.map(live))))
}

/// Releases the versions that no view at or above `watermark` needs.
pub(in crate::engine) fn release_versions(tree: &Tree, watermark: SeqNo) -> lsm_tree::Result<()> {
    tree.get_version_history_lock().maintenance(&tree.config.path, watermark)
}

/// Moves level 0, which must be one run, to the top of another level. Reads would wait for it.
pub(in crate::engine) fn move_level0(tree: &impl AbstractTree, level: u8) -> lsm_tree::Result<()> {
    tree.compact(Arc::new(MoveDown(0, level)), 0)
}

/// Adds tables above those of level 0, in one durable step, and releases versions as [`release_versions`] does.
pub(in crate::engine) fn add_tables<'a>(
    tree: &impl AbstractTree,
    tables: impl IntoIterator<Item = &'a TableFile>,
    watermark: SeqNo,
) -> lsm_tree::Result<()> {
    let tables: Vec<_> = tables.into_iter().map(|table| table.0.clone()).collect();
    tree.register_tables(&tables, None, None, &[], watermark)
}
