//! Starts the writeback of a table while it is still being written, piece by piece.
//!
//! A table is synced when it is complete. If all of it were still in the page cache then, the disk would be busy
//! writing megabytes, and every fsync of the log would wait behind them: a stall of ten milliseconds and more for all
//! clients, several times a second. So the operating system is asked to write each piece as soon as it exists. This is
//! only advice: durability comes from the sync at the end.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};
use rustix::fs::{Advice, fadvise};

use super::disk_full::free_beyond;

/// The tree's directory of tables; each file is named by its number.
pub(super) const TABLES: &str = "tables";
/// Bytes written between two writeback hints.
const PIECE_BYTES: usize = 128 << 10;
/// Pause after each piece in a flush that is not urgent, so that the disk is free for the log in between.
const PIECE_PAUSE: Duration = Duration::from_millis(2);

/// Starts the writeback of the tables that are being written in a directory.
#[derive(Debug)]
pub(super) struct EarlyWriteback {
    tables: PathBuf,
    /// Tables up to this number were there before.
    before: u64,
    /// Tables that are being written, and how much of each is on its way.
    growing: BTreeMap<u64, (File, u64)>,
    /// Bytes since the last piece.
    bytes: usize,
}

impl EarlyWriteback {
    /// For tables in the tree `path` that are made from now on.
    pub(super) fn new(path: &Path) -> Self {
        let tables = path.join(TABLES);
        let before = numbers(&tables).max().unwrap_or(0);
        Self { tables, before, growing: BTreeMap::new(), bytes: 0 }
    }

    /// Counts a row of `bytes` bytes. Returns whether this started the writeback of a piece.
    pub(super) fn written(&mut self, bytes: usize) -> bool {
        self.bytes += bytes;
        if self.bytes < PIECE_BYTES {
            return false;
        }
        self.bytes = 0;
        if !self.push() {
            self.find();
            self.push();
        }
        true
    }

    /// As [`Self::written`], and pauses after each piece unless the flush `is_urgent`.
    pub(super) fn written_gently(&mut self, bytes: usize, is_urgent: impl FnOnce() -> bool) {
        if self.written(bytes) && !is_urgent() {
            std::thread::sleep(PIECE_PAUSE);
        }
    }

    /// As [`Self::written`], for a row of a compaction, which is [paced](pace_compactions). One that does not fit ends
    /// before it has filled the disk: it can wait, the log cannot.
    pub(super) fn compacted(&mut self, bytes: usize) -> std::io::Result<()> {
        if self.written(bytes) {
            if free_beyond(&self.tables) == Some(0) {
                return Err(std::io::ErrorKind::StorageFull.into());
            }
            PACER.with_borrow(|pacer| pacer.iter().for_each(|pace| pace(PIECE_BYTES as u64)));
        }
        Ok(())
    }

    /// Opens new tables and closes complete ones: a compaction may write thousands.
    fn find(&mut self) {
        self.before = self.growing.last_key_value().map_or(self.before, |(last, _)| *last);
        self.growing.clear();
        for number in numbers(&self.tables).filter(|number| *number > self.before) {
            // Already removed by another compaction.
            let Ok(file) = File::open(self.tables.join(number.to_string())) else { continue };
            self.growing.entry(number).or_insert((file, 0));
        }
    }

    /// Starts the writeback of what was written since the last call. Returns whether there was anything.
    fn push(&mut self) -> bool {
        let mut any = false;
        for (file, pushed) in self.growing.values_mut() {
            let Ok(written) = file.metadata().map(|metadata| metadata.len()) else { continue };
            let Some(fresh) = NonZeroU64::new(written.saturating_sub(*pushed)) else { continue };
            // Pages that are on their way to the disk are not dropped, whatever the name says, and those that were sent
            // before are not named again.
            let _ = fadvise(&*file, *pushed, Some(fresh), Advice::DontNeed);
            *pushed = written;
            any = true;
        }
        any
    }
}

/// The numbers of the tables in a directory; none if it cannot be read, which the writer of the tables will notice.
pub(super) fn numbers(tables: &Path) -> impl Iterator<Item = u64> {
    let entries = std::fs::read_dir(tables).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

type Pacer = Box<dyn Fn(u64)>;

thread_local! {
    static PACER: RefCell<Option<Pacer>> = const { RefCell::new(None) };
}

/// Has the compactions of the calling thread pass the size of each piece that they write to `pace`, which may block.
pub fn pace_compactions(pace: impl Fn(u64) + 'static) {
    PACER.set(Some(Box::new(pace)));
}

/// Drives early writeback during compactions. The tree shows the rows of a compaction only to compaction filters, so
/// this is a filter that keeps every row.
#[derive(Debug)]
pub(super) struct CompactionWriteback(pub(super) PathBuf);

impl Factory for CompactionWriteback {
    fn name(&self) -> &str {
        "early-writeback"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(EarlyWriteback::new(&self.0))
    }
}

impl CompactionFilter for EarlyWriteback {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        self.compacted(item.key().len() + item.value()?.len())?;
        Ok(Verdict::Keep)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn new_tables_are_followed_as_they_grow_and_old_ones_left_alone() {
        let tree = tempfile::tempdir().expect("temporary directory");
        let tables = tree.path().join(TABLES);
        std::fs::create_dir(&tables).expect("create");
        std::fs::write(tables.join("7"), b"old").expect("write");
        let mut writeback = EarlyWriteback::new(tree.path());
        let pushed = |writeback: &EarlyWriteback| -> Vec<_> {
            writeback.growing.iter().map(|(number, (_, pushed))| (*number, *pushed)).collect()
        };
        assert!(!writeback.written(PIECE_BYTES - 1));
        let mut table = File::create(tables.join("8")).expect("create");
        table.write_all(&[0; 5000]).expect("write");
        assert!(writeback.written(1));
        assert_eq!(pushed(&writeback), [(8, 5000)]);
        table.write_all(&[0; 1000]).expect("write");
        std::fs::write(tables.join("9"), b"the next").expect("write");
        assert!(writeback.written(PIECE_BYTES));
        assert_eq!(pushed(&writeback), [(8, 6000)], "looked for only when the known ones are whole");
        assert!(writeback.written(PIECE_BYTES));
        assert_eq!(pushed(&writeback), [(9, 8)], "the one that is whole is closed");
        drop(tree);
        assert!(writeback.written(PIECE_BYTES), "advice that cannot be given is no fault");
    }
}
