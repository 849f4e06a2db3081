//! The engines that a member has set aside because they are damaged, while it gets its replicas from other members.
//!
//! ```text
//! damaged/1/        `engine/` as it was; later numbers are engines that were damaged during the repair
//! damaged/REASON    the last damage, as text
//! ```
//! Invariant: while there is such an engine, a replica without a mark in `engine/` has lost its state, and must not
//! be taken for an empty one. Their directories are deleted only when every replica has its state again.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use base::Fault;

use crate::disk::{create_directories, io_fault, sync_name};
use crate::engine::copy_engine;

const DIRECTORY: &str = "damaged";
const REASON: &str = "REASON";
/// A copy that is not complete yet.
const DRAFT: &str = "draft";

/// The directory of the damaged engines, which need not exist.
#[derive(Clone, Debug)]
pub struct DamagedEngines(PathBuf);

impl DamagedEngines {
    /// Those of a data directory.
    #[must_use]
    pub fn of(data_dir: &Path) -> Self {
        Self(data_dir.join(DIRECTORY))
    }

    /// The directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The engines, newest first. There are none unless a repair is in progress.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn list(&self) -> Result<Vec<PathBuf>, Fault> {
        Ok(self.numbers()?.into_iter().rev().map(|number| self.0.join(number.to_string())).collect())
    }

    /// The damage for which the newest one was set aside.
    #[must_use]
    pub fn reason(&self) -> String {
        fs::read_to_string(self.0.join(REASON)).unwrap_or_else(|_| "damaged data".to_owned())
    }

    /// Moves an engine here, durably. Nobody may use it.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn add(&self, engine: &Path, reason: &str) -> Result<(), Fault> {
        create_directories(&self.0)?;
        let number = self.numbers()?.last().map_or(1, |last| last + 1);
        let (target, note) = (self.0.join(number.to_string()), self.0.join(REASON));
        fs::write(&note, reason).map_err(|error| io_fault("write", &note, &error))?;
        fs::rename(engine, &target).map_err(|error| io_fault("move", engine, &error))?;
        // Otherwise a crash could leave a new, empty engine without the old one.
        sync_name(&target)?;
        sync_name(&self.0)
    }

    /// Keeps a copy of an engine here, durably. It shares the tables and large values. Nobody may use the engine.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn add_copy(&self, engine: &Path, reason: &str) -> Result<(), Fault> {
        create_directories(&self.0)?;
        let draft = self.0.join(DRAFT);
        remove_if_present(&draft)?;
        copy_engine(engine, &draft)?;
        sync_tree(&draft)?;
        self.add(&draft, reason)
    }

    /// Deletes their files to free disk space. The directories remain, because the repair continues.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn empty(&self) -> Result<(), Fault> {
        // A start must find an engine either whole or empty, and the directory at all times.
        let draft = self.0.join(DRAFT);
        let engines = self.list()?;
        let next = self.numbers()?.last().map_or(1, |last| last + 1);
        create_directories(&self.0.join(next.to_string()))?;
        for engine in engines {
            remove_if_present(&draft)?;
            fs::rename(&engine, &draft).map_err(|error| io_fault("move", &engine, &error))?;
        }
        remove_if_present(&draft)
    }

    /// Deletes them all.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn remove(&self) -> Result<(), Fault> {
        remove_if_present(&self.0)
    }

    fn numbers(&self) -> Result<Vec<u64>, Fault> {
        let entries = match fs::read_dir(&self.0).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries.map_err(|error| io_fault("list", &self.0, &error))?,
        };
        let mut numbers: Vec<u64> =
            entries.iter().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }
}

fn remove_if_present(path: &Path) -> Result<(), Fault> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(io_fault("remove", path, &error)),
        _ => Ok(()),
    }
}

fn sync_tree(path: &Path) -> Result<(), Fault> {
    let fault = |error| io_fault("sync", path, &error);
    if path.is_dir() {
        for entry in fs::read_dir(path).map_err(fault)? {
            sync_tree(&entry.map_err(fault)?.path())?;
        }
    }
    fs::File::open(path).and_then(|file| file.sync_all()).map_err(fault)
}
