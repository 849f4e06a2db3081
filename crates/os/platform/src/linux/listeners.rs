//! Finds the listening TCP sockets and their processes in `/proc`.

use std::collections::BTreeMap;

use procfs::net::{TcpNetEntry, TcpState};
use procfs::process::FDTarget;
use procfs::{ProcError, ProcResult};

use crate::system::Listener;

/// The processes that hold each socket, by its inode.
type Holders = BTreeMap<u64, Vec<u32>>;

pub(super) fn all() -> ProcResult<Vec<Listener>> {
    let holders = holders()?;
    Ok(listening(&tcp_sockets()?, &holders))
}

fn listening(sockets: &[TcpNetEntry], holders: &Holders) -> Vec<Listener> {
    let listener = |socket: &TcpNetEntry| Listener {
        address: socket.local_address,
        pids: holders.get(&socket.inode).cloned().unwrap_or_default(),
    };
    sockets.iter().filter(|socket| socket.state == TcpState::Listen).map(listener).collect()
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

fn holders() -> ProcResult<Holders> {
    let mut holders = Holders::new();
    // An unreadable process belongs to another user or has just exited. Its listeners are reported without it.
    for process in procfs::process::all_processes()?.flatten() {
        let Ok(files) = process.fd() else { continue };
        for file in files.flatten() {
            if let FDTarget::Socket(inode) = file.target {
                holders.entry(inode).or_default().push(process.pid.cast_unsigned());
            }
        }
    }
    Ok(holders)
}

#[cfg(test)]
mod tests {
    use procfs::FromBufReadSI;
    use procfs::net::TcpNetEntries;

    use super::*;

    const TCP: &str = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:305B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 23456 1 0000 100 0 0 10 0
   1: 0100007F:305B 0100007F:9C40 01 00000000:00000000 00:00000000 00000000     0        0 99999 1 0000 20 4 30 10 -1
   2: 00000000:305B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 34567 1 0000 100 0 0 10 0
";

    #[test]
    #[cfg(target_endian = "little")]
    fn only_listening_sockets_are_reported_even_without_a_process() {
        let sockets = TcpNetEntries::from_buf_read(TCP.as_bytes(), procfs::current_system_info()).unwrap();
        let found = listening(&sockets.0, &Holders::from([(23456, vec![7, 8]), (99999, vec![9])]));
        let found: Vec<_> = found.iter().map(|listener| format!("{} {:?}", listener.address, listener.pids)).collect();
        assert_eq!(found, ["127.0.0.1:12379 [7, 8]", "0.0.0.0:12379 []"]);
    }
}
