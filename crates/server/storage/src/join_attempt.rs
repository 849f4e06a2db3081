//! The file `JOIN`: the incarnation with which a new node asks to join a cluster, before it has an identity.
//!
//! Invariant: every request from one data directory carries the same incarnation, so a node that crashes after it was
//! admitted is not admitted a second time.

use std::path::Path;

use base::Fault;

use crate::disk::{Disk, OsDisk, SyncMode, create_directories, read_file, replace_file};
use crate::layout::{DataDir, IDENTITY, JOIN, refuse_foreign};

/// The file holds 16 hexadecimal digits and a line feed.
const JOIN_BYTES: usize = 17;

impl DataDir {
    /// Returns the incarnation that an earlier call has stored in the directory `path`, or durably stores `fresh`.
    /// Creates the directory if necessary.
    ///
    /// # Errors
    /// [`Fault::Refused`] if another process has the directory, or it is not a data directory; [`Fault::Corrupt`] if
    /// the file is damaged; [`Fault::Io`].
    pub fn reserve_incarnation(path: &Path, fresh: u64) -> Result<u64, Fault> {
        create_directories(path)?;
        let disk = OsDisk::new(path, SyncMode::Durable);
        if !disk.exists(IDENTITY)? {
            refuse_foreign(path, &disk)?;
        }
        let _lock = Self::lock(path)?;
        if !disk.exists(JOIN)? {
            return replace_file(&disk, "", JOIN, format!("{fresh:016x}\n").as_bytes()).map(|()| fresh);
        }
        let text = String::from_utf8(read_file(&disk, JOIN, JOIN_BYTES)?).unwrap_or_default();
        u64::from_str_radix(text.trim_end(), 16).map_err(|_| {
            Fault::corrupt_with_remedy(
                disk.describe(JOIN),
                "the file does not hold an incarnation",
                "this node has no data yet, so delete the file",
            )
        })
    }
}
