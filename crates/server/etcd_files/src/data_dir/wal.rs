//! Reads etcd's write-ahead log, one record at a time.
//!
//! Invariant: the log is read to its very end, or is refused. etcd drops a torn last record when it starts; here it
//! cannot be told from damage that hides acknowledged entries.
//!
//! A frame is a little-endian `u64`, a [`Record`], and padding to a multiple of 8 bytes. The low 56 bits of the number
//! are the record's size. If the top bit is set, bits 56 to 58 are the size of the padding. A file is preallocated, so
//! zeros follow the last frame.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use base::NodeId;
use bytes::Bytes;
use prost::Message;

use super::numbered_files;
use crate::error::{At, Error, Problem};

pub(crate) const METADATA: i64 = 1;
pub(crate) const ENTRY: i64 = 2;
pub(crate) const STATE: i64 = 3;
pub(crate) const CRC: i64 = 4;
pub(crate) const SNAPSHOT: i64 = 5;

const BUFFER_BYTES: usize = 64 * 1024;

/// The contents of a record.
#[derive(Debug)]
pub(super) enum Item {
    /// The member that writes the log.
    Member(NodeId),
    /// The commit index.
    Committed(u64),
    /// The entries up to this index are no longer needed.
    Snapshot(u64),
    /// An entry. The request is empty for a change of membership, and for the first entry of a leader.
    Entry { index: u64, request: Bytes },
}

/// etcd's `walpb.Record`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Record {
    #[prost(int64, tag = "1")]
    pub(crate) kind: i64,
    /// The CRC-32C of the data of all records so far, continued across files.
    #[prost(uint32, tag = "2")]
    pub(crate) crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) data: Bytes,
}

/// `raftpb.Entry`, without its term.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Entry {
    /// 0 for a request; all other kinds change the membership.
    #[prost(int32, tag = "1")]
    pub(crate) kind: i32,
    #[prost(uint64, tag = "3")]
    pub(crate) index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) data: Bytes,
}

/// The numbers that are needed from `etcdserverpb.Metadata` and `walpb.Snapshot`: the member's ID, and the index.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct FirstField {
    #[prost(uint64, tag = "1")]
    pub(crate) value: u64,
}

/// The commit index of a `raftpb.HardState`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct HardState {
    #[prost(uint64, tag = "3")]
    pub(crate) commit: u64,
}

/// Passes the records to `on_item`, starting with the file that has the entry `from`.
pub(super) fn read(dir: &Path, from: u64, mut on_item: impl FnMut(Item) -> Result<(), Problem>) -> Result<(), Error> {
    let files = if dir.try_exists().at(dir)? { numbered_files(dir, ".wal")? } else { Vec::new() };
    if files.is_empty() {
        return Err(Problem::NoLog.at(dir));
    }
    let first = files.iter().rposition(|(index, _)| *index <= from).unwrap_or(0);
    let mut crc = None;
    for (_, path) in &files[first..] {
        read_file(path, &mut crc, &mut on_item).at(path)?;
    }
    Ok(())
}

fn read_file(
    path: &Path,
    crc: &mut Option<u32>,
    on_item: &mut impl FnMut(Item) -> Result<(), Problem>,
) -> Result<(), Problem> {
    let file = File::open(path)?;
    let file_bytes = file.metadata()?.len();
    let mut input = BufReader::with_capacity(BUFFER_BYTES, file);
    let mut offset = 0;
    loop {
        let damaged = move |what: &str| Problem::DamagedLog(format!("the record at offset {offset} {what}"));
        let mut length = [0; 8];
        let available = (file_bytes - offset).min(8);
        input.read_exact(&mut length[..available as usize])?;
        let length = u64::from_le_bytes(length);
        if length == 0 {
            // etcd writes the first records of a file before it gives the file its name.
            return if offset > 0 && is_all_zeros(&mut input)? { Ok(()) } else { Err(damaged("is missing")) };
        }
        let record_bytes = length & (u64::MAX >> 8);
        let padded_bytes = record_bytes + if length >> 63 == 1 { (length >> 56) & 7 } else { 0 };
        if 8 + padded_bytes > file_bytes - offset {
            return Err(damaged("continues beyond the end of the file"));
        }
        let mut frame = vec![0; padded_bytes as usize];
        input.read_exact(&mut frame)?;
        frame.truncate(record_bytes as usize);
        let record = Record::decode(Bytes::from(frame)).map_err(|_| damaged("is invalid"))?;
        // Each file starts with the checksum of those before it, which reveals a missing file.
        let computed = match *crc {
            None if record.kind == CRC => record.crc,
            before => crc32c::crc32c_append(before.unwrap_or(0), &record.data),
        };
        if computed != record.crc {
            return Err(damaged("has a wrong checksum"));
        }
        *crc = Some(computed);
        if record.kind != CRC {
            on_item(decode(record).ok_or_else(|| damaged("is invalid"))?)?;
        }
        offset += 8 + padded_bytes;
    }
}

fn decode(Record { kind, data, .. }: Record) -> Option<Item> {
    Some(match kind {
        METADATA => Item::Member(NodeId(FirstField::decode(data).ok()?.value)),
        STATE => Item::Committed(HardState::decode(data).ok()?.commit),
        SNAPSHOT => Item::Snapshot(FirstField::decode(data).ok()?.value),
        ENTRY => {
            let entry = Entry::decode(data).ok()?;
            Item::Entry { index: entry.index, request: if entry.kind == 0 { entry.data } else { Bytes::new() } }
        }
        _ => return None,
    })
}

fn is_all_zeros(input: &mut BufReader<File>) -> io::Result<bool> {
    static ZEROS: [u8; BUFFER_BYTES] = [0; BUFFER_BYTES];
    loop {
        let chunk = input.fill_buf()?;
        let length = chunk.len();
        if length == 0 || *chunk != ZEROS[..length] {
            return Ok(length == 0);
        }
        input.consume(length);
    }
}
