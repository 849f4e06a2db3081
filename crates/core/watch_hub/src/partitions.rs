//! The hub in a cluster with several partitions.
//!
//! Invariant: a watch on keys of one partition receives what that partition applies, and waits for no other. A watch
//! over several receives their changes in one order, and waits only for them. Both report progress as a revision of the
//! whole store.
//!
//! ```text
//! applied in partition 1 ─┬────────────► feed of partition 1 ─► its watches
//!                         └──► Merge ──► feed of 1 and 2 ─────► watches over these partitions
//! applied in partition 2 ─┬──►   ▲
//!                         └──────┼─────► feed of partition 2 ─► its watches
//!            Query ─► host ─► result: nothing at or below this revision is still to come
//! ```
//! The cluster is queried only while a watch over several partitions waits for a change, or progress is due.

use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Instant, Revision};
use mvcc::{Change, Span, State};

use super::feed::Source;
use super::hub::Hub;
use super::merge::Order;
use super::queries::{Purpose, Query};
use super::watcher::Watcher;
use super::{Config, StreamId, WatcherId};

/// How long watches may be held back for others on their stream to catch up, if that needs another query. Long enough
/// for a response, and short enough to tolerate a partition without a leader.
const LEVEL_WAIT_MAX: Duration = Duration::from_millis(500);

impl Hub {
    /// A hub over several partitions, without watches.
    #[must_use]
    pub fn over_partitions(config: Config) -> Self {
        let mut hub = Self::new(config);
        hub.feeds.become_partitioned();
        hub
    }

    /// The sources of all watches.
    pub fn sources(&self) -> impl Iterator<Item = &Source> {
        self.feeds.sources()
    }

    /// Changes of a partition also go to the watches over several, once they are settled.
    pub(crate) fn merge(
        &mut self,
        partition: GroupId,
        before: Revision,
        after: Revision,
        changes: Option<&[Arc<Change>]>,
    ) {
        for (_, merge, index) in self.feeds.merges().filter(|(source, ..)| source.contains(partition)) {
            let is_awaited = |change: &Change| {
                let mut found = Vec::new();
                change.events.iter().for_each(|event| index.matching(&event.kv.key, &mut found));
                !found.is_empty()
            };
            merge.take_in(partition, (before, after), changes, is_awaited);
        }
    }

    /// Switches watches to all partitions if their keys may now be in any of them. The partitions are at `state`.
    pub fn reroute(&mut self, is_concerned: &dyn Fn(&Span) -> bool, state: &State) {
        let concerned = |watcher: &Watcher| watcher.source != Source::All && is_concerned(&watcher.span);
        let old: Vec<_> = self.watchers.iter().filter(|(_, watcher)| concerned(watcher)).map(|(id, _)| *id).collect();
        for old in old {
            let watcher = &self.watchers[&old];
            let moved = watcher.moved_to_all(self.feeds.matched_through(&watcher.source));
            // A page being read covers only the old partition. Replacing the watcher discards it.
            self.forget(old);
            let new = WatcherId(self.next_watcher);
            self.next_watcher += 1;
            self.feeds.join(&Source::All, state.revision);
            if let Some(on) = self.streams.get_mut(&moved.stream) {
                on.watches.insert(moved.id, new);
                on.join(&Source::All);
            }
            self.counts.slow_watchers += 1;
            self.watchers.insert(new, moved);
            self.add_interest(new, Revision(0));
            self.queue(new);
        }
    }

    /// The next query for the cluster, if any. The host passes the result to [`Hub::complete_query`].
    pub fn next_query(&mut self) -> Option<Query> {
        let waiting = self.feeds.merges().filter(|(_, merge, _)| merge.is_waiting()).map(|(source, ..)| source);
        let sources = self.queries.next(waiting)?;
        Some(Query { sources, number: self.feeds.number_query() })
    }

