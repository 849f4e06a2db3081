//! The watches of one client thread: a [`Hub`], and the wakers of its streams.
//!
//! Invariant: a stream that has to wait registers its waker under the hub's lock, so no change is missed. The response
//! to one of the hub's queries reaches it after every step that was published before that response.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;
use std::time::Duration;

use base::{Fault, GroupId, Revision, limits};
use bytes::Bytes;
use mvcc::{EventBudget, EventPage, ReadError, Span, State, prefix_overlaps};
use tokio::sync::watch;
use tokio::task::JoinSet;
use watch_hub::{Config, Counts, Create, Hub, Next, PageRead, Query, Refused, Source, Step, StreamId, WatcherId};

use super::count_limit::CountLimit;
use super::partitions::Partitions;
use super::shared_steps::SharedSteps;
use crate::clock;
use crate::errors::Error;
use crate::shared::clients::ConnectionId;

/// The number of changes passed to the hub before yielding to other tasks of the thread.
const CHANGES_PER_BATCH: usize = 64;
/// The backoff before a failed query of the hub is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

/// The number of the next hub.
static NEXT_NUMBER: AtomicUsize = AtomicUsize::new(0);

/// One client thread's watches.
pub struct LocalHub {
    /// Distinguishes the hub in the member's feed.
    pub(crate) number: usize,
    pub(crate) queue: SharedSteps,
    inner: Mutex<Inner>,
    partitions: Arc<dyn Partitions>,
    watches: Arc<CountLimit>,
    streams: Arc<CountLimit>,
}

struct Inner {
    hub: Hub,
    /// The step that is being passed to the hub, and the number of its changes that have been.
    partial: Option<(Arc<Step>, usize)>,
    /// The hub's queries to the cluster that are not sent yet.
    queries: Vec<Query>,
    wakers: BTreeMap<StreamId, Waker>,
    /// The connection of each open stream.
    owners: BTreeMap<StreamId, ConnectionId>,
    next_stream: u64,
    stopping: bool,
}

/// A hub that no other thread can use, while the member's feed adopts it or follows a split.
pub(super) struct LockedHub<'a> {
    owner: &'a LocalHub,
    inner: MutexGuard<'a, Inner>,
}

/// The node is stopping, and its streams are terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stopping;

