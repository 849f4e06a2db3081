//! The encoding of row values: versions of keys, and events.
//!
//! ```text
//! version   flags | create | mod - create | version | [lease] | value ...     varints; flags: 1 = has a lease
//! abridged  the same with flag 2, and instead of the value: its length | its location in the engine ...
//! event     kind  | mod revision of the version replaced, 0 if none | key ... kind: 0 = put, 1 = delete
//! ```
//!
//! Invariant: a current row and the history row it later becomes have the same bytes, so superseding a version moves
//! it without reading the value. Values are slices of the row.

use base::codec::{put_varint, put_varint_signed};
use base::limits::DELETE_PAIR_BYTES;
use base::{Fault, LeaseId, Revision};
use bytes::Bytes;

use crate::model::outcome::{EventKind, KeyValue};
use crate::store::omitted_values::are_values_omitted;

const HAS_LEASE: u8 = 1;
const IS_ABRIDGED: u8 = 2;

/// The value of a tombstone row; all information is in the key.
pub(crate) const TOMBSTONE: &[u8] = &[1];

/// The value of an attachment row; all information is in the key.
pub(crate) const ATTACHED: &[u8] = &[1];

/// What a row holds besides the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) create: i64,
    pub(crate) modified: i64,
    pub(crate) version: i64,
    pub(crate) lease: LeaseId,
    /// Where the value starts.
    pub(crate) value_at: usize,
}

pub(crate) fn write_version(out: &mut Vec<u8>, header: &Header, value: &[u8]) {
    out.push(if header.lease.0 == 0 { 0 } else { HAS_LEASE });
    put_varint(out, header.create as u64);
    put_varint(out, (header.modified - header.create) as u64);
    put_varint(out, header.version as u64);
    if header.lease.0 != 0 {
        put_varint_signed(out, header.lease.0);
    }
    out.extend_from_slice(value);
}

/// Reads the fields in front of the value; the value is not touched.
pub(crate) fn read_header(row: &[u8]) -> Result<Header, Fault> {
    let is_expected = !is_abridged(row) || are_values_omitted();
    match parse_header(row) {
        Some(header) if is_expected => Ok(header),
        _ => Err(malformed("version", row)),
    }
}

fn parse_header(row: &[u8]) -> Option<Header> {
    let (&flags, mut rest) = row.split_first()?;
    if flags & !(HAS_LEASE | IS_ABRIDGED) != 0 {
        return None;
    }
    let create = take_varint(&mut rest)?;
    let modified = take_varint(&mut rest)?.checked_add(create)?;
    let version = take_varint(&mut rest)?;
    let lease = if flags & HAS_LEASE == 0 { 0 } else { take_varint(&mut rest)? };
    Some(Header {
        create: i64::try_from(create).ok()?,
        modified: i64::try_from(modified).ok()?,
        version: i64::try_from(version).ok()?,
        lease: LeaseId(((lease >> 1) as i64) ^ -((lease & 1) as i64)),
        value_at: row.len() - rest.len(),
    })
}

/// The header of a version and the length of its value, followed by `location`. `None` if the row is no version.
#[must_use]
pub fn abridge(row: &[u8], location: &[u8]) -> Option<Vec<u8>> {
    if is_abridged(row) {
        return None;
    }
    let (header, value) = row.split_at(parse_header(row)?.value_at);
    let mut out = header.to_vec();
    out[0] |= IS_ABRIDGED;
    put_varint(&mut out, value.len() as u64);
    out.extend_from_slice(location);
    Some(out)
}

pub(crate) fn is_abridged(row: &[u8]) -> bool {
    row.first().is_some_and(|flags| flags & !HAS_LEASE == IS_ABRIDGED)
}

/// The size of the whole row and the location, if the row is abridged.
fn parse_abridged(row: &[u8]) -> Option<(usize, &[u8])> {
    if !is_abridged(row) {
        return None;
    }
    let (header, mut rest) = row.split_at(parse_header(row)?.value_at);
    let value_bytes = u32::try_from(take_varint(&mut rest)?).ok()?;
    Some((header.len() + value_bytes as usize, rest))
}

/// What the engine has passed to [`abridge`], if the row is abridged.
#[must_use]
pub fn location(row: &[u8]) -> Option<&[u8]> {
    parse_abridged(row).map(|(_, location)| location)
}

/// The size of a row with its value, even if it is abridged.
pub(crate) fn whole_bytes(row: &[u8]) -> usize {
    parse_abridged(row).map_or(row.len(), |(bytes, _)| bytes)
}

/// The pair in a row. That of an abridged row has an empty value.
pub(crate) fn key_value(key: Bytes, header: &Header, row: &Bytes) -> KeyValue {
    KeyValue {
        key,
        create_revision: Revision(header.create),
        mod_revision: Revision(header.modified),
        version: header.version,
        lease: header.lease,
        value: if is_abridged(row) { Bytes::new() } else { row.slice(header.value_at..) },
    }
}

pub(crate) fn read_version(key: Bytes, row: &Bytes) -> Result<KeyValue, Fault> {
    Ok(key_value(key, &read_header(row)?, row))
}

