//! The functions of [`durable`], with errors as faults: for the data directory itself, and for output files.

use std::path::Path;

use base::Fault;

use super::io_fault;

/// Durably creates a directory and all that are missing above it.
///
/// # Errors
/// [`Fault::Io`].
pub fn create_directories(path: &Path) -> Result<(), Fault> {
    durable::create_directories(path, 0o777).map_err(|error| io_fault("create directory", path, &error))
}

/// Makes the name of a file or directory durable, after it was created or renamed.
///
/// # Errors
/// [`Fault::Io`].
pub fn sync_name(path: &Path) -> Result<(), Fault> {
    durable::sync_name(path).map_err(|error| io_fault("fsync of the parent directory", path, &error))
}

/// Durably gives the complete file or directory `draft` the name `target`.
///
/// # Errors
/// [`Fault::Io`].
pub fn publish(draft: &Path, target: &Path) -> Result<(), Fault> {
    durable::publish(draft, target).map_err(|error| io_fault("sync or rename", draft, &error))
}
