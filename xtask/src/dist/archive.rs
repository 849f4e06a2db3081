//! Builds reproducible tar.gz archives: the same files and date give the same bytes.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use flate2::{Compression, GzBuilder};
use tar::{Builder, EntryType, Header};

/// One file in an archive.
pub(super) struct Item {
    path: PathBuf,
    mode: u32,
    pub(super) bytes: Vec<u8>,
}

impl Item {
    /// A regular file.
    pub(super) fn file(path: impl Into<PathBuf>, bytes: Vec<u8>) -> Self {
        Self { path: path.into(), mode: 0o644, bytes }
    }

    /// An executable file.
    pub(super) fn program(path: impl Into<PathBuf>, bytes: Vec<u8>) -> Self {
        Self { path: path.into(), mode: 0o755, bytes }
    }
}

/// Archives `items` and their parent directories, owned by root, with modification time `seconds`.
pub(super) fn tar_gz(items: &[Item], seconds: u64) -> Result<Vec<u8>, String> {
    let pack = || {
        let mut builder = Builder::new(Vec::new());
        let folders: BTreeSet<&Path> = items.iter().flat_map(|item| item.path.ancestors().skip(1)).collect();
        for folder in folders {
            builder.append(&header(folder, EntryType::Directory, 0o755, 0, seconds)?, io::empty())?;
        }
        for item in items {
            let header = header(&item.path, EntryType::Regular, item.mode, item.bytes.len(), seconds)?;
            builder.append(&header, item.bytes.as_slice())?;
        }
        builder.into_inner()
    };
    gzip(&pack().map_err(|cause| format!("packing: {cause}"))?)
}

/// Compresses with gzip, without a file name or timestamp.
pub(super) fn gzip(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let mut packer = GzBuilder::new().write(Vec::new(), Compression::best());
    packer.write_all(bytes).and_then(|()| packer.finish()).map_err(|cause| format!("packing: {cause}"))
}

fn header(path: &Path, kind: EntryType, mode: u32, size: usize, seconds: u64) -> io::Result<Header> {
    let mut header = Header::new_gnu();
    // Debian's tools expect names that start with `./`, which the `tar` crate would strip.
    let name = format!("./{}", path.display());
    let field = &mut header.as_old_mut().name;
    let prefix =
        field.get_mut(..name.len()).ok_or_else(|| io::Error::other(format!("the file name {name} is too long")))?;
    prefix.copy_from_slice(name.as_bytes());
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size as u64);
    header.set_mtime(seconds);
    header.set_uid(0);
    header.set_gid(0);
    header.set_cksum();
    Ok(header)
}
