//! Chooses the ports of the demo's members.
//!
//! Invariant: a member of a kept cluster gets the same ports on every run, or none.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;

/// First port tried.
const BASE_PORT: u16 = 2379;

/// The two ports of one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ports {
    pub(super) client: u16,
    pub(super) peer: u16,
}

/// The arguments that restrict the choice of ports.
#[derive(Debug, Clone, Copy)]
pub(super) struct PortChoice {
    /// `--base-port`.
    pub(super) base: Option<u16>,
    /// Whether there is a `--data-dir`.
    pub(super) is_kept: bool,
}

impl PortChoice {
    /// Picks two ports for each of these members: the preferred ones, or any free ones if the arguments allow that.
    pub(super) fn pick(self, numbers: Range<u16>) -> Result<Vec<Ports>, String> {
        let any_free = |count| free_ports(count).map_err(|error| format!("no free ports: {error}"));
        let base = match self.base.unwrap_or(BASE_PORT) {
            0 if self.is_kept => {
                return Err(
                    "a cluster with --data-dir needs the same ports on every run; omit --base-port 0".to_owned()
                );
            }
            0 => return any_free(numbers.len()),
            base => base,
        };
        let wanted: Vec<Ports> =
            numbers.map(|number| Ports { client: base + 2 * number, peer: base + 2 * number + 1 }).collect();
        let taken = wanted.iter().flat_map(|ports| [ports.client, ports.peer]).find(|port| !is_free(*port));
        let Some(taken) = taken else { return Ok(wanted) };
        if self.base.is_some() {
            return Err(format!("port {taken} is in use; choose another --base-port"));
        }
        if self.is_kept {
            return Err(format!(
                "port {taken} is in use, and a cluster with --data-dir needs the same ports on every run; choose a \
                 free --base-port and use it every time"
            ));
        }
        any_free(wanted.len())
    }
}

fn is_free(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

/// Free ports, all held until the last is found so that none comes twice.
fn free_ports(nodes: usize) -> io::Result<Vec<Ports>> {
    let mut held = Vec::new();
    let mut next = || -> io::Result<u16> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let port = listener.local_addr()?.port();
        held.push(listener);
        Ok(port)
    };
    (0..nodes).map(|_| Ok(Ports { client: next()?, peer: next()? })).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wanted_ports_are_used_or_refused() {
        let held = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        let port = held.local_addr().expect("an address").port();
        let error = PortChoice { base: Some(port), is_kept: false }.pick(0..3).expect_err("taken");
        assert!(error.contains(&format!("port {port} is in use")), "{error}");
    }

    #[test]
    fn free_ports_are_all_different() {
        let ports = free_ports(3).expect("ports");
        let mut all: Vec<u16> = ports.iter().flat_map(|ports| [ports.client, ports.peer]).collect();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 6);
    }
}
