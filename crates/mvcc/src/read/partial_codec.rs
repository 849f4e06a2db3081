//! The encoding of a [`Query`] and its result, which are part of the read calls between members.
//!
//! Invariant: reading never panics, and accepts no more pairs or compares than a valid message can have. The layout is
//! in `docs/formats/remote-reads.md`.

use base::codec::{put_bytes, put_varint};
use base::{DecodeError, Reader};

use crate::model::command_codec::{read_compare, read_flags, read_range, write_compare, write_range};
use crate::model::outcome_codec::{read_kv, write_kvs};
use crate::model::validate::TXN_OPS_TOTAL_MAX;
use crate::read::partial::{Compared, Found, PAGE_BYTES_MAX, Page, Query};
use crate::read::range::{PAIR_OVERHEAD_BYTES, stored_bytes};

const PAGE: u8 = 1;
const COMPARES: u8 = 2;

const PAGE_PAIRS_MAX: usize = PAGE_BYTES_MAX / PAIR_OVERHEAD_BYTES;

impl Query {
    /// Appends the encoded query.
    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Page { range, counts, bytes_max } => {
                out.extend([PAGE, u8::from(*counts)]);
                put_varint(out, *bytes_max as u64);
                write_range(out, range);
            }
            Self::Compares(compares) => {
                out.push(COMPARES);
                put_varint(out, compares.len() as u64);
                compares.iter().for_each(|compare| write_compare(out, compare));
            }
        }
    }

    /// Reads an encoded query.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.u8("query kind")? {
            PAGE => {
                let [counts] = read_flags(reader, "page flags")?;
                let bytes_max = usize::try_from(reader.varint("page size")?).unwrap_or(usize::MAX);
                Ok(Self::Page { counts, bytes_max, range: read_range(reader)? })
            }
            COMPARES => read_list(reader, TXN_OPS_TOTAL_MAX, "compare count", read_compare).map(Self::Compares),
            _ => Err(reader.error("query kind")),
        }
    }
}

impl Found {
    /// Appends the encoded result.
    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Page(page) => {
                out.reserve(page.kvs.iter().map(stored_bytes).sum());
                out.push(PAGE);
                put_varint(out, page.count);
                // No key is empty.
                put_bytes(out, page.next.as_deref().unwrap_or_default());
                write_kvs(out, &page.kvs);
            }
            Self::Compares(results) => {
                out.push(COMPARES);
                put_varint(out, results.len() as u64);
                out.extend(results.iter().map(|result| u8::from(result.has_keys) | (u8::from(result.holds) << 1)));
            }
        }
    }

    /// Reads an encoded result. Keys and values are slices of the input.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.u8("result kind")? {
            PAGE => Ok(Self::Page(Page {
                count: reader.varint("key count")?,
                next: Some(reader.bytes("next key")?).filter(|key| !key.is_empty()),
                kvs: read_list(reader, PAGE_PAIRS_MAX, "pair count", read_kv)?,
            })),
            COMPARES => read_list(reader, TXN_OPS_TOTAL_MAX, "compare count", read_compared).map(Self::Compares),
            _ => Err(reader.error("result kind")),
        }
    }
}

fn read_compared(reader: &mut Reader) -> Result<Compared, DecodeError> {
    read_flags(reader, "compare result").map(|[has_keys, holds]| Compared { has_keys, holds })
}

fn read_list<T>(
    reader: &mut Reader,
    count_max: usize,
    what: &'static str,
    read: fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let count = reader.varint(what)?;
    if count > count_max as u64 {
        return Err(reader.error(what));
    }
    (0..count).map(|_| read(reader)).collect()
}
