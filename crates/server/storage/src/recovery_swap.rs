//! Replaces a member's data with its recovered copy, inside the same directory: it may be a mounted volume, or its
//! parent may not be writable.
//!
//! ```text
//! .recovering/            incomplete; ignored, and removed by the next attempt
//! .recovered-N/           complete and authoritative; its contents are moved up
//! before-recovery-N/      the previous data, complete; never read again
//! ```
//! Invariant: one rename commits the swap, and every later step is idempotent. `IDENTITY` moves out first and in last,
//! so no release mistakes a half-moved directory for a data directory.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use base::Fault;

use crate::disk::{io_fault, sync_name};

const STAGING_DIR: &str = ".recovering";
const COMPLETE_PREFIX: &str = ".recovered-";
const BACKUP_PREFIX: &str = "before-recovery-";
const IDENTITY: &str = "IDENTITY";
/// The entries that every data directory has, apart from its identity.
const PARTS: [&str; 4] = ["wal", "engine", "snapshot", "MEMBERS"];
/// The entries that are created once the directory is in use.
const RUNTIME_PARTS: [&str; 2] = ["PEERS", "STARTS"];

/// The path at which to build recovered data. It does not exist yet: leftovers of an interrupted recovery are removed.
///
/// # Errors
/// [`Fault::Io`]; [`Fault::Refused`] if a part of the data directory is a mount point, which cannot be moved aside.
pub fn staging_dir(data_dir: &Path) -> Result<PathBuf, Fault> {
    let device = |path: &Path| fs::symlink_metadata(path).map(|found| found.dev());
    for part in PARTS.map(|part| data_dir.join(part)) {
        if matches!((device(data_dir), device(&part)), (Ok(one), Ok(other)) if one != other) {
            return Err(Fault::Refused(format!(
                "{part} is a mount point and cannot be moved aside: copy the whole data directory elsewhere (cp -a \
                 {from} NEW-DIR), recover it there, and start the member with --data-dir NEW-DIR",
                part = part.display(),
                from = data_dir.display()
            )));
        }
    }
    let making = data_dir.join(STAGING_DIR);
    clear(&making)?;
    Ok(making)
}

/// Removes the staging directory.
///
/// # Errors
/// [`Fault::Io`].
pub fn clear(making: &Path) -> Result<(), Fault> {
    if making.exists() {
        fs::remove_dir_all(making).map_err(|error| io_fault("remove", making, &error))?;
    }
    Ok(())
}

/// Replaces the data in `data_dir` with the complete data directory `made`, which is below its [`staging_dir`]. Returns
/// the new location of the previous data.
///
/// # Errors
/// [`Fault::Io`]. Call [`resume`] then, now or at any later time.
pub fn swap_in(data_dir: &Path, made: &Path) -> Result<PathBuf, Fault> {
    let is_free = |number: &u64| !data_dir.join(format!("{BACKUP_PREFIX}{number}")).exists();
    let number = (1..).find(is_free).expect("some number is free");
    let decided = data_dir.join(format!("{COMPLETE_PREFIX}{number}"));
    rename(made, &decided)?;
    sync_name(&decided)?;
    let before = move_up(data_dir, &decided, number)?;
    clear(&data_dir.join(STAGING_DIR))?;
    Ok(before)
}

/// Completes an interrupted [`swap_in`]. Call it before reading the directory. Returns the location of the previous
/// data, if there was a swap to complete.
///
/// # Errors
/// [`Fault::Io`].
pub fn resume(data_dir: &Path) -> Result<Option<PathBuf>, Fault> {
    match interrupted(data_dir)? {
        Some((number, made)) => move_up(data_dir, &made, number).map(Some),
        None => Ok(None),
    }
}

/// Whether [`resume`] has something to do.
///
/// # Errors
/// [`Fault::Io`].
pub fn is_interrupted(data_dir: &Path) -> Result<bool, Fault> {
    Ok(interrupted(data_dir)?.is_some())
}

fn interrupted(data_dir: &Path) -> Result<Option<(u64, PathBuf)>, Fault> {
    let Ok(entries) = fs::read_dir(data_dir) else { return Ok(None) };
    for entry in entries {
        let entry = entry.map_err(|error| io_fault("list", data_dir, &error))?;
        let name = entry.file_name();
        if let Some(number) = name.to_str().and_then(|name| name.strip_prefix(COMPLETE_PREFIX)?.parse().ok()) {
            return Ok(Some((number, entry.path())));
        }
    }
    Ok(None)
}