    /// Handles the result of a query: its partitions will produce nothing more at or below `settled`, and all that they
    /// applied was passed to [`Hub::applied_in`]. `None` means that the query failed and will be retried.
    pub fn complete_query(&mut self, query: &Query, settled: Option<Revision>, now: Instant) {
        if let Some(settled) = settled {
            self.settle(query, settled);
        }
        for (stream, purpose) in self.queries.complete(query) {
            self.woken.insert(stream);
            match purpose {
                Purpose::Progress => self.aim_or_query_again(query, stream, settled, now),
                Purpose::Notices => self.release_notices(query, stream),
                Purpose::Level => {
                    let Some(on) = self.streams.get_mut(&stream) else { continue };
                    on.is_levelling = false;
                    if settled.is_none() && on.progress.is_some() {
                        self.request_progress(stream);
                    }
                }
            }
        }
    }

    fn settle(&mut self, query: &Query, settled: Revision) {
        let partitions: Vec<_> = self.feeds.sources().filter(|source| !source.is_merged()).cloned().collect();
        for partition in partitions.iter().filter(|partition| query.covers(partition)) {
            self.advance(partition, Revision(0), settled, Some(&[]));
        }
        let order = if self.interests.is_some() { Order::ByPartition } else { Order::Interleaved };
        let merges = self.feeds.merges().filter(|(source, ..)| query.covers(source));
        let released =
            merges.filter_map(|(source, merge, _)| Some((source.clone(), merge.settle(query.number, settled, order)?)));
        for (source, (known_from, changes)) in released.collect::<Vec<_>>() {
            self.advance(&source, known_from, settled, Some(&changes));
        }
    }

    /// Handles a progress request, which needs the current revision and a confirmation from every partition.
    pub(crate) fn request_progress(&mut self, stream: StreamId) {
        let Some(on) = self.streams.get_mut(&stream) else { return };
        on.progress = None;
        self.awaiting_progress.remove(&stream);
        self.queries.want(on.sources.keys().cloned(), stream, Purpose::Progress);
    }

    fn aim_or_query_again(&mut self, query: &Query, stream: StreamId, settled: Option<Revision>, now: Instant) {
        let Some(on) = self.streams.get_mut(&stream) else { return };
        let is_about_all = on.sources.keys().all(|source| query.covers(source));
        let Some(settled) = settled.filter(|_| is_about_all) else { return self.request_progress(stream) };
        if on.held_until.is_none() {
            let until = now + LEVEL_WAIT_MAX;
            on.held_until = Some(until);
            self.held.insert((until, stream));
        }
        self.aim(stream, settled);
    }

    /// Some watches of the stream are ahead of what is settled for others. Those must catch up before one progress
    /// revision holds for all.
    pub(crate) fn level(&mut self, stream: StreamId, sent: Revision) {
        let Some(on) = self.streams.get_mut(&stream) else { return };
        let is_behind = |source: &&Source| self.feeds.of(source).recent.current() < sent;
        let behind: Vec<_> = on.sources.keys().filter(is_behind).cloned().collect();
        if !on.is_levelling && !behind.is_empty() {
            on.is_levelling = true;
            self.queries.want(behind, stream, Purpose::Level);
        }
    }

    /// Resumes the watches that were held back for too long, and restarts their query.
    pub(crate) fn release_held(&mut self, now: Instant) {
        while let Some((until, stream)) = self.held.first().copied().filter(|(until, _)| *until <= now) {
            self.held.remove(&(until, stream));
            let Some(on) = self.streams.get_mut(&stream) else { continue };
            on.held_until = None;
            let Some(due) = on.progress_due() else { continue };
            if self.feeds.reached(on.sources.keys()) < due {
                self.request_progress(stream);
                self.woken.insert(stream);
            } else {
                let until = now + LEVEL_WAIT_MAX;
                on.held_until = Some(until);
                self.held.insert((until, stream));
            }
        }
    }

    /// Releases the periodic progress of watches whose partitions are now settled.
    fn release_notices(&mut self, query: &Query, stream: StreamId) {
        let Some(on) = self.streams.get_mut(&stream) else { return };
        let watchers = &self.watchers;
        let is_known = |id: &mut WatcherId| watchers.get(id).is_none_or(|watcher| query.covers(&watcher.source));
        on.notices.extend(on.overdue.extract_if(.., is_known));
    }
}
