//! The calls as Linux provides them. `processes` and `listeners` read `/proc`.

mod listeners;
mod processes;
pub(crate) mod timer;

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::SocketAddr as UnixAddress;
use std::path::Path;
use std::time::Duration;

use procfs::process::Process;
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use rustix::io::Errno;
use rustix::process::{Pid, child_subreaper, getpid, set_child_subreaper, setpriority_process};
use rustix::thread::{disable_transparent_huge_pages, gettid};
use rustix::time::{ClockId, clock_gettime};
use socket2::SockRef;
use tokio::net::TcpStream;

use crate::system::{Listener, Memory, System};

/// Linux, on any architecture.
pub(crate) struct Linux;

impl System for Linux {
    #[inline]
    fn uptime(&self) -> Duration {
        Duration::try_from(clock_gettime(ClockId::Boottime)).expect("the uptime is not negative")
    }

    fn release_pages(&self, file: &File, offset: u64, length: Option<NonZeroU64>) {
        // No caller depends on the advice being taken.
        let _ = fadvise(file, offset, length, Advice::DontNeed);
    }

    fn preallocate(&self, file: &File, bytes: u64) -> io::Result<()> {
        fallocate(file, FallocateFlags::empty(), 0, bytes).map_err(|error| match error {
            Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL => io::Error::new(io::ErrorKind::Unsupported, error),
            _ => error.into(),
        })
    }

    fn set_thread_niceness(&self, niceness: i32) -> io::Result<()> {
        Ok(setpriority_process(Some(gettid()), niceness)?)
    }

    fn sleep_for_cpu_time(&self, time: Duration) {
        if let Ok(time) = time.try_into() {
            // A signal or a sandbox ends the wait early.
            let _ = rustix::thread::clock_nanosleep_relative(ClockId::ProcessCPUTime, &time);
        }
    }

    fn allow_huge_pages(&self) {
        // A sandbox that forbids this call also forbids disabling them.
        let _ = disable_transparent_huge_pages(false);
    }

    fn descriptor_limit_max(&self, hard_limit: Option<u64>) -> Option<u64> {
        hard_limit
    }

    fn procfs_parent(&self) -> Option<&'static Path> {
        Some(Path::new("/"))
    }

    fn open_descriptors(&self) -> io::Result<usize> {
        // Not `Process::fd_count`: before Linux 6.2 it also counts `.`, `..` and further descriptors of its own.
        Ok(std::fs::read_dir("/proc/self/fd")?.count())
    }

    fn start_unix_seconds(&self) -> io::Result<f64> {
        processes::start_unix_seconds().map_err(io::Error::other)
    }

    fn own_memory(&self) -> io::Result<Memory> {
        Process::myself().and_then(|process| processes::memory(&process)).map_err(io::Error::other)
    }

    fn memory_of(&self, pid: u32) -> io::Result<Memory> {
        processes::find(pid).and_then(|process| processes::memory(&process)).map_err(io::Error::other)
    }

    fn cpu_time_of(&self, pid: u32) -> io::Result<Duration> {
        processes::find(pid).and_then(|process| processes::cpu_time(&process)).map_err(io::Error::other)
    }

    fn is_subreaper(&self) -> bool {
        matches!(child_subreaper(), Ok(Some(_)))
    }

    fn adopt_orphans(&self) -> io::Result<()> {
        Ok(set_child_subreaper(Some(getpid()))?)
    }

    fn descendants(&self) -> Vec<Pid> {
        processes::descendants()
    }

    fn session_members(&self, session: Pid) -> Vec<Pid> {
        processes::session_members(session)
    }

    fn listeners(&self) -> io::Result<Vec<Listener>> {
        listeners::all().map_err(|error| io::Error::other(format!("cannot read /proc: {error}")))
    }

    fn limit_retransmission(&self, stream: &TcpStream, timeout: Duration) -> io::Result<()> {
        SockRef::from(stream).set_tcp_user_timeout(Some(timeout))
    }

    fn abstract_address(&self, name: &[u8]) -> io::Result<UnixAddress> {
        UnixAddress::from_abstract_name(name)
    }
}
