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
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Source {
    /// The partition of this group, which holds all keys of the watch.
    Partition(GroupId),
    /// The partitions of these groups together, in one order. They are at least two, in ascending order.
    Several(Arc<[GroupId]>),
    /// All partitions together, in one order.
    All,
}

impl Source {
    /// The partition of a cluster that has no other.
    pub const ONLY: Self = Self::Partition(GroupId(0));

    /// The source of at least one partition.
    pub(crate) fn of(mut groups: Vec<GroupId>) -> Self {
        groups.sort_unstable();
        groups.dedup();
        if let [only] = groups[..] { Self::Partition(only) } else { Self::Several(groups.into()) }
    }

    /// Its partitions in ascending order, or `None` for all.
    #[must_use]
    pub fn partitions(&self) -> Option<&[GroupId]> {
        match self {
            Self::Partition(group) => Some(std::slice::from_ref(group)),
            Self::Several(groups) => Some(groups),
            Self::All => None,
        }
    }

    /// Its partitions, if those of the cluster are `all`.
    #[must_use]
    pub fn groups(&self, all: &[GroupId]) -> Vec<GroupId> {
        self.partitions().unwrap_or(all).to_vec()
    }

    /// Whether it has the changes of this partition.
    #[must_use]
    pub fn contains(&self, partition: GroupId) -> bool {
        self.partitions().is_none_or(|groups| groups.binary_search(&partition).is_ok())
    }

    /// Whether it names a partition that is not among the `live` ones, which are in ascending order.
    #[must_use]
    pub fn has_retired(&self, live: &[GroupId]) -> bool {
        self.partitions().unwrap_or_default().iter().any(|group| live.binary_search(group).is_err())
    }

    /// Whether its changes come from several partitions, and wait until those are settled.
    #[must_use]
    pub const fn is_merged(&self) -> bool {
        !matches!(self, Self::Partition(_))
    }
}

#[derive(Debug)]
pub(crate) struct Feed {
    pub(crate) recent: Recent,
    pub(crate) index: SpanIndex,
    /// Orders the changes, if they come from several partitions.
    merge: Option<Merge>,
    /// Watches that get their changes from here.
    watchers: usize,
}

impl Feed {
    fn new(current: Revision, merge: Option<Merge>) -> Self {
        Self { recent: Recent::new(current), index: SpanIndex::new(), merge, watchers: 0 }
    }
}

/// The feeds of a hub.
#[derive(Debug)]
pub(crate) struct Feeds {
    feeds: BTreeMap<Source, Feed>,
    /// The number of the next query.
    next_query: u64,
    recent_bytes_max: usize,
    /// The hub is over one partition, and keeps its feed.
    is_one: bool,
}

impl Feeds {
    /// The feeds of a hub over one partition.
    pub(crate) fn of_one(recent_bytes_max: usize) -> Self {
        let feeds = BTreeMap::from([(Source::ONLY, Feed::new(Revision(0), None))]);
        Self { feeds, next_query: 0, recent_bytes_max, is_one: true }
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
    pub(crate) fn sources(&self) -> impl Iterator<Item = &Source> {
        self.feeds.iter().filter(|(_, feed)| feed.watchers > 0).map(|(source, _)| source)
    }

    /// The feed of a watch.
    pub(crate) fn of(&self, source: &Source) -> &Feed {
        self.feeds.get(source).expect("a feed stays as long as its watches")
    }

    /// The feed of a watch, mutably.
    pub(crate) fn of_mut(&mut self, source: &Source) -> &mut Feed {
        self.feeds.get_mut(source).expect("a feed stays as long as its watches")
    }

    /// Takes in the next change of a source. All feeds share the memory for recent changes.
    pub(crate) fn push(&mut self, source: &Source, change: &Arc<Change>) {
        let share = self.recent_bytes_max / self.feeds.len().max(1);
        self.of_mut(source).recent.push(Arc::clone(change), share);
    }

    /// The revision up to which a source's changes were received, or `None` if no watch needs them.
    pub(crate) fn needed(&self, source: &Source) -> Option<Revision> {
        self.feeds.get(source).filter(|feed| feed.watchers > 0).map(|feed| feed.recent.current())
    }

    /// The revision up to which the changes of all these sources were received. Without sources, that of the only
    /// partition.
    pub(crate) fn reached<'a>(&self, sources: impl IntoIterator<Item = &'a Source>) -> Revision {
        let reached = sources.into_iter().map(|source| self.of(source).recent.current()).min();
        let only = || self.feeds.get(&Source::ONLY).map_or(Revision(0), |feed| feed.recent.current());
        reached.unwrap_or_else(only)
    }

