//! Moves files that are not tables out of the tree's directory before the tree is opened. The tree treats every file
//! there whose name is not a number as damage.

use std::path::{Path, PathBuf};

use base::Fault;
use tracing::warn;

use super::early_writeback::TABLES;
use crate::disk::io_fault;

/// The directory that receives such files, next to the trees.
const ASIDE: &str = "foreign";
/// The name that an NFS client gives to a file that was removed while it was open: it can be deleted.
const REMOVED_PREFIX: &str = ".nfs";

/// Moves everything but tables out of the table directory of the tree at `path`, in the engine's directory `root`.
pub(super) fn put_aside(root: &Path, path: &Path) -> Result<(), Fault> {
    let tables = path.join(TABLES);
    // If the directory is missing, the tree reports a better error.
    let Ok(entries) = std::fs::read_dir(&tables) else { return Ok(()) };
    for entry in entries {
        let entry = entry.map_err(|error| io_fault("list", &tables, &error))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let found = entry.path();
        if name.parse::<u64>().is_ok() && !found.is_dir() {
            continue;
        }
        if name.starts_with(REMOVED_PREFIX) {
            std::fs::remove_file(&found).map_err(|error| io_fault("remove", &found, &error))?;
            continue;
        }
        let aside = free_name(&root.join(ASIDE), &name);
        std::fs::create_dir_all(root.join(ASIDE))
            .and_then(|()| std::fs::rename(&found, &aside))
            .map_err(|error| io_fault("move aside", &found, &error))?;
        warn!(found = %found.display(), aside = %aside.display(), "moved aside a file that is not an engine table");
    }
    Ok(())
}

/// Nothing that was put aside before is replaced.
fn free_name(directory: &Path, name: &str) -> PathBuf {
    let mut path = directory.join(name);
    for number in 1u64.. {
        if !path.exists() {
            break;
        }
        path = directory.join(format!("{name}.{number}"));
    }
    path
}
