//! CPU time and memory of the servers under load, if they run on this machine.
//!
//! Invariant: a total is reported only if every server of the side was found and is still running. The CPU time of half
//! a cluster would look like a fast cluster.

use std::collections::BTreeSet;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use connect::transport::Address;
use platform::{Listener, system};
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
            system().cpu_time_of(pid.0).map_err(|error| format!("--server-pids: process {}: {error}", pid.0))?;
        }
        Ok(Self { pids })
    }

    /// The processes that listen on `addresses`, or the reason why they cannot be measured.
    pub(crate) fn listening(addresses: &[&Address]) -> Result<Self, String> {
        let listeners = system().listeners().map_err(|error| error.to_string())?;
        let mut pids = BTreeSet::new();
        for address in addresses {
            let Address::Tcp(address) = address else {
                return Err(format!("{address} is a Unix socket"));
            };
            let resolved = address.to_socket_addrs().map_err(|error| format!("{address}: {error}"))?;
            // Binding is the simplest way to check whether an address is local.
            let local = resolved.filter(|resolved| UdpSocket::bind((resolved.ip(), 0)).is_ok());
            let sockets: Vec<&Listener> = local.flat_map(|local| accepting(&listeners, local)).collect();
            if sockets.is_empty() {
                return Err(format!("{address} is not on this machine"));
            }
            let found: BTreeSet<_> = sockets.iter().flat_map(|socket| &socket.pids).copied().map(Pid).collect();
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
        self.pids.iter().map(|pid| system().cpu_time_of(pid.0).ok()).sum()
    }

    /// Resident memory in bytes by process; none if there are no processes, or one is gone.
    pub(crate) fn resident_bytes(&self) -> Option<Vec<(Pid, u64)>> {
        if self.pids.is_empty() {
            return None;
        }
        self.pids.iter().map(|pid| Some((*pid, system().memory_of(pid.0).ok()?.resident_bytes?))).collect()
    }
}

/// Processor time of this process since it started.
pub(crate) fn own_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    let seconds = u64::try_from(time.tv_sec).expect("processor time is not negative");
    let nanoseconds = u32::try_from(time.tv_nsec).expect("below one second");
    Duration::new(seconds, nanoseconds)
}

/// The sockets that listen on `address`, or on its port at the wildcard address.
fn accepting(listeners: &[Listener], address: SocketAddr) -> impl Iterator<Item = &Listener> {
    listeners.iter().filter(move |listener| {
        let ip = listener.address.ip().to_canonical();
        listener.address.port() == address.port() && (ip.is_unspecified() || ip == address.ip())
    })
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::time::{Duration, Instant};

    use super::{Address, Listener, Pid, Servers, accepting, own_cpu_time};

    /// The positions of the `bound` addresses that accept connections to `address`.
    fn positions(bound: &[&str], address: &str) -> Vec<u32> {
        let listener = |(bound, pid): (&&str, u32)| Listener { address: bound.parse().unwrap(), pids: vec![pid] };
        let listeners: Vec<_> = bound.iter().zip(0..).map(listener).collect();
        accepting(&listeners, address.parse().unwrap()).map(|listener| listener.pids[0]).collect()
    }

    #[test]
    fn listeners_on_the_address_or_on_any_are_found() {
        let ipv4 = ["127.0.0.1:12379", "0.0.0.0:12379", "127.0.0.2:12379", "127.0.0.1:12380"];
        assert_eq!(positions(&ipv4, "127.0.0.1:12379"), [0, 1]);
        assert_eq!(positions(&ipv4, "127.0.0.1:12380"), [3]);
        assert_eq!(positions(&ipv4, "127.0.0.1:1"), [0_u32; 0]);
        let ipv6 = ["[::]:2379", "[::1]:2379", "[::ffff:127.0.0.1]:2379"];
        assert_eq!(positions(&ipv6, "[::1]:2379"), [0, 1]);
        assert_eq!(positions(&ipv6, "127.0.0.1:2379"), [0, 2]);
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
