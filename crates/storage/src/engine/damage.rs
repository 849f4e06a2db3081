//! Finds damage in the files of a tree, and remembers it.
//!
//! Invariant: only the files count: a wrong checksum, a missing file, or a read that the disk fails. A row that does
//! not decode is probably the same on every member, and a copy from another would not help.

use std::fs::File;
use std::io::{self, Read as _};
use std::sync::{Arc, OnceLock};

use base::Fault;
use xxhash_rust::xxh3::Xxh3;

use super::config::{damaged, read_fault, verify_version};
use super::internals::{Levels, TableFile};
use super::store::Store;

/// A scrub reads this much at a time.
const READ_BYTES: usize = 1 << 20;

/// The first damage that was found in a tree, by whichever thread.
#[derive(Clone, Default)]
pub(super) struct Damage(Arc<OnceLock<Fault>>);

impl Damage {
    /// Remembers a fault of reading the tree's files, if it is damage.
    pub(super) fn note(&self, fault: Fault) -> Fault {
        if matches!(fault, Fault::Corrupt { .. }) {
            self.0.get_or_init(|| fault.clone());
        }
        fault
    }

    pub(super) fn get(&self) -> Option<Fault> {
        self.0.get().cloned()
    }
}

impl Store {
    /// See [`LsmEngine::scrub`](super::LsmEngine::scrub).
    pub(super) fn scrub(&self, read: &mut dyn FnMut(u64) -> bool) -> Result<bool, Fault> {
        // Only one table is held at a time, so that a slow scrub keeps no replaced ones on the disk.
        let numbers: Vec<u64> = Levels::of(self.tree()).table_numbers().collect();
        for number in numbers {
            let table = Levels::of(self.tree()).tables().find(|table| table.number() == number).cloned();
            if let Some(table) = table
                && !verify_table(&table, read).map_err(|fault| self.damage.note(fault))?
            {
                return Ok(false);
            }
        }
        for key in self.blobs.keys() {
            if !read(self.blobs.verify(&key)?) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Verifies the list of tables, which is otherwise read only at a start. The caller excludes compactions.
    pub(super) fn scrub_version(&self) -> Result<(), Fault> {
        let _flusher = self.flusher.lock();
        verify_version(&self.path).map_err(|fault| self.damage.note(fault))
    }
}

/// Compares a whole file with its checksum in the list of tables. Returns false if `read` has interrupted that.
fn verify_table(table: &TableFile, read: &mut dyn FnMut(u64) -> bool) -> Result<bool, Fault> {
    let path = table.path();
    let fault = |error: io::Error| read_fault(path, &error);
    let (mut file, mut hasher, mut buffer) = (File::open(path).map_err(fault)?, Xxh3::new(), vec![0; READ_BYTES]);
    loop {
        match file.read(&mut buffer).map_err(fault)? {
            0 if hasher.digest128() == table.checksum() => return Ok(true),
            0 => return Err(damaged(path, "the checksum of the table does not match")),
            length if read(length as u64) => hasher.update(&buffer[..length]),
            _ => return Ok(false),
        }
    }
}
