//! What a copy has received since its engine was last flushed. See `docs/formats/edge.md`.
//!
//! The journal is never synced. It makes a copy survive the end of its process without going back, and without a flush
//! for every few changes. After a power failure any prefix of it is a valid, older state.

use std::path::Path;
use std::sync::Arc;

use base::{Fault, Revision};
use bytes::{Buf as _, BufMut as _, Bytes};
use storage::disk::{SyncMode, read_file};
use storage::{Disk as _, File, OsDisk};

const FILE: &str = "journal";
/// At this size the engine is flushed, and the journal starts again.
const JOURNAL_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// More than a full journal and the largest entry after it.
const READ_BYTES_MAX: usize = 4 * JOURNAL_BYTES_MAX as usize;

const COMMAND: u8 = 1;
const CONFIRMED: u8 = 2;

/// One record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Entry {
    /// An encoded command.
    Command(Bytes),
    /// A confirmation that began at this Unix time in milliseconds was completed at this revision.
    Confirmed(Revision, u64),
}

/// The open file.
pub(crate) struct Journal {
    file: Arc<dyn File>,
    size: u64,
}

impl Journal {
    /// The entries of the journal in `directory`, up to the first that is incomplete.
    pub(crate) fn read(directory: &Path) -> Result<Vec<Entry>, Fault> {
        let disk = OsDisk::new(directory, SyncMode::Durable);
        let mut bytes = if disk.exists(FILE)? { read_file(&disk, FILE, READ_BYTES_MAX)?.into() } else { Bytes::new() };
        Ok(std::iter::from_fn(|| decode(&mut bytes)).collect())
    }

    /// Starts an empty journal in `directory`, in place of any other.
    pub(crate) fn create(directory: &Path) -> Result<Self, Fault> {
        let disk = OsDisk::new(directory, SyncMode::Durable);
        if disk.exists(FILE)? {
            disk.remove(FILE)?;
        }
        Ok(Self { file: disk.create(FILE)?, size: 0 })
    }

    pub(crate) fn append(&mut self, entry: &Entry) -> Result<(), Fault> {
        let record = encode(entry);
        self.file.write_at(self.size, &record)?;
        self.size += record.len() as u64;
        Ok(())
    }

    pub(crate) const fn is_full(&self) -> bool {
        self.size >= JOURNAL_BYTES_MAX
    }
}

fn encode(entry: &Entry) -> Vec<u8> {
    let body = match entry {
        Entry::Command(command) => [&[COMMAND], &command[..]].concat(),
        Entry::Confirmed(revision, unix_ms) => {
            [&[CONFIRMED][..], &revision.0.to_le_bytes(), &unix_ms.to_le_bytes()].concat()
        }
    };
    let mut record = Vec::with_capacity(8 + body.len());
    record.put_u32_le(u32::try_from(body.len()).expect("a batch of changes is far below 4 GiB"));
    record.put_u32_le(crc32c::crc32c(&body));
    record.put_slice(&body);
    record
}

fn decode(bytes: &mut Bytes) -> Option<Entry> {
    let (length, checksum) = (bytes.try_get_u32_le().ok()? as usize, bytes.try_get_u32_le().ok()?);
    if crc32c::crc32c(bytes.get(..length)?) != checksum {
        return None;
    }
    let mut body = bytes.split_to(length);
    match body.try_get_u8().ok()? {
        COMMAND => Some(Entry::Command(body)),
        CONFIRMED => Some(Entry::Confirmed(Revision(body.try_get_i64_le().ok()?), body.try_get_u64_le().ok()?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries() -> [Entry; 2] {
        [Entry::Command(Bytes::from_static(b"ab")), Entry::Confirmed(Revision(5), 6)]
    }

    fn decode_all(bytes: &[u8]) -> Vec<Entry> {
        let mut bytes = Bytes::copy_from_slice(bytes);
        std::iter::from_fn(|| decode(&mut bytes)).collect()
    }

    #[test]
    fn entries_have_golden_bytes() {
        let [command, confirmed] = entries().map(|entry| encode(&entry));
        assert_eq!((&command[..4], &command[8..]), (&b"\x03\0\0\0"[..], &b"\x01ab"[..]));
        assert_eq!(command[4..8], crc32c::crc32c(b"\x01ab").to_le_bytes());
        assert_eq!(&confirmed[8..], b"\x02\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0");
    }

    #[test]
    fn a_truncated_or_damaged_journal_yields_the_entries_before_the_damage() {
        let [first, second] = entries().map(|entry| encode(&entry));
        let whole = [&first[..], &second, &[0; 32]].concat();
        assert_eq!(decode_all(&whole), entries());
        for at in 0..first.len() + second.len() {
            let before = &entries()[..usize::from(at >= first.len())];
            assert_eq!(decode_all(&whole[..at]), before, "truncated at {at}");
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            assert_eq!(decode_all(&damaged), before, "damaged at {at}");
        }
    }
}
