//! A small file system that a scenario can fill.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Room for a few log segments and the engine.
const SMALL_DISK: &str = "512m";

/// A file system of its own for one data directory; goes when dropped.
pub(crate) struct SmallDisk {
    path: PathBuf,
}

impl SmallDisk {
    /// `None` if this machine does not let the test mount anything.
    pub(crate) fn mount(path: &Path) -> Option<Self> {
        Self::with_size(path, SMALL_DISK)
    }

    /// Like [`Self::mount`], with a size such as `1m`.
    pub(crate) fn with_size(path: &Path, size: &str) -> Option<Self> {
        fs::create_dir_all(path).expect("a mount point");
        let mut command = Command::new("mount");
        command.args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"]).arg(path);
        let mounted = command.output().is_ok_and(|output| output.status.success());
        mounted.then(|| Self { path: path.to_owned() })
    }

    /// Makes it twice as large, with everything in its place.
    pub(crate) fn enlarge(&self) {
        let output = Command::new("mount").args(["-o", "remount,size=1g"]).arg(&self.path).output();
        assert!(output.expect("mount").status.success(), "a tmpfs can be enlarged");
    }

    /// Takes all the room that is left; the file gives it back when deleted.
    pub(crate) fn fill(&self) -> PathBuf {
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
        // A lazy unmount cannot fail on a node that is just dying.
        let _ = Command::new("umount").arg("-l").arg(&self.path).output();
    }
}
