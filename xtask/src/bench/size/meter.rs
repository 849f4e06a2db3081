//! Measures the costs of one operation of the scenario `size`, and formats them as a row of a Markdown table.
//!
//! Invariant: the counters cover all child processes, both members and commands. Linux adds the counters of a child to
//! those of its parent when that waits for it, so nothing is lost if a process exits during an operation.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use procfs::ProcResult;
use procfs::process::Process;

use super::POLL_INTERVAL;
use super::client::{Client, Service};
use crate::bench::format_number;

/// The subdirectory with the members' data directories and logs.
pub(in crate::bench) const MEMBERS: &str = "members";
const COLUMNS: [&str; 14] = [
    "operation",
    "seconds",
    "CPU s",
    "read MB",
    "written MB",
    "received MB",
    "disk MB",
    "/ live",
    "log MB",
    "files MB",
    "memory MB",
    "pause ms",
    "failures",
    "result",
];

#[derive(Default)]
pub(super) struct Costs {
    pub(super) duration: Duration,
    pub(super) counters: Counters,
    /// What the members have received from clients and peers. The caller sets it, because it knows their ports.
    pub(super) received_bytes: f64,
    disk: Disk,
    /// The peak resident memory of the largest process.
    memory_bytes: u64,
    service: Option<Service>,
}

/// Bytes are those of system calls, so that the page cache does not hide reads.
#[derive(Clone, Copy, Default)]
pub(super) struct Counters {
    pub(super) read_bytes: u64,
    pub(super) written_bytes: u64,
    cpu_ticks: u64,
}

/// Allocated disk space.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
struct Disk {
    /// The largest data directory, without its log and its reserve.
    data_bytes: u64,
    /// The largest write-ahead log.
    log_bytes: u64,
    /// Snapshots, archives and temporary files of commands.
    files_bytes: u64,
}

/// Runs `work`, beside the small client if there is one. All files must be below `folder`, which must be canonical.
pub(super) fn measure(
    folder: &Path,
    client: Option<Client>,
    work: impl FnOnce() -> Result<(), String>,
) -> Result<Costs, String> {
    for pid in children()? {
        let reset = fs::write(format!("/proc/{pid}/clear_refs"), "5");
        reset.map_err(|cause| format!("resetting the peak memory of process {pid}: {cause}"))?;
    }
    let (is_done, before, started) = (&AtomicBool::new(false), Counters::read()?, Instant::now());
    thread::scope(|scope| {
        let peaks = scope.spawn(|| sample_peaks(folder, is_done));
        let service = client.map(|client| scope.spawn(move || client.observe(is_done)));
        let worked = work().and_then(|()| Counters::read());
        let duration = started.elapsed();
        is_done.store(true, Ordering::Relaxed);
        let counters = worked?.since(before);
        let (disk, memory_bytes) = peaks.join().expect("sampling does not panic")?;
        let service = service.map(|service| service.join().expect("the small client does not panic"));
        Ok(Costs { duration, counters, received_bytes: 0.0, disk, memory_bytes, service })
    })
}

/// The processes that the main thread has started, and has not yet waited for.
pub(super) fn children() -> Result<Vec<u32>, String> {
    let children = Process::myself().and_then(|process| process.task_main_thread()?.children());
    children.map_err(|cause| format!("listing the child processes: {cause}"))
}

pub(super) fn header() -> String {
    format!("{}\n{}", line(COLUMNS.map(str::to_owned)), line(COLUMNS.map(|name| "-".repeat(name.len()))))
}

impl Costs {
    pub(super) fn row(&self, operation: &str, live_bytes: u64, result: &str) -> String {
        let megabytes = |bytes: u64| format_number(bytes as f64 / 1e6);
        let service = |cell: fn(Service) -> String| self.service.map_or_default(cell);
        line([
            operation.to_owned(),
            format_number(self.duration.as_secs_f64()),
            format_number(self.counters.cpu_ticks as f64 / procfs::ticks_per_second() as f64),
            megabytes(self.counters.read_bytes),
            megabytes(self.counters.written_bytes),
            format_number(self.received_bytes / 1e6),
            megabytes(self.disk.data_bytes),
            format!("{:.2}", self.disk.data_bytes as f64 / live_bytes as f64),
            megabytes(self.disk.log_bytes),
            megabytes(self.disk.files_bytes),
            megabytes(self.memory_bytes),
            service(|service| format_number(service.pause.as_secs_f64() * 1e3)),
            service(|service| service.failures.to_string()),
            result.to_owned(),
        ])
    }
}

impl Counters {
    /// The bytes include those of this process, which reads only a few kilobytes for each sample.
    pub(super) fn read() -> Result<Self, String> {
        let children = children()?;
        let read = || -> ProcResult<Self> {
            let (io, stat) = (Process::myself()?.io()?, Process::myself()?.stat()?);
            let cpu_ticks = (stat.cutime + stat.cstime).cast_unsigned();
            let mut sum = Self { read_bytes: io.rchar, written_bytes: io.wchar, cpu_ticks };
            for pid in children {
                let process = Process::new(pid.cast_signed())?;
                let (io, stat) = (process.io()?, process.stat()?);
                sum.read_bytes += io.rchar;
                sum.written_bytes += io.wchar;
                sum.cpu_ticks += stat.utime + stat.stime;
            }
            Ok(sum)
        };
        read().map_err(|cause| format!("reading /proc: {cause}"))
    }

    pub(super) fn since(self, earlier: Self) -> Self {
        Self {
            read_bytes: self.read_bytes - earlier.read_bytes,
            written_bytes: self.written_bytes - earlier.written_bytes,
            // The kernel rounds the times of exited processes differently.
            cpu_ticks: self.cpu_ticks.saturating_sub(earlier.cpu_ticks),
        }
    }
}

