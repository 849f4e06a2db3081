//! The topology of the cluster: one row in group 0, whose content `placement` defines.
//!
//! Invariant: the stored version increases by one with each change. The first stored topology may have any version,
//! because the founders of a cluster compute version 1 without storing it.

use base::codec::put_varint;
use base::{DecodeError, Fault, Reader};
use bytes::Bytes;

use crate::store::engine::View;
use crate::store::keys;
use crate::store::staged::Staged;

/// The version and the encoding of the topology in `view`; `None` before the first change.
///
/// # Errors
/// The store is corrupt.
pub fn topology(view: &dyn View) -> Result<Option<(u64, Bytes)>, Fault> {
    let corrupt = |error: DecodeError| Fault::corrupt("row mtopology", error.to_string());
    let decode = |row: Bytes| {
        let mut reader = Reader::new(row.clone());
        Ok((reader.varint("topology version").map_err(corrupt)?, row.slice(reader.position()..)))
    };
    view.get(keys::TOPOLOGY)?.map(decode).transpose()
}

/// Whether a topology with this version may replace the stored one.
pub(crate) fn is_next(view: &dyn View, version: u64) -> Result<bool, Fault> {
    Ok(topology(view)?.is_none_or(|(stored, _)| stored.checked_add(1) == Some(version)))
}

pub(crate) fn write(staged: &mut Staged, version: u64, topology: &[u8]) {
    let mut row = Vec::new();
    put_varint(&mut row, version);
    row.extend_from_slice(topology);
    staged.put(Bytes::from_static(keys::TOPOLOGY), row.into());
}