impl LocalHub {
    /// Creates the hub of one client thread. All hubs share the two limits.
    pub fn new(
        partitions: Arc<dyn Partitions>,
        progress_interval: Duration,
        seed: u64,
        watches: Arc<CountLimit>,
        streams: Arc<CountLimit>,
    ) -> Arc<Self> {
        let config = Config {
            progress_interval,
            watchers_per_stream_max: limits::WATCHES_PER_STREAM_MAX,
            recent_bytes_max: limits::WATCH_RECENT_BYTES_MAX,
            pending_max: limits::WATCH_PENDING_MAX,
            budget: EventBudget { events_max: limits::WATCH_EVENTS_MAX, bytes_max: limits::WATCH_RESPONSE_BYTES },
            seed,
        };
        let hub = if partitions.groups() == [GroupId::META] { Hub::new(config) } else { Hub::over_partitions(config) };
        let inner = Inner {
            hub,
            partial: None,
            queries: Vec::new(),
            wakers: BTreeMap::new(),
            owners: BTreeMap::new(),
            next_stream: 0,
            stopping: false,
        };
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self { number, queue: SharedSteps::default(), inner: Mutex::new(inner), partitions, watches, streams })
    }

    /// Locks the hub. The caller must call [`Self::wake_streams`] after it has released the lock.
    pub(super) fn lock_for_handover(&self) -> LockedHub<'_> {
        LockedHub { owner: self, inner: self.lock() }
    }

    /// Wakes the streams that have something new to send, and has the hub's queries sent.
    pub(super) fn wake_streams(&self) {
        self.change(|_| {});
    }

    /// Passes changes to the hub until `stop` changes, then terminates all streams.
    pub async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let mut queries = JoinSet::new();
        loop {
            let due = self.next_deadline();
            let unsent = std::mem::take(&mut self.lock().queries);
            for query in unsent {
                queries.spawn(send_query(Arc::clone(&self.partitions), query));
            }
            tokio::select! {
                () = self.queue.arrived.notified() => {
                    while self.apply_step().await {}
                }
                () = tokio::time::sleep(due.unwrap_or(Duration::MAX)), if due.is_some() => {
                    self.change(|inner| inner.hub.tick(clock::now()));
                }
                Some(completed) = queries.join_next() => {
                    let (query, settled) = completed.expect("a query task fails only if the node stops");
                    for _ in 0..self.queue.count() {
                        self.apply_step().await;
                    }
                    self.change(|inner| inner.hub.complete_query(&query, settled, clock::now()));
                }
                _ = stop.changed() => {
                    let mut inner = self.lock();
                    inner.stopping = true;
                    return wake(std::mem::take(&mut inner.wakers));
                }
            }
        }
    }

    /// The time until the hub's next tick is due.
    fn next_deadline(&self) -> Option<Duration> {
        Some(self.lock().hub.next_deadline()?.since(clock::now()))
    }

    /// Passes the next step to the hub, and yields after each piece. Returns false if no step is queued.
    async fn apply_step(&self) -> bool {
        loop {
            let (mut piece, mut is_partial) = (None, false);
            self.change(|inner| {
                piece = inner.apply_piece(&self.queue);
                is_partial = inner.partial.is_some();
            });
            if piece == Some(true) {
                tokio::task::yield_now().await;
            }
            if !is_partial {
                return piece.is_some();
            }
        }
    }

    /// Opens a stream on a client's connection, unless the node has reached its limit.
    pub fn open(&self, owner: Option<ConnectionId>) -> Option<StreamId> {
        if !self.streams.take() {
            return None;
        }
        let mut inner = self.lock();
        let stream = StreamId(inner.next_stream);
        inner.next_stream += 1;
        inner.hub.open(stream, clock::now());
        inner.owners.extend(owner.map(|owner| (stream, owner)));
        // The hub's next deadline may be this stream's.
        self.queue.arrived.notify_one();
        Some(stream)
    }

    /// Removes a stream and its watches.
    pub fn close(&self, stream: StreamId) {
        self.streams.release(1);
        if self.inner.is_poisoned() {
            return;
        }
        self.change(|inner| {
            inner.wakers.remove(&stream);
            inner.owners.remove(&stream);
            inner.hub.close(stream);
        });
    }

    /// Whether creating this watch has to wait for [`LocalHub::present`]. One result serves all
    /// watches that were requested before the call.
    pub fn needs_present(&self, create: &Create) -> Result<bool, Fault> {
        if self.partitions.feed().is_some() {
            return Ok(true);
        }
        if create.start.0 != 0 {
            return Ok(false);
        }
        let source = self.source_of(create);
        // A partition without changes since the last compaction has no revision from which a client could resume.
        let is_idle = |state: State| state.compacted > state.revision;
        Ok(source.is_merged() || self.partitions.state(&source).map(is_idle)?)
    }

    /// The current revision of the whole store, from the revision oracle.
    pub async fn present(&self) -> Result<Revision, Error> {
        self.partitions.read_barrier(Vec::new()).await
    }

    /// The argument of [`LocalHub::create`], given the result of [`LocalHub::present`]. A watch can start despite an
    /// error if it names its start revision, or if it follows one local replica.
    pub fn present_for(&self, create: &Create, present: Result<Revision, Error>) -> Result<Option<Revision>, Error> {
        let is_local = self.partitions.feed().is_none() && !self.source_of(create).is_merged();
        if is_local || create.start.0 != 0 { Ok(present.ok()) } else { present.map(Some) }
    }

    fn source_of(&self, create: &Create) -> Source {
        // As in the hub, an empty key means the smallest key.
        let key = if create.key.is_empty() { &Bytes::from_static(&[0]) } else { &create.key };
        self.partitions.source_of(&Span::new(key, &create.range_end), create.start)
    }

    /// Creates a watch. Without a start revision it starts after `present` if that is given, otherwise after its
    /// partition's current revision.
    pub fn create(&self, stream: StreamId, create: &Create, present: Option<Revision>) -> Result<(), Fault> {
        let is_allowed = self.watches.take();
        let mut created = Ok(());
        let grown = self.change(|inner| {
            // Under the lock, so that a rule or a split that moves the keys either precedes this or finds the watch.
            let source = self.source_of(create);
            // Set before the state is read, so that every later change reaches the hub.
            self.queue.want(&source);
            match self.partitions.state(&source) {
                Ok(state) if is_allowed => {
                    let now = present.unwrap_or(state.revision);
                    inner.hub.create_in(&source, stream, create, &state, now);
                }
                Ok(state) => inner.hub.refuse(stream, Refused::TooManyOnNode, state.revision),
                Err(fault) => created = Err(fault),
            }
            self.queue.want_only(inner.hub.sources());
        });
        if is_allowed && grown == 0 {
            self.watches.release(1);
        }
        created
    }

    /// The local state of the whole store.
    pub fn state(&self) -> Result<State, Fault> {
        self.partitions.state(&Source::All)
    }

    /// Whether history must be read from the holders of its partitions, instead of with [`LocalHub::read`].
    pub fn has_feed(&self) -> bool {
        self.partitions.feed().is_some()
    }

    /// Reads a page of history, or returns the compaction floor if the page is below it. Blocks, and may be slow.
    pub fn read(&self, read: &PageRead) -> Result<Result<EventPage, Revision>, Fault> {
        let stores = self.partitions.stores(&read.source)?;
        read.read_joined(stores, self.partitions.event_cache()).map_err(|error| match error {
            ReadError::Fault(fault) => fault,
            ReadError::Reject(reject) => panic!("history from {} was refused: {reject}", read.query.from),
        })
    }

    /// Cancels one watch of a stream.
    pub fn cancel(&self, stream: StreamId, id: i64, state: &State) {
        self.change(|inner| inner.hub.cancel(stream, id, state.revision));
    }

    /// Handles a stream's request for a progress notification.
    pub fn progress(&self, stream: StreamId, state: &State) {
        self.change(|inner| inner.hub.progress(stream, state.revision));
    }

    /// Delivers a page of history to a lagging watcher, or the revision at which its history was compacted.
    pub fn page(&self, stream: StreamId, watcher: WatcherId, page: Result<EventPage, Revision>) {
        self.change(|inner| {
            let deadline = inner.hub.next_deadline();
            inner.hub.page(stream, watcher, page, clock::now());
            if inner.hub.next_deadline() != deadline {
                self.queue.arrived.notify_one();
            }
        });
    }

    /// Whether the stream's queue can take more responses.
    pub fn has_capacity(&self, stream: StreamId) -> bool {
        self.lock().hub.has_capacity(stream)
    }

    /// The stream's next action. If it has to wait, `waker` is woken when that changes.
    pub fn next(&self, stream: StreamId, waker: &Waker) -> Result<Next, Stopping> {
        let mut next = Ok(Next::Wait);
        self.change(|inner| {
            next = if inner.stopping { Err(Stopping) } else { Ok(inner.hub.next(stream)) };
            if next == Ok(Next::Wait) {
                inner.wakers.insert(stream, waker.clone());
            }
        });
        next
    }

    /// The connection and the number of watches of each stream that has any.
    pub(crate) fn watches(&self) -> Vec<(ConnectionId, usize)> {
        let inner = self.lock();
        let streams = inner.owners.iter().map(|(stream, owner)| (*owner, inner.hub.watches_of(*stream)));
        streams.filter(|(_, watches)| *watches > 0).collect()
    }

    /// Cancels the watches of a stream whose keys its client may not read any more.
    pub fn forbid(&self, stream: StreamId, is_allowed: &dyn Fn(&Span) -> bool, state: &State) {
        self.change(|inner| inner.hub.forbid(stream, is_allowed, state.revision));
    }

    /// Reroutes the watches on this prefix, whose keys may be stored in any partition after a new rule.
    pub(crate) fn reroute(&self, prefix: &[u8]) -> Result<(), Fault> {
        let mut found = Ok(());
        self.change(|inner| {
            self.queue.want(&Source::All);
            match self.partitions.state(&Source::All) {
                Ok(state) => inner.hub.reroute(&|span| prefix_overlaps(prefix, span), &state),
                Err(fault) => found = Err(fault),
            }
            self.queue.want_only(inner.hub.sources());
        });
        found
    }

    /// Wakes every stream that waits.
    pub(crate) fn wake_all(&self) {
        let wakers = std::mem::take(&mut self.lock().wakers);
        wake(wakers);
    }

    pub(crate) fn counts(&self) -> Counts {
        self.lock().hub.counts()
    }

    /// Changes the hub, then wakes the affected streams and updates the watch count. Returns how many watches were
    /// added.
    fn change(&self, change: impl FnOnce(&mut Inner)) -> usize {
        let mut inner = self.lock();
        let before = inner.hub.counts().watchers;
        change(&mut inner);
        if inner.hub.has_interests()
            && let Some(feed) = self.partitions.feed()
        {
            feed.change(|feed| feed.update_hub(self.number, &mut inner.hub));
        }
        let after = inner.hub.counts().watchers;
        if after == 0 || after < before {
            self.queue.want_only(inner.hub.sources());
        }
        while let Some(query) = inner.hub.next_query() {
            inner.queries.push(query);
            // Wake `run`, which sends the queries.
            self.queue.arrived.notify_one();
        }
        let woken = inner.hub.take_woken();
        let wakers: Vec<_> = woken.iter().filter_map(|stream| inner.wakers.remove(stream)).collect();
        drop(inner);
        self.watches.release(before.saturating_sub(after));
        wakers.into_iter().for_each(Waker::wake);
        after.saturating_sub(before)
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("the watch hub has not panicked")
    }
}

