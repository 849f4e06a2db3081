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
use watch_hub::{Config, Counts, Create, Hub, Next, PageRead, Question, Refused, Source, Step, StreamId, WatcherId};

use super::count_limit::CountLimit;
use super::partitions::Partitions;
use super::shared_steps::SharedSteps;
use crate::clock;
use crate::errors::Error;
use crate::shared::clients::ConnectionId;
use crate::shared::feed::SharedFeed;

/// The number of changes passed to the hub before yielding to other tasks of the thread.
const CHANGES_PER_BATCH: usize = 64;
/// The backoff before a failed query of the hub is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

/// The number of the next hub.
static NEXT_NUMBER: AtomicUsize = AtomicUsize::new(0);

/// One client thread's watches.
pub(crate) struct LocalHub {
    /// Distinguishes the hub in the member's feed.
    number: usize,
    pub(crate) queue: SharedSteps,
    inner: Mutex<Inner>,
    partitions: Arc<dyn Partitions>,
    watches: Arc<CountLimit>,
    streams: Arc<CountLimit>,
}

struct Inner {
    hub: Hub,
    /// The hub's queries to the cluster that are not sent yet.
    questions: Vec<Question>,
    wakers: BTreeMap<StreamId, Waker>,
    /// The connection of each open stream.
    owners: BTreeMap<StreamId, ConnectionId>,
    next_stream: u64,
    stopping: bool,
}

/// The node is stopping, and its streams are terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stopping;

