//! The files of blobs. Each is named by its number, and contains the value and nothing else.
//!
//! Invariant: a file never changes once it is written, and every read is verified against the reference.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use base::Fault;
use bytes::Bytes;

use super::reference::Reference;
use crate::disk::{io_fault, sync_directory};
use crate::engine::config::{damaged, read_fault, read_from_device};

/// The directory in the tree. `lsm-tree` claims the name `blobs`, and deletes the files there that it does not know.
pub(in crate::engine) const DIRECTORY: &str = "large";
/// A comparison reads this much at a time, so that its buffer stays in the processor's cache.
const COMPARED_BYTES: usize = 64 << 10;

/// The directory of blobs, which is created with the first one.
pub(super) struct Files {
    tree: PathBuf,
    directory: PathBuf,
}

impl Files {
    pub(super) fn new(tree: &Path) -> Self {
        Self { tree: tree.to_owned(), directory: tree.join(DIRECTORY) }
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(number.to_string())
    }

    /// Writes a blob and starts its writeback. It is durable after [`Self::sync`].
    pub(super) fn create(&self, number: u64, value: &[u8]) -> Result<File, Fault> {
        let path = self.path(number);
        if let Err(error) = fs::create_dir(&self.directory)
            && error.kind() != ErrorKind::AlreadyExists
        {
            return Err(io_fault("create directory", &self.directory, &error));
        }
        let mut file = File::create_new(&path).map_err(|error| io_fault("create", &path, &error))?;
        file.write_all(value).map_err(|error| io_fault("write", &path, &error))?;
        // This is only advice, as in `early_writeback`.
        platform::system().release_pages(&file, 0, None);
        Ok(file)
    }

    /// Makes new blobs and their names durable.
    pub(super) fn sync(&self, files: &[File]) -> Result<(), Fault> {
        files.iter().try_for_each(File::sync_all).map_err(|error| io_fault("sync", &self.directory, &error))?;
        sync_directory(&self.directory)?;
        sync_directory(&self.tree)
    }

    pub(super) fn read(&self, reference: Reference) -> Result<Bytes, Fault> {
        self.read_with(reference, |path| fs::read(path))
    }

    /// Reads a blob from the device.
    pub(super) fn verify(&self, reference: Reference) -> Result<(), Fault> {
        self.read_with(reference, read_from_device).map(drop)
    }

    fn read_with(&self, reference: Reference, read: fn(&Path) -> io::Result<Vec<u8>>) -> Result<Bytes, Fault> {
        let path = self.path(reference.number);
        let value = read(&path).map_err(|error| read_fault(&path, &error))?;
        if Reference::new(reference.number, &value) != reference {
            return Err(damaged(&path, "the length or checksum of a large value does not match"));
        }
        Ok(value.into())
    }

    /// Whether a blob of the same length equals `value`. Checksums do not prove that: a client can make them collide.
    pub(super) fn equals(&self, number: u64, value: &[u8]) -> Result<bool, Fault> {
        let path = self.path(number);
        let mut file = File::open(&path).map_err(|error| read_fault(&path, &error))?;
        let mut buffer = vec![0; COMPARED_BYTES];
        for expected in value.chunks(COMPARED_BYTES) {
            let found = &mut buffer[..expected.len()];
            file.read_exact(found).map_err(|error| read_fault(&path, &error))?;
            if found != expected {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Deletes a blob if it exists. After a failure, the next start deletes it.
    pub(super) fn remove(&self, number: u64) {
        let path = self.path(number);
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "could not remove the file of an obsolete value");
        }
    }

    /// Deletes all blobs but the `referenced` ones. Returns the damage if one of those is missing.
    pub(super) fn retain(&self, referenced: &BTreeSet<u64>) -> Result<Option<Fault>, Fault> {
        let found = self.list().map_err(|error| io_fault("list", &self.directory, &error))?;
        if let Some(missing) = referenced.difference(&found).next() {
            return Ok(Some(damaged(&self.path(*missing), "the file is missing")));
        }
        if found.len() > referenced.len() {
            // The process may have been killed before it synced the list of tables that drops the references.
            sync_directory(&self.tree)?;
        }
        let mut unreferenced = found.difference(referenced).map(|number| self.path(*number));
        unreferenced.try_for_each(|path| fs::remove_file(&path).map_err(|error| io_fault("remove", &path, &error)))?;
        Ok(None)
    }

    /// The numbers of the blobs. Files with other names are ignored.
    fn list(&self) -> io::Result<BTreeSet<u64>> {
        let number = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            name.parse().ok().filter(|number: &u64| number.to_string() == name)
        };
        match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeSet::new()),
            entries => entries?.filter_map(|entry| entry.map(number).transpose()).collect(),
        }
    }
}
