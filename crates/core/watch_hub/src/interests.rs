//! The keys that a hub's watches need, for a host that fetches only those changes from other members.
//!
//! Invariant: such a host's earlier steps may lack the keys of a new watch. The watch therefore reads history up to the
//! revision passed to [`Hub::supplied_after`], and only then uses the hub's recent changes.

use base::{GroupId, Revision};
use mvcc::Span;

use super::hub::Hub;
use super::watcher::Mode;
use super::{Config, Interest, Source, WatcherId};

impl Hub {
    /// A hub over several partitions whose steps contain only the keys that it reports in [`Hub::take_interests`].
    #[must_use]
    pub fn with_interests(config: Config) -> Self {
        let mut hub = Self::over_partitions(config);
        hub.interests = Some(Vec::new());
        hub
    }

    /// Makes a hub report interests from now on, and returns its watches. The steps so far
    /// have contained all their keys.
    pub fn start_interests(&mut self) -> Vec<(WatcherId, Source, Span)> {
        self.interests.get_or_insert_default();
        self.watchers.iter().map(|(id, watcher)| (*id, watcher.source.clone(), watcher.span.clone())).collect()
    }

    /// The revision up to which the watches of a source have the changes of one of its partitions; 0 if it is unknown.
    #[must_use]
    pub fn received(&self, source: &Source, partition: GroupId) -> Revision {
        self.feeds.received(source, partition)
    }

    /// Whether [`Hub::take_interests`] would return anything.
    #[must_use]
    pub fn has_interests(&self) -> bool {
        self.interests.as_ref().is_some_and(|interests| !interests.is_empty())
    }

    /// The changes of interest since the last call, in order.
    pub fn take_interests(&mut self) -> Vec<Interest> {
        self.interests.as_mut().map_or_default(std::mem::take)
    }

    /// Records that the steps contain all changes of a watch's keys above `revision`.
    pub fn supplied_after(&mut self, watcher: WatcherId, revision: Revision) {
        let Some(state) = self.watchers.get_mut(&watcher) else { return };
        state.history_until = state.history_until.max(revision);
        if state.next <= state.history_until && matches!(state.mode, Mode::Current(_)) {
            let next = state.next;
            self.put_behind(watcher, next);
        }
    }

    /// Reports a watcher that was just inserted.
    pub(crate) fn add_interest(&mut self, watcher: WatcherId, created_at: Revision) {
        if let Some((interests, state)) = self.interests.as_mut().zip(self.watchers.get(&watcher)) {
            interests.push(Interest::Added {
                watcher,
                source: state.source.clone(),
                span: state.span.clone(),
                created_at,
            });
        }
    }

    pub(crate) fn remove_interest(&mut self, watcher: WatcherId) {
        if let Some(interests) = &mut self.interests {
            interests.push(Interest::Removed(watcher));
        }
    }
}
