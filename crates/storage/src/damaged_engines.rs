//! The engines that a member has set aside because they are damaged, while it gets its replicas from other members.
//!
//! ```text
//! damaged/1/        the former `engine/`; later numbers are engines that were damaged during the repair
//! damaged/REASON    the last damage, as text
//! ```
//! Invariant: while there is such an engine, a replica without a mark in `engine/` has lost its state, and must not
//! be taken for an empty one. They are deleted only when every replica has its state again.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use base::Fault;

use crate::disk::{create_directories, io_fault, sync_name};

const DIRECTORY: &str = "damaged";
const REASON: &str = "REASON";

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

    /// Deletes them all.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn remove(&self) -> Result<(), Fault> {
        fs::remove_dir_all(&self.0).map_err(|error| io_fault("remove", &self.0, &error))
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