    /// Like [`Self::needed`] for one partition of a source, including the changes that wait in the merge buffer.
    pub(crate) fn received(&self, source: &Source, partition: GroupId) -> Revision {
        let merge = self.feeds.get(source).and_then(|feed| feed.merge.as_ref());
        self.needed(source).max(merge.map(|merge| merge.reached(partition))).unwrap_or_default()
    }

    /// A revision up to which the current watches of a source have been matched with all its changes.
    pub(crate) fn matched_through(&self, source: &Source) -> Revision {
        let feed = self.of(source);
        let idle = feed.merge.as_ref().zip(source.partitions()).and_then(|(merge, groups)| merge.idle_through(groups));
        feed.recent.current().max(idle.unwrap_or_default())
    }

    /// The source is at `now`. Without watches, the changes in the meantime may not have been passed on.
    pub(crate) fn restart_unused(&mut self, source: &Source, now: Revision) {
        if let Some(unused) = self.feeds.get_mut(source).filter(|feed| feed.watchers == 0) {
            unused.recent.restart(now);
        }
    }

    /// A watch begins, with its source at `now`.
    pub(crate) fn join(&mut self, source: &Source, now: Revision) -> &mut Feed {
        let feed = self.feeds.entry(source.clone()).or_insert_with(|| match source.is_merged() {
            // The common revision of the partitions is unknown until they have been queried.
            true => Feed::new(Revision(0), Some(Merge::new(self.recent_bytes_max, self.next_query))),
            false => Feed::new(now, None),
        });
        feed.watchers += 1;
        feed.merge.iter_mut().for_each(Merge::await_buffered);
        feed
    }

    /// Creates the feed of several new partitions, unless it exists, for watches that have every change up to
    /// `current`. The next step of each partition starts at its cursor.
    pub(crate) fn resume(&mut self, source: &Source, current: Revision, cursors: &BTreeMap<GroupId, Revision>) {
        self.feeds.entry(source.clone()).or_insert_with(|| {
            let merge = Merge::new(self.recent_bytes_max, self.next_query).resumed(current, cursors.clone());
            Feed::new(current, Some(merge))
        });
    }

    /// Another watch of the source is matched with its changes: some of them may be in flight already.
    pub(crate) fn matched(&mut self, source: &Source) {
        self.of_mut(source).merge.iter_mut().for_each(Merge::await_buffered);
    }

    /// The merge buffers, each with its source and the index of its watches. They share one limit on their memory.
    pub(crate) fn merges(&mut self) -> impl Iterator<Item = (&Source, &mut Merge, &SpanIndex)> {
        // Sources of one partition come first in the order.
        let share = self.recent_bytes_max / self.feeds.keys().rev().take_while(|it| it.is_merged()).count().max(1);
        self.feeds.iter_mut().rev().map_while(move |(source, feed)| {
            let merge = feed.merge.as_mut()?;
            merge.bytes_max = share;
            Some((source, merge, &feed.index))
        })
    }

    /// Numbers a query that is sent now.
    pub(crate) const fn number_query(&mut self) -> u64 {
        self.next_query += 1;
        self.next_query - 1
    }

    /// A watch has ended.
    pub(crate) fn leave(&mut self, source: &Source) {
        let feed = self.of_mut(source);
        feed.watchers -= 1;
        if feed.watchers == 0 {
            // No watch needs the recent changes any more.
            feed.recent.restart(feed.recent.current());
            if !self.is_one {
                self.feeds.remove(source);
            }
        }
    }
}
