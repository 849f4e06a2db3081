//! The reference that replaces a large value in the tree.
//!
//! ```text
//! FF "BLB" | number u64 | length u64 | XXH3 u64        little-endian
//! ```
//! From cluster version 7, it is the location in an [abridged row](mvcc::abridge_row).
//!
//! Invariant: no other current or history row looks like either, since whole rows start with 0 or 1.

use bytes::Buf;
use mvcc::{CURRENT_ROWS, HISTORY_ROWS, row_kind};

const MAGIC: &[u8] = b"\xffBLB";
const ENCODED_BYTES: usize = MAGIC.len() + 3 * size_of::<u64>();

/// Whether the key is that of a current or history row.
pub(super) fn is_version(key: &[u8]) -> bool {
    key.first().is_some_and(|first| matches!(row_kind(*first), CURRENT_ROWS | HISTORY_ROWS))
}

/// Identifies a blob. References to blobs with equal contents sort next to each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Reference {
    pub(super) checksum: u64,
    pub(super) bytes: u64,
    pub(super) number: u64,
}

impl Reference {
    pub(super) fn new(number: u64, value: &[u8]) -> Self {
        Self { checksum: xxhash_rust::xxh3::xxh3_64(value), bytes: value.len() as u64, number }
    }

    /// The reference that a row of the tree holds, if any.
    pub(super) fn in_row(key: &[u8], stored: &[u8]) -> Option<Self> {
        let stored = mvcc::value_location(stored).unwrap_or(stored);
        if stored.len() != ENCODED_BYTES || !is_version(key) {
            return None;
        }
        let mut fields = stored.strip_prefix(MAGIC)?;
        Some(Self { number: fields.get_u64_le(), bytes: fields.get_u64_le(), checksum: fields.get_u64_le() })
    }

    pub(super) fn encode(self) -> Vec<u8> {
        [MAGIC, &self.number.to_le_bytes(), &self.bytes.to_le_bytes(), &self.checksum.to_le_bytes()].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_has_these_bytes() {
        let reference = Reference::new(258, b"abc");
        let bytes = b"\xffBLB\x02\x01\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x50\x39\x2f\x89\x94\x5f\xaf\x78";
        assert_eq!(reference.encode(), bytes);
        assert_eq!(Reference::in_row(b"H\0\x01key", bytes), Some(reference));
        assert_eq!(Reference::in_row(b"mmark", bytes), None);
        assert_eq!(Reference::in_row(b"ckey", &bytes[..27]), None);
    }
}
