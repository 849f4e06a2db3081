//! Publishes files outside a data directory, such as snapshots and certificates, and creates their directories.
//!
//! Invariant: what a function has created survives a power failure once it returns, and a file is never visible under
//! its name before it is complete. The crate has no dependencies, so that `storage` and `tls` can both use it.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// A large file is synced whenever it has grown by this much.
const SYNC_INTERVAL_BYTES: u64 = 8 << 20;

/// Gives the complete file `draft` the name `target`, and replaces any file of that name. If `draft` is a directory,
/// its contents must be durable already.
///
/// # Errors
/// A sync or the rename failed.
pub fn publish(draft: &Path, target: &Path) -> io::Result<()> {
    publish_with(draft, target, sync)
}

/// Creates or replaces a small file. It gets the permissions `mode`, less the umask.
///
/// # Errors
/// The file cannot be written.
pub fn write(target: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    let mut draft = target.to_owned().into_os_string();
    draft.push(".part");
    let draft = PathBuf::from(draft);
    // A draft that is left over would keep its permissions.
    match fs::remove_file(&draft) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        removed => removed?,
    }
    OpenOptions::new().write(true).create_new(true).mode(mode).open(&draft)?.write_all(contents)?;
    publish(&draft, target)
}

/// Writes the next piece of a large file, and syncs the file regularly. Writing back gigabytes at once would stall the
/// log of a member on the same disk for seconds, and cause an election.
///
/// # Errors
/// The write or the sync failed.
pub fn append(file: &File, piece: &[u8]) -> io::Result<()> {
    append_with(file, piece, File::sync_data)
}

/// Creates a directory and all that are missing above it, with the permissions `mode` less the umask. Each is durable
/// before the next is created in it, because a lost directory takes everything below it along.
///
/// # Errors
/// A directory cannot be created or synced.
pub fn create_directories(path: &Path, mode: u32) -> io::Result<()> {
    create_with(path, mode, sync_name)
}

/// Makes the name of a file or directory durable, after it was created or renamed.
///
/// # Errors
/// Its directory cannot be synced.
pub fn sync_name(path: &Path) -> io::Result<()> {
    sync(directory_of(path))
}

fn append_with(mut file: &File, piece: &[u8], sync: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    file.write_all(piece)?;
    if file.stream_position()? % SYNC_INTERVAL_BYTES < piece.len() as u64 { sync(file) } else { Ok(()) }
}

fn publish_with(draft: &Path, target: &Path, mut sync: impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    sync(draft)?;
    fs::rename(draft, target)?;
    sync(directory_of(target))
}

fn create_with(path: &Path, mode: u32, mut sync_name: impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    let missing: Vec<&Path> =
        path.ancestors().take_while(|level| !level.as_os_str().is_empty() && !level.is_dir()).collect();
    for level in missing.into_iter().rev() {
        match DirBuilder::new().mode(mode).create(level) {
            // Created concurrently by another process.
            Err(error) if error.kind() == ErrorKind::AlreadyExists && level.is_dir() => {}
            created => created?,
        }
        sync_name(level)?;
    }
    Ok(())
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn sync(path: &Path) -> io::Result<()> {
    match File::open(path)?.sync_all() {
        // Some file systems, such as shared folders, do not support syncing a directory.
        Err(error) if error.kind() == ErrorKind::InvalidInput && path.is_dir() => Ok(()),
        synced => synced,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_file_is_synced_before_its_rename_and_its_directory_afterwards() {
        let root = tempfile::tempdir().unwrap();
        let (draft, target) = (root.path().join("draft"), root.path().join("target"));
        fs::write(&draft, "contents").unwrap();
        let mut synced = Vec::new();
        let record = |path: &Path| {
            synced.push((path.to_owned(), target.exists()));
            sync(path)
        };
        publish_with(&draft, &target, record).unwrap();
        assert_eq!(synced, [(draft, false), (root.path().to_owned(), true)]);
    }

    #[test]
    fn a_large_file_is_synced_while_it_grows() {
        let (file, piece, mut synced_at) = (tempfile::tempfile().unwrap(), vec![0; 3 << 20], Vec::new());
        for _ in 0..8 {
            append_with(&file, &piece, |file| file.metadata().map(|it| synced_at.push(it.len() >> 20))).unwrap();
        }
        assert_eq!(synced_at, [9, 18, 24]);
    }

    #[test]
    fn a_private_file_does_not_inherit_the_permissions_of_an_old_draft() {
        let root = tempfile::tempdir().unwrap();
        let (draft, target) = (root.path().join("key.part"), root.path().join("key"));
        fs::write(&draft, "left over").unwrap();
        fs::set_permissions(&draft, fs::Permissions::from_mode(0o644)).unwrap();
        write(&target, b"secret", 0o600).unwrap();
        assert_eq!(fs::metadata(&target).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!((fs::read(&target).unwrap(), draft.exists()), (b"secret".to_vec(), false));
    }

    #[test]
    fn each_new_directory_is_synced_before_the_next_is_created_in_it() {
        let root = tempfile::tempdir().unwrap();
        let levels = ["a", "a/b", "a/b/c"].map(|level| root.path().join(level));
        let mut synced = Vec::new();
        let record = |level: &Path| {
            assert_eq!(fs::read_dir(level).unwrap().count(), 0);
            synced.push(level.to_owned());
            sync_name(level)
        };
        create_with(&levels[2], 0o777, record).unwrap();
        assert_eq!(synced, levels);
        create_directories(&levels[2], 0o777).expect("one that exists is fine");
        fs::write(levels[2].join("file"), "").unwrap();
        assert!(create_directories(&levels[2].join("file/d"), 0o777).is_err());
    }
}
