//! The changes of one source, and the watches that are matched with them.
//!
//! Invariant: a feed exists as long as a watch needs it. A hub over one partition keeps its only feed.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{GroupId, Revision};
use mvcc::Change;

use super::index::SpanIndex;
use super::merge::Merge;
use super::recent::Recent;

/// Where the changes for a watch come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Source {
    /// The partition of this group, which holds all keys of the watch.
    Partition(GroupId),
    /// All partitions together, in one order.
    All,
}

impl Source {
    /// The partition of a cluster that has no other.
    pub const ONLY: Self = Self::Partition(GroupId(0));
}

#[derive(Debug)]
pub(crate) struct Feed {
    pub(crate) recent: Recent,
    pub(crate) index: SpanIndex,
    /// Watches that get their changes from here.
    watchers: usize,
}

impl Feed {
    fn new(current: Revision) -> Self {
        Self { recent: Recent::new(current), index: SpanIndex::new(), watchers: 0 }
    }
}

/// The feeds of a hub.
#[derive(Debug)]
pub(crate) struct Feeds {
    feeds: BTreeMap<Source, Feed>,
    /// Orders the changes for the feed of [`Source::All`], while that exists.
    merge: Option<Merge>,
    recent_bytes_max: usize,
    /// The hub is over one partition, and keeps its feed.
    is_one: bool,
}

impl Feeds {
    /// The feeds of a hub over one partition.
    pub(crate) fn of_one(recent_bytes_max: usize) -> Self {
        let feeds = BTreeMap::from([(Source::ONLY, Feed::new(Revision(0)))]);
        Self { feeds, merge: None, recent_bytes_max, is_one: true }
    }

    /// From now on a feed exists only while it has watches.
    pub(crate) fn become_partitioned(&mut self) {
        self.is_one = false;
        self.feeds.retain(|_, feed| feed.watchers > 0);
    }

    /// Whether there is one partition alone.
    pub(crate) fn is_one(&self) -> bool {
        self.is_one
    }

    /// The sources that watches need.
    pub(crate) fn sources(&self) -> impl Iterator<Item = Source> {
        self.feeds.iter().filter(|(_, feed)| feed.watchers > 0).map(|(source, _)| *source)
    }

    /// The feed of a watch.
    pub(crate) fn of(&self, source: Source) -> &Feed {
        self.feeds.get(&source).expect("a feed stays as long as its watches")
    }

    /// The feed of a watch, mutably.
    pub(crate) fn of_mut(&mut self, source: Source) -> &mut Feed {
        self.feeds.get_mut(&source).expect("a feed stays as long as its watches")
    }

    /// Takes in the next change of a source. All feeds share the memory for recent changes.
    pub(crate) fn push(&mut self, source: Source, change: &Arc<Change>) {
        let share = self.recent_bytes_max / self.feeds.len().max(1);
        self.of_mut(source).recent.push(Arc::clone(change), share);
    }

    /// The revision up to which a source's changes were received, or `None` if no watch needs them.
    pub(crate) fn needed(&self, source: Source) -> Option<Revision> {
        self.feeds.get(&source).filter(|feed| feed.watchers > 0).map(|feed| feed.recent.current())
    }

    /// The revision up to which the changes of all these sources were received. Without sources, that of the only
    /// partition.
    pub(crate) fn reached(&self, sources: impl IntoIterator<Item = Source>) -> Revision {
        let reached = sources.into_iter().map(|source| self.of(source).recent.current()).min();
        let only = || self.feeds.get(&Source::ONLY).map_or(Revision(0), |feed| feed.recent.current());
        reached.unwrap_or_else(only)
    }

    /// Like [`Self::needed`] for one partition of a source, including the changes that wait in the merge buffer.
    pub(crate) fn received(&self, source: Source, partition: GroupId) -> Revision {
        let merge = self.merge.as_ref().filter(|_| source == Source::All);
        self.needed(source).max(merge.map(|merge| merge.reached(partition))).unwrap_or_default()
    }

    /// The source is at `now`. Without watches, the changes in the meantime may not have been passed on.
    pub(crate) fn restart_unused(&mut self, source: Source, now: Revision) {
        if let Some(unused) = self.feeds.get_mut(&source).filter(|feed| feed.watchers == 0) {
            unused.recent.restart(now);
        }
    }

    /// A watch begins, with its source at `now`.
    pub(crate) fn join(&mut self, source: Source, now: Revision) -> &mut Feed {
        let recent_bytes_max = self.recent_bytes_max;
        // The common revision of all partitions is unknown until they have been queried.
        let current = if source == Source::All { Revision(0) } else { now };
        let feed = self.feeds.entry(source).or_insert_with(|| Feed::new(current));
        feed.watchers += 1;
        if source == Source::All {
            self.merge.get_or_insert_with(|| Merge::new(recent_bytes_max)).await_buffered();
        }
        feed
    }

    /// Creates the feed of [`Source::All`], unless it exists, for watches that have every change up to `current`. The
    /// next step of each partition starts at its cursor.
    pub(crate) fn resume_all(&mut self, current: Revision, cursors: &BTreeMap<GroupId, Revision>) {
        if self.merge.is_none() {
            self.feeds.insert(Source::All, Feed::new(current));
            self.merge = Some(Merge::resumed(self.recent_bytes_max, current, cursors.clone()));
        }
    }

    /// Another watch of the source is matched with its changes: some of them may be in flight already.
    pub(crate) fn matched(&mut self, source: Source) {
        if let Some(merge) = self.merge.as_mut().filter(|_| source == Source::All) {
            merge.await_buffered();
        }
    }

    /// The merge buffer of [`Source::All`], and its feed.
    pub(crate) fn merge(&mut self) -> Option<(&mut Merge, &Feed)> {
        self.merge.as_mut().zip(self.feeds.get(&Source::All))
    }

    /// A watch has ended.
    pub(crate) fn leave(&mut self, source: Source) {
        let feed = self.of_mut(source);
        feed.watchers -= 1;
        if feed.watchers == 0 {
            // No watch needs the recent changes any more.
            feed.recent.restart(feed.recent.current());
            if !self.is_one {
                self.feeds.remove(&source);
            }
            if source == Source::All {
                self.merge = None;
            }
        }
    }
}
