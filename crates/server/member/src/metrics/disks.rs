//! Metrics of the disks that hold the data and the log: free space and slow flushes.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tracing::warn;

use crate::metrics::line_limit::LineLimit;
use crate::metrics::{Counter, Metrics, header, line};

/// A flush of the log that takes longer causes a warning: all writes wait for it.
pub(crate) const SLOW_SYNC: Duration = Duration::from_millis(500);
/// An engine flush that takes longer is logged as a warning. It writes about ten megabytes and yields to the log.
pub(crate) const SLOW_FLUSH: Duration = Duration::from_secs(10);

/// One disk, in bytes.
#[derive(Debug, Default)]
struct Disk {
    free: AtomicU64,
    size: AtomicU64,
}

/// The disks of this member; one disk may be both.
#[derive(Debug, Default)]
pub(crate) struct Disks {
    data: Disk,
    log: Disk,
    slow: Counter,
    lines: LineLimit,
}

/// A path on each disk.
#[derive(Debug)]
pub(crate) struct DiskPaths {
    pub(crate) data: PathBuf,
    pub(crate) log: PathBuf,
}

impl Disks {
    /// Measures size and free space. Must not run on a latency-sensitive thread: it may block on a hung disk.
    pub(crate) fn measure(&self, places: &DiskPaths) {
        for (disk, place) in [(&self.data, &places.data), (&self.log, &places.log)] {
            // On an error keep the last figures; the thread that writes there gets the error itself.
            let Ok(found) = rustix::fs::statvfs(place) else { continue };
            disk.free.store(found.f_bavail.saturating_mul(found.f_frsize), Ordering::Relaxed);
            disk.size.store(found.f_blocks.saturating_mul(found.f_frsize), Ordering::Relaxed);
        }
    }

    /// Records how long the flush of a file or directory took; counts and logs it if that reaches `bound`.
    pub(crate) fn waited(&self, took: Duration, bound: Duration, place: impl FnOnce() -> String) {
        if took < bound {
            return;
        }
        self.slow.add(1);
        if let Some(left_out) = self.lines.take(Instant::now()) {
            let took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
            warn!(took_ms, file = place(), left_out, "slow disk: a flush took too long");
        }
    }

    pub(crate) fn write(&self, out: &mut String) {
        let mut family = |name: &str, help: &str, value: fn(&Disk) -> &AtomicU64| {
            header(out, name, "gauge", help);
            for (disk, holds) in [(&self.data, "data"), (&self.log, "log")] {
                line(out, format_args!("{name}{{holds=\"{holds}\"}} {}", value(disk).load(Ordering::Relaxed)));
            }
        };
        family("sinew_disk_free_bytes", "Free space on the disk that holds the data or the log.", |disk| &disk.free);
        family("sinew_disk_size_bytes", "Size of the disk that holds the data or the log.", |disk| &disk.size);
        let name = "sinew_disk_slow_flushes_total";
        header(out, name, "counter", "Log flushes slower than 500 ms and engine flushes slower than 10 s.");
        line(out, format_args!("{name} {}", self.slow.get()));
    }
}

impl Metrics {
    /// The free and the total bytes of the disk that has less free space; `None` before the first measurement.
    pub fn fullest_disk(&self) -> Option<(u64, u64)> {
        let space = |disk: &Disk| (disk.free.load(Ordering::Relaxed), disk.size.load(Ordering::Relaxed));
        [&self.disks.data, &self.disks.log].map(space).into_iter().filter(|(_, size)| *size > 0).min()
    }
}

impl DiskPaths {
    /// The paths of a data directory; its log may be a link to another disk.
    pub(crate) fn of(data_dir: &Path) -> Self {
        Self { data: data_dir.to_owned(), log: data_dir.join("wal") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_measured_and_only_slow_flushes_are_counted() {
        let disks = Disks::default();
        disks.measure(&DiskPaths::of(&std::env::temp_dir()));
        disks.waited(SLOW_SYNC, SLOW_SYNC, || String::from("the log"));
        disks.waited(SLOW_SYNC, SLOW_FLUSH, || panic!("it is not slow"));
        let mut out = String::new();
        disks.write(&mut out);
        assert!(out.contains("sinew_disk_slow_flushes_total 1\n"), "{out}");
        let size = disks.data.size.load(Ordering::Relaxed);
        assert!(size > 0 && disks.data.free.load(Ordering::Relaxed) <= size, "{out}");
        assert!(out.contains("sinew_disk_free_bytes{holds=\"log\"} 0\n"), "nothing is there: {out}");
    }
}
