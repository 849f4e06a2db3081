//! The keys that the watches and the waiting requests of a member need, and the partitions that hold them.
//!
//! Invariant: the filter covers every subscription. It grows at once and shrinks only in [`Subscriptions::shrink`], so
//! that subscriptions that come and go do not change it each time.

use std::collections::{BTreeMap, BTreeSet};

use base::GroupId;
use mvcc::{Span, prefix_overlaps};
use watch_hub::{Source, WatcherId};

use super::filter::Filter;

/// A subscription of a waiting request. It is never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SubscriptionId(pub(super) u64);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Subscriber {
    /// A watch of the hub with this number.
    Watch(usize, WatcherId),
    Request(SubscriptionId),
}

#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    all: BTreeMap<Subscriber, (Source, Span)>,
    filter: Filter,
    /// How often the filter has grown.
    generation: u64,
    has_removed: bool,
}

impl Subscriptions {
    pub(super) fn contains(&self, subscriber: Subscriber) -> bool {
        self.all.contains_key(&subscriber)
    }

    pub(super) const fn filter(&self) -> &Filter {
        &self.filter
    }

    /// A response to a filter of this generation contains every subscribed key.
    pub(super) const fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn insert(&mut self, subscriber: Subscriber, source: Source, span: Span) {
        self.generation += u64::from(self.filter.insert(&span));
        self.all.insert(subscriber, (source, span));
    }

    pub(super) fn remove(&mut self, subscriber: Subscriber) {
        self.has_removed |= self.all.remove(&subscriber).is_some();
    }

    /// Extends the subscriptions under a prefix to all partitions. Returns whether there are any.
    pub(super) fn reroute(&mut self, prefix: &[u8]) -> bool {
        let mut has_any = false;
        for (source, _) in self.all.values_mut().filter(|(_, span)| prefix_overlaps(prefix, span)) {
            (*source, has_any) = (Source::All, true);
        }
        has_any
    }

    /// If a subscription has ended since the last call, rebuilds the filter and returns the sources that remain.
    pub(super) fn shrink(&mut self) -> Option<BTreeSet<Source>> {
        if !std::mem::take(&mut self.has_removed) {
            return None;
        }
        let mut filter = Filter::default();
        for (_, span) in self.all.values() {
            filter.insert(span);
        }
        // Another order of insertion may merge other ranges.
        self.generation += u64::from(!self.filter.covers(&filter));
        self.filter = filter;
        Some(self.sources())
    }

    pub(super) fn sources(&self) -> BTreeSet<Source> {
        self.all.values().map(|(source, _)| source.clone()).collect()
    }

    pub(super) fn set_source(&mut self, subscriber: Subscriber, source: Source) {
        self.all.entry(subscriber).and_modify(|(current, _)| *current = source);
    }

    /// Finds new sources for the subscriptions to a partition that is not among the `live` ones, which are sorted.
    pub(super) fn leave_retired(&mut self, live: &[GroupId], source_of: impl Fn(&Span) -> Source) {
        for (source, span) in self.all.values_mut() {
            if source.has_retired(live) {
                *source = source_of(span);
            }
        }
    }
}
