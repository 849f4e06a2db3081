//! A virtual network: one network namespace per node, joined by a bridge, with links cut by routes.
//!
//! Invariant: a cut link drops packets silently. Connections are neither refused nor reset, as with a pulled cable.

use std::net::Ipv6Addr;
use std::os::fd::AsFd as _;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use test_machine::{probe, run, skip_for_lack_of};

use crate::support::cluster::Cluster;

/// The bridge and the namespaces; gone when dropped.
pub(crate) struct Namespaces {
    /// Part of all names, so that runs side by side do not meet.
    run: u32,
    /// The positions that have a namespace.
    machines: Vec<usize>,
}

/// Creates a link in a namespace that disappears at once.
const PROBE: &str = "unshare --net --mount ip link add probe type veth peer name other";

#[track_caller]
fn ip(words: &str) {
    run(Command::new("ip").args(words.split_whitespace()));
}

impl Namespaces {
    /// Moves a cluster that is not started yet into namespaces. Returns `None` if the test must be skipped, which has
    /// then been reported.
    pub(crate) fn around(cluster: &mut Cluster) -> Option<Self> {
        // The tests of one process run concurrently, so its ID alone is not unique.
        static CREATED: AtomicU32 = AtomicU32::new(0);
        if !probe(&PROBE.split(' ').collect::<Vec<_>>()) {
            skip_for_lack_of("iproute2, and permission to create network namespaces");
            return None;
        }
        let run = std::process::id() * 100 + CREATED.fetch_add(1, Ordering::Relaxed);
        let mut namespaces = Self { run, machines: Vec::new() };
        namespaces.build(cluster.nodes.len());
        let moves: Vec<(String, String)> = (cluster.nodes.iter().enumerate())
            .flat_map(|(at, node)| [node.client_port, node.peer_port].map(|port| (at, port)))
            .map(|(at, port)| (format!("127.0.0.1:{port}"), format!("{}:{port}", namespaces.address(at))))
            .collect();
        for (at, node) in cluster.nodes.iter_mut().enumerate() {
            for word in &mut node.flags {
                *word = moves.iter().fold(word.clone(), |word, (from, to)| word.replace(from, to));
            }
            node.host = namespaces.address(at);
            node.wrapper = ["ip", "netns", "exec"].map(str::to_owned).into();
            node.wrapper.push(namespaces.name(at));
        }
        Some(namespaces)
    }

    pub(crate) fn name(&self, at: usize) -> String {
        format!("sinew{}-{at}", self.run)
    }

    fn bridge(&self) -> String {
        format!("sx{}", self.run)
    }

    /// The third byte tells runs apart; the last is the node's place, after the bridge's own address.
    pub(crate) fn address(&self, at: usize) -> String {
        format!("10.213.{}.{}", self.run % 251, at + 2)
    }

    fn build(&mut self, size: usize) {
        let bridge = self.bridge();
        ip(&format!("link add {bridge} type bridge"));
        ip(&format!("addr add 10.213.{}.1/24 dev {bridge}", self.run % 251));
        ip(&format!("link set {bridge} up"));
        for at in 0..size {
            self.add(at);
        }
    }

    /// Adds a machine at this position.
    pub(crate) fn add(&mut self, at: usize) {
        self.machines.push(at);
        let name = self.name(at);
        let cable = format!("{}v{at}", self.bridge());
        ip(&format!("netns add {name}"));
        ip(&format!("link add {cable} type veth peer name eth0 netns {name}"));
        ip(&format!("link set {cable} master {} up", self.bridge()));
        ip(&format!("-n {name} addr add {}/24 dev eth0", self.address(at)));
        ip(&format!("-n {name} link set eth0 up"));
        ip(&format!("-n {name} link set lo up"));
    }

    /// Makes packets to a position without a machine vanish. Otherwise the sender would notice that ARP fails.
    pub(crate) fn silence(&self, at: usize) {
        for from in &self.machines {
            ip(&format!("-n {} neigh add {} lladdr 02:00:00:00:00:01 dev eth0", self.name(*from), self.address(at)));
        }
    }

    /// Gives the machine at this position an IPv6 network, and returns addresses in it that drop all packets. Returns
    /// `None` if the test must be skipped, which has then been reported.
    pub(crate) fn silent_ipv6(&self, at: usize, count: u16) -> Option<Vec<Ipv6Addr>> {
        if !probe(&["unshare", "--net", "ip", "addr", "add", "2001:db8::1/64", "dev", "lo"]) {
            skip_for_lack_of("a kernel with IPv6");
            return None;
        }
        let name = self.name(at);
        ip(&format!("-n {name} addr add 2001:db8::1/64 dev eth0 nodad"));
        let addresses: Vec<_> = (0..count).map(|last| Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 1, last)).collect();
        for address in &addresses {
            ip(&format!("-n {name} neigh add {address} lladdr 02:00:00:00:00:01 dev eth0"));
        }
        Some(addresses)
    }

    /// Creates sockets on the machine at this position.
    pub(crate) fn inside<T: Send>(&self, at: usize, create: impl FnOnce() -> T + Send) -> T {
        let namespace = std::fs::File::open(format!("/var/run/netns/{}", self.name(at))).expect("the namespace");
        let enter = || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).expect("permission");
            create()
        };
        std::thread::scope(|scope| scope.spawn(enter).join().expect("the sockets"))
    }

    /// Cuts or restores the route from one node to another.
    fn route(&self, verb: &str, from: usize, to: usize) {
        ip(&format!("-n {} route {verb} blackhole {}/32", self.name(from), self.address(to)));
    }

    /// Pulls the cable between two nodes.
    pub(crate) fn cut(&self, one: usize, other: usize) {
        self.route("add", one, other);
        self.route("add", other, one);
    }

    /// Restores the link between two nodes.
    pub(crate) fn reconnect(&self, one: usize, other: usize) {
        self.route("del", one, other);
        self.route("del", other, one);
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        // After a failed setup, some of these do not exist.
        for &at in &self.machines {
            let _ = Command::new("ip").args(["netns", "del", &self.name(at)]).output();
        }
        let _ = Command::new("ip").args(["link", "del", &self.bridge()]).output();
    }
}
