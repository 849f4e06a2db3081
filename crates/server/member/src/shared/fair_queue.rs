//! A semaphore at which clients take turns, and so do the connections of each client.
//!
//! Invariant: between two permits of one client, every other waiting client gets one, unless it holds its share.
//! A request that is cancelled leaves the queue at once.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::shared::call_timing::{self, Stage};
use crate::shared::clients::ConnectionId;
use crate::shared::requester::{Client, Requester};

/// How long [`Permit::hold_briefly`] keeps a permit that others may need.
const BRIEF_HOLD: Duration = Duration::from_secs(1);

/// Orders the requests of a client: by connection, and then by arrival.
type Ticket = (Option<ConnectionId>, u64);

/// Units of a resource, and the requests that wait for them.
#[derive(Debug, Clone)]
pub(crate) struct FairQueue(Arc<Mutex<State>>);

/// The bounds of a queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Capacity {
    pub(crate) units: usize,
    /// The most units that one client may hold.
    pub(crate) share: usize,
    /// While this many units wait, a connection may have only one waiting request.
    pub(crate) waiting_max: usize,
}

impl Capacity {
    /// Any number of requests may wait.
    pub(crate) const fn new(units: usize, share: usize) -> Self {
        Self { units, share, waiting_max: usize::MAX }
    }
}

/// Holds units until it is dropped. Before they are granted, it holds a place in the queue.
#[derive(Debug)]
pub struct Permit {
    state: Arc<Mutex<State>>,
    client: Client,
    ticket: Ticket,
    units: usize,
    /// Whether it was granted at once, within half of the client's share and half of all units.
    is_uncontended: bool,
}

#[derive(Debug, Default)]
struct State {
    capacity: Capacity,
    /// Computes the capacity, if that can change.
    current_capacity: Option<CurrentCapacity>,
    /// The units of all permits. They can exceed a capacity that has shrunk.
    used: usize,
    held: BTreeMap<Client, usize>,
    waiting: BTreeMap<Client, Waiting>,
    waiting_units: usize,
    last_served: Client,
    arrivals: u64,
}

struct CurrentCapacity(Box<dyn Fn() -> Capacity + Send>);

impl fmt::Debug for CurrentCapacity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0().fmt(formatter)
    }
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
        Self(Arc::new(Mutex::new(State { capacity: Capacity::new(units, share), ..State::default() })))
    }

    /// A queue that computes its capacity for each request. Permits keep their units when it shrinks.
    pub(crate) fn following(current: impl Fn() -> Capacity + Send + 'static) -> Self {
        let capacity = current();
        let current_capacity = Some(CurrentCapacity(Box::new(current)));
        Self(Arc::new(Mutex::new(State { capacity, current_capacity, ..State::default() })))
    }

    /// Waits for `units`, or for a client's whole share if that is less. Returns `None` if too much is waiting, or if
    /// the client has got no permit for `stall_timeout`.
    pub(crate) async fn acquire(
        &self,
        requester: &Requester,
        units: usize,
        stall_timeout: Option<Duration>,
    ) -> Option<Permit> {
        match self.try_acquire(requester, units) {
            // Boxed, so that it does not enlarge the future of every request.
            None => Box::pin(call_timing::waits(Stage::Queueing, self.wait(requester, units, stall_timeout))).await,
            permit => permit,
        }
    }

    /// Takes units if that overtakes nobody.
    pub(crate) fn try_acquire(&self, requester: &Requester, units: usize) -> Option<Permit> {
        let mut state = self.0.lock();
        state.maybe_resize();
        let client = requester.client();
        let units = units.min(state.capacity.share);
        let held = state.try_take(&client, units)?;
        let is_uncontended = held <= state.capacity.share / 2 && state.free() >= state.capacity.units / 2;
        Some(Permit { state: Arc::clone(&self.0), client, ticket: state.ticket(requester), units, is_uncontended })
    }

    async fn wait(&self, requester: &Requester, units: usize, stall_timeout: Option<Duration>) -> Option<Permit> {
        let (permit, mut granted) = self.enqueue(requester, units)?;
        let _queued = requester.queued();
        let Some(stall_timeout) = stall_timeout else { return granted.await.ok().map(|()| permit) };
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

    fn enqueue(&self, requester: &Requester, units: usize) -> Option<(Permit, oneshot::Receiver<()>)> {
        let (mut state, (sender, granted)) = (self.0.lock(), oneshot::channel());
        let client = requester.client();
        let ticket = state.ticket(requester);
        let units = units.min(state.capacity.share);
        let has_earlier = |waiting: &Waiting| waiting.requests.range((ticket.0, 0)..ticket).next().is_some();
        if state.waiting_units >= state.capacity.waiting_max && state.waiting.get(&client).is_some_and(has_earlier) {
            return None;
        }
        let new = || Waiting { requests: BTreeMap::new(), last_served: None, since: Instant::now() };
        state.waiting.entry(client.clone()).or_insert_with(new).requests.insert(ticket, (units, sender));
        state.waiting_units += units;
        state.grant();
        Some((Permit { state: Arc::clone(&self.0), client, ticket, units, is_uncontended: false }, granted))
    }
}

