//! Finds and damages the files of a data directory.

use std::ffi::OsStr;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::environment::is_reference;

/// The log is written in blocks of this size; damage hits the start of one.
pub(crate) const BLOCK: u64 = 4096;

/// Makes an allocation for a damaged length fail, even where memory is overcommitted. The C library would reserve
/// address space for each core.
const WITH_LIMITED_ADDRESS_SPACE: [&str; 3] =
    ["sh", "-c", r#"ulimit -c 0 && ulimit -v 8000000 && export MALLOC_ARENA_MAX=2 && exec "$0" "$@""#];

/// Limits the address space of the members that are started from now on.
pub(crate) fn limit_address_space(cluster: &mut Cluster) {
    // etcd maps 10 GB at its start.
    if is_reference() {
        return;
    }
    for node in &mut cluster.nodes {
        node.wrapper.extend(WITH_LIMITED_ADDRESS_SPACE.map(str::to_owned));
    }
}

/// A command that reads damaged files, with a limited address space.
pub(crate) fn limited(words: &[&str]) -> Cli {
    Cli::new(words).wrapped_in(&WITH_LIMITED_ADDRESS_SPACE)
}

/// The log's segments of a node, oldest first.
pub(crate) fn segments(data_dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![data_dir.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("the data directory") {
            let path = entry.expect("a directory entry").path();
            if path.is_dir() {
                folders.push(path);
            } else if folder.file_name() == Some(OsStr::new("wal"))
                && path.extension().is_some_and(|extension| extension == "log" || extension == "wal")
            {
                found.push(path);
            }
        }
    }
    found.sort();
    assert!(!found.is_empty(), "no log segment below {}", data_dir.display());
    found
}

/// The offset behind the last byte that is not zero.
pub(crate) fn written(segment: &Path) -> u64 {
    let bytes = fs::read(segment).expect("a file");
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at as u64 + 1)
}

/// The last segment with a record: one that was just begun has a header only.
pub(crate) fn last_written(data_dir: &Path) -> PathBuf {
    segments(data_dir).into_iter().rfind(|segment| written(segment) > BLOCK).expect("a segment with a record")
}

/// Inverts `count` bytes of a file and returns what stood there.
pub(crate) fn invert(file: &Path, offset: u64, count: usize) -> Vec<u8> {
    let handle = OpenOptions::new().read(true).write(true).open(file).expect("a file");
    let mut bytes = vec![0; count];
    handle.read_exact_at(&mut bytes, offset).expect("bytes of the file");
    let inverted: Vec<u8> = bytes.iter().map(|byte| !byte).collect();
    handle.write_all_at(&inverted, offset).expect("a damaged file");
    bytes
}

/// All files below a directory, in order. Those that a running member deletes meanwhile may be among them.
pub(crate) fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut found: Vec<PathBuf> =
        entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    found.sort();
    found
}

/// The files below a directory that contain a value which does not compress, with an offset within its last copy.
pub(crate) fn find(directory: &Path, value: &[u8]) -> Vec<(PathBuf, u64)> {
    let part = &value[value.len() / 2..][..8];
    let offset = |file: &Path| fs::read(file).ok()?.windows(part.len()).rposition(|window| window == part);
    files(directory).into_iter().filter_map(|file| offset(&file).map(|offset| (file, offset as u64))).collect()
}

/// Flips a byte of a value, in each file below a directory that has it.
pub(crate) fn flip(directory: &Path, value: &[u8]) {
    let found = find(directory, value);
    assert!(!found.is_empty(), "the value is not in {}", directory.display());
    found.iter().for_each(|(file, offset)| drop(invert(file, *offset, 1)));
}

/// Deletes the record of what a directory was restored from, so that members with different data form one cluster.
pub(crate) fn forget_source(data_dir: &Path) {
    let engine = storage::LsmEngine::open(data_dir.join("engine"), Default::default()).expect("an engine");
    let rows = engine.groups().into_iter().map(|space| (space.placed(b"mrestore"), None)).collect();
    mvcc::Engine::write(&engine, mvcc::Batch::joined([mvcc::Batch { rows }])).expect("a write");
    engine.flush_all().expect("a flush");
}
