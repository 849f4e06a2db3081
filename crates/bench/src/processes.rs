//! CPU time and memory of the servers under load, read from `/proc` if they run on this machine.
//!
//! Invariant: a total is reported only if every server of the side was found and is still running. The CPU time of half
//! a cluster would look like a fast cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use connect::transport::Address;
use procfs::net::{TcpNetEntry, TcpState};
use procfs::process::{FDTarget, Process};
use procfs::{ProcError, ProcResult};
use rustix::time::{ClockId, clock_gettime};

/// A server process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Pid(pub(crate) u32);

/// The processes of one side; empty if they are not on this machine.
#[derive(Clone, Debug, Default)]
pub(crate) struct Servers {
    pids: BTreeSet<Pid>,
}

impl Servers {
    /// The processes given by the user.
    ///
    /// # Errors
    /// Fails if one does not exist.
    pub(crate) fn given(pids: &[u32]) -> Result<Self, String> {
        let pids: BTreeSet<_> = pids.iter().copied().map(Pid).collect();
        for pid in &pids {
            cpu_time(*pid).map_err(|error| format!("--server-pids: process {}: {error}", pid.0))?;
        }
        Ok(Self { pids })
    }

    /// The processes that listen on `addresses`, or the reason why they cannot be measured.
    pub(crate) fn listening(addresses: &[&Address]) -> Result<Self, String> {
        let unreadable = |error: ProcError| format!("cannot read /proc: {error}");
        let sockets = sockets_by_inode().map_err(unreadable)?;
        let table = tcp_sockets().map_err(unreadable)?;
        let mut pids = BTreeSet::new();
        for address in addresses {
            let Address::Tcp(address) = address else {
                return Err(format!("{address} is a Unix socket"));
            };
            let resolved = address.to_socket_addrs().map_err(|error| format!("{address}: {error}"))?;
            // Binding is the simplest way to check whether an address is local.
            let local = resolved.filter(|resolved| UdpSocket::bind((resolved.ip(), 0)).is_ok());
            let inodes: Vec<u64> = local.flat_map(|local| listening_inodes(&table, local)).collect();
            if inodes.is_empty() {
                return Err(format!("{address} is not on this machine"));
            }
            let found: BTreeSet<_> = inodes.iter().filter_map(|inode| sockets.get(inode)).flatten().copied().collect();
            if found.is_empty() {
                return Err(format!("the process that listens at {address} belongs to another user"));
            }
            pids.extend(found);
        }
        Ok(Self { pids })
    }

    /// Processor time of all processes since they started; none if there are none, or one is gone.
    pub(crate) fn cpu_time(&self) -> Option<Duration> {
        if self.pids.is_empty() {
            return None;
        }
        self.pids.iter().map(|pid| cpu_time(*pid).ok()).sum()
    }

    /// Resident memory in bytes by process; none if there are no processes, or one is gone.
    pub(crate) fn resident_bytes(&self) -> Option<Vec<(Pid, u64)>> {
        if self.pids.is_empty() {
            return None;
        }
        self.pids.iter().map(|pid| Some((*pid, resident_bytes(*pid)?))).collect()
    }
}

/// Processor time of this process since it started.
pub(crate) fn own_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    let seconds = u64::try_from(time.tv_sec).expect("processor time is not negative");
    let nanoseconds = u32::try_from(time.tv_nsec).expect("below one second");
    Duration::new(seconds, nanoseconds)
}

fn process(pid: Pid) -> ProcResult<Process> {
    Process::new(i32::try_from(pid.0).map_err(|_| ProcError::NotFound(None))?)
}

/// User plus system time. The resolution is one clock tick (10 ms), so it is meaningful for phases of a second or more.
fn cpu_time(pid: Pid) -> ProcResult<Duration> {
    let stat = process(pid)?.stat()?;
    let ticks = stat.utime.saturating_add(stat.stime);
    Ok(Duration::from_millis(ticks.saturating_mul(1000) / procfs::ticks_per_second()))
}

fn resident_bytes(pid: Pid) -> Option<u64> {
    process(pid).ok()?.status().ok()?.vmrss?.checked_mul(1024)
}

