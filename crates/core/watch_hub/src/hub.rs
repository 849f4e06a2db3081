//! The hub: all watches of one client thread. It handles requests and applied changes, and tracks which streams have
//! something to send.
//!
//! Invariant: the cost of a change depends only on the number of watchers it concerns. `catch_up` chooses what a stream
//! sends.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use base::limits::KEY_BYTES_MAX;
use base::planted::{Defect, planted};
use base::{GroupId, Instant, Prng, Revision};
use bytes::Bytes;
use mvcc::{Change, Span, State};

use super::feed::{Feeds, Source};
use super::queries::Queries;
use super::stream::Stream;
use super::watcher::{Mode, Watcher};
use super::{Config, Create, Interest, NO_REVISION, NO_WATCH, Refused, Response, ResponseKind, StreamId, WatcherId};

/// Watches of some streams of one node.
#[derive(Debug)]
pub struct Hub {
    pub(crate) config: Config,
    pub(crate) feeds: Feeds,
    pub(crate) streams: BTreeMap<StreamId, Stream>,
    pub(crate) watchers: BTreeMap<WatcherId, Watcher>,
    pub(crate) next_watcher: u64,
    /// The latest revision known to exist. Changes up to it may still be in flight.
    pub(crate) seen: Revision,
    pub(crate) woken: BTreeSet<StreamId>,
    /// Streams that wait for a progress response.
    pub(crate) awaiting_progress: BTreeSet<StreamId>,
    /// With several partitions: the pending queries about them.
    pub(crate) queries: Queries,
    /// Streams whose watches wait for each other, and until when they do.
    pub(crate) held: BTreeSet<(Instant, StreamId)>,
    /// Streams with postponed pages, in the order in which those are due.
    pub(crate) postponed: VecDeque<(Instant, StreamId)>,
    pub(crate) due: BTreeSet<(Instant, StreamId)>,
    pub(crate) jitter: Prng,
    pub(crate) counts: Counts,
    /// Changes of interest that the host has not taken, if it needs them.
    pub(crate) interests: Option<Vec<Interest>>,
    /// A reused buffer.
    found: Vec<WatcherId>,
}

/// The load of a hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Streams.
    pub streams: usize,
    /// Watches.
    pub watchers: usize,
    /// Watches that are catching up from their cursor, instead of being matched with each change.
    pub slow_watchers: usize,
    /// Revisions waiting for watches that are matched.
    pub pending: usize,
    /// Events sent since the start.
    pub events: u64,
}

impl Hub {
    /// A hub without watches.
    #[must_use]
    pub fn new(config: Config) -> Self {
        Self {
            config,
            feeds: Feeds::of_one(config.recent_bytes_max),
            streams: BTreeMap::new(),
            watchers: BTreeMap::new(),
            next_watcher: 0,
            seen: Revision(0),
            woken: BTreeSet::new(),
            awaiting_progress: BTreeSet::new(),
            queries: Queries::default(),
            held: BTreeSet::new(),
            postponed: VecDeque::new(),
            due: BTreeSet::new(),
            jitter: Prng::new(config.seed),
            counts: Counts::default(),
            interests: None,
            found: Vec::new(),
        }
    }

    /// The current load.
    #[must_use]
    pub fn counts(&self) -> Counts {
        Counts { streams: self.streams.len(), watchers: self.watchers.len(), ..self.counts }
    }

    /// How many watches a stream has.
    #[must_use]
    pub fn watches_of(&self, stream: StreamId) -> usize {
        self.streams.get(&stream).map_or(0, |stream| stream.watches.len())
    }

    /// A client opens a stream.
    pub fn open(&mut self, stream: StreamId, now: Instant) {
        let due = self.next_due(now);
        let before = self.streams.insert(stream, Stream::new(due));
        assert!(before.is_none(), "stream {stream:?} is opened twice");
        self.due.insert((due, stream));
    }

    /// Closes a stream and removes its watches.
    pub fn close(&mut self, stream: StreamId) {
        let Some(closed) = self.streams.remove(&stream) else { return };
        self.due.remove(&(closed.due, stream));
        self.woken.remove(&stream);
        self.awaiting_progress.remove(&stream);
        self.queries.forget(stream);
        if let Some(until) = closed.held_until {
            self.held.remove(&(until, stream));
        }
        for watcher in closed.watches.into_values() {
            self.forget(watcher);
        }
    }

    /// Whether another request may be read from the client. If not, it must first receive responses.
    #[must_use]
    pub fn has_capacity(&self, stream: StreamId) -> bool {
        self.streams.get(&stream).is_some_and(Stream::has_capacity)
    }

    /// Creates a watch. `state` is the store's current state; a caller without watches must start forwarding changes
    /// before it reads that state.
    pub fn create(&mut self, stream: StreamId, create: &Create, state: &State) {
        self.create_in(&Source::ONLY, stream, create, state, state.revision);
    }

