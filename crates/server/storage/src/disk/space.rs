//! Queries the free space of a file system.

use std::path::Path;

use base::Fault;
use rustix::fs::statvfs;

use super::io_fault;

/// The free and total space of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FreeSpace {
    /// Bytes that this process may still write.
    pub free_bytes: u64,
    /// Its size.
    pub total_bytes: u64,
}

impl FreeSpace {
    /// The space on the file system that holds `path`; `None` if it is not reported, as by some network file systems.
    ///
    /// # Errors
    /// [`Fault::Io`], for example if `path` is gone.
    pub fn at(path: &Path) -> Result<Option<Self>, Fault> {
        let found = statvfs(path).map_err(|error| io_fault("statvfs", path, &error.into()))?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        let space = Self { free_bytes: bytes(found.f_bavail), total_bytes: bytes(found.f_blocks) };
        Ok((space.total_bytes > 0).then_some(space))
    }
}
