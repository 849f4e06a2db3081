//! Detects that a data directory was deleted, moved or replaced while its node is running.
//!
//! Open files outlive their names, so writes and syncs keep succeeding, into a log that a restart cannot find.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use base::Fault;

use crate::disk::io_fault;
use crate::layout::DataDir;

/// The identity of a data directory and its subdirectories at the time they were opened.
#[derive(Debug)]
pub struct DirWatch {
    data_dir: PathBuf,
    /// Each path with its device and inode number.
    known: Vec<(PathBuf, (u64, u64))>,
    log: PathBuf,
}

impl DirWatch {
    /// Starts watching a directory whose log and engine are open.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn of(data: &DataDir) -> Result<Self, Fault> {
        let (data_dir, log) = (data.path().to_owned(), data.path().join("wal"));
        let mut known = Vec::new();
        for path in [&data_dir, &log, &data.engine()] {
            known.push((path.clone(), identity(path).map_err(|error| io_fault("stat", path, &error))?));
        }
        Ok(Self { data_dir, known, log })
    }

    /// Checks that every path still refers to the same directory.
    ///
    /// # Errors
    /// [`Fault::Refused`] if one does not: the node must stop acknowledging anything.
    pub fn verify(&self) -> Result<(), Fault> {
        for (path, before) in &self.known {
            match identity(path) {
                Ok(now) if now != *before => return Err(self.lost(path, "was replaced by another directory")),
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(self.lost(path, "is gone")),
                // An I/O error says nothing about the directory, and the next write will report it.
                Ok(_) | Err(_) => {}
            }
        }
        // There is always a segment that is being written.
        let is_segment = |entry: fs::DirEntry| entry.path().extension().is_some_and(|extension| extension == "log");
        match fs::read_dir(&self.log).map(|entries| entries.flatten().any(is_segment)) {
            Ok(false) => Err(self.lost(&self.log, "no longer contains a log")),
            Ok(true) | Err(_) => Ok(()),
        }
    }

    fn lost(&self, path: &Path, what: &str) -> Fault {
        Fault::Refused(format!(
            "the data directory was deleted, moved or replaced while this member was running: {} {what}. The member is \
             stopping, because further writes would be lost. If {} still exists elsewhere (moved, not mounted), put it \
             back and start the member; if not, remove the member from the cluster and add it again with an empty \
             directory",
            path.display(),
            self.data_dir.display()
        ))
    }
}

fn identity(path: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(path).map(|found| (found.dev(), found.ino()))
}

#[cfg(test)]
mod tests {
    use base::{ClusterId, NodeId};

    use super::*;
    use crate::Identity;
    use crate::disk::SyncMode;

    fn lost(dir_watch: &DirWatch, expected: &str) {
        let Err(Fault::Refused(text)) = dir_watch.verify() else { panic!("not noticed: {expected}") };
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn a_directory_that_is_not_in_its_place_is_noticed() {
        let folder = tempfile::tempdir().expect("temporary directory");
        let (path, aside) = (folder.path().join("data"), folder.path().join("aside"));
        let identity = Identity {
            cluster: ClusterId(1),
            node: NodeId(2),
            name: "one".into(),
            incarnation: 3,
            partitioning: None,
            replicas: vec![],
            topology: None,
        };
        let data = DataDir::open_or_create(&path, &identity, SyncMode::Durable).expect("new");
        let segment = path.join("wal/0000000000000001.log");
        fs::write(&segment, "").expect("a segment");
        let dir_watch = DirWatch::of(&data).expect("all there");
        dir_watch.verify().expect("in its place");

        fs::rename(&path, &aside).expect("moved");
        lost(&dir_watch, "data is gone");
        fs::create_dir(&path).expect("an empty one");
        lost(&dir_watch, "was replaced by another directory");
        fs::remove_dir(&path).expect("removed");
        fs::rename(&aside, &path).expect("put back");
        dir_watch.verify().expect("in its place again");

        fs::remove_file(&segment).expect("removed");
        lost(&dir_watch, "no longer contains a log");
        fs::remove_dir_all(path.join("wal")).expect("removed");
        lost(&dir_watch, "wal is gone");
    }
}
