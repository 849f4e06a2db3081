//! The reserve file, which sets disk space aside for recovering from a full disk.
//!
//! Freeing space takes space: the engine writes new tables before it removes old ones, and a delete goes through the
//! log. When this or another program has filled the disk, [`ReserveFile::release`] frees enough for that.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use base::Fault;

use crate::disk::{FreeSpace, disk_full, io_fault};

/// The name of the reserve in a data directory.
const RESERVE: &str = "RESERVE";
/// `st_blocks` counts in this unit, whatever the file system uses.
const STAT_BLOCK_BYTES: u64 = 512;

/// The fault for a write that is not attempted because it would fill the disk that holds `path`.
pub(crate) fn no_space(operation: &'static str, path: &Path, free_bytes: u64, needed_bytes: u64) -> Fault {
    let place = path.display();
    let detail = format!(
        "({free_bytes} bytes are free, {needed_bytes} are needed); free space on the file system that holds {place}"
    );
    disk_full(operation, place.to_string(), &detail)
}

/// The space needed at startup, which replaces small files.
const START_BYTES: u64 = 512 << 10;
/// [`START_BYTES`] plus one segment of the minimum size, for a log that has run out of space.
const LOG_AND_START_BYTES: u64 = 12 << 20;
/// What stays reserved when the disk is full: also enough for the engine to persist a large delete.
const LAST_BYTES: u64 = 16 << 20;
/// A multiple of the file system's blocks, since a part of a block cannot be freed.
const RELEASE_UNIT_BYTES: u64 = 256 << 10;

/// The file `RESERVE` of a data directory: it has no content, but takes space.
#[derive(Debug)]
pub struct ReserveFile {
    path: PathBuf,
}

impl ReserveFile {
    /// The reserve of this data directory, which need not exist yet.
    #[must_use]
    pub fn of(data_dir: &Path) -> Self {
        Self { path: data_dir.join(RESERVE) }
    }

    /// The disk space that the file occupies. Its blocks may exceed its length, and those of a copy may fall short of
    /// it.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        fs::metadata(&self.path).map_or(0, |found| found.len().min(found.blocks() * STAT_BLOCK_BYTES))
    }

    /// Reserves `bytes` on the disk. Returns `false` if the file system does not support preallocation.
    ///
    /// # Errors
    /// [`Fault::Io`]; nothing is reserved then.
    pub fn take(&self, bytes: u64) -> Result<bool, Fault> {
        let fail = |error: &io::Error| io_fault("reserve space in", &self.path, error);
        let file = OpenOptions::new().create(true).truncate(true).write(true).open(&self.path);
        let file: File = file.map_err(|error| fail(&error))?;
        match platform::system().preallocate(&file, bytes) {
            Ok(()) => Ok(true),
            Err(error) => {
                self.release()?;
                if error.kind() == io::ErrorKind::Unsupported { Ok(false) } else { Err(fail(&error)) }
            }
        }
    }

    /// Releases all but the last portion of a reserve whose full size is `whole` bytes. If nothing is left, reserves
    /// the space needed at startup.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn keep_last(&self, whole: u64) -> Result<(), Fault> {
        if self.bytes() == 0 {
            return self.take(START_BYTES).map(|_| ());
        }
        // A small reserve is needed for freeing space.
        self.shrink_to(if whole >= 2 * LAST_BYTES { LAST_BYTES } else { START_BYTES })
    }

    /// Releases the space needed at startup, if the disk is too full to start.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn release_for_start(&self) -> Result<(), Fault> {
        let left = self.bytes();
        if left == 0 {
            return Ok(());
        }
        match FreeSpace::at(&self.path)? {
            Some(space) if space.free_bytes < START_BYTES => self.shrink_to(left.saturating_sub(START_BYTES)),
            _ => Ok(()),
        }
    }

    /// Releases the portion reserved for the engine.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn release_for_engine(&self) -> Result<(), Fault> {
        self.shrink_to(LOG_AND_START_BYTES)
    }

    /// Releases enough for the disk to have `needed_bytes` free, also from the log's portion. Releases nothing if that
    /// would take the space needed at startup.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn release_for_deletions(&self, needed_bytes: u64) -> Result<(), Fault> {
        let Some(space) = FreeSpace::at(&self.path)? else { return Ok(()) };
        let missing_bytes = needed_bytes.saturating_sub(space.free_bytes).next_multiple_of(RELEASE_UNIT_BYTES);
        match self.bytes().checked_sub(missing_bytes) {
            Some(left) if left >= START_BYTES => self.shrink_to(left),
            _ => Ok(()),
        }
    }

    /// Releases the portion reserved for the log. Returns whether there was any.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn release_for_log(&self) -> Result<bool, Fault> {
        let has_any = self.bytes() > START_BYTES;
        self.shrink_to(START_BYTES)?;
        Ok(has_any)
    }

    fn shrink_to(&self, bytes: u64) -> Result<(), Fault> {
        if self.bytes() <= bytes {
            return Ok(());
        }
        if bytes == 0 {
            return self.release();
        }
        let file = OpenOptions::new().write(true).open(&self.path);
        file.and_then(|file| file.set_len(bytes)).map_err(|error| io_fault("shrink", &self.path, &error))
    }

    /// Releases the whole reserve.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn release(&self) -> Result<(), Fault> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_fault("remove", &self.path, &error)),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::is_full;

    #[test]
    fn a_reserve_takes_space_and_gives_it_back() {
        let folder = tempfile::tempdir().expect("temporary directory");
        let reserve = ReserveFile::of(folder.path());
        assert_eq!(reserve.bytes(), 0);
        reserve.release().expect("there is none");
        let takes = reserve.take(32 << 20).expect("the disk has a few megabytes free");
        let left = |bytes: u64| assert_eq!(reserve.bytes(), if takes { bytes } else { 0 });
        left(32 << 20);
        reserve.keep_last(32 << 20).expect("shrunk");
        left(LAST_BYTES);
        reserve.release_for_start().expect("there is space");
        left(LAST_BYTES);
        reserve.release_for_engine().expect("shrunk");
        left(LOG_AND_START_BYTES);
        assert_eq!(reserve.release_for_log(), Ok(takes));
        left(START_BYTES);
        assert_eq!(reserve.release_for_log(), Ok(false), "the rest is for the next start");
        reserve.keep_last(32 << 20).expect("nothing to do");
        left(START_BYTES);
        reserve.take(8 << 20).expect("the disk has a few megabytes free");
        reserve.keep_last(8 << 20).expect("shrunk");
        left(START_BYTES);
        reserve.release().expect("removed");
        assert_eq!(reserve.bytes(), 0);
        let space = FreeSpace::at(folder.path()).expect("statvfs").expect("a local file system reports its free space");
        assert!(space.free_bytes <= space.total_bytes);
        assert!(FreeSpace::at(&folder.path().join("absent")).is_err());
        assert!(is_full(&no_space("flush", folder.path(), 1, 2)));
    }
}
