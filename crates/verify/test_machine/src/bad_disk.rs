//! A disk with unreadable sectors or slow syncs, for the processes that a test starts.

use std::fs::{self, File};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::{Duration, Instant};

use libc::{c_long, seccomp_notif};

use crate::failing_calls::{has_users, intercept, receive, respond};
use crate::skip_for_lack_of;

const CALLS: &[c_long] = &[libc::SYS_read, libc::SYS_pread64, libc::SYS_fsync, libc::SYS_fdatasync];

#[derive(Debug, Default)]
struct Faults {
    /// The file stays open, so that no other gets its inode.
    unreadable: Option<(File, Range<u64>)>,
    slow: Option<(PathBuf, Duration)>,
}

/// The faults of the processes that were [started](Self::start) on it. They can change at any time.
#[derive(Debug)]
pub struct BadDisk(Arc<Mutex<Faults>>);

impl BadDisk {
    /// Returns `None` if the test must be skipped, which has then been reported.
    #[must_use]
    pub fn new() -> Option<Self> {
        // This thread makes no call that the filter would suspend.
        if !std::thread::spawn(|| intercept(&[libc::SYS_fdatasync]).is_ok()).join().is_ok_and(|is_allowed| is_allowed) {
            skip_for_lack_of("permission to install a seccomp filter");
            return None;
        }
        Some(Self(Arc::default()))
    }

    /// Runs `spawn`, whose child processes get the faults of this disk.
    ///
    /// # Panics
    /// `spawn` panics.
    pub fn start(&self, spawn: impl FnOnce() + Send) {
        let (sender, receiver) = mpsc::channel();
        let disk = Self(Arc::clone(&self.0));
        std::thread::spawn(move || receiver.recv().map(|listener| disk.supervise(&listener)));
        std::thread::scope(|scope| {
            scope.spawn(move || {
                sender.send(intercept(CALLS).expect("a filter")).expect("the supervisor waits");
                spawn();
            });
        });
    }

    /// Makes every read of these bytes of a file fail with `EIO`, under any of its names.
    ///
    /// # Panics
    /// The file cannot be opened.
    pub fn fail_reads(&self, file: &Path, bytes: Range<u64>) {
        self.faults().unreadable = Some((File::open(file).expect("a file"), bytes));
    }

    /// Makes the syncs of all files below a directory take this long, including those that already wait.
    pub fn delay_syncs(&self, below: &Path, delay: Duration) {
        self.faults().slow = Some((below.to_owned(), delay));
    }

    fn faults(&self) -> MutexGuard<'_, Faults> {
        self.0.lock().expect("no panic")
    }

    fn supervise(&self, listener: &OwnedFd) {
        let mut syncs: Vec<(Instant, PathBuf, seccomp_notif)> = Vec::new();
        while has_users(listener) {
            if let Some(call) = receive(listener) {
                let descriptor = PathBuf::from(format!("/proc/{}/fd/{}", call.pid, call.data.args[0]));
                match call.data.nr.into() {
                    libc::SYS_read | libc::SYS_pread64 => {
                        respond(listener, &call, self.is_unreadable(&call, &descriptor).then_some(libc::EIO));
                    }
                    _ => syncs.push((Instant::now(), fs::read_link(descriptor).unwrap_or_default(), call)),
                }
            }
            let slow = self.faults().slow.clone();
            let is_due = |(since, path, _): &mut (Instant, PathBuf, _)| {
                slow.as_ref().is_none_or(|(below, delay)| !path.starts_with(below) || since.elapsed() >= *delay)
            };
            syncs.extract_if(.., is_due).for_each(|(.., call)| respond(listener, &call, None));
        }
    }

    /// False also if the process has been killed meanwhile.
    fn is_unreadable(&self, call: &seccomp_notif, descriptor: &Path) -> bool {
        let faults = self.faults();
        let Some((file, bytes)) = &faults.unreadable else { return false };
        let inode = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        if fs::metadata(descriptor).ok().map(inode) != Some(inode(file.metadata().expect("an open file"))) {
            return false;
        }
        let [number, _, length, offset, ..] = call.data.args;
        let position = || {
            let info = fs::read_to_string(format!("/proc/{}/fdinfo/{number}", call.pid)).ok()?;
            info.lines().find_map(|line| line.strip_prefix("pos:")?.trim().parse().ok())
        };
        let offset = if c_long::from(call.data.nr) == libc::SYS_pread64 { Some(offset) } else { position() };
        offset.is_some_and(|offset| offset < bytes.end && bytes.start < offset + length)
    }
}
