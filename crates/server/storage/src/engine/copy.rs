//! Copies an engine, so that the copy can be modified without affecting the original.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use base::Fault;

use super::blobs;
use super::early_writeback::TABLES;
use crate::disk::{io_fault, is_bad_sector};

const SECTOR_BYTES: usize = 4096;

/// Copies the engine in the directory `from`, which nobody uses, into `to`, which must not exist. Tables and blobs
/// never change, so both share them where the file system can do that; everything else is copied. The copy is not
/// durable. An unreadable sector becomes zeros, which do not match their checksum.
///
/// # Errors
/// [`Fault::Io`].
pub fn copy_engine(from: &Path, to: &Path) -> Result<(), Fault> {
    copy(from, to, false)
}

fn copy(from: &Path, to: &Path, shared: bool) -> Result<(), Fault> {
    fs::create_dir(to).map_err(|error| io_fault("create directory", to, &error))?;
    let entries = fs::read_dir(from).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    for entry in entries.map_err(|error| io_fault("list", from, &error))? {
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        if source.is_dir() {
            copy(&source, &target, entry.file_name() == TABLES || entry.file_name() == blobs::DIRECTORY)?;
        } else if !shared || fs::hard_link(&source, &target).is_err() {
            copy_file(&source, &target).map_err(|error| io_fault("copy", &source, &error))?;
        }
    }
    Ok(())
}

fn copy_file(source: &Path, target: &Path) -> io::Result<()> {
    match fs::copy(source, target) {
        Err(error) if is_bad_sector(&error) => {}
        copied => return copied.map(drop),
    }
    let source = File::open(source)?;
    let mut bytes = vec![0; source.metadata()?.len() as usize];
    for (sector, offset) in bytes.chunks_mut(SECTOR_BYTES).zip((0..).step_by(SECTOR_BYTES)) {
        match source.read_exact_at(sector, offset) {
            Err(error) if is_bad_sector(&error) => sector.fill(0),
            read => read?,
        }
    }
    fs::write(target, bytes)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mvcc::{Batch, Engine as _};

    use super::*;
    use crate::{Effort, EngineOptions, LsmEngine};

    fn put(engine: &LsmEngine, value: &'static str) {
        let row = (Bytes::from_static(b"key"), Some(Bytes::from_static(value.as_bytes())));
        engine.write(Batch { rows: vec![row] }).expect("written");
        engine.flush_all().expect("flushed");
    }

    fn value(path: &Path) -> Option<Bytes> {
        let engine = LsmEngine::open(path, EngineOptions::default()).expect("sound");
        engine.view().get(b"key").expect("read")
    }

    #[test]
    fn writes_to_a_copy_do_not_change_the_original() {
        let folder = tempfile::tempdir().expect("temporary directory");
        let (old, new) = (folder.path().join("old"), folder.path().join("new"));
        put(&LsmEngine::open(&old, EngineOptions::default()).expect("new"), "before");
        copy_engine(&old, &new).expect("copied");
        let copy = LsmEngine::open(&new, EngineOptions::default()).expect("sound");
        put(&copy, "after");
        copy.reclaim_all(Effort::Thorough).expect("compacted");
        drop(copy);
        assert_eq!((value(&old), value(&new)), (Some("before".into()), Some("after".into())));
    }
}
