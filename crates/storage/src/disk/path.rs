//! Makes directory entries durable outside a data directory: that of the directory itself, and those of output files.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

use base::Fault;

use super::io_fault;

/// Creates a directory and all that are missing above it. Each is durable before the next is made in it: after a power
/// loss a directory of which only the last name was synced would be gone with everything it held.
///
/// # Errors
/// [`Fault::Io`].
pub fn create_directories(path: &Path) -> Result<(), Fault> {
    create(path, sync_name)
}

fn create(path: &Path, mut sync: impl FnMut(&Path) -> Result<(), Fault>) -> Result<(), Fault> {
    let missing: Vec<&Path> =
        path.ancestors().take_while(|level| !level.as_os_str().is_empty() && !level.is_dir()).collect();
    for level in missing.into_iter().rev() {
        match fs::create_dir(level) {
            // Created concurrently by another node.
            Err(error) if error.kind() == ErrorKind::AlreadyExists && level.is_dir() => {}
            made => made.map_err(|error| io_fault("create directory", level, &error))?,
        }
        sync(level)?;
    }
    Ok(())
}

/// Makes the name of a file or directory durable, after it was created or renamed.
///
/// # Errors
/// [`Fault::Io`].
pub fn sync_name(path: &Path) -> Result<(), Fault> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    match File::open(parent).and_then(|directory| directory.sync_all()) {
        // Some file systems, such as shared folders, do not support syncing a directory.
        Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
        synced => synced.map_err(|error| io_fault("fsync directory", parent, &error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_new_directory_is_synced_before_the_next_is_made_in_it() {
        let root = tempfile::tempdir().expect("temporary directory");
        let levels = ["a", "a/b", "a/b/c"].map(|level| root.path().join(level));
        let mut synced = Vec::new();
        let sync = |level: &Path| {
            assert_eq!(fs::read_dir(level).expect("made").count(), 0);
            synced.push(level.to_owned());
            sync_name(level)
        };
        create(&levels[2], sync).expect("create");
        assert_eq!(synced, levels);
        create_directories(&levels[2]).expect("one that exists is fine");
        fs::write(levels[2].join("file"), "").expect("write");
        assert!(create_directories(&levels[2].join("file/d")).is_err());
    }
}
