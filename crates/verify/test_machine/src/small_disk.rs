//! A small file system that a test can fill.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{probe, run, skip_for_lack_of};

/// A tmpfs, which is unmounted when this is dropped.
#[derive(Debug)]
pub struct SmallDisk {
    path: PathBuf,
}

impl SmallDisk {
    /// Mounts a disk with space for a few log segments and the engine. Returns `None` if the test must be skipped,
    /// which has then been reported.
    #[must_use]
    pub fn mount(path: &Path) -> Option<Self> {
        Self::with_size(path, "512m")
    }

    /// Like [`Self::mount`], with a size such as `1m`.
    ///
    /// # Panics
    /// Mounting is permitted, but fails.
    #[must_use]
    pub fn with_size(path: &Path, size: &str) -> Option<Self> {
        // The probe's mount disappears with its namespace.
        if !probe(&["unshare", "--mount", "mount", "-t", "tmpfs", "tmpfs", "/tmp"]) {
            skip_for_lack_of("permission to mount a tmpfs");
            return None;
        }
        fs::create_dir_all(path).expect("a mount point");
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"]).arg(path));
        Some(Self { path: path.to_owned() })
    }

    /// The mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Enlarges the disk to 1 GiB, and keeps its files.
    pub fn enlarge(&self) {
        run(Command::new("mount").args(["-o", "remount,size=1g"]).arg(&self.path));
    }

    /// Fills the disk with one file, and returns its path.
    ///
    /// # Panics
    /// The file cannot be created.
    pub fn fill(&self) -> PathBuf {
        let path = self.path.join("ballast");
        let mut file = File::create(&path).expect("a file on the small disk");
        for size in [1 << 20, 1 << 12, 1] {
            while file.write_all(&vec![1; size]).is_ok() {}
        }
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A lazy unmount works while files are open.
        let _ = Command::new("umount").arg("-l").arg(&self.path).output();
    }
}
