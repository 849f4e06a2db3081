//! The hash of the store at a revision, by which members are compared.
//!
//! Invariant: given equal logs, every member that has reached a revision computes the same hash for it, before and
//! after sweeps. The hash covers history from the compaction floor on, so it also detects corruption in old versions.
//!
//! [`hash`](crate::hash()) chooses between this hash and that of the first cluster version.

use base::{Fault, Revision};
use bytes::Bytes;

use crate::read::versions::visit_versions;
use crate::store::engine::View;

/// A hash with the revisions that it refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateHash {
    /// CRC-32C over all versions in the order of their keys, everything stored about them included.
    pub hash: u32,
    /// The revision that was hashed.
    pub revision: Revision,
    /// The current revision, for the header.
    pub current: Revision,
    /// The compaction floor.
    pub compacted: Revision,
}

/// Hashes the history from `floor` through `at`. The caller must ensure that the store is complete up to `at`, and
/// that its own floor is not above `floor`.
pub fn hash_versions(view: &dyn View, floor: Revision, at: Revision) -> Result<u32, Fault> {
    view.pin();
    // Seeded, so that the hash of an empty store is not 0, which would look like no hash.
    let mut hash = crc32c::crc32c(b"sinew");
    visit_versions(view, floor.0, at.0, &mut |version, row| {
        hash = crc32c::crc32c_append(hash, &version.revision.to_le_bytes());
        hash = crc32c::crc32c_append(hash, &[version.rank as u8]);
        hash = append(hash, &version.key, row);
    })?;
    Ok(hash)
}

/// Continues a hash with a key and its row. Lengths come first, so that moving bytes from one to the other changes the
/// hash. Rows are canonical: one state, one encoding.
#[must_use]
pub fn append(hash: u32, key: &Bytes, row: &Bytes) -> u32 {
    [key, row].into_iter().fold(hash, |hash, bytes| {
        crc32c::crc32c_append(crc32c::crc32c_append(hash, &(bytes.len() as u64).to_le_bytes()), bytes)
    })
}
