//! A snapshot stream: the state machine's rows in key order, in chunks.
//!
//! ```text
//! chunk:  magic u32 | crc u32 | sequence u32 | flags u8 | rows ...
//! row:    key length varint | key | value length varint | value
//! ```
//! The checksum covers everything after itself. Flag 1 marks the last chunk, so that a truncated stream is never taken
//! for a complete one. Chunks are numbered from zero. An interrupted transfer continues with the chunk after the last
//! one received, which starts behind that chunk's last key. It must be read from the same view, since two views may
//! differ: the caller keeps the view, or starts again.

use std::ops::Bound;

use base::{Fault, Reader, codec, limits};
use bytes::Bytes;
use mvcc::View;

use crate::engine::EngineBuilder;

const MAGIC: u32 = 0x314E_5353; // "SSN1"
const HEADER_BYTES: usize = 13;
const FLAG_LAST: u8 = 1;

/// Encoded rows, ready to be sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Chunk {
    /// Number within the stream.
    pub sequence: u32,
    /// Whether the stream ends here.
    pub last: bool,
    /// What goes over the wire, everything above included.
    pub bytes: Bytes,
}

/// The sender's side: cuts the rows of a view into chunks.
pub struct SnapshotReader {
    view: Box<dyn View>,
    sequence: u32,
    /// The last key sent.
    after: Option<Bytes>,
    done: bool,
    filter: fn(&[u8], Bytes) -> Option<Bytes>,
}

impl SnapshotReader {
    /// Streams all rows of `view` from the start.
    #[must_use]
    pub fn new(view: Box<dyn View>) -> Self {
        Self { view, sequence: 0, after: None, done: false, filter: |_, value| Some(value) }
    }

    /// Sends the value that `filter` returns for each row, and omits the row if there is none.
    #[must_use]
    pub fn filter_map(self, filter: fn(&[u8], Bytes) -> Option<Bytes>) -> Self {
        Self { filter, ..self }
    }

    /// Rewinds to the chunk `sequence`, which starts after the key `after`. The receiver supplies both.
    pub fn resume(&mut self, sequence: u32, after: Option<Bytes>) {
        (self.sequence, self.after, self.done) = (sequence, after, false);
    }

    /// The next chunk, of about [`limits::SNAPSHOT_CHUNK_BYTES`]; a single larger row travels alone. `None` after the
    /// last.
    ///
    /// # Errors
    /// As reading from the view.
    pub fn next_chunk(&mut self) -> Result<Option<Chunk>, Fault> {
        if self.done {
            return Ok(None);
        }
        let mut builder = ChunkBuilder::new(self.sequence);
        let from = self.after.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let mut last = true;
        for row in self.view.scan(from, Bound::Unbounded) {
            let (key, value) = row?;
            let Some(value) = (self.filter)(&key, value) else { continue };
            if !builder.fits(&key, &value) {
                last = false;
                break;
            }
            builder.append(&key, &value);
            self.after = Some(key);
        }
        self.sequence += 1;
        self.done = last;
        Ok(Some(builder.seal(last)))
    }
}

/// Cuts rows into the same chunks as [`SnapshotReader`], for a sender that has no view of them.
#[derive(Debug)]
pub struct ChunkBuilder {
    sequence: u32,
    /// Space for the header, and the rows so far.
    out: Vec<u8>,
}

impl Default for ChunkBuilder {
    fn default() -> Self {
        Self::new(0)
    }
}

impl ChunkBuilder {
    fn new(sequence: u32) -> Self {
        let mut out = Vec::with_capacity(limits::SNAPSHOT_CHUNK_BYTES + HEADER_BYTES);
        out.extend_from_slice(&[0; HEADER_BYTES]);
        Self { sequence, out }
    }

    /// Adds the next row. Returns the previous chunk if this row starts a new one.
    pub fn push(&mut self, key: &[u8], value: &[u8]) -> Option<Chunk> {
        let next = (!self.fits(key, value)).then(|| Self::new(self.sequence + 1));
        let full = next.map(|next| std::mem::replace(self, next).seal(false));
        self.append(key, value);
        full
    }

    /// The last chunk, which marks the stream as complete.
    #[must_use]
    pub fn finish(self) -> Chunk {
        self.seal(true)
    }

    const fn fits(&self, key: &[u8], value: &[u8]) -> bool {
        self.out.len() == HEADER_BYTES || self.out.len() + key.len() + value.len() + 20 <= limits::SNAPSHOT_CHUNK_BYTES
    }

    fn append(&mut self, key: &[u8], value: &[u8]) {
        codec::put_bytes(&mut self.out, key);
        codec::put_bytes(&mut self.out, value);
    }

    fn seal(self, last: bool) -> Chunk {
        let Self { sequence, mut out } = self;
        out[..4].copy_from_slice(&MAGIC.to_le_bytes());
        out[8..12].copy_from_slice(&sequence.to_le_bytes());
        out[12] = if last { FLAG_LAST } else { 0 };
        let crc = crc32c::crc32c(&out[8..]);
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        Chunk { sequence, last, bytes: out.into() }
    }
}

/// The receiver's side: feeds chunks to a second engine.
pub struct SnapshotWriter {
    builder: EngineBuilder,
    next: u32,
    complete: bool,
}

