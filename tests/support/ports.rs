//! Allocates TCP ports that no other test uses, whether it runs in this process or in another.
//!
//! A process reserves a block of ports by binding a UDP socket to the first, and returns each port at most once. The
//! kernel releases the reservation when the process exits.

use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

/// Below the ephemeral ports of outgoing connections, so that a stopped node's port is still free when it restarts.
const PORTS: Range<u16> = 12_000..32_000;

/// Each block takes a file descriptor, and each process at least one block.
const PORTS_PER_BLOCK: u16 = 100;

/// A port on which nothing listens.
pub(crate) fn free_port() -> u16 {
    free_ports(1)
}

/// The URL of a member that never starts.
pub(crate) fn unused_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

/// The first of `count` consecutive ports on which nothing listens.
pub(crate) fn free_ports(count: u16) -> u16 {
    static ALLOCATOR: Mutex<Allocator> = Mutex::new(Allocator::new());
    assert!(count <= PORTS_PER_BLOCK, "{count} ports do not fit in a block of {PORTS_PER_BLOCK}");
    ALLOCATOR.lock().expect("no earlier allocation failed").allocate(count)
}

struct Allocator {
    reservations: Vec<UdpSocket>,
    /// The rest of the latest block.
    unused: Range<u16>,
}

impl Allocator {
    const fn new() -> Self {
        Self { reservations: Vec::new(), unused: 0..0 }
    }

    fn allocate(&mut self, count: u16) -> u16 {
        loop {
            if self.unused.len() < usize::from(count) {
                self.reserve_block();
            }
            let first = self.unused.start;
            self.unused.start += count;
            if (first..first + count).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok()) {
                return first;
            }
        }
    }

    fn reserve_block(&mut self) {
        let blocks = PORTS.step_by(PORTS_PER_BLOCK.into());
        let count = blocks.len();
        // Processes start at different blocks, so that a test rarely reuses the ports of the one before it.
        let mut blocks = blocks.cycle().skip(std::process::id() as usize % count).take(count);
        let reserved = blocks.find_map(|first| Some((first, UdpSocket::bind(("127.0.0.1", first)).ok()?)));
        let (first, socket) = reserved.unwrap_or_else(|| panic!("no block of ports in {PORTS:?} can be reserved"));
        self.reservations.push(socket);
        self.unused = first..first + PORTS_PER_BLOCK;
    }
}

#[test]
fn independent_allocators_never_return_the_same_port() {
    // Like two processes, they share no memory. Both start at the same block, and need more than one.
    let mut allocators = [Allocator::new(), Allocator::new()];
    let mut returned = std::collections::BTreeSet::new();
    for count in 1..=20 {
        for allocator in &mut allocators {
            let first = allocator.allocate(count);
            for port in first..first + count {
                assert!(returned.insert(port), "port {port} was returned twice");
            }
        }
    }
}

#[test]
fn a_port_with_a_listener_is_skipped() {
    let mut allocator = Allocator::new();
    allocator.reserve_block();
    let listen = |port| Some((port, TcpListener::bind(("127.0.0.1", port)).ok()?));
    let (busy, _listener) = allocator.unused.clone().find_map(listen).expect("a free port");
    assert_ne!(allocator.allocate(1), busy);
}