impl Disk {
    /// Classifies files by their paths. Those outside `folder` do not count.
    fn of(folder: &Path, files: &[(PathBuf, u64)]) -> Self {
        let (mut members, mut files_bytes) = (BTreeMap::<&str, Self>::new(), 0);
        for (path, bytes) in files {
            let Ok(path) = path.strip_prefix(folder) else { continue };
            match path.iter().filter_map(|part| part.to_str()).collect::<Vec<_>>()[..] {
                [MEMBERS, _] | [MEMBERS, _, "RESERVE"] => {}
                [MEMBERS, member, "wal", ..] => members.entry(member).or_default().log_bytes += bytes,
                [MEMBERS, member, ..] => members.entry(member).or_default().data_bytes += bytes,
                _ => files_bytes += bytes,
            }
        }
        members.into_values().fold(Self { files_bytes, ..Self::default() }, Self::max)
    }

    fn max(self, other: Self) -> Self {
        Self {
            data_bytes: self.data_bytes.max(other.data_bytes),
            log_bytes: self.log_bytes.max(other.log_bytes),
            files_bytes: self.files_bytes.max(other.files_bytes),
        }
    }
}

/// Returns the peaks of disk space and memory, including a last sample after `is_done`.
fn sample_peaks(folder: &Path, is_done: &AtomicBool) -> Result<(Disk, u64), String> {
    let (mut disk, mut memory_bytes) = (Disk::default(), 0);
    loop {
        let (is_last, mut files) = (is_done.load(Ordering::Relaxed), Vec::new());
        list_files(folder, &mut files).map_err(|cause| format!("listing {}: {cause}", folder.display()))?;
        for pid in children()? {
            // A process that has just exited has neither memory nor files.
            let status = Process::new(pid.cast_signed()).and_then(|process| process.status());
            memory_bytes = memory_bytes.max(status.ok().and_then(|status| status.vmhwm).unwrap_or(0) * 1024);
            files.extend(unlinked_files(pid).into_values());
        }
        disk = disk.max(Disk::of(folder, &files));
        if is_last {
            return Ok((disk, memory_bytes));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Skips files and directories that are removed meanwhile.
pub(in crate::bench) fn list_files(path: &Path, files: &mut Vec<(PathBuf, u64)>) -> io::Result<()> {
    let listed = fs::symlink_metadata(path).and_then(|metadata| {
        if metadata.is_dir() {
            return fs::read_dir(path)?.try_for_each(|entry| list_files(&entry?.path(), files));
        }
        files.push((path.to_owned(), allocated_bytes(&metadata)));
        Ok(())
    });
    listed.or_else(|cause| if cause.kind() == ErrorKind::NotFound { Ok(()) } else { Err(cause) })
}

/// The open files of a process that have no name, but still take disk space, by their inodes.
fn unlinked_files(pid: u32) -> BTreeMap<u64, (PathBuf, u64)> {
    let unlinked = |descriptor: PathBuf| {
        let metadata = fs::metadata(&descriptor).ok().filter(|metadata| metadata.nlink() == 0)?;
        Some((metadata.ino(), (fs::read_link(descriptor).ok()?, allocated_bytes(&metadata))))
    };
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    descriptors.filter_map(|entry| unlinked(entry.path())).collect()
}

fn allocated_bytes(metadata: &Metadata) -> u64 {
    metadata.blocks() * 512
}

/// Pads the cells to the width of their headers, because rows are printed one at a time.
fn line(cells: [String; COLUMNS.len()]) -> String {
    let [operation, figures @ .., result] = cells;
    let pad = |(cell, name): (&String, &&str)| format!(" {cell:>0$} |", name.len());
    format!("| {operation:<9} |{} {result} |", figures.iter().zip(&COLUMNS[1..]).map(pad).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_space_is_that_of_the_largest_member_with_the_log_apart() {
        let files = [
            ("/data/members/node0/engine/1/tables/1", 100),
            ("/data/members/node0/wal/1.log", 30),
            ("/data/members/node0/wal/2.spare", 30),
            ("/data/members/node1/engine/1/tables/1 (deleted)", 90),
            ("/data/members/node1/snapshot/1", 80),
            ("/data/members/node1/wal/1.log", 50),
            ("/data/members/node1/RESERVE", 1000),
            ("/data/members/node1.log", 1000),
            ("/data/files/archive/snapshots/1.snap", 7),
            ("/data/files/#12 (deleted)", 2),
            ("/elsewhere/file", 1000),
        ];
        let disk = Disk::of(Path::new("/data"), &files.map(|(path, bytes)| (path.into(), bytes)));
        assert_eq!(disk, Disk { data_bytes: 170, log_bytes: 60, files_bytes: 9 });
    }

    #[test]
    fn each_figure_is_in_its_column() {
        let costs = Costs {
            duration: Duration::from_secs(11),
            counters: Counters {
                read_bytes: 13_000_000,
                written_bytes: 14_000_000,
                cpu_ticks: 12 * procfs::ticks_per_second(),
            },
            received_bytes: 15e6,
            disk: Disk { data_bytes: 16_000_000, log_bytes: 17_000_000, files_bytes: 18_000_000 },
            memory_bytes: 19_000_000,
            service: Some(Service { pause: Duration::from_millis(20), failures: 21 }),
        };
        let row = costs.row("get", 10_000_000, "result");
        assert_eq!(row.replace(' ', ""), "|get|11|12|13|14|15|16|1.60|17|18|19|20|21|result|");
        assert!(header().lines().all(|line| line.len() == row.len()));
    }
}