impl LocalHub {
    pub(crate) fn new(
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
        let hub = if is_single_partition(&*partitions) { Hub::new(config) } else { Hub::over_partitions(config) };
        let inner = Inner {
            hub,
            questions: Vec::new(),
            wakers: BTreeMap::new(),
            owners: BTreeMap::new(),
            next_stream: 0,
            stopping: false,
        };
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self { number, queue: SharedSteps::default(), inner: Mutex::new(inner), partitions, watches, streams })
    }

    /// Subscribes to the keys of all present and future watches in a feed that has just been enabled.
    pub(super) fn join_feed(&self, feed: &SharedFeed) {
        self.change(|inner| feed.change(|feed| feed.adopt_hub(self.number, &mut inner.hub)));
    }

    /// Passes changes to the hub until `stop` changes, then terminates all streams.
    pub(crate) async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let mut questions = JoinSet::new();
        loop {
            let due = self.next_deadline();
            let unsent = std::mem::take(&mut self.lock().questions);
            for question in unsent {
                questions.spawn(send_query(Arc::clone(&self.partitions), question));
            }
            tokio::select! {
                () = self.queue.arrived.notified() => {
                    while let Some(step) = self.queue.take() {
                        self.apply_step(&step).await;
                    }
                }
                () = tokio::time::sleep(due.unwrap_or(Duration::MAX)), if due.is_some() => {
                    self.change(|inner| inner.hub.tick(clock::now()));
                }
                Some(answered) = questions.join_next() => {
                    let (question, settled) = answered.expect("a query task fails only if the node stops");
                    for _ in 0..self.queue.count() {
                        let Some(step) = self.queue.take() else { break };
                        self.apply_step(&step).await;
                    }
                    self.change(|inner| inner.hub.answered(&question, settled, clock::now()));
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

    async fn apply_step(&self, step: &Step) {
        let mut before = step.before;
        for piece in step.changes.iter().flat_map(|changes| changes.chunks(CHANGES_PER_BATCH)) {
            let after = piece.last().map_or(before, |change| change.revision);
            self.change(|inner| inner.hub.applied_in(step.group, before, after, Some(piece)));
            before = after;
            tokio::task::yield_now().await;
        }
        let rest = step.changes.as_ref().map(|_| &[][..]);
        self.change(|inner| inner.hub.applied_in(step.group, before, step.after, rest));
    }

    /// Opens a stream on a client's connection, unless the node has reached its limit.
    pub(crate) fn open(&self, owner: ConnectionId) -> Option<StreamId> {
        if !self.streams.take() {
            return None;
        }
        let mut inner = self.lock();
        let stream = StreamId(inner.next_stream);
        inner.next_stream += 1;
        inner.hub.open(stream, clock::now());
        inner.owners.insert(stream, owner);
        // The hub's next deadline may be this stream's.
        self.queue.arrived.notify_one();
        Some(stream)
    }

    pub(crate) fn close(&self, stream: StreamId) {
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

    /// Whether creating this watch has to wait for [`LocalHub::present`].
    pub(crate) fn needs_present(&self, create: &Create) -> Result<bool, Fault> {
        if self.partitions.feed().is_some() {
            return Ok(true);
        }
        if create.start.0 != 0 || is_single_partition(&*self.partitions) {
            return Ok(false);
        }
        let source = self.source_of(create);
        // A partition without changes since the last compaction has no revision from which a client could resume.
        let is_idle = |state: State| state.compacted > state.revision;
        Ok(source == Source::All || self.partitions.state(source).map(is_idle)?)
    }

    /// The current revision of the whole store, from the revision oracle. A watch can start without it if it names
    /// its start revision, or if it follows one local replica.
    pub(crate) async fn present(&self, create: &Create) -> Result<Option<Revision>, Error> {
        let present = self.partitions.read_barrier(Vec::new()).await;
        let is_local = self.partitions.feed().is_none() && self.source_of(create) != Source::All;
        if is_local || create.start.0 != 0 { Ok(present.ok()) } else { present.map(Some) }
    }

    fn source_of(&self, create: &Create) -> Source {
        // As in the hub, an empty key means the smallest key.
        let key = if create.key.is_empty() { &Bytes::from_static(&[0]) } else { &create.key };
        self.partitions.source_of(&Span::new(key, &create.range_end), create.start)
    }

    /// Creates a watch. Without a start revision it starts after `present` if that is given, otherwise after its
    /// partition's current revision.
    pub(crate) fn create(&self, stream: StreamId, create: &Create, present: Option<Revision>) -> Result<(), Fault> {
        let is_allowed = self.watches.take();
        let mut created = Ok(());
        let grown = self.change(|inner| {
            // Under the lock, so that a rule that moves the keys either precedes this or finds the watch.
            let source = self.source_of(create);
            // Set before the state is read, so that every later change reaches the hub.
            self.queue.want(source);
            match self.partitions.state(source) {
                Ok(state) if is_allowed => {
                    let now = present.unwrap_or(state.revision);
                    inner.hub.create_in(source, stream, create, &state, now);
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
    pub(crate) fn state(&self) -> Result<State, Fault> {
        self.partitions.state(Source::All)
    }

    /// The partitions of a page of history, if it must be read from their holders instead of with [`LocalHub::read`].
    pub(crate) fn remote_partitions(&self, read: &PageRead) -> Option<Vec<GroupId>> {
        self.partitions.feed().map(|feed| feed.with(|feed| feed.partitions_of(read.source)))
    }

    /// Reads a page of history, or returns the compaction floor if the page is below it. Blocks, and may be slow.
    pub(crate) fn read(&self, read: &PageRead) -> Result<Result<EventPage, Revision>, Fault> {
        read.read_joined(self.partitions.stores(read.source)?).map_err(|error| match error {
            ReadError::Fault(fault) => fault,
            ReadError::Reject(reject) => panic!("history from {} was refused: {reject}", read.query.from),
        })
    }

    pub(crate) fn cancel(&self, stream: StreamId, id: i64, state: &State) {
        self.change(|inner| inner.hub.cancel(stream, id, state.revision));
    }

    pub(crate) fn progress(&self, stream: StreamId, state: &State) {
        self.change(|inner| inner.hub.progress(stream, state.revision));
    }

    pub(crate) fn page(&self, stream: StreamId, watcher: WatcherId, page: Result<EventPage, Revision>) {
        self.change(|inner| inner.hub.page(stream, watcher, page));
    }

    pub(crate) fn has_room(&self, stream: StreamId) -> bool {
        self.lock().hub.has_room(stream)
    }

    /// The stream's next action. If it has to wait, `waker` is woken when that changes.
    pub(crate) fn next(&self, stream: StreamId, waker: &Waker) -> Result<Next, Stopping> {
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
    pub(crate) fn forbid(&self, stream: StreamId, is_allowed: &dyn Fn(&Span) -> bool, state: &State) {
        self.change(|inner| inner.hub.forbid(stream, is_allowed, state.revision));
    }

    /// Reroutes the watches on this prefix, whose keys may be stored in any partition after a new rule. If the member
    /// has changed from one partition to several, all watches are rerouted.
    pub(crate) fn reroute(&self, prefix: &[u8]) -> Result<(), Fault> {
        let mut found = Ok(());
        self.change(|inner| {
            self.queue.want(Source::All);
            match self.partitions.state(Source::All) {
                Ok(state) => {
                    if !is_single_partition(&*self.partitions) {
                        inner.hub.become_partitioned(&state);
                    }
                    inner.hub.reroute(&|span| prefix_overlaps(prefix, span), &state);
                }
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
        while let Some(question) = inner.hub.next_question() {
            inner.questions.push(question);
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

fn is_single_partition(partitions: &dyn Partitions) -> bool {
    partitions.groups() == [GroupId(0)]
}

/// Sends the hub's query to the cluster. Backs off after a failure, so that retries do not spin.
async fn send_query(partitions: Arc<dyn Partitions>, question: Question) -> (Question, Option<Revision>) {
    let settled = partitions.read_barrier(question.groups(&partitions.groups())).await.ok();
    if settled.is_none() {
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
    (question, settled)
}

fn wake(wakers: BTreeMap<StreamId, Waker>) {
    wakers.into_values().for_each(Waker::wake);
}
