//! Ports.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU16, Ordering};

/// Ports are handed out below the range from which the system picks the local end of outgoing connections, so that a
/// stopped node's port is still free when it comes back.
const PORTS: std::ops::Range<u16> = 12_000..32_000;

/// A port nobody listens on.
pub(crate) fn free_port() -> u16 {
    free_ports(1)
}

/// The URL of a member that never starts.
pub(crate) fn unused_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

/// The first of `count` neighbouring ports nobody listens on; no other call of this run returns one of them.
pub(crate) fn free_ports(count: u16) -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // The same for every count, or calls with different ones would count from different places and meet.
    let width = PORTS.end - PORTS.start;
    // Runs side by side start at different places.
    let start = std::process::id().wrapping_mul(97) % u32::from(width);
    for _ in 0..width {
        let offset = (start + u32::from(NEXT.fetch_add(count, Ordering::Relaxed))) % u32::from(width);
        let first = PORTS.start + offset as u16;
        if (first..first + count).all(|port| PORTS.contains(&port) && TcpListener::bind(("127.0.0.1", port)).is_ok()) {
            return first;
        }
    }
    panic!("no {count} free ports in {PORTS:?}");
}
