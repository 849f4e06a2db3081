//! Publishes changes from the apply thread, or from the member's feed, to the hubs of all client threads.
//!
//! Invariant: a hub that has watches receives every step from then on, or notices that steps were dropped. While no hub
//! has watches, nothing is kept and nothing is sent.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Fault, GroupId, Revision};
use mvcc::{Change, State};
use node::remote::feed::Holder;
use parking_lot::Mutex;
use tokio::sync::Notify;
use watch_hub::{Counts, HeldSteps, Step};

use super::local_hub::LocalHub;
use crate::shared::clients::ConnectionId;
use crate::shared::feed::SharedFeed;

/// The apply thread's handle to the hubs of all client threads, and to the feed calls that this member serves.
#[derive(Default)]
pub(crate) struct Publisher {
    hubs: Vec<Arc<LocalHub>>,
    /// Once it is enabled, it is the only source of steps.
    feed: Option<Arc<SharedFeed>>,
    /// Locked until its steps are queued, so that they stay in order.
    held: Mutex<HeldSteps>,
    /// What the feed calls on this member share.
    pub(crate) holder: Mutex<Holder>,
    /// Notified when such a call starts, or one of their read barriers ends.
    pub(crate) polls_changed: Notify,
}

impl Publisher {
    pub(crate) fn new(hubs: Vec<Arc<LocalHub>>, feed: Option<Arc<SharedFeed>>) -> Arc<Self> {
        Arc::new(Self { hubs, feed, ..Self::default() })
    }

    /// Whether any hub has watches that need the changes of this group, so that they must be collected.
    pub(crate) fn is_wanted(&self, group: GroupId) -> bool {
        let is_direct = self.feed.as_ref().is_none_or(|feed| !feed.is_enabled());
        is_direct && self.hubs.iter().any(|hub| hub.queue.is_wanted(group))
    }

    /// Makes the feed the source of all steps, if there are several partitions. Open watches continue. Call this before
    /// the member first lacks a partition, and not while a batch is being applied.
    pub(crate) fn enable_feed(&self) {
        if let Some(feed) = &self.feed {
            feed.enable(|| self.hubs.iter().for_each(|hub| hub.join_feed(feed)));
        }
    }

    /// Forgets a replica that is being deleted.
    pub(crate) fn forget(&self, group: GroupId) {
        self.holder.lock().forget(group);
    }

    /// Publishes that the group's state machine advanced from `before` to `after`. Call this once the engine shows the
    /// changes and before the node is notified, so that a read that waits for a change also finds it queued for the
    /// watches.
    pub(crate) fn publish(&self, group: GroupId, before: Revision, after: Revision, changes: Option<Vec<Change>>) {
        let mut held = self.held.lock();
        if before != after {
            self.publish_wanted(held.push(group, before, after, changes));
        }
    }

    /// Publishes what the partitions of a standby have applied up to this import cursor, or everything if there is
    /// none. The rules of [`Self::publish`] apply.
    pub(crate) fn imported(&self, cursor: Option<Revision>) {
        let mut held = self.held.lock();
        self.publish_wanted(held.advance(cursor));
    }

    fn publish_wanted(&self, steps: impl IntoIterator<Item = Step>) {
        let wanted = steps.into_iter().filter(|step| self.is_wanted(step.group));
        wanted.for_each(|step| self.publish_step(&Arc::new(step)));
    }

    /// Queues a step for the hubs that need it.
    pub(crate) fn publish_step(&self, step: &Arc<Step>) {
        for hub in self.hubs.iter().filter(|hub| hub.queue.is_wanted(step.group)) {
            hub.queue.put(step);
        }
    }

    /// Publishes that the engine shows a new compaction floor of a group.
    pub(crate) fn compacted(&self, group: GroupId, state: &State) {
        self.holder.lock().compacted(group, state);
    }

    /// Makes the watches on this prefix cover all partitions, since a new rule may place its keys in any of them.
    pub(crate) fn reroute(&self, prefix: &[u8]) -> Result<(), Fault> {
        if let Some(feed) = &self.feed {
            feed.change(|feed| feed.reroute(prefix));
        }
        self.hubs.iter().try_for_each(|hub| hub.reroute(prefix))
    }

    /// How many watches each connection has; those without any are left out.
    pub(crate) fn watches(&self) -> BTreeMap<ConnectionId, usize> {
        let mut watches = BTreeMap::new();
        for (connection, count) in self.hubs.iter().flat_map(|hub| hub.watches()) {
            *watches.entry(connection).or_default() += count;
        }
        watches
    }

    /// Wakes every stream, so that it checks its permissions again.
    pub(crate) fn wake_all(&self) {
        self.hubs.iter().for_each(|hub| hub.wake_all());
    }

    /// The counts of all hubs, summed for the metrics.
    pub(crate) fn counts(&self) -> Counts {
        self.hubs.iter().map(|hub| hub.counts()).fold(Counts::default(), |sum, one| Counts {
            streams: sum.streams + one.streams,
            watchers: sum.watchers + one.watchers,
            slow_watchers: sum.slow_watchers + one.slow_watchers,
            pending: sum.pending + one.pending,
            events: sum.events + one.events,
        })
    }
}
