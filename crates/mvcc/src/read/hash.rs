//! The hash of the store at a revision, by which members are compared.
//!
//! Invariant: given equal logs, every member that has reached a revision computes the same hash for it, before and
//! after sweeps. The hash covers history from the compaction floor on, so it also detects corruption in old versions.

use std::ops::ControlFlow;

use base::{ClusterVersion, Fault, Revision};
use bytes::Bytes;

use crate::model::reject::ReadError;
use crate::model::span::Span;
use crate::read::scan;
use crate::read::versions::visit_versions;
use crate::store::cluster_version::VersionHistory;
use crate::store::engine::View;
use crate::store::rows;
use crate::store::state::{resolve, state};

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

/// Hashes the store at `revision`; 0 or less means the latest.
pub fn hash(view: &dyn View, revision: Revision) -> Result<StateHash, ReadError> {
    view.pin();
    let state = state(view)?;
    let at = resolve(view, &state, revision)?;
    let revision = at.map_or(state.revision, Revision);
    let hash = match VersionHistory::load(view)?.at(revision) >= ClusterVersion::HISTORY_IN_HASHES {
        true => hash_versions(view, state.compacted, revision)?,
        false => hash_pairs(view, at)?,
    };
    Ok(StateHash { hash, revision, current: state.revision, compacted: state.compacted })
}

/// Hashes the history from `floor` through `at`, at any cluster version. The caller must ensure that the store is
/// complete up to `at`, and that its own floor is not above `floor`.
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

/// The hash at the first cluster version: existing pairs only, without history.
fn hash_pairs(view: &dyn View, at: Option<i64>) -> Result<u32, Fault> {
    let mut hash = 0;
    scan::visit(view, &Span::all(), at, &mut |key, row| {
        rows::read_header(&row)?;
        hash = append(hash, &key, &row);
        Ok(ControlFlow::Continue(()))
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