impl SnapshotWriter {
    /// Takes a stream from its first chunk on.
    #[must_use]
    pub const fn new(builder: EngineBuilder) -> Self {
        Self { builder, next: 0, complete: false }
    }

    /// Accepts a chunk and returns whether it was the last. A duplicate is ignored, since the sender may retransmit.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if the chunk is damaged or not the next one; the builder is unchanged then, and the sender
    /// may try again from [`SnapshotWriter::position`]. [`Fault::Io`].
    pub fn take(&mut self, bytes: Bytes) -> Result<bool, Fault> {
        let (sequence, last, rows) = decode(bytes)?;
        if sequence < self.next {
            return Ok(self.complete);
        }
        if sequence > self.next || self.complete {
            return Err(bad(format!("chunk {sequence} is out of order: expected chunk {}", self.next)));
        }
        self.builder.ingest(rows)?;
        self.next += 1;
        self.complete = last;
        Ok(last)
    }

    /// Where the stream continues: the number of the next chunk, and the last key received.
    #[must_use]
    pub fn position(&self) -> (u32, Option<Bytes>) {
        (self.next, self.builder.last().cloned())
    }

    /// See [`EngineBuilder::disk_bytes`].
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.builder.disk_bytes()
    }

    /// The filled builder, once the last chunk was taken.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if it was not.
    pub fn finish(self) -> Result<EngineBuilder, Fault> {
        if self.complete { Ok(self.builder) } else { Err(bad(format!("the stream ends before chunk {}", self.next))) }
    }
}

fn bad(detail: String) -> Fault {
    Fault::corrupt("a snapshot that is being received", detail)
}

pub(crate) type Rows = Vec<(Bytes, Bytes)>;

pub(crate) fn decode(bytes: Bytes) -> Result<(u32, bool, Rows), Fault> {
    let (sequence, last) = verify(&bytes)?;
    Ok((sequence, last, rows(&bytes)?))
}

/// Checks the checksum of a chunk. Returns its number, and whether it is the last.
pub(crate) fn verify(bytes: &[u8]) -> Result<(u32, bool), Fault> {
    let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    if bytes.len() < HEADER_BYTES || word(0) != MAGIC {
        return Err(bad("not a snapshot chunk of format 1".to_owned()));
    }
    if word(4) != crc32c::crc32c(&bytes[8..]) || bytes[12] > FLAG_LAST {
        return Err(bad("a chunk's checksum does not match".to_owned()));
    }
    Ok((word(8), bytes[12] == FLAG_LAST))
}

/// The first byte of the first key of a [verified](verify) chunk.
pub(crate) fn first_kind(bytes: &Bytes) -> Option<u8> {
    Reader::new(bytes.slice(HEADER_BYTES..)).bytes("row key").ok()?.first().copied()
}

/// The rows of a [verified](verify) chunk.
pub(crate) fn rows(bytes: &Bytes) -> Result<Rows, Fault> {
    let mut reader = Reader::new(bytes.slice(HEADER_BYTES..));
    let mut rows = Vec::new();
    while reader.remaining() > 0 {
        let row = reader.bytes("row key").and_then(|key| Ok((key, reader.bytes("row value")?)));
        rows.push(row.map_err(|error| bad(error.to_string()))?);
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use mvcc::{Batch, Engine as _, MemEngine};

    use super::*;

    #[test]
    fn a_builder_cuts_the_same_chunks_as_a_reader() {
        for sizes in [&[][..], &[1], &[600_000, 300_000, 200_000, 100_000, 600_000]] {
            let engine = MemEngine::new();
            let rows = (0u8..).zip(sizes).map(|(key, size)| (vec![b'c', key].into(), Some(vec![7; *size].into())));
            engine.write(Batch { rows: rows.collect() }).unwrap();
            let (mut reader, mut builder) = (SnapshotReader::new(engine.view()), ChunkBuilder::default());
            let mut built: Vec<_> = engine.rows().iter().filter_map(|(key, row)| builder.push(key, row)).collect();
            built.push(builder.finish());
            assert!(std::iter::from_fn(|| reader.next_chunk().unwrap()).eq(built), "{sizes:?}");
        }
    }

    #[test]
    fn a_chunk_is_read_or_refused() {
        let mut good = vec![0; HEADER_BYTES];
        good[..4].copy_from_slice(&MAGIC.to_le_bytes());
        for (key, value) in [("ca", "value"), ("ha\0\x01", ""), ("mmark", "a longer value, of some bytes")] {
            codec::put_bytes(&mut good, key.as_bytes());
            codec::put_bytes(&mut good, value.as_bytes());
        }
        let sealed = |input: &[u8]| {
            let mut chunk = input.to_vec();
            if chunk.len() >= HEADER_BYTES {
                chunk[..4].copy_from_slice(&MAGIC.to_le_bytes());
                chunk[12] &= FLAG_LAST;
                let crc = crc32c::crc32c(&chunk[8..]);
                chunk[4..8].copy_from_slice(&crc.to_le_bytes());
            }
            Bytes::from(chunk)
        };
        assert_eq!(decode(sealed(&good)).map(|(_, _, rows)| rows.len()), Ok(3));
        let fuzz = fuzz::Fuzz::new("snapshot-chunk", env!("CARGO_MANIFEST_DIR")).seed(good);
        fuzz.run(|input| {
            drop(decode(Bytes::copy_from_slice(input)));
            drop(decode(sealed(input)));
        });
    }
}