impl Permit {
    /// Holds the permit during `work`, but for at most [`BRIEF_HOLD`] if it is contended. Requests that wait for a lost
    /// partition then cannot fill the queue, and most requests need no timer.
    pub(crate) async fn hold_briefly<F: Future>(self, mut work: Pin<&mut F>) -> F::Output {
        if self.is_uncontended {
            return work.await;
        }
        let result = Box::pin(tokio::time::timeout(BRIEF_HOLD, work.as_mut())).await;
        drop(self);
        match result {
            Ok(output) => output,
            Err(_) => work.await,
        }
    }

    pub(crate) const fn units(&self) -> usize {
        self.units
    }

    /// Takes further units, up to this number, if that overtakes nobody. Returns whether it has them.
    pub(crate) fn try_grow_to(&mut self, units: usize) -> bool {
        let has_them = units <= self.units || self.state.lock().try_take(&self.client, units - self.units).is_some();
        self.units = if has_them { self.units.max(units) } else { self.units };
        has_them
    }

    /// Whether a request of another connection could use the units.
    pub fn is_needed_elsewhere(&self) -> bool {
        let state = self.state.lock();
        let is_other = |(connection, _): &Ticket| *connection != self.ticket.0;
        let has_other = |waiting: &Waiting| {
            waiting.requests.keys().next().into_iter().chain(waiting.requests.keys().next_back()).any(is_other)
        };
        state.waiting.get(&self.client).is_some_and(has_other) || state.next().is_some_and(|next| is_other(&next.1))
    }

    /// Releases the units beyond this number.
    pub fn shrink_to(&mut self, units: usize) {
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
    fn maybe_resize(&mut self) {
        let capacity = self.current_capacity.as_ref().map_or(self.capacity, |current| current.0());
        if capacity != self.capacity {
            self.capacity = capacity;
            self.grant();
        }
    }

    const fn free(&self) -> usize {
        self.capacity.units.saturating_sub(self.used)
    }

    /// The units that must be available to a waiting request. It may exceed a share that has shrunk since it arrived.
    fn required(&self, units: usize) -> usize {
        units.min(self.capacity.share).min(self.capacity.units)
    }

    fn ticket(&mut self, requester: &Requester) -> Ticket {
        self.arrivals += 1;
        (requester.connection(), self.arrivals)
    }

    /// Takes units unless another request is next, and returns how many the client then holds.
    fn try_take(&mut self, client: &Client, units: usize) -> Option<usize> {
        let held = self.held.get(client).unwrap_or(&0) + units;
        if units > self.free()
            || held > self.capacity.share
            || self.waiting.contains_key(client)
            || self.next().is_some()
        {
            return None;
        }
        self.used += units;
        self.held.insert(client.clone(), held);
        Some(held)
    }

    /// Grants permits in turn. A request that does not fit yet is not overtaken, so large ones do not starve.
    fn grant(&mut self) {
        while let Some((client, ticket, units)) =
            self.next().filter(|(_, _, units)| self.required(*units) <= self.free())
        {
            let granted = self.remove(&client, ticket).expect("the next request is waiting");
            if let Some(waiting) = self.waiting.get_mut(&client) {
                (waiting.last_served, waiting.since) = (ticket.0, Instant::now());
            }
            self.used += units;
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
            let held = self.held.get(client).unwrap_or(&0) + self.required(*units);
            (held <= self.capacity.share).then(|| (client.clone(), *ticket, *units))
        })
    }

    /// `None` once the permit is granted.
    fn waiting_since(&self, permit: &Permit) -> Option<Instant> {
        self.waiting.get(&permit.client).filter(|it| it.requests.contains_key(&permit.ticket)).map(|it| it.since)
    }

    fn remove(&mut self, client: &Client, ticket: Ticket) -> Option<oneshot::Sender<()>> {
        let waiting = self.waiting.get_mut(client)?;
        let (units, granted) = waiting.requests.remove(&ticket)?;
        self.waiting_units -= units;
        if waiting.requests.is_empty() {
            self.waiting.remove(client);
        }
        Some(granted)
    }

    fn release(&mut self, client: &Client, units: usize) {
        self.used -= units;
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
        hosts.map(|host| clients.connected(([10, 0, 0, host], 1).into()).connection.anonymous())
    }

    fn enqueue(queue: &FairQueue, requester: &Requester, units: usize) -> Permit {
        queue.enqueue(requester, units).expect("the queue is not full").0
    }

    fn is_granted(permit: &Permit) -> bool {
        permit.state.lock().waiting_since(permit).is_none()
    }

