//! Creates output files.
//!
//! Invariant: a file gets its name only when it is complete, durable and verified.

use std::fs::File;
use std::path::{Path, PathBuf};

use base::Fault;
use procedures::backup::Backup;
use storage::disk::{io_fault, publish};
use storage::{SnapshotFrames, SnapshotReader};

use crate::input::{Summary, read};
use crate::progress::Progress;
use crate::restore::remove;

/// Writes a snapshot file. Its progress is reported as a part of `estimated_bytes`.
pub(crate) fn write_snapshot(
    file: &Path,
    backup: Backup,
    estimated_bytes: u64,
    progress: &dyn Progress,
) -> Result<Summary, Fault> {
    let mut part = file.to_owned().into_os_string();
    part.push(".part");
    let part = PathBuf::from(part);
    let output = File::create(&part).map_err(|error| io_fault("create", &part, &error))?;
    let (mut reader, mut frames) =
        (SnapshotReader::new(backup.rows).filter_map(mvcc::saved_value), SnapshotFrames::default());
    let mut complete = || {
        let mut written_bytes = 0;
        while let Some(chunk) = reader.next_chunk()? {
            durable::append(&output, &frames.frame(&chunk)).map_err(|error| io_fault("write", &part, &error))?;
            written_bytes += chunk.bytes.len() as u64;
            progress.report("Writing", written_bytes, estimated_bytes)?;
        }
        output.sync_all().map_err(|error| io_fault("sync", &part, &error))?;
        let summary = read(&part, ("Verifying", progress), |_, _| Ok(()))?;
        publish(&part, file).map(|()| summary)
    };
    complete().or_else(|fault| remove(&part).and(Err(fault)))
}

/// Fails if `output` exists. `operation` is the subject of the message.
pub(crate) fn refuse_existing(output: &Path, operation: &str) -> Result<(), Fault> {
    if output.symlink_metadata().is_err() {
        return Ok(());
    }
    let output = output.display();
    Err(Fault::Refused(format!("{output} already exists: specify a new file; {operation} never overwrites one")))
}
