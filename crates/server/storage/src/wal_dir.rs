//! A write-ahead log on a separate disk: `wal` in the data directory is a link to it.
//!
//! Invariant: a member starts with its existing log or not at all. The link stays with the data, so a start without
//! `--wal-dir` finds the log, and a start that names another directory is refused: with an empty log the node would
//! break its promises.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use base::Fault;

use crate::disk::{create_directories, io_fault, sync_name};
use crate::layout::{DataDir, is_bare};

const LOG: &str = "wal";

/// Rejects a data directory whose log is on a disk that is not mounted. Call it before opening the directory.
///
/// # Errors
/// [`Fault::Refused`].
pub fn check(data_dir: &Path) -> Result<(), Fault> {
    let link = data_dir.join(LOG);
    let Ok(target) = fs::read_link(&link) else { return Ok(()) };
    let is_missing = match is_bare(&link) {
        Ok(is_bare) => is_bare && DataDir::identity_of(data_dir)?.is_some(),
        Err(_) => true,
    };
    if !is_missing {
        return Ok(());
    }
    let (target, data_dir) = (target.display(), data_dir.display());
    Err(Fault::Refused(format!(
        "the log of {data_dir} is in {target}, which is missing or empty: mount the disk that holds it and start again"
    )))
}

/// Ensures that the log of `data` is stored in `place`: a new log is created there, and an existing one must already be
/// there.
///
/// # Errors
/// [`Fault::Refused`] if the log is elsewhere, or `place` holds something else; [`Fault::Io`].
pub fn keep_in(data: &DataDir, place: &Path) -> Result<(), Fault> {
    let link = data.path().join(LOG);
    let place = std::path::absolute(place).map_err(|error| io_fault("find", place, &error))?;
    if is_same(&link, &place) {
        return Ok(());
    }
    let is_new =
        data.is_fresh() && !link.is_symlink() && is_bare(&link).map_err(|error| io_fault("list", &link, &error))?;
    if !is_new {
        let found = fs::canonicalize(&link).unwrap_or_else(|_| link.clone());
        if place.is_dir() && !is_bare(&place).map_err(|error| io_fault("list", &place, &error))? {
            return Err(Fault::Refused(format!(
                "--wal-dir is {}, but the log of this member is in {}, and the directory given contains a different \
                 log, possibly from before a recovery: omit the flag, or specify an empty directory",
                place.display(),
                found.display()
            )));
        }
        let (found, place, link) = (found.display(), place.display(), link.display());
        return Err(Fault::Refused(format!(
            "--wal-dir is {place}, but the log of this member is in {found}: specify that directory, or move the log \
             while the member is stopped: mv {found}/* {place}/ && rm -d {link} && ln -s {place} {link}"
        )));
    }
    create_directories(&place)?;
    if !is_bare(&place).map_err(|error| io_fault("list", &place, &error))? {
        return Err(Fault::Refused(format!(
            "--wal-dir: {} is not empty, but this member is new and has no log yet: remove the contents, or specify an \
             empty directory",
            place.display()
        )));
    }
    // If this is interrupted, the next start again finds no log and creates the link.
    fs::remove_dir(&link).map_err(|error| io_fault("remove", &link, &error))?;
    symlink(&place, &link).map_err(|error| io_fault("link", &link, &error))?;
    sync_name(&link)
}

fn is_same(one: &Path, other: &Path) -> bool {
    matches!((fs::canonicalize(one), fs::canonicalize(other)), (Ok(one), Ok(other)) if one == other)
}

#[cfg(test)]
mod tests {
    use base::{ClusterId, NodeId};

    use super::*;
    use crate::Identity;
    use crate::disk::SyncMode;

    fn open(path: &Path) -> Result<DataDir, Fault> {
        check(path)?;
        let identity = Identity {
            cluster: ClusterId(1),
            node: NodeId(2),
            name: "one".into(),
            incarnation: 3,
            partitioning: None,
            replicas: vec![],
            topology: None,
        };
        DataDir::open_or_create(path, &identity, SyncMode::Durable)
    }

    fn refused(outcome: Result<(), Fault>, expected: &str) {
        let Err(Fault::Refused(text)) = outcome else { panic!("not refused: {outcome:?}") };
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn the_log_stays_in_its_original_directory() {
        let folder = tempfile::tempdir().expect("temporary directory");
        let path = |name: &str| folder.path().join(name);
        let mut data = open(&path("data")).expect("new");
        keep_in(&data, &path("fast/wal")).expect("a new directory");
        data.disk().create("wal/1.log").expect("a file");
        assert!(path("fast/wal/1.log").exists());
        data.finish_creation().expect("finished");
        drop(data);

        let data = open(&path("data")).expect("the link is followed");
        keep_in(&data, &path("fast/wal")).expect("the same place");
        refused(keep_in(&data, &path("other")), "mv ");
        assert!(!path("other").exists());
        drop(data);
        let other = open(&path("more")).expect("new");
        refused(keep_in(&other, &path("fast/wal")), "not empty");
        keep_in(&other, &path("more/wal")).expect("where it is anyway");

        // The disk is not mounted: first the mount point is missing, then it is an empty directory.
        fs::rename(path("fast"), path("unmounted")).expect("moved");
        refused(open(&path("data")).map(drop), "mount the disk");
        fs::create_dir_all(path("fast/wal")).expect("a place to mount at");
        refused(open(&path("data")).map(drop), "mount the disk");
    }

    #[test]
    fn an_existing_log_is_not_abandoned() {
        let folder = tempfile::tempdir().expect("temporary directory");
        let mut data = open(&folder.path().join("data")).expect("new");
        data.disk().create("wal/1.log").expect("a file");
        data.finish_creation().expect("finished");
        refused(keep_in(&data, &folder.path().join("fast")), "ln -s");
        // Nothing is to be moved over the log of other data.
        fs::create_dir_all(folder.path().join("fast")).expect("a place");
        fs::write(folder.path().join("fast/1.log"), "of other data").expect("a file");
        refused(keep_in(&data, &folder.path().join("fast")), "specify an empty directory");
    }

    #[test]
    fn a_disk_may_be_mounted_inside_the_data_directory() {
        let folder = tempfile::tempdir().expect("temporary directory");
        fs::create_dir_all(folder.path().join("wal/lost+found")).expect("a new file system");
        let data = open(folder.path()).expect("as good as empty");
        keep_in(&data, &folder.path().join("wal")).expect("where it is anyway");
    }
}
