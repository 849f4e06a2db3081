//! The plain file `member`, which keeps etcd from starting on a data directory.
//!
//! etcd ignores files that it does not know, and would serve an empty store from a new subdirectory `member`. A file of
//! that name prevents it. The file records the directory's incarnation, because guides for etcd restore a backup by
//! moving `member` from one data directory to another, which here would succeed and restore nothing.
//!
//! Invariant: a member never starts beside etcd's data, since nothing shows which of the two stores is current.

use std::path::Path;

use base::Fault;
use tracing::warn;

use crate::disk::{Disk as _, OsDisk, SyncMode, read_file, replace_file};
use crate::starts;

pub(crate) const FILE: &str = "member";
const FILE_BYTES_MAX: usize = 1024;
/// Everything that precedes the incarnation.
const TEXT: &str = "This is a data directory of Sinew. This file keeps etcd from serving an empty store here.\n\
                    To return to etcd, see `sinew snapshot export --help`.\n\
                    incarnation ";

/// Creates the file in `data_dir`, or updates its incarnation. A file with other contents stops etcd just as well, and
/// is left unchanged.
///
/// # Errors
/// [`Fault::Refused`] if `member` is a directory; [`Fault::Io`].
pub fn place(data_dir: &Path, incarnation: u64) -> Result<(), Fault> {
    let path = data_dir.join(FILE);
    if path.is_dir() {
        return Err(Fault::Refused(format!(
            "data directory {0} has Sinew's data, and also {1}, where etcd stores its own: etcd has run here, or a \
             backup of etcd was moved here. To continue with Sinew's data, move {1} out of the directory. To continue \
             with etcd's, convert it into a new directory: `sinew snapshot restore {0} --data-dir NEW`",
            data_dir.display(),
            path.display()
        )));
    }
    let disk = OsDisk::new(data_dir, SyncMode::Durable);
    if disk.exists(FILE)? && !is_of_another_incarnation(&disk, incarnation) {
        return Ok(());
    }
    replace_file(&disk, "", FILE, format!("{TEXT}{incarnation:016x}\n").as_bytes())
}

/// Refuses a directory whose file was replaced by that of another one. Until the first start, the file may also be left
/// from the data that a recovery has replaced.
pub(crate) fn refuse_replaced(data_dir: &Path, incarnation: u64) -> Result<(), Fault> {
    let disk = OsDisk::new(data_dir, SyncMode::Durable);
    if disk.exists(starts::FILE)? && data_dir.join(FILE).is_file() && is_of_another_incarnation(&disk, incarnation) {
        return Err(Fault::Refused(format!(
            "{} comes from another data directory. Unlike in etcd, it holds no data, so moving it restores nothing: \
             replace the whole data directory. To start with the data that is here, delete the file",
            disk.describe(FILE)
        )));
    }
    Ok(())
}

fn is_of_another_incarnation(disk: &OsDisk, incarnation: u64) -> bool {
    let bytes = match read_file(disk, FILE, FILE_BYTES_MAX) {
        Ok(bytes) => bytes,
        Err(fault) => {
            warn!(%fault, "cannot read the file that keeps etcd from starting here; delete it to have it recreated");
            return false;
        }
    };
    let text = String::from_utf8_lossy(&bytes);
    let recorded = text.strip_prefix(TEXT).and_then(|rest| u64::from_str_radix(rest.trim_end(), 16).ok());
    recorded.is_some_and(|recorded| recorded != incarnation)
}