    /// Creates a watch on keys in `source`, which is at `state`. A watch without a start revision gets the events after
    /// `now`.
    pub fn create_in(&mut self, source: &Source, stream: StreamId, create: &Create, state: &State, now: Revision) {
        let waits_for_all = planted(Defect::WatchWaitsForAll) && !self.feeds.is_one();
        let source = if waits_for_all { &Source::All } else { source };
        self.feeds.restart_unused(source, state.revision);
        self.seen = self.seen.max(state.revision);
        let span = match self.check(stream, create) {
            Ok(span) => span,
            Err(refused) => return self.refuse(stream, refused, now),
        };
        let Some(on) = self.streams.get_mut(&stream) else { return };
        let id = if create.id == 0 { on.free_id() } else { create.id };
        on.control.push_back(Response { id, revision: now, kind: ResponseKind::Created });
        let mut start = if create.start.0 == 0 { Revision(now.0 + 1) } else { create.start };
        // The floor may be ahead of a partition that has nothing new.
        if create.start.0 != 0 && start < state.compacted {
            let kind = ResponseKind::Compacted(state.compacted);
            return on.control.push_back(Response { id, revision: NO_REVISION, kind });
        }
        if planted(Defect::WatchFloorLost) && start == state.compacted {
            start = Revision(start.0 + 1);
        }
        let watcher = WatcherId(self.next_watcher);
        self.next_watcher += 1;
        on.watches.insert(id, watcher);
        on.join(source);
        self.watchers.insert(watcher, Watcher::new((stream, id), source.clone(), span.clone(), create, start));
        let feed = self.feeds.join(source, state.revision);
        let is_current = start > feed.recent.current();
        if is_current {
            feed.index.insert(&span, watcher);
        }
        if on.progress.is_some() {
            // The progress response covers the new watch as well.
            self.progress(stream, now);
        }
        if !is_current {
            self.put_behind(watcher, start);
        }
        self.add_interest(watcher, now);
    }

    /// Rejects a request to create a watch.
    pub fn refuse(&mut self, stream: StreamId, refused: Refused, revision: Revision) {
        let kind = ResponseKind::Refused(refused);
        if let Some(stream) = self.streams.get_mut(&stream) {
            stream.control.push_back(Response { id: NO_WATCH, revision, kind });
        }
    }