impl Inner {
    /// Passes the hub the next piece of a step. Returns whether the piece had changes, or `None` if nothing is queued.
    fn apply_piece(&mut self, queue: &SharedSteps) -> Option<bool> {
        let (step, passed) = self.partial.take().or_else(|| Some((queue.take()?, 0)))?;
        let Some(changes) = &step.changes else {
            self.hub.applied_in(step.group, step.before, step.after, None);
            return Some(false);
        };
        let end = changes.len().min(passed + CHANGES_PER_BATCH);
        let before = changes[..passed].last().map_or(step.before, |change| change.revision);
        let after = if end < changes.len() { changes[end - 1].revision } else { step.after };
        self.hub.applied_in(step.group, before, after, Some(&changes[passed..end]));
        if end < changes.len() {
            self.partial = Some((step, end));
        }
        Some(end > passed)
    }
}

impl LockedHub<'_> {
    /// Passes the hub all queued steps. Returns it with its number in the feed.
    pub(super) fn catch_up(&mut self) -> (usize, &mut Hub) {
        while self.inner.apply_piece(&self.owner.queue).is_some() {}
        (self.owner.number, &mut self.inner.hub)
    }

    /// Has the steps of the hub's present sources queued.
    pub(super) fn want_sources(&self) {
        self.owner.queue.want_only(self.inner.hub.sources());
    }
}

/// Sends the hub's query to the cluster. Backs off after a failure, so that retries do not spin. If a partition has
/// been split, the hub asks about its targets at once.
async fn send_query(partitions: Arc<dyn Partitions>, query: Query) -> (Query, Option<Revision>) {
    let groups = query.groups(&partitions.groups());
    let settled = partitions.read_barrier(groups.clone()).await.ok();
    let are_live = |live: Vec<GroupId>| groups.iter().all(|group| live.binary_search(group).is_ok());
    if settled.is_none() && are_live(partitions.groups()) {
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
    (query, settled)
}

fn wake(wakers: BTreeMap<StreamId, Waker>) {
    wakers.into_values().for_each(Waker::wake);
}
