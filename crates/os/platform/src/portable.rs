//! The fallbacks, which use only POSIX. They suffice for the demo and the client commands, but not for production.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::unix::net::SocketAddr as UnixAddress;
use std::path::Path;
use std::time::Duration;

use rustix::process::Pid;
use rustix::time::{ClockId, clock_gettime};
use tokio::net::TcpStream;

use crate::system::{Listener, Memory, System};

/// `OPEN_MAX` of macOS.
const DESCRIPTORS_MAX: u64 = 10_240;

/// Any Unix system.
pub(crate) struct Portable;

impl System for Portable {
    fn uptime(&self) -> Duration {
        Duration::try_from(clock_gettime(ClockId::Monotonic)).expect("the uptime is not negative")
    }

    fn release_pages(&self, _file: &File, _offset: u64, _length: Option<NonZeroU64>) {}

    fn preallocate(&self, _file: &File, _bytes: u64) -> io::Result<()> {
        needs_linux("preallocating a file")
    }

    fn set_thread_niceness(&self, _niceness: i32) -> io::Result<()> {
        needs_linux("setting the niceness of a thread")
    }

    fn sleep_for_cpu_time(&self, _time: Duration) {}

    fn allow_huge_pages(&self) {}

    fn descriptor_limit_max(&self, hard_limit: Option<u64>) -> Option<u64> {
        Some(hard_limit.unwrap_or(u64::MAX).min(DESCRIPTORS_MAX))
    }

    fn procfs_parent(&self) -> Option<&'static Path> {
        None
    }

    fn open_descriptors(&self) -> io::Result<usize> {
        needs_linux("counting descriptors")
    }

    fn start_unix_seconds(&self) -> io::Result<f64> {
        needs_linux("measuring a process")
    }

    fn own_memory(&self) -> io::Result<Memory> {
        needs_linux("measuring a process")
    }

    fn memory_of(&self, _pid: u32) -> io::Result<Memory> {
        needs_linux("measuring a process")
    }

    fn cpu_time_of(&self, _pid: u32) -> io::Result<Duration> {
        needs_linux("measuring a process")
    }

    fn is_subreaper(&self) -> bool {
        false
    }

    fn adopt_orphans(&self) -> io::Result<()> {
        Ok(())
    }

    fn descendants(&self) -> Vec<Pid> {
        Vec::new()
    }

    fn session_members(&self, _session: Pid) -> Vec<Pid> {
        Vec::new()
    }

    fn listeners(&self) -> io::Result<Vec<Listener>> {
        needs_linux("finding the process behind a port")
    }

    fn limit_retransmission(&self, _stream: &TcpStream, _timeout: Duration) -> io::Result<()> {
        Ok(())
    }

    fn abstract_address(&self, _name: &[u8]) -> io::Result<UnixAddress> {
        needs_linux("an abstract socket address")
    }
}

fn needs_linux<T>(subject: &str) -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::Unsupported, format!("{subject} needs Linux")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_descriptor_limit_is_finite_and_within_the_hard_limit() {
        assert_eq!(Portable.descriptor_limit_max(None), Some(DESCRIPTORS_MAX));
        assert_eq!(Portable.descriptor_limit_max(Some(1 << 20)), Some(DESCRIPTORS_MAX));
        assert_eq!(Portable.descriptor_limit_max(Some(256)), Some(256));
    }
}
