//! A snapshot file: the chunks of [`crate::snapshot`], each after its length.
//!
//! ```text
//! "SINEWSN2" | length u32 | chunk | length u32 | chunk ...       the last chunk is flagged
//! zeros up to a multiple of 512 | SHA-256 of the above           so that etcdctl accepts the file as complete
//! ```
//! Invariant: a file that was truncated, changed in any byte or extended is never accepted: chunks are numbered and
//! have checksums, and the file ends with zeros and the digest after the last chunk.

use std::io::Read;

use base::{Fault, limits};
use bytes::Bytes;
use sha2::{Digest, Sha256};

use crate::snapshot::{self, Chunk, Rows};

/// The first bytes of a file.
pub const SNAPSHOT_FILE_MAGIC: &[u8; 8] = b"SINEWSN2";
/// A chunk with one row of the largest size is not larger than this.
const CHUNK_BYTES_MAX: usize = 2 * limits::PEER_FRAME_BYTES_MAX;

/// The length of a SHA-256 digest.
const DIGEST_BYTES: usize = 32;
/// The length before the digest is a multiple of this. etcdctl tests completeness that way, since etcd's files consist
/// of pages.
const PAGE_BYTES: usize = 512;

/// Encodes chunks as the successive pieces of a file.
#[derive(Debug)]
pub struct SnapshotFrames {
    digest: Sha256,
    length: usize,
}

impl Default for SnapshotFrames {
    fn default() -> Self {
        Self { digest: Sha256::new(), length: 0 }
    }
}

impl SnapshotFrames {
    /// The bytes to write to the file for the next chunk.
    pub fn frame(&mut self, chunk: &Chunk) -> Bytes {
        let mut out = Vec::with_capacity(chunk.bytes.len() + PAGE_BYTES + DIGEST_BYTES);
        if chunk.sequence == 0 {
            out.extend_from_slice(SNAPSHOT_FILE_MAGIC);
        }
        out.extend_from_slice(&(chunk.bytes.len() as u32).to_le_bytes());
        out.extend_from_slice(&chunk.bytes);
        self.length += out.len();
        if chunk.last {
            out.resize(out.len() + padding(self.length), 0);
        }
        self.digest.update(&out);
        if chunk.last {
            out.extend_from_slice(&self.digest.clone().finalize());
        }
        out.into()
    }
}

/// The bytes needed to pad to a whole number of pages.
const fn padding(length: usize) -> usize {
    length.next_multiple_of(PAGE_BYTES) - length
}

/// Reads a file, verifying it on the way.
pub struct SnapshotFile<R> {
    input: R,
    place: String,
    next: u32,
    complete: bool,
    /// The digest and length of what was read so far. [`Self::skim`] computes no digest.
    digest: Option<Sha256>,
    length: usize,
}

impl<R: Read> SnapshotFile<R> {
    /// Starts reading. `place` is the file's name, for messages.
    ///
    /// # Errors
    /// [`Fault::Refused`] if it is no snapshot of this format; [`Fault::Io`].
    pub fn open(input: R, place: &str) -> Result<Self, Fault> {
        let digest = Some(Sha256::new());
        let mut file = Self { input, place: place.to_owned(), next: 0, complete: false, digest, length: 0 };
        let mut magic = [0; 8];
        let found = file.fill(&mut magic)?;
        if found < magic.len() || &magic != SNAPSHOT_FILE_MAGIC {
            return Err(Fault::Refused(format!(
                "{place} is not a snapshot: specify a file from `sinew snapshot save` or `etcdctl snapshot save`. \
                 Those of etcd must be uncompressed, and only `restore` reads them from a pipe"
            )));
        }
        Ok(file)
    }

