//! Reads a snapshot file as the consecutive pieces of its object, for `bucket` and `directory`.
//!
//! Invariant: compression needs no second file, and its memory does not grow with the size of the snapshot.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;

use crate::error::Error;

/// The file is read in steps of this size, so that a process can stop between two of them.
const STEP_BYTES: u64 = 1 << 20;

/// A file on its way into an archive.
pub(crate) struct Upload {
    path: PathBuf,
    /// The object is not larger than this.
    pub(crate) bytes_max: u64,
    /// `None` at the end of the file.
    source: Option<Source>,
    /// Bytes of the object that were not returned yet.
    pending: Vec<u8>,
}

struct Source {
    file: File,
    encoder: Option<GzEncoder<Vec<u8>>>,
}

impl Upload {
    pub(crate) fn open(path: &Path, compresses: bool) -> Result<Self, Error> {
        let file = File::open(path).map_err(|error| unreadable(path, &error))?;
        let size = file.metadata().map_err(|error| unreadable(path, &error))?.len();
        let encoder = compresses.then(|| GzEncoder::new(Vec::new(), Compression::fast()));
        // Deflate takes at most nine bits for a byte.
        let bytes_max = if compresses { size + size / 7 } else { size };
        Ok(Self { path: path.to_owned(), bytes_max, source: Some(Source { file, encoder }), pending: Vec::new() })
    }

    /// The next piece, or `None` after the last one. Only that is shorter than `bytes`.
    pub(crate) async fn next_piece(&mut self, bytes: usize) -> Result<Option<Vec<u8>>, Error> {
        while self.pending.len() < bytes
            && let Some(source) = self.source.take()
        {
            let step = tokio::task::spawn_blocking(move || source.step()).await;
            let step = step.expect("a file operation neither panics nor is cancelled");
            let (output, rest) = step.map_err(|error| unreadable(&self.path, &error))?;
            self.pending.extend(output);
            self.source = rest;
        }
        let rest = self.pending.split_off(bytes.min(self.pending.len()));
        Ok(Some(std::mem::replace(&mut self.pending, rest)).filter(|piece| !piece.is_empty()))
    }
}

impl Source {
    /// Returns more bytes of the object, and the source unless it has ended.
    fn step(mut self) -> io::Result<(Vec<u8>, Option<Self>)> {
        let mut bytes = Vec::new();
        if (&self.file).take(STEP_BYTES).read_to_end(&mut bytes)? == 0 {
            return Ok((self.encoder.map(GzEncoder::finish).transpose()?.unwrap_or_default(), None));
        }
        if let Some(encoder) = &mut self.encoder {
            encoder.write_all(&bytes)?;
            bytes = std::mem::take(encoder.get_mut());
        }
        Ok((bytes, Some(self)))
    }
}

fn unreadable(path: &Path, error: &io::Error) -> Error {
    Error::Unavailable(format!("cannot read {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;

    use super::*;

    #[tokio::test]
    async fn pieces_have_the_requested_size_and_form_the_object() {
        const PIECE_BYTES: usize = 400_000;
        let (mut prng, file) = (base::Prng::new(1), tempfile::NamedTempFile::new().unwrap());
        let contents: Vec<u8> = (0..300_000).flat_map(|_| prng.next_u64().to_le_bytes()).collect();
        std::fs::write(file.path(), &contents).unwrap();
        for compresses in [false, true] {
            let (mut upload, mut object) = (Upload::open(file.path(), compresses).unwrap(), Vec::new());
            while let Some(piece) = upload.next_piece(PIECE_BYTES).await.unwrap() {
                assert!(piece.len() <= PIECE_BYTES && object.len() % PIECE_BYTES == 0);
                object.extend(piece);
            }
            assert!(object.len() as u64 <= upload.bytes_max);
            if compresses {
                GzDecoder::new(&std::mem::take(&mut object)[..]).read_to_end(&mut object).unwrap();
            }
            assert!(object == contents, "compresses: {compresses}");
        }
    }
}
