//! Blobs: large current and history rows, each stored in a file of its own. The tree holds a reference instead, so
//! compactions do not rewrite the value, and a version that moves to history keeps its file. See decision 0030.
//!
//! Invariant: a blob is durable before the tables that refer to it. It is deleted only after the removal of its last
//! reference is durable, and when no view can read it. A reference leaves the engine only for a reader that
//! [omits values](mvcc::omit_values), and returns only in a history row, while its current row still refers to it.
//!
//! - `reference`: what the tree stores. `files`: the directory of blobs.
//! - `index`: which rows refer to which blob. `update`: the changes that one flush makes to all of these.

mod files;
mod index;
mod reference;
mod update;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use base::{ClusterVersion, Fault};
use bytes::Bytes;
use lsm_tree::{SeqNo, SequenceNumberCounter, Tree};
use mvcc::{HISTORY_ROWS, Space, row_kind};
use parking_lot::{Mutex, RwLock};

use super::damage::Damage;
use super::store::Loading;
use files::Files;
use index::{GroupBytes, Index};
use reference::{Reference, is_version};

pub(super) use files::DIRECTORY;
pub(super) use index::{below_index, index_range, is_index_key};
pub(super) use update::Update;

/// Rows with longer keys stay in the tree, because the index holds its keys in memory.
const KEY_BYTES_MAX: usize = 4096;

/// Whether a row qualifies for a blob.
pub(super) fn is_large(key: &[u8], value: &[u8], inline_bytes_max: usize) -> bool {
    value.len() > inline_bytes_max && key.len() <= KEY_BYTES_MAX && is_version(key)
}

/// The blobs of one tree.
pub(super) struct Blobs {
    files: Files,
    index: RwLock<Index>,
    /// For each blob without references, the sequence numbers of the views that may still read it. The range starts
    /// with the blob's own number.
    obsolete: Mutex<Vec<Range<SeqNo>>>,
    /// The tree's counter, which also numbers the blobs.
    seqno: SequenceNumberCounter,
    inline_bytes_max: usize,
    /// The cluster version whose formats may be written.
    version: AtomicU32,
    damage: Damage,
}

impl Blobs {
    /// Loads the index of the tree at `path`, deletes the blobs that a crash has left without references, and advances
    /// `seqno` past the others. A missing blob is damage that a read or a scrub finds.
    pub(super) fn open(
        path: &Path,
        tree: &Tree,
        seqno: &SequenceNumberCounter,
        inline_bytes_max: usize,
        damage: Damage,
        loading: Loading,
    ) -> Result<Self, Fault> {
        let files = Files::new(path);
        let mut index = Index::default();
        let loaded = index.load(path, tree);
        let numbers = index.numbers();
        if loading == Loading::Strict {
            loaded?;
            if let Some(missing) = files.retain(&numbers)? {
                damage.note(missing);
            }
        }
        seqno.fetch_max(numbers.last().map_or(0, |last| last.saturating_add(1)));
        Ok(Self {
            files,
            index: RwLock::new(index),
            obsolete: Mutex::default(),
            seqno: seqno.clone(),
            inline_bytes_max,
            version: AtomicU32::new(ClusterVersion::FIRST.0),
            damage,
        })
    }

    /// Allows new blobs in the formats of this version. Existing ones are read and deleted in any case.
    pub(super) fn raise_format(&self, version: ClusterVersion) {
        self.version.fetch_max(version.0, Ordering::Release);
    }

    pub(super) fn version(&self) -> ClusterVersion {
        ClusterVersion(self.version.load(Ordering::Acquire))
    }

    /// Whether a row would be mistaken for an index row, or for a reference other than one that moves to history.
    pub(super) fn is_reserved(&self, key: &[u8], value: Option<&[u8]>) -> bool {
        let Some(reference) = value.and_then(|value| Reference::in_row(key, value)) else { return is_index_key(key) };
        row_kind(key[0]) != HISTORY_ROWS || !self.index.read().has_blob(Space::with(key), reference)
    }

    /// The value of a row, given what the tree stores for it. An abridged row suffices if values are omitted.
    pub(super) fn resolve(&self, key: &[u8], stored: Bytes) -> Result<Bytes, Fault> {
        match Reference::in_row(key, &stored) {
            Some(reference) if !mvcc::are_values_omitted() || mvcc::value_location(&stored).is_none() => {
                self.read(reference)
            }
            _ => Ok(stored),
        }
    }

    /// What the tree stores for a value that is in a blob.
    fn encode(&self, reference: Reference, value: &[u8]) -> Vec<u8> {
        let location = reference.encode();
        if self.version() < ClusterVersion::BLOB_HEADERS {
            return location;
        }
        mvcc::abridge_row(value, &location).unwrap_or(location)
    }

    /// The keys of the rows that refer to each blob.
    pub(super) fn keys_by_blob(&self) -> BTreeMap<u64, Vec<Vec<u8>>> {
        let mut blobs: BTreeMap<u64, Vec<Vec<u8>>> = BTreeMap::new();
        for (key, reference) in self.index.read().rows() {
            blobs.entry(reference.number).or_default().push(key.to_vec());
        }
        blobs
    }

    pub(super) fn is_referenced(&self, number: u64) -> bool {
        self.index.read().rows().any(|(_, reference)| reference.number == number)
    }

    /// Verifies a blob on the device, if one of these rows still refers to it, and returns its size.
    pub(super) fn verify(&self, number: u64, keys: &[Vec<u8>]) -> Result<u64, Fault> {
        // The file is not deleted while the index refers to it.
        let index = self.index.read();
        let reference = keys.iter().filter_map(|key| index.get(key)).find(|reference| reference.number == number);
        reference.map_or(Ok(0), |reference| self.files.verify(reference).map(|()| reference.bytes))
    }

    fn read(&self, reference: Reference) -> Result<Bytes, Fault> {
        self.files.read(reference).map_err(|fault| self.damage.note(fault))
    }

    /// What the tree stores for a row that has just been flushed.
    pub(super) fn stored<'a>(&self, key: &[u8], value: &'a [u8]) -> Cow<'a, [u8]> {
        if is_large(key, value, self.inline_bytes_max)
            && let Some(reference) = self.index.read().get(key)
        {
            return Cow::Owned(self.encode(reference, value));
        }
        Cow::Borrowed(value)
    }

    /// Deletes the blobs without references, except those for whose range of sequence numbers a view `may_exist`.
    pub(super) fn remove_obsolete(&self, may_exist: impl Fn(&Range<SeqNo>) -> bool) {
        let unused: Vec<_> = self.obsolete.lock().extract_if(.., |views| !may_exist(views)).collect();
        unused.into_iter().for_each(|views| self.files.remove(views.start));
    }

    /// The size of the referenced blobs of each group.
    pub(super) fn group_bytes(&self) -> GroupBytes {
        self.index.read().group_bytes().clone()
    }

    /// The size of the blobs of the rows whose keys match.
    pub(super) fn bytes_of_rows(&self, matches: impl Fn(&[u8]) -> bool) -> u64 {
        self.index.read().rows().filter(|(key, _)| matches(key)).map(|(_, reference)| reference.bytes).sum()
    }

    /// The size of all referenced blobs.
    pub(super) fn bytes(&self) -> u64 {
        self.index.read().group_bytes().values().sum()
    }
}