    /// The next rows, in key order; `None` at the end of a whole file.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if the file is cut short or altered; [`Fault::Io`].
    pub fn next_rows(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, Fault> {
        if self.complete {
            return self.end().map(|()| None);
        }
        let chunk = self.next_chunk()?;
        self.rows(&chunk).map(Some)
    }

    /// The rows whose keys begin with `kind`. This is several times faster than reading all rows, but does not verify
    /// the whole file.
    ///
    /// # Errors
    /// As for [`Self::next_rows`].
    pub fn skim(mut self, kind: u8) -> Result<Vec<(Bytes, Bytes)>, Fault> {
        self.digest = None;
        let mut found = Vec::new();
        let mut previous = self.next_chunk()?;
        loop {
            let next = if self.complete { None } else { Some(self.next_chunk()?) };
            let next_kind = next.as_ref().and_then(snapshot::first_kind).unwrap_or(u8::MAX);
            if next_kind >= kind {
                found.extend(self.rows(&previous)?.into_iter().filter(|(key, _)| key.first() == Some(&kind)));
            }
            match next {
                Some(next) if next_kind <= kind => previous = next,
                _ => return Ok(found),
            }
        }
    }

    fn rows(&self, chunk: &Bytes) -> Result<Rows, Fault> {
        snapshot::rows(chunk).map_err(|fault| self.damaged(&fault.to_string()))
    }

    fn next_chunk(&mut self) -> Result<Bytes, Fault> {
        let mut length = [0; 4];
        if self.fill(&mut length)? < length.len() {
            return Err(self.damaged("the file is truncated"));
        }
        let length = u32::from_le_bytes(length) as usize;
        if length > CHUNK_BYTES_MAX {
            return Err(self.damaged("a chunk has an invalid length"));
        }
        let mut chunk = vec![0; length];
        if self.fill(&mut chunk)? < length {
            return Err(self.damaged("the file is truncated"));
        }
        let (sequence, last) = snapshot::verify(&chunk).map_err(|fault| self.damaged(&fault.to_string()))?;
        if sequence != self.next {
            return Err(self.damaged(&format!("found chunk {sequence}, expected chunk {}", self.next)));
        }
        self.next += 1;
        self.complete = last;
        Ok(chunk.into())
    }

    /// What follows the last chunk.
    fn end(&mut self) -> Result<(), Fault> {
        let mut zeros = vec![0; padding(self.length)];
        let whole = self.fill(&mut zeros)? == zeros.len();
        let expected = self.digest.clone().unwrap_or_default().finalize();
        let mut digest = [0; DIGEST_BYTES];
        if !whole || self.fill(&mut digest)? < DIGEST_BYTES {
            return Err(self.damaged("the file is truncated"));
        }
        if digest[..] != expected[..] || zeros.iter().any(|byte| *byte != 0) {
            return Err(self.damaged("the SHA-256 digest does not match"));
        }
        if self.fill(&mut [0])? > 0 {
            return Err(self.damaged("unexpected data after the last chunk"));
        }
        Ok(())
    }

    /// Reads until the buffer is full or the file ends, and returns the number of bytes read.
    fn fill(&mut self, buffer: &mut [u8]) -> Result<usize, Fault> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.input.read(&mut buffer[filled..]) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => return Err(Fault::io("read", &self.place, error.to_string())),
            }
        }
        if let Some(digest) = &mut self.digest {
            digest.update(&buffer[..filled]);
        }
        self.length += filled;
        Ok(filled)
    }

    fn damaged(&self, detail: &str) -> Fault {
        Fault::corrupt_with_remedy(self.place.clone(), detail, "use another copy of the snapshot")
    }
}

#[cfg(test)]
mod tests {
    use mvcc::{Batch, Engine, MemEngine};

    use super::*;
    use crate::snapshot::SnapshotReader;

    fn file(values: usize) -> Vec<u8> {
        file_of(&[('c', values)])
    }

    /// A file with so many large rows of each kind.
    fn file_of(kinds: &[(char, usize)]) -> Vec<u8> {
        let engine = MemEngine::new();
        for (kind, values) in kinds {
            let row = |number: usize| (Bytes::from(format!("{kind}{number:04}")), Some(Bytes::from(vec![7; 100_000])));
            engine.write(Batch { rows: (0..*values).map(row).collect() }).unwrap();
        }
        let mut reader = SnapshotReader::new(engine.view());
        let (mut frames, mut out) = (SnapshotFrames::default(), Vec::new());
        while let Some(chunk) = reader.next_chunk().unwrap() {
            out.extend_from_slice(&frames.frame(&chunk));
        }
        out
    }

    fn read(bytes: &[u8]) -> Result<usize, Fault> {
        let mut file = SnapshotFile::open(bytes, "s")?;
        let mut rows = 0;
        while let Some(more) = file.next_rows()? {
            rows += more.len();
        }
        Ok(rows)
    }

    #[test]
    fn truncated_altered_and_extended_files_are_refused() {
        let whole = file(20);
        assert_eq!(&whole[..8], b"SINEWSN2");
        assert_eq!(read(&whole), Ok(20));
        for cut in (0..whole.len()).step_by(4099).chain([7, 8, 9, 12, whole.len() - 33, whole.len() - 1]) {
            assert!(read(&whole[..cut]).is_err(), "cut at {cut}");
        }
        for at in (0..whole.len()).step_by(4099).chain([3, 9, 13, 20, whole.len() - 33, whole.len() - 1]) {
            let mut altered = whole.clone();
            altered[at] ^= 1;
            assert!(read(&altered).is_err(), "altered at {at}");
        }
        assert!(read(&[whole.clone(), vec![0]].concat()).is_err(), "a byte too many");
        let smallest = file(0);
        assert_eq!(read(&smallest), Ok(0));
        for at in 0..smallest.len() {
            assert!(read(&smallest[..at]).is_err(), "cut at {at}");
            let mut altered = smallest.clone();
            altered[at] ^= 1;
            assert!(read(&altered).is_err(), "altered at {at}");
        }
    }

    #[test]
    fn skimming_finds_all_rows_of_a_kind_wherever_the_chunks_end() {
        let kinds = [('c', 23), ('e', 1), ('h', 0), ('l', 31), ('m', 2)];
        let whole = file_of(&kinds);
        let skim = |bytes: &[u8], kind: char| SnapshotFile::open(bytes, "s")?.skim(kind as u8);
        for (kind, values) in kinds.into_iter().chain([('a', 0), ('z', 0)]) {
            assert_eq!(skim(&whole, kind).unwrap().len(), values, "{kind}");
        }
        let mut altered = whole.clone();
        altered[whole.len() / 2] ^= 1;
        assert!(skim(&altered, 'm').is_err());
        assert!(skim(&whole[..whole.len() / 2], 'm').is_err());
    }

    #[test]
    fn a_file_ends_with_the_padding_and_digest_that_etcdctl_requires() {
        for values in [0, 1, 20] {
            let whole = file(values);
            assert_eq!(whole.len() % 512, 32, "{values} values");
            let (content, digest) = whole.split_at(whole.len() - 32);
            assert_eq!(Sha256::digest(content)[..], *digest, "{values} values");
        }
    }
}