    /// Validates a request, and returns the span to watch.
    fn check(&self, stream: StreamId, create: &Create) -> Result<Span, Refused> {
        if create.start.0 < 0 {
            return Err(Refused::NegativeStart);
        }
        if create.key.len().max(create.range_end.len()) > KEY_BYTES_MAX {
            return Err(Refused::KeyTooLong);
        }
        let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key.clone() };
        let span = Span::new(&key, &create.range_end);
        if matches!(&span, Span::Range(from, end) if from >= end) {
            return Err(Refused::EmptyRange);
        }
        let watches = self.streams.get(&stream).map(|stream| &stream.watches);
        if create.id != 0 && watches.is_some_and(|watches| watches.contains_key(&create.id)) {
            return Err(Refused::DuplicateId);
        }
        if watches.is_some_and(|watches| watches.len() >= self.config.watchers_per_stream_max) {
            return Err(Refused::TooManyOnStream);
        }
        Ok(span)
    }

    /// Cancels a watch. An unknown id gets no response, as in etcd.
    pub fn cancel(&mut self, stream: StreamId, id: i64, revision: Revision) {
        let Some(on) = self.streams.get_mut(&stream) else { return };
        let Some(watcher) = on.watches.remove(&id) else { return };
        on.control.push_back(Response { id, revision, kind: ResponseKind::Cancelled });
        self.forget(watcher);
    }

    /// Ends the watches of a stream whose keys the client may no longer read, and notifies it. Their pending events are
    /// dropped.
    pub fn forbid(&mut self, stream: StreamId, is_allowed: &dyn Fn(&Span) -> bool, revision: Revision) {
        let Some(on) = self.streams.get_mut(&stream) else { return };
        let watchers = &self.watchers;
        let is_over = |watcher: &WatcherId| watchers.get(watcher).is_some_and(|found| !is_allowed(&found.span));
        let ended: Vec<_> = on.watches.iter().filter(|(_, watcher)| is_over(watcher)).map(|(id, _)| *id).collect();
        let mut forgotten = Vec::new();
        for id in ended {
            forgotten.extend(on.watches.remove(&id));
            // Events that were read from history may wait here already.
            on.control.retain(|response| response.id != id || !matches!(response.kind, ResponseKind::Events { .. }));
            on.control.push_back(Response { id, revision, kind: ResponseKind::Forbidden });
            self.woken.insert(stream);
        }
        forgotten.into_iter().for_each(|watcher| self.forget(watcher));
    }

    /// The state machine went from revision `before` to `after`. Without `changes`, watchers read them from history.
    pub fn applied(&mut self, before: Revision, after: Revision, changes: Option<&[Arc<Change>]>) {
        self.applied_in(GroupId(0), before, after, changes);
    }

    /// Like [`Hub::applied`], for one of several partitions.
    pub fn applied_in(
        &mut self,
        partition: GroupId,
        before: Revision,
        after: Revision,
        changes: Option<&[Arc<Change>]>,
    ) {
        self.seen = self.seen.max(after);
        self.advance(&Source::Partition(partition), before, after, changes);
        self.merge(partition, before, after, changes);
    }

    /// All changes of a source from `before` to `after`.
    pub(crate) fn advance(
        &mut self,
        source: &Source,
        before: Revision,
        after: Revision,
        changes: Option<&[Arc<Change>]>,
    ) {
        let Some(current) = self.feeds.needed(source).filter(|current| after > *current) else { return };
        let gap_to = if changes.is_some() { before } else { after };
        if gap_to > current {
            self.skip_to(source, gap_to);
        }
        for change in changes.unwrap_or_default() {
            if change.revision > self.feeds.of(source).recent.current() {
                self.take_in(source, change);
            }
        }
        self.feeds.of_mut(source).recent.advance(after);
        self.woken.extend(&self.awaiting_progress);
    }

    /// The streams for which there may be something new since the last call.
    pub fn take_woken(&mut self) -> BTreeSet<StreamId> {
        std::mem::take(&mut self.woken)
    }

    /// Matches one change with the watchers.
    fn take_in(&mut self, source: &Source, change: &Arc<Change>) {
        self.feeds.push(source, change);
        let mut found = std::mem::take(&mut self.found);
        for event in &change.events {
            found.clear();
            self.feeds.of_mut(source).index.matching(&event.kv.key, &mut found);
            for watcher in &found {
                let Some(state) = self.watchers.get_mut(watcher) else { continue };
                let is_early = change.revision < state.next && !planted(Defect::WatchStartIgnored);
                if is_early || !state.wants(event.kind) {
                    continue;
                }
                let Mode::Current(pending) = &mut state.mode else { continue };
                if pending.back() == Some(&change.revision) {
                    continue;
                }
                if pending.len() < self.config.pending_max {
                    pending.push_back(change.revision);
                    self.counts.pending += 1;
                    self.queue(*watcher);
                } else {
                    let first = pending.front().copied().unwrap_or(change.revision);
                    self.put_behind(*watcher, first);
                }
            }
        }
        self.found = found;
    }

    /// Changes up to `revision` will not come; watchers that need them read history.
    fn skip_to(&mut self, source: &Source, revision: Revision) {
        let known = self.feeds.of(source).recent.current();
        self.feeds.of_mut(source).recent.restart(revision);
        let concerned: Vec<_> = self
            .watchers
            .iter()
            .filter(|(_, watcher)| watcher.source == *source && matches!(watcher.mode, Mode::Current(_)))
            .map(|(id, watcher)| (*id, Revision(watcher.sent_through(known).0 + 1)))
            .filter(|(_, next)| *next <= revision)
            .collect();
        for (watcher, next) in concerned {
            self.put_behind(watcher, next);
        }
    }

    /// Marks a watcher as behind: it catches up from `next` when its client can receive.
    pub(crate) fn put_behind(&mut self, watcher: WatcherId, next: Revision) {
        let Some(state) = self.watchers.get_mut(&watcher) else { return };
        let feed = self.feeds.of_mut(&state.source);
        if let Mode::Current(pending) = &state.mode {
            self.counts.pending -= pending.len();
            self.counts.slow_watchers += 1;
            feed.index.remove(&state.span, watcher);
        }
        state.next = if planted(Defect::WatchStarved) { Revision(feed.recent.current().0 + 1) } else { next };
        state.mode = Mode::Behind;
        self.queue(watcher);
    }

    /// Marks a watcher as current: each further change is matched with it.
    pub(crate) fn put_current(&mut self, watcher: WatcherId) {
        let Some(state) = self.watchers.get_mut(&watcher) else { return };
        let feed = self.feeds.of_mut(&state.source);
        assert!(state.next > feed.recent.current(), "caught up at {} of {}", state.next, feed.recent.current());
        state.mode = Mode::Current(VecDeque::new());
        self.counts.slow_watchers -= 1;
        feed.index.insert(&state.span, watcher);
        self.feeds.matched(&state.source);
    }

    /// The watcher may have something to send.
    pub(crate) fn queue(&mut self, watcher: WatcherId) {
        let Some(state) = self.watchers.get_mut(&watcher) else { return };
        if std::mem::replace(&mut state.queued, true) {
            return;
        }
        if let Some(stream) = self.streams.get_mut(&state.stream) {
            stream.ready.push_back(watcher);
        }
        self.woken.insert(state.stream);
    }

    /// Removes a watcher that its stream no longer knows.
    pub(crate) fn forget(&mut self, watcher: WatcherId) {
        let Some(state) = self.watchers.remove(&watcher) else { return };
        self.remove_interest(watcher);
        let feed = self.feeds.of_mut(&state.source);
        match &state.mode {
            Mode::Current(pending) => {
                self.counts.pending -= pending.len();
                feed.index.remove(&state.span, watcher);
            }
            Mode::Behind | Mode::Reading => self.counts.slow_watchers -= 1,
        }
        self.feeds.leave(&state.source);
        if let Some(on) = self.streams.get_mut(&state.stream) {
            on.leave(&state.source);
        }
    }
}
