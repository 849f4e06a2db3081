//! A hub over a store, and clients that are fast, slow or gone; every step is drawn from a seed. `one_store`,
//! `partitions` and `splits` supply the store, its writes, and the mix of steps.

use std::time::Duration;

use base::{Instant, Prng, Revision};
use bytes::Bytes;
use mvcc::{EventBudget, EventPage};
use watch_hub::{Config, Create, Hub, PageRead, StreamId};

use crate::clients::{Clients, Seen};

const CLIENTS_MAX: usize = 5;
const INTERVAL: Duration = Duration::from_millis(40);

/// What the host of a hub does with its data.
pub(crate) trait Store {
    /// Creates a watch at the current state.
    fn create(&self, hub: &mut Hub, stream: StreamId, create: &Create);
    /// The highest revision that is applied.
    fn applied(&self) -> Revision;
    /// The highest revision that is decided.
    fn decided(&self) -> Revision;
    /// A page of history, or the compaction floor if that has passed it.
    fn page(&self, read: &PageRead) -> Result<EventPage, Revision>;
}

pub(crate) struct World<S> {
    pub(crate) prng: Prng,
    pub(crate) store: S,
    pub(crate) hub: Hub,
    pub(crate) reads: Vec<(StreamId, PageRead)>,
    pub(crate) clients: Clients,
    pub(crate) now: Instant,
}

impl<S: Store> World<S> {
    pub(crate) fn over(store: S, hub: fn(Config) -> Hub, seed: u64) -> Self {
        let config = Config {
            progress_interval: INTERVAL,
            watchers_per_stream_max: 6,
            recent_bytes_max: 4096,
            pending_max: 3,
            budget: EventBudget { events_max: 4, bytes_max: 64 },
            seed,
        };
        let (prng, clients) = (Prng::new(seed), Clients::default());
        Self { prng, store, hub: hub(config), reads: Vec::new(), clients, now: Instant(0) }
    }

    pub(crate) fn chance(&mut self, one_in: u64) -> bool {
        self.prng.below(one_in) == 0
    }

    /// Lets each client take a response, at its pace.
    pub(crate) fn take(&mut self, seen: &mut Seen) {
        for (stream, pace) in self.clients.paces() {
            if self.chance(pace) {
                self.clients.take_one(&mut self.hub, stream, &mut self.reads, seen);
            }
        }
    }

    pub(crate) fn join(&mut self) {
        if self.clients.open.len() < CLIENTS_MAX {
            let pace = [1, 1, 2, 20, 60][self.prng.below(5) as usize];
            self.clients.connect(&mut self.hub, pace, self.now);
        }
    }

    pub(crate) fn some_client(&mut self) -> Option<StreamId> {
        let at = self.prng.below(self.clients.open.len().max(1) as u64) as usize;
        self.clients.open.keys().nth(at).copied()
    }

    /// Creates a watch of this range with random options.
    pub(crate) fn watch(&mut self, stream: StreamId, key: Bytes, range_end: Bytes, start: i64) {
        let create = Create {
            id: [0, 0, 0, 7][self.prng.below(4) as usize],
            key,
            range_end,
            start: Revision(start),
            skip_puts: self.chance(8),
            skip_deletes: self.chance(8),
            prev_kv: self.chance(2),
            progress_notify: self.chance(2),
            fragment: false,
        };
        self.request_watch(stream, create);
    }

    pub(crate) fn request_watch(&mut self, stream: StreamId, create: Create) {
        if self.hub.has_capacity(stream) {
            self.store.create(&mut self.hub, stream, &create);
            self.clients.open.get_mut(&stream).unwrap().requested.push_back(create);
        }
    }

    pub(crate) fn request(&mut self) {
        let Some(stream) = self.some_client() else { return };
        let revision = self.store.applied();
        let ids: Vec<_> = self.clients.open[&stream].watches.keys().copied().collect();
        match ids.first() {
            Some(id) if self.chance(3) => self.hub.cancel(stream, *id, revision),
            _ => {
                self.hub.progress(stream, revision);
                self.clients.requests_progress(stream, self.store.decided());
            }
        }
    }

    /// A client goes away, and perhaps comes back for the events behind the last one it got.
    pub(crate) fn leave(&mut self, seen: &mut Seen) {
        if !self.chance(3) {
            return;
        }
        let Some(stream) = self.some_client() else { return };
        let client = self.clients.open.remove(&stream).unwrap();
        self.hub.close(stream);
        if self.chance(2) {
            return;
        }
        let elsewhere = self.clients.connect(&mut self.hub, 1, self.now);
        for create in self.clients.resumed(&client) {
            self.request_watch(elsewhere, create);
            seen.resumed += 1;
        }
    }

    /// Answers one of the reads that wait.
    pub(crate) fn read(&mut self, seen: &mut Seen) {
        if self.reads.is_empty() {
            return;
        }
        let at = self.prng.below(self.reads.len() as u64) as usize;
        let (stream, read) = self.reads.swap_remove(at);
        seen.pages += 1;
        self.hub.page(stream, read.watcher, self.store.page(&read), self.now);
    }
}
