//! The layout of bbolt's pages, with the little-endian integers of the machines that etcd supports.
//!
//! Invariant: a [`Node`] has been validated, so its elements are within its bytes and do not overlap.
//!
//! ```text
//! page     id u64, flags u16, count u16, overflow u32, then `count` elements, then their keys and values
//! branch   position u32, key size u32, child page u64
//! leaf     flags u32, position u32, key size u32, value size u32
//! ```
//!
//! A position is relative to its element. A node that needs more than one page continues in `overflow` further pages,
//! which have no headers.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};

pub(super) const HEADER_BYTES: usize = 16;
pub(super) const ELEMENT_BYTES: usize = 16;
/// A meta page without its padding.
pub(super) const META_BYTES: usize = HEADER_BYTES + 64;
/// The start of a bucket's value: its root page and a sequence number. If the root is 0, a leaf follows inline.
pub(super) const BUCKET_HEADER_BYTES: usize = 16;
/// The page sizes that are accepted, if they are powers of two. bbolt uses the page size of the machine.
pub(super) const PAGE_BYTES: std::ops::RangeInclusive<u64> = 512..=65_536;

pub(super) const BRANCH: u16 = 0x01;
pub(super) const LEAF: u16 = 0x02;
const META: u16 = 0x04;
pub(super) const FREELIST: u16 = 0x10;
/// The flag of a leaf element whose value is a bucket.
pub(super) const BUCKET: u32 = 0x01;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

/// The header of a page.
#[derive(Debug, Clone, Copy)]
pub(super) struct Header {
    pub(super) id: u64,
    pub(super) flags: u16,
    pub(super) count: u16,
    pub(super) overflow: u32,
}

impl Header {
    pub(super) fn decode(page: &[u8]) -> Option<Self> {
        let mut bytes = page.get(..HEADER_BYTES)?;
        let id = bytes.get_u64_le();
        Some(Self { id, flags: bytes.get_u16_le(), count: bytes.get_u16_le(), overflow: bytes.get_u32_le() })
    }

    pub(super) fn encode(self, out: &mut Vec<u8>) {
        out.put_u64_le(self.id);
        out.put_u16_le(self.flags);
        out.put_u16_le(self.count);
        out.put_u32_le(self.overflow);
    }
}

/// Page 0 or 1. The valid one with the higher transaction number describes the file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Meta {
    pub(super) page_bytes: u32,
    /// The root of the tree that lists the buckets.
    pub(super) root: u64,
    pub(super) freelist: u64,
    /// The pages of the database. The file may be longer.
    pub(super) pages: u64,
    pub(super) transaction: u64,
}

impl Meta {
    pub(super) fn has_magic(page: &[u8; META_BYTES]) -> bool {
        page[HEADER_BYTES..].starts_with(&MAGIC.to_le_bytes())
    }

    /// Returns `None` unless the magic number, the version, the page size and the checksum are valid.
    pub(super) fn decode(page: &[u8; META_BYTES]) -> Option<Self> {
        let (mut fields, mut checksum) = page[HEADER_BYTES..].split_at(META_BYTES - HEADER_BYTES - 8);
        if checksum.get_u64_le() != fnv1a(fields) || fields.get_u32_le() != MAGIC || fields.get_u32_le() != VERSION {
            return None;
        }
        let (page_bytes, _flags) = (fields.get_u32_le(), fields.get_u32_le());
        let [root, _sequence, freelist, pages, transaction] = std::array::from_fn(|_| fields.get_u64_le());
        let is_valid = page_bytes.is_power_of_two() && PAGE_BYTES.contains(&page_bytes.into());
        is_valid.then_some(Self { page_bytes, root, freelist, pages, transaction })
    }

    pub(super) fn encode(self, id: u64) -> Vec<u8> {
        let mut page = Vec::with_capacity(META_BYTES);
        Header { id, flags: META, count: 0, overflow: 0 }.encode(&mut page);
        for field in [MAGIC, VERSION, self.page_bytes, 0] {
            page.put_u32_le(field);
        }
        for field in [self.root, 0, self.freelist, self.pages, self.transaction] {
            page.put_u64_le(field);
        }
        let checksum = fnv1a(&page[HEADER_BYTES..]);
        page.put_u64_le(checksum);
        page
    }
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

/// A branch or a leaf, with its overflow pages.
#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) id: u64,
    pub(super) is_leaf: bool,
    count: usize,
    bytes: Bytes,
}

/// An element of a node.
#[derive(Debug)]
pub(super) struct Element {
    pub(super) key: Bytes,
    /// Empty in a branch.
    pub(super) value: Bytes,
    /// In a branch the page of the child, in a leaf the flags.
    pub(super) target: u64,
}

impl Node {
    /// Validates a node. The error completes the phrase "page N".
    pub(super) fn decode(bytes: Bytes) -> Result<Self, &'static str> {
        let header = Header::decode(&bytes).ok_or("is too short for a header")?;
        if header.flags != BRANCH && header.flags != LEAF {
            return Err("is neither a branch nor a leaf");
        }
        let node = Self { id: header.id, is_leaf: header.flags == LEAF, count: header.count.into(), bytes };
        let size = node.bytes.len() as u64;
        let mut end = (HEADER_BYTES + node.count * ELEMENT_BYTES) as u64;
        if end > size {
            return Err("has more elements than fit in it");
        }
        // bbolt leaves no gaps. Insisting on that detects most damage to counts and sizes, which no checksum covers.
        for index in 0..node.count {
            let (key, value_end, _) = node.locate(index);
            if key.start != end || key.is_empty() || value_end > size {
                return Err("has an element with an invalid position or size");
            }
            end = value_end;
        }
        Ok(node)
    }

    pub(super) const fn len(&self) -> usize {
        self.count
    }

    pub(super) fn get(&self, index: usize) -> Option<Element> {
        (index < self.count).then(|| {
            let (key, value_end, target) = self.locate(index);
            let value = self.bytes.slice(key.end as usize..value_end as usize);
            Element { key: self.bytes.slice(key.start as usize..key.end as usize), value, target }
        })
    }

    /// The offsets of an element's key, the end of its value, and its target.
    fn locate(&self, index: usize) -> (Range<u64>, u64, u64) {
        let offset = HEADER_BYTES + index * ELEMENT_BYTES;
        let mut fields = &self.bytes[offset..offset + ELEMENT_BYTES];
        let [first, second, third, fourth] = std::array::from_fn(|_| u64::from(fields.get_u32_le()));
        let (position, key_bytes, value_bytes, target) =
            if self.is_leaf { (second, third, fourth, first) } else { (first, second, 0, third | (fourth << 32)) };
        let start = offset as u64 + position;
        (start..start + key_bytes, start + key_bytes + value_bytes, target)
    }
}
