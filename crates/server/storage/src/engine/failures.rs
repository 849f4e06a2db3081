//! Decides whether a tree can continue after a flush, a compaction or a replacement has failed.

use std::time::Duration;

use base::Fault;

use super::config::active_version;
use super::damage::DamagedFile;
use super::disk_full::Work;
use super::internals::{Levels, version_number};
use super::store::Store;
use crate::disk::is_full;

/// How often, and at what interval, the list of tables is checked after a failure.
const VERSION_CHECKS: u32 = 20;
const VERSION_CHECK_INTERVAL: Duration = Duration::from_millis(10);

impl Store {
    /// Runs a maintenance step, unless one has failed before. The tree is unsafe to use after that: it activates a new
    /// list of tables with a rename and a sync, and if only the sync failed it does not know that the new list is
    /// active. Its next list would overwrite the active file.
    ///
    /// Running out of space is not fatal as long as the tree knows which list is active: the step can be retried.
    /// Neither is a damaged table, which later steps avoid.
    pub(super) fn run_maintenance<T>(&self, work: Work, piece: impl FnOnce() -> Result<T, Fault>) -> Result<T, Fault> {
        self.check_usable()?;
        let writing = self.disk_full.enter(work)?;
        let known = self.damaged_files();
        match piece() {
            Ok(done) => {
                self.disk_full.done(work);
                Ok(done)
            }
            Err(fault) if is_full(&fault) && self.knows_its_version() => {
                // A compaction can fail after it has activated its tables.
                self.disk_full.learn(Levels::of(self.tree()).table_numbers());
                drop(writing);
                self.disk_full.failed(work, &fault);
                Err(fault)
            }
            Err(fault)
                if !is_full(&fault) && self.is_due_to_damage(work, &fault, &known) && self.knows_its_version() =>
            {
                self.disk_full.learn(Levels::of(self.tree()).table_numbers());
                drop(writing);
                self.disk_full.abandoned();
                Err(self.damage_or_refusal())
            }
            Err(fault) => {
                self.disk_full.keep_all_tables();
                // If two steps fail concurrently, either error will do.
                Err(self.failed.get_or_init(|| fault).clone())
            }
        }
    }

    /// Whether damage explains the failure of a step that began with these damaged files. An `EIO` may also have come
    /// from a write, so only a scrub can show that. A flush reads no table, and only a replacement cannot avoid any.
    fn is_due_to_damage(&self, work: Work, fault: &Fault, known: &[DamagedFile]) -> bool {
        if work == Work::Replacement && fault.is_corruption() && !known.is_empty() {
            return true;
        }
        work != Work::Flush
            && self.scrub(None, &mut |_| true).is_ok()
            && self.damaged_files().iter().any(|file| !known.contains(file))
    }

    /// The number of the active list of tables.
    pub(super) fn list_number(&self) -> u64 {
        version_number(self.tree())
    }

    /// Fails if a maintenance step has failed for good.
    pub(super) fn check_usable(&self) -> Result<(), Fault> {
        self.failed.get().map_or(Ok(()), |fault| Err(fault.clone()))
    }

    /// Whether the active list of tables on disk is the one that the tree assumes.
    pub(super) fn knows_its_version(&self) -> bool {
        // Another maintenance step may have updated only one of the two so far.
        (0..VERSION_CHECKS).any(|look| {
            if look > 0 {
                std::thread::sleep(VERSION_CHECK_INTERVAL);
            }
            active_version(&self.path) == Some(version_number(self.tree()))
        })
    }
}
