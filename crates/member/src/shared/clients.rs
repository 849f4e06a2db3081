//! The open client connections and their request rates.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use crate::shared::sliding::Sliding;

/// The id of a client connection; never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(u64);

/// One connection of a client.
#[derive(Debug)]
pub struct Connection {
    /// Identifies the connection within this process.
    pub id: ConnectionId,
    /// The client's address.
    pub address: SocketAddr,
    calls: Mutex<Sliding<u64>>,
}

impl Connection {
    /// Counts the start of a call.
    pub fn calls(&self, now: Instant) {
        *self.calls.lock().at(now) += 1;
    }
}

/// All connections from one address.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Caller {
    /// Its open connections.
    pub connections: u64,
    /// Its recent rate of calls.
    pub calls_per_second: f64,
    /// Its open watches.
    pub watches: u64,
}

/// All open connections of clients.
#[derive(Debug, Default)]
pub struct Clients(Mutex<Open>);

#[derive(Debug, Default)]
struct Open {
    next: u64,
    connections: BTreeMap<ConnectionId, Arc<Connection>>,
}

impl Clients {
    /// Registers a connection until the returned guard is dropped.
    pub fn connected(self: &Arc<Self>, address: SocketAddr) -> Connected {
        let mut open = self.0.lock();
        let id = ConnectionId(open.next);
        open.next += 1;
        let connection = Arc::new(Connection { id, address, calls: Mutex::new(Sliding::new(Instant::now())) });
        open.connections.insert(id, Arc::clone(&connection));
        Connected { clients: Arc::clone(self), connection }
    }

    /// How many connections are open.
    pub fn count(&self) -> usize {
        self.0.lock().connections.len()
    }

    /// The totals per client address. `watches` is the number of watches on each connection.
    pub(crate) fn callers(&self, now: Instant, watches: &BTreeMap<ConnectionId, usize>) -> BTreeMap<IpAddr, Caller> {
        let mut callers = BTreeMap::<IpAddr, Caller>::new();
        for connection in self.0.lock().connections.values() {
            let caller = callers.entry(connection.address.ip()).or_default();
            let rates = connection.calls.lock().rates(now).map(|(count, factor)| *count as f64 * factor);
            caller.connections += 1;
            caller.calls_per_second += rates.iter().sum::<f64>();
            caller.watches += watches.get(&connection.id).map_or(0, |watches| *watches as u64);
        }
        callers
    }
}

/// A connection while it is open.
#[derive(Debug)]
pub struct Connected {
    clients: Arc<Clients>,
    /// The registered connection.
    pub connection: Arc<Connection>,
}

impl Drop for Connected {
    fn drop(&mut self) {
        self.clients.0.lock().connections.remove(&self.connection.id);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn connections_count_for_their_address_while_they_are_open() {
        let clients = Arc::new(Clients::default());
        let [one, two, other] = ["10.0.0.1:1", "10.0.0.1:2", "10.0.0.2:1"]
            .map(|address| clients.connected(address.parse().expect("an address")));
        let now = Instant::now();
        (0..20).for_each(|_| two.connection.calls(now));
        let watches = BTreeMap::from([(one.connection.id, 3), (two.connection.id, 4)]);
        let of = |address: &str| -> Option<Caller> {
            let later = now + Duration::from_secs(4);
            clients.callers(later, &watches).get(&address.parse::<IpAddr>().expect("an address")).copied()
        };
        let first = of("10.0.0.1").expect("connected");
        assert_eq!((first.connections, first.watches), (2, 7));
        assert!((4.0..6.0).contains(&first.calls_per_second), "{first:?}");
        assert_eq!(of("10.0.0.2").expect("connected").calls_per_second, 0.0);
        drop(other);
        assert_eq!((of("10.0.0.2"), clients.count()), (None, 2));
    }
}
