//! The open client connections, and who uses them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use api::sinew::v1::{Caller, ClientLoad};
use http::HeaderValue;
use parking_lot::Mutex;

use crate::shared::accounts::Accounts;
use crate::shared::deliveries::Deliveries;
use crate::shared::requester::{Requester, Session};

/// The id of a client connection; never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(u64);

/// What the user of a call depends on, apart from its connection: the generation of users and roles, and its token.
pub(crate) type Credentials = (u64, Option<HeaderValue>);

/// One connection of a client.
#[derive(Debug)]
pub struct Connection {
    /// Identifies the connection within this process.
    pub id: ConnectionId,
    /// The client's address.
    pub address: SocketAddr,
    accounts: Arc<Mutex<Accounts>>,
    deliveries: Arc<Deliveries>,
    /// The requester of the last call, so that a token is not verified twice for each.
    last: Mutex<Option<(Option<Credentials>, Requester)>>,
}

impl Connection {
    /// The requester of a call whose user is not known.
    pub fn anonymous(&self) -> Requester {
        self.requester(None, || Some(None))
    }

    /// The requester of a call. `identify` returns its user, or `None` if the credentials are not valid.
    pub(crate) fn requester(
        &self,
        credentials: Option<Credentials>,
        identify: impl FnOnce() -> Option<Option<String>>,
    ) -> Requester {
        if let Some((_, requester)) = self.last.lock().as_ref().filter(|(last, _)| *last == credentials) {
            return requester.clone();
        }
        let Some(user) = identify() else { return self.anonymous() };
        let account = self.accounts.lock().open(self.address.ip(), user.map(Arc::from), Instant::now());
        let session =
            Session { connection: self.id, account, deliveries: Arc::clone(&self.deliveries), is_exempt: false };
        self.last.lock().insert((credentials, Requester::Client(Arc::new(session)))).1.clone()
    }
}

/// All open connections of clients.
#[derive(Debug, Default)]
pub struct Clients {
    open: Mutex<Open>,
    accounts: Arc<Mutex<Accounts>>,
}

#[derive(Debug, Default)]
struct Open {
    next: u64,
    connections: BTreeMap<ConnectionId, Arc<Connection>>,
}

impl Clients {
    /// Registers a connection until the returned guard is dropped.
    pub fn connected(self: &Arc<Self>, address: SocketAddr) -> Connected {
        let mut open = self.open.lock();
        let id = ConnectionId(open.next);
        open.next += 1;
        let (accounts, deliveries) = (Arc::clone(&self.accounts), Arc::default());
        let connection = Arc::new(Connection { id, address, accounts, deliveries, last: Mutex::default() });
        open.connections.insert(id, Arc::clone(&connection));
        Connected { clients: Arc::clone(self), connection }
    }

    /// How many connections are open.
    pub fn count(&self) -> usize {
        self.open.lock().connections.len()
    }

    /// How many requests are waiting for their turn or for a rate limit.
    pub fn queued(&self) -> u64 {
        self.accounts.lock().queued()
    }

    /// The recent load of each client, and the totals of each address that is connected. `watches` is the number of
    /// watches on each connection.
    pub fn loads(&self, now: Instant, watches: &BTreeMap<ConnectionId, usize>) -> (Vec<ClientLoad>, Vec<Caller>) {
        let mut callers = BTreeMap::<IpAddr, Caller>::new();
        for connection in self.open.lock().connections.values() {
            let caller = callers.entry(connection.address.ip()).or_default();
            caller.connections += 1;
            caller.watches += watches.get(&connection.id).map_or(0, |watches| *watches as u64);
        }
        let loads = self.accounts.lock().loads(now);
        for load in &loads {
            if let Some(caller) = load.address.parse().ok().and_then(|address| callers.get_mut(&address)) {
                caller.calls_per_second += load.calls_per_second();
            }
        }
        (
            loads,
            callers.into_iter().map(|(address, caller)| Caller { address: address.to_string(), ..caller }).collect(),
        )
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
        self.clients.open.lock().connections.remove(&self.connection.id);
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
        (0..20).for_each(|_| two.connection.anonymous().account().expect("a client").called(("KV", "Put"), now));
        let watches = BTreeMap::from([(one.connection.id, 3), (two.connection.id, 4)]);
        let of = |address: &str| -> Option<Caller> {
            let later = now + Duration::from_secs(4);
            clients.loads(later, &watches).1.into_iter().find(|caller| caller.address == address)
        };
        let first = of("10.0.0.1").expect("connected");
        assert_eq!((first.connections, first.watches), (2, 7));
        assert!((4.0..6.0).contains(&first.calls_per_second), "{first:?}");
        assert_eq!(of("10.0.0.2").expect("connected").calls_per_second, 0.0);
        drop(other);
        assert_eq!((of("10.0.0.2"), clients.count()), (None, 2));
    }
}
