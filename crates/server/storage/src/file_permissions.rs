//! Makes a data directory readable for its owner only: it holds every secret that clients have stored.
//!
//! New files are private from the start, because the program sets its umask first; a library writes the tables and sets
//! no permissions. This file is for what already existed: directories of older versions, and volumes mounted for the
//! node.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tracing::warn;

use crate::etcd_guard;
use crate::unrelated_files::is_unrelated;

/// The permission bits of group and others.
const FOREIGN_BITS: u32 = 0o077;

/// Removes group and other permissions from the data directory `root` and from everything below its `directories`,
/// which may be links to other disks. If that fails because the volume has another owner or does not support
/// permissions, the node starts anyway: whoever mounted the volume has decided on access.
pub(crate) fn tighten(root: &Path, directories: &[&str]) {
    let mut refused: Option<(PathBuf, io::Error)> = None;
    let mut note = |path: &Path, result: io::Result<()>| {
        if let Err(error) = result {
            refused.get_or_insert((path.to_owned(), error));
        }
    };
    note(root, close(root));
    let mut waiting: Vec<PathBuf> = directories.iter().map(|directory| root.join(directory)).collect();
    // The small files beside the directories. Some of the member's own are hidden.
    let is_hidden = |path: &Path| path.file_name().is_some_and(|name| name.as_bytes()[0] == b'.');
    let is_own = |path: &Path| !is_unrelated(path) || is_hidden(path) || path.ends_with(etcd_guard::FILE);
    note(root, each(root, |path, is_directory| if is_directory || !is_own(&path) { Ok(()) } else { close(&path) }));
    while let Some(directory) = waiting.pop() {
        let closed = close(&directory).and_then(|()| {
            each(&directory, |path, is_directory| {
                if is_directory {
                    waiting.push(path);
                    return Ok(());
                }
                close(&path)
            })
        });
        note(&directory, closed);
    }
    if let Some((path, error)) = refused {
        warn!(path = %path.display(), %error, "the data directory may be readable by users other than its owner");
    }
}

fn close(path: &Path) -> io::Result<()> {
    let mode = fs::metadata(path)?.permissions().mode();
    if mode & FOREIGN_BITS == 0 {
        Ok(())
    } else {
        fs::set_permissions(path, Permissions::from_mode(mode & !FOREIGN_BITS))
    }
}

/// Visits all files and directories in a directory, without following links.
fn each(directory: &Path, mut act: impl FnMut(PathBuf, bool) -> io::Result<()>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() || kind.is_file() {
            act(entry.path(), kind.is_dir())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_of_others_are_removed_and_links_are_skipped() {
        let (root, elsewhere) = (tempfile::tempdir().expect("dir"), tempfile::tempdir().expect("dir"));
        let (log, other) = (elsewhere.path().join("log"), elsewhere.path().join("other"));
        fs::create_dir_all(root.path().join("engine/1/tables")).expect("create");
        fs::create_dir(&log).expect("create");
        std::os::unix::fs::symlink(&log, root.path().join("wal")).expect("link");
        std::os::unix::fs::symlink(&other, root.path().join("engine/link")).expect("link");
        let files = [root.path().join("IDENTITY"), root.path().join("engine/1/tables/7"), log.join("1.log"), other];
        let directories = [root.path().to_owned(), root.path().join("engine/1/tables"), log];
        for file in &files {
            fs::write(file, "secret").expect("write");
            fs::set_permissions(file, Permissions::from_mode(0o664)).expect("open up");
        }
        for directory in &directories {
            fs::set_permissions(directory, Permissions::from_mode(0o2775)).expect("open up");
        }
        tighten(root.path(), &["wal", "engine"]);
        let mode = |path: &PathBuf| fs::metadata(path).expect("there").permissions().mode() & 0o7777;
        assert_eq!(files.each_ref().map(mode), [0o600, 0o600, 0o600, 0o664]);
        assert_eq!(directories.each_ref().map(mode), [0o2700; 3]);
        // Nothing to tighten is no reason to stop either.
        tighten(&root.path().join("absent"), &["wal"]);
    }
}
