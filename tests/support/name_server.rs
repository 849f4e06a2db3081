//! Host names for a cluster in [`Namespaces`]: a mock name server, a silent host, and a machine for clients.
//!
//! Invariant: a wrapped process has its own resolver configuration, and no route out of the virtual network.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::net::UdpSocket;

use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::netns::Namespaces;

/// The position of the machine that runs the name server and the clients.
pub(crate) const CLIENTS: usize = 98;
/// A machine that drops all packets. The clients' resolver sorts its address first, as the closest to their own.
pub(crate) const SILENT: usize = 99;

/// `ip netns exec` has created a mount namespace, which these mounts do not leave.
const WITH_RESOLVER: &str =
    r#"for file in resolv.conf nsswitch.conf; do mount --bind "$0/$file" "/etc/$file" || exit; done; exec "$@""#;

type Zone = BTreeMap<String, Entry>;

/// What the server does with a query for a name.
pub(crate) enum Entry {
    /// Returns these addresses; without any, it reports a server failure.
    Addresses(Vec<IpAddr>),
    /// Reports that the name does not exist.
    Deleted,
    /// Does not respond.
    Ignored,
}

/// Serves until the scenario ends, on its thread, so commands must not block.
pub(crate) struct NameServer {
    pub(crate) network: Namespaces,
    zone: Arc<Mutex<Zone>>,
    folder: TempDir,
}

impl NameServer {
    /// Like [`Namespaces::around`]. The advertised peer URLs have the names `n0.test`, `n1.test` and so on.
    pub(crate) fn around(cluster: &mut Cluster) -> Option<Self> {
        let mut network = Namespaces::around(cluster)?;
        network.add(CLIENTS);
        network.silence(SILENT);
        let address = network.address(CLIENTS);
        let socket = network.inside(CLIENTS, || std::net::UdpSocket::bind((address, 53)).expect("a port"));
        socket.set_nonblocking(true).expect("a socket");
        let server = Self { network, zone: Arc::default(), folder: tempfile::tempdir().expect("a temporary folder") };
        tokio::spawn(serve(UdpSocket::from_std(socket).expect("a socket"), Arc::clone(&server.zone)));
        fs::write(server.folder.path().join("nsswitch.conf"), "hosts: dns\n").expect("a file");
        server.configure(&[CLIENTS], 5);
        for at in 0..cluster.nodes.len() {
            server.set(&format!("n{at}.test"), &[at]);
            cluster.nodes[at].wrapper = server.wrapper(at);
            let port = cluster.nodes[at].peer_port;
            let address = format!("{}:{port}", server.network.address(at));
            for flags in cluster.nodes.iter_mut().map(|node| &mut node.flags) {
                for index in 1..flags.len() {
                    if flags[index - 1].starts_with("--initial-") {
                        flags[index] = flags[index].replace(&address, &format!("n{at}.test:{port}"));
                    }
                }
            }
        }
        Some(server)
    }

    /// Gives `name` the addresses of the machines at these positions.
    pub(crate) fn set(&self, name: &str, machines: &[usize]) {
        let addresses = machines.iter().map(|at| self.network.address(*at).parse().expect("an address"));
        self.set_entry(name, Entry::Addresses(addresses.collect()));
    }

    pub(crate) fn set_entry(&self, name: &str, entry: Entry) {
        self.zone.lock().insert(name.to_owned(), entry);
    }

    /// Makes all processes, also running ones, query these machines in turn.
    pub(crate) fn configure(&self, machines: &[usize], timeout_s: u32) {
        let servers: Vec<_> = machines.iter().map(|at| format!("nameserver {}", self.network.address(*at))).collect();
        let text = format!("{}\nsearch .\noptions timeout:{timeout_s} attempts:1\n", servers.join("\n"));
        fs::write(self.folder.path().join("resolv.conf"), text).expect("a file");
    }

    /// A command on the clients' machine.
    pub(crate) fn command(&self, line: &str) -> Cli {
        Cli::new(line.split(' ')).wrapped_in(&self.wrapper(CLIENTS))
    }

    fn wrapper(&self, at: usize) -> Vec<String> {
        let folder = self.folder.path().to_str().expect("a path in UTF-8");
        ["ip", "netns", "exec", &self.network.name(at), "sh", "-c", WITH_RESOLVER, folder].map(str::to_owned).into()
    }
}

async fn serve(socket: UdpSocket, zone: Arc<Mutex<Zone>>) {
    let mut query = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut query).await {
        let Some(response) = respond(&query[..length], &zone.lock()) else { continue };
        socket.send_to(&response, client).await.expect("a route to the client");
    }
}

/// See RFC 1035, section 4.1. An unknown name gets a server failure.
fn respond(query: &[u8], zone: &Zone) -> Option<Vec<u8>> {
    let mut labels = Vec::new();
    let mut offset = 12;
    while let length @ 1.. = usize::from(query[offset]) {
        labels.push(String::from_utf8_lossy(&query[offset + 1..][..length]));
        offset += 1 + length;
    }
    let (code, known) = match zone.get(&labels.join(".")) {
        Some(Entry::Addresses(known)) if !known.is_empty() => (0, known.as_slice()),
        Some(Entry::Addresses(_)) | None => (2, &[][..]),
        Some(Entry::Deleted) => (3, &[][..]),
        Some(Entry::Ignored) => return None,
    };
    let kind = query[offset + 2];
    let data = |address: &IpAddr| match address {
        IpAddr::V4(address) => (kind == 1).then(|| address.octets().to_vec()),
        IpAddr::V6(address) => (kind == 28).then(|| address.octets().to_vec()),
    };
    let records: Vec<_> = known.iter().filter_map(data).collect();
    let mut response = vec![query[0], query[1], 0x85, 0x80 | code, 0, 1, 0, records.len() as u8, 0, 0, 0, 0];
    response.extend(&query[12..offset + 5]);
    for data in records {
        response.extend([0xc0, 12, 0, kind, 0, 1, 0, 0, 0, 0, 0, data.len() as u8]);
        response.extend(data);
    }
    Some(response)
}
