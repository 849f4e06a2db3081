//! A semaphore at which clients take turns, and so do the connections of each client.
//!
//! Invariant: between two permits of one client, every other waiting client gets one, unless it holds its share.
//! A request that is cancelled leaves the queue at once.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::shared::clients::ConnectionId;
use crate::shared::requester::{Client, Requester};

/// Orders the requests of a client: by connection, and then by arrival.
type Ticket = (Option<ConnectionId>, u64);

/// Units of a resource, and the requests that wait for them.
#[derive(Debug)]
pub(crate) struct FairQueue(Arc<Mutex<State>>);

/// Holds units until it is dropped. Before they are granted, it holds a place in the queue.
#[derive(Debug)]
pub struct Permit {
    state: Arc<Mutex<State>>,
    client: Client,
    ticket: Ticket,
    units: usize,
}

#[derive(Debug, Default)]
struct State {
    free: usize,
    /// The most units that one client may hold.
    share: usize,
    held: BTreeMap<Client, usize>,
    waiting: BTreeMap<Client, Waiting>,
    last_served: Client,
    arrivals: u64,
}

/// The requests of one client. There is at least one.
#[derive(Debug)]
struct Waiting {
    requests: BTreeMap<Ticket, (usize, oneshot::Sender<()>)>,
    last_served: Option<ConnectionId>,
    /// When the client began to wait, or last got a permit.
    since: Instant,
}

impl FairQueue {
    pub(crate) fn new(units: usize, share: usize) -> Self {
        Self(Arc::new(Mutex::new(State { free: units, share, ..State::default() })))
    }

    /// Waits for `units`, or for a client's whole share if that is less. Returns `None` if the client has got no permit
    /// for `stall_timeout`: slow clients may hold theirs indefinitely.
    pub(crate) async fn acquire(&self, requester: Requester, units: usize, stall_timeout: Duration) -> Option<Permit> {
        let (permit, mut granted) = self.enqueue(requester, units);
        loop {
            let since = self.0.lock().waiting_since(&permit);
            let Some(deadline) = since.map(|since| since + stall_timeout) else { return Some(permit) };
            if Instant::now() >= deadline {
                return None;
            }
            // The state shows which of the two has happened.
            drop(tokio::time::timeout_at(deadline, &mut granted).await);
        }
    }

    fn enqueue(&self, Requester { client, connection }: Requester, units: usize) -> (Permit, oneshot::Receiver<()>) {
        let (mut state, (sender, granted)) = (self.0.lock(), oneshot::channel());
        state.arrivals += 1;
        let (ticket, units) = ((connection, state.arrivals), units.min(state.share));
        let new = || Waiting { requests: BTreeMap::new(), last_served: None, since: Instant::now() };
        state.waiting.entry(client.clone()).or_insert_with(new).requests.insert(ticket, (units, sender));
        state.grant();
        (Permit { state: Arc::clone(&self.0), client, ticket, units }, granted)
    }
}

impl Permit {
    /// Releases the units beyond this number.
    pub(crate) fn shrink_to(&mut self, units: usize) {
        let (mut state, excess) = (self.state.lock(), self.units.saturating_sub(units));
        self.units -= excess;
        state.release(&self.client, excess);
        state.grant();
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        if state.remove(&self.client, self.ticket).is_none() {
            state.release(&self.client, self.units);
        }
        state.grant();
    }
}

impl State {
    /// Grants permits in turn. A request that does not fit yet is not overtaken, so large ones do not starve.
    fn grant(&mut self) {
        while let Some((client, ticket, units)) = self.next().filter(|(_, _, units)| *units <= self.free) {
            let granted = self.remove(&client, ticket).expect("the next request is waiting");
            if let Some(waiting) = self.waiting.get_mut(&client) {
                (waiting.last_served, waiting.since) = (ticket.0, Instant::now());
            }
            self.free -= units;
            *self.held.entry(client.clone()).or_default() += units;
            self.last_served = client;
            // If the request has just been cancelled, its permit releases the units.
            granted.send(()).unwrap_or_default();
        }
    }

