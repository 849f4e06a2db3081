//! Handles a full disk: a flush or compaction fails, its partial output is removed, and it is retried after a backoff.
//!
//! Invariant: a file is removed only if no version of the tree ever contained it, and no table is being written. The
//! tree itself removes the output of failed work only when it is reopened.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base::Fault;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tracing::debug;

use super::early_writeback::{TABLES, numbers};
use crate::disk::FreeSpace;
use crate::free_space::no_space;

/// How long a kind of work backs off after running out of space.
const BACKOFF: Duration = Duration::from_secs(1);
/// A compaction writes a lot before it runs out of space, so its backoff doubles each time, up to this.
const COMPACTION_BACKOFF_MAX: Duration = Duration::from_secs(32);
/// The space that a flush needs in addition to its rows: the list of tables, and table metadata.
const FLUSH_OVERHEAD_BYTES: u64 = 1 << 20;
/// The space that compactions leave free for the log, flushes and other programs; less on a small disk.
const HEADROOM_BYTES: u64 = 16 << 20;
/// On a small disk the headroom is its size divided by this.
const HEADROOM_DIVISOR: u64 = 64;
/// How many table numbers are remembered one by one.
const KNOWN_TABLES_MAX: usize = 4096;

/// Kinds of work that write tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Work {
    Flush,
    Compaction,
    /// Frees the space of garbage; the caller retries.
    Reclamation,
    /// Replaces the rows of a group; the caller retries.
    Replacement,
}

/// A failure for lack of space.
struct Failure {
    at: Instant,
    fault: Fault,
    backoff: Duration,
}

/// The tables that must not be removed. It depends on no listing of the directory, which may be incomplete.
struct KnownTables {
    /// All below this number, which are older than any work that can still be cleaned up.
    floor: u64,
    /// The later ones that some version of the tree has had.
    recent: BTreeSet<u64>,
}

impl KnownTables {
    fn contains(&self, number: u64) -> bool {
        number < self.floor || self.recent.contains(&number)
    }
}

/// Tracks the work of a tree that ran out of disk space.
pub(super) struct DiskFullState {
    tables: PathBuf,
    /// Held shared while tables are written, and exclusively while unfinished ones are removed.
    writing: RwLock<()>,
    known: Mutex<KnownTables>,
    /// A piece of work has failed and may have left files behind.
    has_unfinished: AtomicBool,
    /// The list of tables on disk may name tables that the tree does not know.
    is_uncertain: AtomicBool,
    /// The last failure of each kind of work, until it succeeds.
    failures: Mutex<[Option<Failure>; 4]>,
    /// The free space that a failed flush needs, if it would free more than it writes.
    requested_bytes: Mutex<Option<u64>>,
}

impl DiskFullState {
    /// For the tree at `path`, which has these tables.
    pub(super) fn new(path: &Path, known: BTreeSet<u64>) -> Self {
        let floor = known.last().map_or(0, |last| last + 1);
        Self {
            tables: path.join(TABLES),
            writing: RwLock::new(()),
            known: Mutex::new(KnownTables { floor, recent: BTreeSet::new() }),
            has_unfinished: AtomicBool::new(false),
            is_uncertain: AtomicBool::new(false),
            failures: Mutex::default(),
            requested_bytes: Mutex::default(),
        }
    }