fn move_up(data_dir: &Path, made: &Path, number: u64) -> Result<PathBuf, Fault> {
    let before = data_dir.join(format!("{BACKUP_PREFIX}{number}"));
    crate::disk::create_directories(&before)?;
    // The identity is the last to leave `made`: as long as it is there, the data directory was not used again.
    if exists(&made.join(IDENTITY)) {
        for part in [IDENTITY].iter().chain(&PARTS).chain(&RUNTIME_PARTS) {
            let is_moved_up = PARTS.contains(part) && !exists(&made.join(part));
            if !is_moved_up && exists(&data_dir.join(part)) {
                rename(&data_dir.join(part), &before.join(part))?;
            }
            if *part == IDENTITY {
                sync_both(data_dir, &before)?;
            }
        }
        sync_both(data_dir, &before)?;
        for part in PARTS.iter().filter(|part| exists(&made.join(part))) {
            rename(&made.join(part), &data_dir.join(part))?;
        }
        sync_name(&data_dir.join(IDENTITY))?;
        rename(&made.join(IDENTITY), &data_dir.join(IDENTITY))?;
        sync_name(&data_dir.join(IDENTITY))?;
    }
    clear(made)?;
    Ok(before)
}

fn sync_both(data_dir: &Path, before: &Path) -> Result<(), Fault> {
    // Sync the destination first: a name lost from both directories would be lost permanently.
    sync_name(&before.join(IDENTITY))?;
    sync_name(&data_dir.join(IDENTITY))
}

/// A dangling link counts as existing.
fn exists(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok()
}

fn rename(from: &Path, to: &Path) -> Result<(), Fault> {
    fs::rename(from, to).map_err(|error| io_fault("rename", from, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(directory: &Path, parts: &[&str], text: &str) {
        fs::create_dir_all(directory).expect("a directory");
        for part in parts {
            fs::write(directory.join(part), text).expect("a file");
        }
    }

    fn read(path: &Path) -> String {
        fs::read_to_string(path).unwrap_or_else(|_| "nothing".to_owned())
    }

    const ALL: [&str; 5] = ["wal", "engine", "snapshot", "MEMBERS", "IDENTITY"];

    fn check(data: &Path) {
        for part in ALL {
            let found = (read(&data.join(part)), read(&data.join("before-recovery-1").join(part)));
            assert_eq!(found, ("new".to_owned(), "old".to_owned()), "{part}");
        }
        let peers = (read(&data.join("PEERS")), read(&data.join("before-recovery-1/PEERS")));
        assert_eq!(peers, ("nothing".to_owned(), "old".to_owned()));
        assert_eq!(is_interrupted(data), Ok(false));
        assert!(!data.join(STAGING_DIR).exists());
    }

    #[test]
    fn the_new_data_replaces_the_old_which_is_kept() {
        let folder = tempfile::tempdir().expect("temporary directory");
        let data = folder.path();
        fill(data, &ALL, "old");
        fill(data, &["PEERS", "LOCK"], "old");
        let made = staging_dir(data).expect("a place").join("new");
        fill(&made, &ALL, "new");
        assert_eq!(swap_in(data, &made), Ok(data.join("before-recovery-1")));
        check(data);
        let made = staging_dir(data).expect("a place");
        fill(&made, &ALL, "newer");
        assert_eq!(swap_in(data, &made), Ok(data.join("before-recovery-2")));
        assert_eq!(read(&data.join("before-recovery-1/wal")), "old");
    }

    /// Every state in which the renames can be interrupted.
    #[test]
    fn an_interruption_at_any_step_loses_nothing() {
        let order = ["IDENTITY", "wal", "engine", "snapshot", "MEMBERS", "PEERS"];
        let up = ["wal", "engine", "snapshot", "MEMBERS", "IDENTITY"];
        for steps in 0..=order.len() + up.len() {
            let folder = tempfile::tempdir().expect("temporary directory");
            let data = folder.path();
            fill(data, &order, "old");
            let (made, before) = (data.join(".recovered-1"), data.join("before-recovery-1"));
            fill(&made, &ALL, "new");
            fs::create_dir(&before).expect("a directory");
            let out = order.iter().map(|part| (data.join(part), before.join(part)));
            let moves = out.chain(up.iter().map(|part| (made.join(part), data.join(part))));
            for (from, to) in moves.take(steps) {
                fs::rename(from, to).expect("a step");
            }
            assert_eq!(is_interrupted(data), Ok(true));
            assert_eq!(resume(data), Ok(Some(before)), "after {steps} steps");
            check(data);
        }
    }
}