    #[test]
    fn clients_take_turns_and_so_do_their_connections() {
        let (queue, requesters) = (FairQueue::new(1, 1), requesters([1, 1, 2]));
        let enqueue = |nth: usize| (nth, enqueue(&queue, &requesters[nth], 1));
        let (mut permits, mut order) = (Vec::from([0, 0, 0, 0, 1, 1, 2, 2].map(enqueue)), Vec::new());
        while let Some(at) = permits.iter().position(|(_, permit)| is_granted(permit)) {
            order.push(permits.remove(at).0);
        }
        assert_eq!(order, [0, 2, 0, 2, 1, 0, 1, 0]);
        let state = queue.0.lock();
        assert_eq!((state.free(), state.held.len(), state.waiting.len()), (1, 0, 0));
    }

    #[test]
    fn a_client_holds_at_most_its_share_and_a_large_request_is_not_overtaken() {
        let (queue, [greedy, other, large, small]) = (FairQueue::new(8, 4), requesters([1, 2, 3, 4]));
        let requests = [(&greedy, 9), (&greedy, 1), (&other, 2), (&large, 4), (&small, 1)];
        let [mut first, second, other, large, small] = requests.map(|(who, units)| enqueue(&queue, who, units));
        assert_eq!([&first, &second, &other, &large, &small].map(is_granted), [true, false, true, false, false]);
        drop(large);
        assert_eq!([&second, &small].map(is_granted), [false, true]);
        first.shrink_to(3);
        assert!(is_granted(&second));
        assert_eq!(queue.0.lock().free(), 1);
    }

    #[tokio::test]
    async fn the_timeout_counts_from_the_last_permit_of_the_client() {
        let queue = FairQueue::new(1, 1);
        let [first, second, third] = [(); 3].map(|()| enqueue(&queue, &Requester::Internal, 1));
        let released_at = Instant::now();
        drop(first);
        assert!(queue.0.lock().waiting_since(&third) >= Some(released_at));
        assert!(queue.acquire(&Requester::Internal, 1, Some(Duration::from_millis(1))).await.is_none());
        drop((second, third));
        assert!(queue.acquire(&Requester::Internal, 1, Some(Duration::ZERO)).await.is_some());
    }

    #[test]
    fn a_full_queue_refuses_only_connections_that_are_waiting() {
        let queue = FairQueue::following(|| Capacity { units: 1, share: 1, waiting_max: 2 });
        let [flood, small] = requesters([1, 1]);
        let permits = [&flood, &flood, &flood, &flood, &small, &small].map(|who| queue.enqueue(who, 1));
        assert_eq!(permits.each_ref().map(Option::is_some), [true, true, true, false, true, false]);
        drop(permits);
        assert_eq!(queue.0.lock().waiting_units, 0);
    }

    #[test]
    fn a_queue_shrinks_and_grows_without_stranding_a_request() {
        let queue = FairQueue::new(8, 8);
        let [client, other] = requesters([1, 2]);
        let [first, second, third] = [6, 6, 1].map(|units| enqueue(&queue, &client, units));
        queue.0.lock().current_capacity = Some(CurrentCapacity(Box::new(|| Capacity::new(2, 1))));
        assert!(queue.try_acquire(&other, 1).is_none());
        drop(first);
        assert_eq!([&second, &third].map(is_granted), [true, false]);
        queue.0.lock().current_capacity = Some(CurrentCapacity(Box::new(|| Capacity::new(16, 8))));
        assert_eq!(queue.try_acquire(&other, 9).map(|permit| permit.units()), Some(8));
        assert!(is_granted(&third));
        drop((second, third));
        assert_eq!(queue.0.lock().used, 0);
    }

    #[test]
    fn a_permit_grows_unless_it_would_overtake_and_knows_who_needs_it() {
        let (queue, [own, sibling, other]) = (FairQueue::new(8, 4), requesters([1, 1, 2]));
        let [mut permit, mut unrelated] = [&own, &other].map(|who| queue.try_acquire(who, 1).expect("free units"));
        assert_eq!([3, 5].map(|units| permit.try_grow_to(units)), [true, false]);
        let _own = enqueue(&queue, &own, 2);
        assert_eq!((permit.try_grow_to(4), unrelated.try_grow_to(2)), (false, true));
        assert!(!permit.is_needed_elsewhere());
        let _sibling = enqueue(&queue, &sibling, 2);
        assert_eq!((permit.is_needed_elsewhere(), unrelated.is_needed_elsewhere()), (true, false));
    }

    #[tokio::test]
    async fn work_that_never_ends_releases_a_contended_permit() {
        let (queue, [client]) = (FairQueue::new(1, 1), requesters([1]));
        let work = std::pin::pin!(std::future::pending::<()>());
        let stuck = queue.try_acquire(&client, 1).expect("a free unit").hold_briefly(work);
        let next =
            tokio::select! { () = stuck => None, next = queue.acquire(&client, 1, Some(30 * BRIEF_HOLD)) => next };
        assert!(next.is_some());
    }
}