/// The bytes charged for deleting a pair.
pub(crate) fn deleted_bytes(key: &[u8], row: &[u8]) -> usize {
    key.len() + whole_bytes(row) + DELETE_PAIR_BYTES
}

/// An event row, read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EventRow {
    pub(crate) kind: EventKind,
    /// Mod revision of the version this event replaced; 0 when the key did not exist.
    pub(crate) replaced: i64,
    pub(crate) key: Bytes,
}

pub(crate) fn write_event(out: &mut Vec<u8>, kind: EventKind, replaced: i64, key: &[u8]) {
    out.push(match kind {
        EventKind::Put => 0,
        EventKind::Delete => 1,
    });
    put_varint(out, replaced as u64);
    out.extend_from_slice(key);
}

pub(crate) fn is_put_event(row: &[u8]) -> bool {
    row.first() == Some(&0)
}

pub(crate) fn read_event(row: &Bytes) -> Result<EventRow, Fault> {
    let parse = || {
        let (&kind, mut rest) = row.split_first()?;
        let kind = match kind {
            0 => EventKind::Put,
            1 => EventKind::Delete,
            _ => return None,
        };
        let replaced = i64::try_from(take_varint(&mut rest)?).ok()?;
        Some(EventRow { kind, replaced, key: row.slice(row.len() - rest.len()..) })
    };
    parse().ok_or_else(|| malformed("event", row))
}

/// A LEB128 number off the front of `rest`. The shared reader takes owned buffers; this is the hot path of every scan.
fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    let mut value = 0u64;
    for (at, &byte) in rest.iter().enumerate().take(10) {
        if at == 9 && byte > 1 {
            return None;
        }
        value |= u64::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            *rest = &rest[at + 1..];
            return Some(value);
        }
    }
    None
}

fn malformed(what: &str, row: &[u8]) -> Fault {
    let shown = &row[..row.len().min(32)];
    Fault::corrupt(format!("{what} row"), format!("malformed, starts with {shown:02x?}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::omitted_values::omit_values;

    fn header(create: i64, modified: i64, version: i64, lease: i64) -> Header {
        Header { create, modified, version, lease: LeaseId(lease), value_at: 0 }
    }

    #[test]
    fn version_rows_have_these_bytes() {
        let mut out = Vec::new();
        write_version(&mut out, &header(2, 300, 5, 0), b"value");
        assert_eq!(out, b"\0\x02\xaa\x02\x05value");
        out.clear();
        write_version(&mut out, &header(2, 2, 1, -3), b"");
        assert_eq!(out, b"\x01\x02\0\x01\x05");
        let read = read_version("k".into(), &out.into()).unwrap();
        assert_eq!((read.create_revision, read.lease, read.value.len()), (Revision(2), LeaseId(-3), 0));
    }

    #[test]
    fn an_abridged_row_has_these_bytes_and_is_accepted_only_where_values_are_omitted() {
        let mut whole = Vec::new();
        write_version(&mut whole, &header(2, 2, 1, -3), &[7; 300]);
        let row = Bytes::from(abridge(&whole, b"there").unwrap());
        assert_eq!(row, b"\x03\x02\0\x01\x05\xac\x02there"[..]);
        assert_eq!((location(&row), whole_bytes(&row)), (Some(&b"there"[..]), whole.len()));
        assert!(read_header(&row).is_err());
        let expected = KeyValue { value: Bytes::new(), ..read_version("k".into(), &whole.into()).unwrap() };
        assert_eq!(omit_values(true, || read_version("k".into(), &row)), Ok(expected));
    }

    #[test]
    fn headers_round_trip_at_the_extremes() {
        for (create, modified, version, lease) in [(0, 0, 0, 0), (1, i64::MAX, i64::MAX, i64::MIN), (7, 8, 2, i64::MAX)]
        {
            let mut out = Vec::new();
            write_version(&mut out, &header(create, modified, version, lease), b"v");
            let read = read_header(&out).unwrap();
            assert_eq!(Header { value_at: 0, ..read }, header(create, modified, version, lease));
            assert_eq!(read.value_at, out.len() - 1);
        }
    }

    #[test]
    fn event_rows_have_these_bytes() {
        let mut out = Vec::new();
        write_event(&mut out, EventKind::Delete, 300, b"key");
        assert_eq!(out, b"\x01\xac\x02key");
        let read = read_event(&out.into()).unwrap();
        assert_eq!(read, EventRow { kind: EventKind::Delete, replaced: 300, key: "key".into() });
    }

    #[test]
    fn damaged_rows_are_faults() {
        for bytes in [
            &b""[..],
            b"\x02\x01\0\x01",
            b"\0\x80",
            b"\0\x01\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x01",
            b"\0\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02\x01\x01",
        ] {
            assert!(read_header(bytes).is_err(), "{bytes:?}");
        }
        for bytes in [&b""[..], b"\x02\0k", b"\0\x80"] {
            assert!(read_event(&Bytes::copy_from_slice(bytes)).is_err(), "{bytes:?}");
        }
    }
}