    /// Call this before writing tables, and hold the guard while writing.
    ///
    /// # Errors
    /// The last failure, if it is too early to try again.
    pub(super) fn enter(&self, work: Work) -> Result<RwLockReadGuard<'_, ()>, Fault> {
        let failures = self.failures.lock();
        if let Some(failure) = &failures[work as usize]
            && (failure.at.elapsed() < failure.backoff || !self.remove_unfinished())
        {
            return Err(failure.fault.clone());
        }
        drop(failures);
        Ok(self.writing.read())
    }

    /// Records that the work succeeded.
    pub(super) fn done(&self, work: Work) {
        self.failures.lock()[work as usize] = None;
    }

    /// Records that the tree has, or is about to get, these tables. The caller holds the guard.
    pub(super) fn learn(&self, tables: impl Iterator<Item = u64>) {
        let mut known = self.known.lock();
        let floor = known.floor;
        known.recent.extend(tables.filter(|number| *number >= floor));
        while known.recent.len() > KNOWN_TABLES_MAX
            && let Some(oldest) = known.recent.pop_first()
        {
            known.floor = oldest + 1;
        }
    }

    /// Records that these tables were not added to the tree.
    pub(super) fn forget(&self, tables: impl Iterator<Item = u64>) {
        let mut known = self.known.lock();
        for number in tables {
            known.recent.remove(&number);
        }
    }

    /// Removes no table from now on, because a failure has left it unknown which ones are in use. The caller holds the
    /// guard.
    pub(super) fn keep_all_tables(&self) {
        self.is_uncertain.store(true, Ordering::Release);
    }

    /// Records that the work ran out of space. The caller must not hold the guard.
    pub(super) fn failed(&self, work: Work, fault: &Fault) {
        debug!(?work, %fault, "not enough disk space; backing off");
        let mut failures = self.failures.lock();
        let last = &mut failures[work as usize];
        let backoff = match last {
            Some(last) if work == Work::Compaction => (last.backoff * 2).min(COMPACTION_BACKOFF_MAX),
            _ => BACKOFF,
        };
        *last = Some(Failure { at: Instant::now(), fault: fault.clone(), backoff });
        drop(failures);
        self.abandoned();
    }

    /// Removes the output of work that has failed. The caller must not hold the guard.
    pub(super) fn abandoned(&self) {
        self.has_unfinished.store(true, Ordering::Release);
        self.remove_unfinished();
    }

    /// Whether a flush or compaction, which writers may have to wait for, is out of space.
    pub(super) fn is_short(&self) -> bool {
        let failures = self.failures.lock();
        [Work::Flush, Work::Compaction].iter().any(|work| failures[*work as usize].is_some())
    }

    /// Whether flushes have no space on the disk.
    pub(super) fn refuses_flushes(&self) -> bool {
        self.failures.lock()[Work::Flush as usize].is_some()
    }

    /// Requests the space for a flush of rows of this size.
    pub(super) fn request_space(&self, bytes: u64) {
        *self.requested_bytes.lock() = Some(bytes + FLUSH_OVERHEAD_BYTES);
    }

    pub(super) fn take_space_request(&self) -> Option<u64> {
        self.requested_bytes.lock().take()
    }

    /// Removes the output of failed work. Returns `false` if that has to wait for other work.
    fn remove_unfinished(&self) -> bool {
        if !self.has_unfinished.load(Ordering::Acquire) {
            return true;
        }
        let Some(_exclusive) = self.writing.try_write() else { return false };
        if self.is_uncertain.load(Ordering::Acquire) {
            return true;
        }
        let known = self.known.lock();
        let tables = match numbers(&self.tables) {
            Ok(tables) => tables,
            Err(error) => {
                // The next attempt lists them again.
                debug!(path = %self.tables.display(), %error, "could not list the unfinished tables");
                return true;
            }
        };
        for number in tables.into_iter().filter(|number| !known.contains(*number)) {
            let path = self.tables.join(number.to_string());
            // A cache of open files may still hold it, so removing the name alone would free nothing. A file that
            // cannot be removed is cleaned up at the next start.
            let emptied = OpenOptions::new().write(true).open(&path).and_then(|file| file.set_len(0));
            if let Err(error) = emptied.and_then(|()| std::fs::remove_file(&path)) {
                debug!(path = %path.display(), %error, "could not remove an unfinished table");
            }
        }
        self.has_unfinished.store(false, Ordering::Release);
        true
    }

    /// Fails if the disk has no space for rows of this size. Unlike a compaction, they may use the last free space:
    /// nothing else lets the log release old segments.
    pub(super) fn check(&self, operation: &'static str, bytes: u64) -> Result<(), Fault> {
        let needed = bytes + FLUSH_OVERHEAD_BYTES;
        // If this fails, the write fails too and reports the error.
        match FreeSpace::at(&self.tables) {
            Ok(Some(space)) if space.free_bytes < needed => {
                Err(no_space(operation, &self.tables, space.free_bytes, needed))
            }
            _ => Ok(()),
        }
    }

    /// Whether the disk has space for another copy of the `bytes` that a compaction may rewrite, and for
    /// what is written meanwhile.
    pub(super) fn has_space_for_a_copy(&self, bytes: u64) -> bool {
        free_beyond(&self.tables).is_none_or(|free| free >= bytes + bytes / 2)
    }
}

/// Bytes that may be written to the disk of `path` without using the headroom; `None` if unknown.
pub(super) fn free_beyond(path: &Path) -> Option<u64> {
    // If this fails, the write fails too and reports the error.
    let space = FreeSpace::at(path).ok().flatten()?;
    Some(space.free_bytes.saturating_sub(HEADROOM_BYTES.min(space.total_bytes / HEADROOM_DIVISOR)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_orphaned_tables_are_removed_and_only_while_no_write_runs() {
        let tree = tempfile::tempdir().expect("temporary directory");
        let tables = tree.path().join(TABLES);
        std::fs::create_dir(&tables).expect("create");
        let write = |number: u64| std::fs::write(tables.join(number.to_string()), "rows").expect("write");
        let left = || numbers(&tables).expect("list");
        (1..=4).for_each(write);
        let disk_full = DiskFullState::new(tree.path(), BTreeSet::from([1, 2]));
        // A view may still read table 1 when the tree has replaced it.
        disk_full.learn([2, 3].into_iter());
        let fault = no_space("flush", &tables, 0, 1);
        let compaction = disk_full.enter(Work::Compaction).expect("nothing has failed");
        disk_full.failed(Work::Flush, &fault);
        assert_eq!(left(), BTreeSet::from([1, 2, 3, 4]), "4 may belong to the compaction");
        assert!(disk_full.is_short());
        drop(compaction);
        disk_full.failed(Work::Flush, &fault);
        assert_eq!(left(), BTreeSet::from([1, 2, 3]));
        assert_eq!(disk_full.enter(Work::Flush).map(drop), Err(fault), "too early");
        disk_full.enter(Work::Compaction).map(drop).expect("compactions may have space");
        disk_full.done(Work::Flush);
        assert!(!disk_full.is_short());

        write(5);
        disk_full.keep_all_tables();
        disk_full.failed(Work::Flush, &no_space("flush", &tables, 0, 1));
        assert_eq!(left(), BTreeSet::from([1, 2, 3, 5]), "the list on disk may name 5");
    }

    #[test]
    fn no_table_of_a_large_tree_is_removed_after_its_directory_could_not_be_listed() {
        const COUNT: u64 = KNOWN_TABLES_MAX as u64 + 100;
        let tree = tempfile::tempdir().expect("temporary directory");
        let tables = tree.path().join(TABLES);
        let disk_full = DiskFullState::new(tree.path(), BTreeSet::new());
        disk_full.learn(1..=COUNT);
        std::fs::create_dir(&tables).expect("create");
        for number in 1..=COUNT + 1 {
            std::fs::write(tables.join(number.to_string()), "").expect("write");
        }
        disk_full.failed(Work::Flush, &no_space("flush", &tables, 0, 1));
        assert_eq!(numbers(&tables).expect("list").len() as u64, COUNT);
    }
}
