//! The calls that differ between systems. Each states what its fallback does.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::os::unix::net::SocketAddr as UnixAddress;
use std::path::Path;
use std::time::Duration;

use rustix::process::Pid;
use tokio::net::TcpStream;

/// The memory of a process. A kernel thread or a zombie has none.
#[derive(Clone, Copy, Debug)]
pub struct Memory {
    /// The part that is in physical memory.
    pub resident_bytes: Option<u64>,
    /// The size of the address space.
    pub virtual_bytes: Option<u64>,
}

/// A listening TCP socket on this machine.
#[derive(Clone, Debug)]
pub struct Listener {
    /// The address to which it is bound.
    pub address: SocketAddr,
    /// The processes that hold it, among those that this user may inspect.
    pub pids: Vec<u32>,
}

/// An operating system. Unless stated otherwise, the fallback of a call fails with [`io::ErrorKind::Unsupported`].
pub trait System {
    /// A monotonic time that keeps running while the machine is suspended. The fallback is `CLOCK_MONOTONIC`, which
    /// does so on macOS, but not on every system.
    fn uptime(&self) -> Duration;

    /// Starts the writeback of a range of a file, and removes its clean pages from the page cache. Without a `length`,
    /// the range extends to the end. This is only advice, and the fallback does nothing.
    fn release_pages(&self, file: &File, offset: u64, length: Option<NonZeroU64>);

    /// Allocates the first `bytes` of a file. Fails with [`io::ErrorKind::Unsupported`] if its file system cannot.
    fn preallocate(&self, file: &File, bytes: u64) -> io::Result<()>;

    /// Sets the niceness of the calling thread only.
    fn set_thread_niceness(&self, niceness: i32) -> io::Result<()>;

    /// Blocks the calling thread until this process has used this much further CPU time. It may return earlier, and the
    /// fallback returns at once.
    fn sleep_for_cpu_time(&self, time: Duration);

    /// Lets this process and its future children use transparent huge pages as the machine is configured. The fallback
    /// does nothing.
    fn allow_huge_pages(&self);

    /// The highest soft limit on descriptors that can be set below this hard limit. `None` is unlimited. The fallback
    /// is a number that macOS accepts, where the hard limit is usually unlimited but the soft limit cannot be.
    fn descriptor_limit_max(&self, hard_limit: Option<u64>) -> Option<u64>;

    /// The directory below which `proc` and `sys` describe this process, as on Linux. The fallback has none.
    fn procfs_parent(&self) -> Option<&'static Path>;

    /// The number of descriptors that this process has open.
    fn open_descriptors(&self) -> io::Result<usize>;

    /// The start time of this process, in seconds since the Unix epoch.
    fn start_unix_seconds(&self) -> io::Result<f64>;

    /// The memory of this process.
    fn own_memory(&self) -> io::Result<Memory>;

    /// The memory of any process.
    fn memory_of(&self, pid: u32) -> io::Result<Memory>;

    /// The user and system time of any process. The resolution is one clock tick (10 ms).
    fn cpu_time_of(&self, pid: u32) -> io::Result<Duration>;

    /// Whether this process has requested to adopt its orphaned descendants. The fallback is `false`.
    fn is_subreaper(&self) -> bool;

    /// Makes this process adopt its orphaned descendants. The fallback does nothing.
    fn adopt_orphans(&self) -> io::Result<()>;

    /// The descendants of this process that have not exited, as far as they can be found. The fallback finds none.
    fn descendants(&self) -> Vec<Pid>;

    /// The processes of a session, as far as they can be found. The fallback finds none.
    fn session_members(&self, session: Pid) -> Vec<Pid>;

    /// All listening TCP sockets, both IPv4 and IPv6.
    fn listeners(&self) -> io::Result<Vec<Listener>>;

    /// Closes a connection whose data stays unacknowledged for `timeout`. The fallback keeps the system's timeout.
    fn limit_retransmission(&self, stream: &TcpStream, timeout: Duration) -> io::Result<()>;

    /// The address of a Unix socket that has a name instead of a file.
    fn abstract_address(&self, name: &[u8]) -> io::Result<UnixAddress>;
}
