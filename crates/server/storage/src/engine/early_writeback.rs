//! Starts the writeback of a table while it is still being written, piece by piece.
//!
//! A table is synced when it is complete. If all of it were still in the page cache then, the disk would be busy
//! writing megabytes, and every fsync of the log would wait behind them: a stall of ten milliseconds and more for all
//! clients, several times a second. So the operating system is asked to write each piece as soon as it exists. This is
//! only advice: durability comes from the sync at the end.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::disk_full::free_beyond;

/// The tree's directory of tables; each file is named by its number.
pub(super) const TABLES: &str = "tables";
/// Bytes written between two writeback hints.
const PIECE_BYTES: usize = 128 << 10;
/// Pause after each piece in a flush that is not urgent, so that the disk is free for the log in between.
const PIECE_PAUSE: Duration = Duration::from_millis(2);

/// Starts the writeback of the table that is being written.
#[derive(Default, Debug)]
pub(super) struct EarlyWriteback {
    table: PathBuf,
    /// How much of the table is on its way.
    pushed: u64,
    /// Bytes of rows since the last piece.
    bytes: usize,
}

impl EarlyWriteback {
    /// Continues with the next table.
    pub(super) fn follow(&mut self, table: PathBuf) {
        self.table = table;
        self.pushed = 0;
    }

    /// Counts a row of a flush or a snapshot, and pauses after each writeback unless the work `is_urgent`.
    pub(super) fn written_gently(&mut self, bytes: usize, is_urgent: impl FnOnce() -> bool) {
        if self.completes_piece(bytes) && self.push() && !is_urgent() {
            std::thread::sleep(PIECE_PAUSE);
        }
    }

    /// Counts a row of a compaction, which is [paced](pace_compactions). One that does not fit ends before it has
    /// filled the disk: it can wait, the log cannot.
    pub(super) fn compacted(&mut self, bytes: usize) -> io::Result<()> {
        if self.completes_piece(bytes) {
            self.push();
            if free_beyond(&self.table) == Some(0) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            PACER.with_borrow(|pacer| pacer.iter().for_each(|pace| pace(PIECE_BYTES as u64)));
        }
        Ok(())
    }

    const fn completes_piece(&mut self, bytes: usize) -> bool {
        self.bytes += bytes;
        if self.bytes < PIECE_BYTES {
            return false;
        }
        self.bytes = 0;
        true
    }

    /// Starts the writeback of what was written since the last call. Returns whether there was anything.
    fn push(&mut self) -> bool {
        let Ok(file) = File::open(&self.table) else { return false };
        let Ok(written) = file.metadata().map(|metadata| metadata.len()) else { return false };
        let Some(fresh) = NonZeroU64::new(written.saturating_sub(self.pushed)) else { return false };
        // Pages that are on their way to the disk are not dropped, and those that were sent before are not named again.
        platform::system().release_pages(&file, self.pushed, Some(fresh));
        self.pushed = written;
        true
    }
}

/// The numbers of the tables in a directory. Only a directory that does not exist is taken for an empty one.
pub(super) fn numbers(tables: &Path) -> io::Result<BTreeSet<u64>> {
    let mut numbers = BTreeSet::new();
    let entries = match std::fs::read_dir(tables) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(numbers),
        entries => entries?,
    };
    for entry in entries {
        numbers.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
    }
    Ok(numbers)
}

type Pacer = Box<dyn Fn(u64)>;

thread_local! {
    static PACER: RefCell<Option<Pacer>> = const { RefCell::new(None) };
}

/// Has the compactions of the calling thread pass the size of each piece that they write to `pace`, which may block.
pub fn pace_compactions(pace: impl Fn(u64) + 'static) {
    PACER.set(Some(Box::new(pace)));
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_table_is_followed_even_if_a_compressed_piece_does_not_make_it_grow() {
        let tables = tempfile::tempdir().expect("temporary directory");
        let mut writeback = EarlyWriteback::default();
        for path in ["8", "9"].map(|name| tables.path().join(name)) {
            let mut table = File::create(&path).expect("create");
            writeback.follow(path);
            let pieces = [(5000, PIECE_BYTES - 1), (0, 1), (0, PIECE_BYTES), (1000, PIECE_BYTES)];
            let pushed = pieces.map(|(file_bytes, row_bytes)| {
                table.write_all(&vec![0; file_bytes]).expect("write");
                writeback.written_gently(row_bytes, || true);
                writeback.pushed
            });
            assert_eq!(pushed, [0, 5000, 5000, 6000]);
        }
        drop(tables);
        writeback.compacted(PIECE_BYTES).expect("advice that cannot be given is no fault");
    }
}
