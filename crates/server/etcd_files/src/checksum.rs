//! The trailer of a snapshot: the SHA-256 hash of the database, which etcd appends when it sends one.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use sha2::{Digest, Sha256};

use crate::error::Problem;

pub(crate) const TRAILER_BYTES: u64 = 32;
/// Every page size is a multiple of this, so the size of a file shows whether it has a trailer.
const SECTOR_BYTES: u64 = 512;
const BUFFER_BYTES: u64 = 256 * 1024;

pub(crate) const fn has_trailer(file_bytes: u64) -> bool {
    file_bytes % SECTOR_BYTES == TRAILER_BYTES
}

/// Compares the trailer of a file that has one with its contents.
pub(crate) fn verify(file: &File, file_bytes: u64) -> Result<(), Problem> {
    let database_bytes = file_bytes.saturating_sub(TRAILER_BYTES);
    let mut trailer = [0; TRAILER_BYTES as usize];
    file.read_exact_at(&mut trailer, database_bytes)?;
    if hash(file, database_bytes)? == trailer { Ok(()) } else { Err(Problem::ChecksumMismatch) }
}

/// Appends the trailer to a complete database.
pub(crate) fn append(file: &File, database_bytes: u64) -> io::Result<()> {
    file.write_all_at(&hash(file, database_bytes)?, database_bytes)
}

fn hash(file: &File, bytes: u64) -> io::Result<[u8; TRAILER_BYTES as usize]> {
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; bytes.min(BUFFER_BYTES) as usize];
    for offset in (0..bytes).step_by(BUFFER_BYTES as usize) {
        let chunk = &mut buffer[..(bytes - offset).min(BUFFER_BYTES) as usize];
        file.read_exact_at(chunk, offset)?;
        hasher.update(chunk);
    }
    Ok(hasher.finalize().into())
}