    fn next(&self) -> Option<(Client, Ticket, usize)> {
        let later = self.waiting.range((Bound::Excluded(&self.last_served), Bound::Unbounded));
        later.chain(self.waiting.range(..=&self.last_served)).find_map(|(client, waiting)| {
            let later = waiting.requests.range((waiting.last_served, u64::MAX)..);
            let (ticket, (units, _)) = later.chain(&waiting.requests).next()?;
            (self.held.get(client).unwrap_or(&0) + units <= self.share).then(|| (client.clone(), *ticket, *units))
        })
    }

    /// `None` once the permit is granted.
    fn waiting_since(&self, permit: &Permit) -> Option<Instant> {
        self.waiting.get(&permit.client).filter(|it| it.requests.contains_key(&permit.ticket)).map(|it| it.since)
    }

    fn remove(&mut self, client: &Client, ticket: Ticket) -> Option<oneshot::Sender<()>> {
        let waiting = self.waiting.get_mut(client)?;
        let (_, granted) = waiting.requests.remove(&ticket)?;
        if waiting.requests.is_empty() {
            self.waiting.remove(client);
        }
        Some(granted)
    }

    fn release(&mut self, client: &Client, units: usize) {
        self.free += units;
        match self.held.get_mut(client) {
            Some(held) if *held > units => *held -= units,
            _ => drop(self.held.remove(client)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::clients::Clients;

    /// One requester for each of these hosts, each on its own connection.
    fn requesters<const N: usize>(hosts: [u8; N]) -> [Requester; N] {
        let clients = Arc::new(Clients::default());
        hosts.map(|host| Requester::of(&clients.connected(([10, 0, 0, host], 1).into()).connection))
    }

    fn is_granted(permit: &Permit) -> bool {
        permit.state.lock().waiting_since(permit).is_none()
    }

    #[test]
    fn clients_take_turns_and_so_do_their_connections() {
        let (queue, requesters) = (FairQueue::new(1, 1), requesters([1, 1, 2]));
        let enqueue = |nth: usize| (nth, queue.enqueue(requesters[nth].clone(), 1).0);
        let (mut permits, mut order) = (Vec::from([0, 0, 0, 0, 1, 1, 2, 2].map(enqueue)), Vec::new());
        while let Some(at) = permits.iter().position(|(_, permit)| is_granted(permit)) {
            order.push(permits.remove(at).0);
        }
        assert_eq!(order, [0, 2, 0, 2, 1, 0, 1, 0]);
        let state = queue.0.lock();
        assert_eq!((state.free, state.held.len(), state.waiting.len()), (1, 0, 0));
    }

    #[test]
    fn a_client_holds_at_most_its_share_and_a_large_request_is_not_overtaken() {
        let (queue, [greedy, other, large, small]) = (FairQueue::new(8, 4), requesters([1, 2, 3, 4]));
        let requests = [(&greedy, 9), (&greedy, 1), (&other, 2), (&large, 4), (&small, 1)];
        let [mut first, second, other, large, small] = requests.map(|(who, units)| queue.enqueue(who.clone(), units).0);
        assert_eq!([&first, &second, &other, &large, &small].map(is_granted), [true, false, true, false, false]);
        drop(large);
        assert_eq!([&second, &small].map(is_granted), [false, true]);
        first.shrink_to(3);
        assert!(is_granted(&second));
        assert_eq!(queue.0.lock().free, 1);
    }

    #[tokio::test]
    async fn the_timeout_counts_from_the_last_permit_of_the_client() {
        let queue = FairQueue::new(1, 1);
        let [first, second, third] = [(); 3].map(|()| queue.enqueue(Requester::default(), 1).0);
        let released_at = Instant::now();
        drop(first);
        assert!(queue.0.lock().waiting_since(&third) >= Some(released_at));
        assert!(queue.acquire(Requester::default(), 1, Duration::from_millis(1)).await.is_none());
        drop((second, third));
        assert!(queue.acquire(Requester::default(), 1, Duration::ZERO).await.is_some());
    }
}
