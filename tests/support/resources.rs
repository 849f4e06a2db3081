//! Measures what running processes use of their machine, through `/proc` and the file system.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// A field of `/proc/PID/status`. It may be `None` if the process has exited.
pub(crate) fn status_field(pid: i32, name: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    Some(value.trim().to_owned())
}

fn status_bytes(pid: i32, name: &str) -> Option<u64> {
    let value = status_field(pid, name)?;
    let kib: u64 = value.trim_end_matches(" kB").parse().expect("a size in kB");
    Some(1024 * kib)
}

/// The resident memory without mapped files, such as the program itself.
pub(crate) fn memory_bytes(pid: i32) -> u64 {
    status_bytes(pid, "RssAnon").expect("a running process")
}

/// The most resident memory that a process has had, or `None` if it has exited.
pub(crate) fn peak_resident_bytes(pid: i32) -> Option<u64> {
    status_bytes(pid, "VmHWM")
}

pub(crate) fn threads(pid: i32) -> u64 {
    entries(format!("/proc/{pid}/task")).len() as u64
}

pub(crate) fn open_files(pid: i32) -> u64 {
    entries(format!("/proc/{pid}/fd")).len() as u64
}

/// The allocated space of a file or directory. Files that are removed meanwhile do not count.
pub(crate) fn disk_bytes(path: &Path) -> u64 {
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => entries(path).iter().map(|entry| disk_bytes(entry)).sum(),
        Ok(metadata) => metadata.blocks() * 512,
        Err(error) if error.kind() == ErrorKind::NotFound => 0,
        Err(error) => panic!("{}: {error}", path.display()),
    }
}

/// The CPU time of each thread in nanoseconds. That of a process has steps of 10 ms, too coarse for an idle one.
pub(crate) struct CpuTimes(BTreeMap<PathBuf, u64>);

impl CpuTimes {
    pub(crate) fn of(pids: &[i32]) -> Self {
        let mut times = BTreeMap::new();
        for thread in pids.iter().flat_map(|pid| entries(format!("/proc/{pid}/task"))) {
            // The thread may have exited.
            let Ok(fields) = fs::read_to_string(thread.join("schedstat")) else { continue };
            times.insert(thread, fields.split(' ').next().and_then(|it| it.parse().ok()).expect("a number"));
        }
        assert!(!times.is_empty(), "no thread of {pids:?} has a file `schedstat`");
        Self(times)
    }

    pub(crate) fn nanoseconds_since(&self, earlier: &Self) -> u64 {
        self.0.iter().map(|(thread, time)| time.saturating_sub(earlier.0.get(thread).copied().unwrap_or(0))).sum()
    }
}

fn entries(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    match fs::read_dir(&directory) {
        Ok(entries) => entries.map(|entry| entry.expect("an entry").path()).collect(),
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        Err(error) => panic!("{}: {error}", directory.as_ref().display()),
    }
}