/// All TCP sockets, both IPv4 and IPv6.
fn tcp_sockets() -> ProcResult<Vec<TcpNetEntry>> {
    let mut sockets = Vec::new();
    for table in [procfs::net::tcp(), procfs::net::tcp6()] {
        match table {
            Ok(table) => sockets.extend(table),
            // The protocol is disabled in the kernel.
            Err(ProcError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(sockets)
}

/// The processes that hold each socket, among those that this user may inspect.
fn sockets_by_inode() -> ProcResult<BTreeMap<u64, Vec<Pid>>> {
    let mut holders: BTreeMap<u64, Vec<Pid>> = BTreeMap::new();
    // An unreadable process belongs to another user or has just exited. It is skipped, and `listening` reports any
    // endpoint that is left without a process.
    for process in procfs::process::all_processes()?.flatten() {
        let Ok(files) = process.fd() else { continue };
        for file in files.flatten() {
            if let FDTarget::Socket(inode) = file.target {
                holders.entry(inode).or_default().push(Pid(process.pid.cast_unsigned()));
            }
        }
    }
    Ok(holders)
}

/// Inodes of the sockets that listen on `address`, or on its port at the wildcard address.
fn listening_inodes(sockets: &[TcpNetEntry], address: SocketAddr) -> Vec<u64> {
    let accepts = |local: SocketAddr| {
        let ip = local.ip().to_canonical();
        local.port() == address.port() && (ip.is_unspecified() || ip == address.ip())
    };
    let listening = sockets.iter().filter(|socket| socket.state == TcpState::Listen);
    listening.filter(|socket| accepts(socket.local_address)).map(|socket| socket.inode).collect()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::time::{Duration, Instant};

    use procfs::FromBufReadSI;
    use procfs::net::TcpNetEntries;

    use super::{Address, Pid, Servers, listening_inodes, own_cpu_time};

    const TCP: &str = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:305B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 23456 1 0000 100 0 0 10 0
   1: 0100007F:305B 0100007F:9C40 01 00000000:00000000 00:00000000 00000000     0        0 99999 1 0000 20 4 30 10 -1
   2: 00000000:305B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 34567 1 0000 100 0 0 10 0
   3: 0200007F:305B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 45678 1 0000 100 0 0 10 0
   4: 0100007F:305C 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 56789 1 0000 100 0 0 10 0
";
    const TCP6: &str = "\
  sl  local_address                         remote_address                        st tx_queue rx_queue tr tm->when
   0: 00000000000000000000000000000000:094B 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 111 1
   1: 00000000000000000000000001000000:094B 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 222 1
   2: 0000000000000000FFFF00000100007F:094B 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 333 1
";

    fn inodes(table: &str, address: &str) -> Vec<u64> {
        let sockets = TcpNetEntries::from_buf_read(table.as_bytes(), procfs::current_system_info()).unwrap();
        listening_inodes(&sockets.0, address.parse().unwrap())
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn listeners_on_the_address_or_on_any_are_found() {
        assert_eq!(inodes(TCP, "127.0.0.1:12379"), [23456, 34567]);
        assert_eq!(inodes(TCP, "127.0.0.1:12380"), [56789]);
        assert_eq!(inodes(TCP, "127.0.0.1:1"), [0_u64; 0]);
        assert_eq!(inodes(TCP6, "[::1]:2379"), [111, 222]);
        assert_eq!(inodes(TCP6, "127.0.0.1:2379"), [111, 333]);
    }

    #[test]
    fn this_process_is_found_behind_its_listener() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = Address::Tcp(listener.local_addr().unwrap().to_string());
        let servers = Servers::listening(&[&address]).unwrap();
        assert_eq!(servers.pids.iter().copied().collect::<Vec<_>>(), [Pid(std::process::id())]);
        let resident = servers.resident_bytes().unwrap();
        assert!(resident[0].1 > 100_000, "{resident:?}");
        let (before, started) = (own_cpu_time(), Instant::now());
        while own_cpu_time() - before < Duration::from_millis(30) {
            assert!(started.elapsed() < Duration::from_secs(60), "a busy loop must use processor time");
        }
        assert!(servers.cpu_time().unwrap() >= Duration::from_millis(20));
    }

    #[test]
    fn an_endpoint_without_listener_is_not_measured() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = Address::Tcp(listener.local_addr().unwrap().to_string());
        drop(listener);
        assert!(Servers::listening(&[&address]).unwrap_err().contains("not on this machine"));
        assert!(Servers::given(&[u32::MAX]).unwrap_err().contains("--server-pids"));
        assert_eq!(Servers::default().cpu_time(), None);
    }
}
