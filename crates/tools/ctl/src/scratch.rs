//! A private directory for large temporary files.
//!
//! Invariant: it is locked while it is in use. One that a killed process has left is removed by the next process that
//! needs one in the same place, so restarts do not fill the disk.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use connect::Failure;
use tempfile::TempDir;

const PREFIX: &str = ".sinew-scratch-";
/// Created after the lock is taken, so a directory without it may be about to be locked.
const MARKER: &str = "in-use";

/// A directory that is removed when this is dropped.
pub(crate) struct Scratch {
    directory: TempDir,
    _lock: File,
}

impl Scratch {
    /// Creates one in `$TMPDIR`.
    pub(crate) fn temporary() -> Result<Self, Failure> {
        let advice = "; set TMPDIR to a directory with enough disk space";
        Self::new(&std::env::temp_dir()).map_err(|failure| Failure::Request(failure.reason() + advice))
    }

    /// Creates one in `parent`.
    pub(crate) fn new(parent: &Path) -> Result<Self, Failure> {
        remove_abandoned(parent);
        let create = || -> io::Result<Self> {
            let mut builder = tempfile::Builder::new();
            let directory = builder.prefix(PREFIX).permissions(Permissions::from_mode(0o700)).tempdir_in(parent)?;
            let lock = File::open(directory.path())?;
            // Some network file systems have no locks. The directory then is never taken for an abandoned one.
            if lock.lock().is_ok() {
                File::create(directory.path().join(MARKER))?;
            }
            Ok(Self { directory, _lock: lock })
        };
        create().map_err(|error| Failure::Request(format!("cannot write to {}: {error}", parent.display())))
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }
}

fn remove_abandoned(parent: &Path) {
    for entry in parent.read_dir().into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes())
            && path.join(MARKER).exists()
            && File::open(&path).is_ok_and(|directory| directory.try_lock().is_ok())
        {
            // It may belong to another user, and is not in the way.
            drop(std::fs::remove_dir_all(path));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_whose_process_is_gone_is_removed() {
        let parent = tempfile::tempdir().unwrap();
        let live = Scratch::new(parent.path()).unwrap();
        let abandoned = {
            let Scratch { directory, _lock } = Scratch::new(parent.path()).unwrap();
            directory.keep()
        };
        drop(Scratch::new(parent.path()).unwrap());
        assert_eq!([live.path().exists(), abandoned.exists()], [true, false]);
        assert_eq!(parent.path().read_dir().unwrap().count(), 1);
    }
}
