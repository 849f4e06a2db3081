//! Publishes changes from the apply thread, or from the member's feed, to the hubs of all client threads.
//!
//! Invariant: a hub that has watches receives every step from then on, or notices that steps were dropped. While no hub
//! has watches, nothing is kept and nothing is sent.
//!
//! A sealed partition publishes one last step, and the member's feed takes over. Group 0 needs neither, because its
//! revision does not advance while it is sealed.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Fault, GroupId, Revision};
use mvcc::{Change, Machine, State};
use parking_lot::Mutex;
use procedures::remote::feed::{Feed, Holder, Rerouting};
use tokio::sync::Notify;
use watch_hub::{Counts, HeldSteps, Hub, Step, sealed_step_end};

use super::local_hub::LocalHub;
use crate::clock;
use crate::shared::clients::ConnectionId;
use crate::shared::feed::SharedFeed;

/// The apply thread's handle to the hubs of all client threads, and to the feed calls that this member serves.
#[derive(Default)]
pub struct Publisher {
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
    /// Publishes changes to these hubs.
    pub fn new(hubs: Vec<Arc<LocalHub>>, feed: Option<Arc<SharedFeed>>) -> Arc<Self> {
        Arc::new(Self { hubs, feed, ..Self::default() })
    }

    /// Whether any hub has watches that need the changes of this group, so that they must be collected.
    pub fn is_wanted(&self, group: GroupId) -> bool {
        self.is_direct(group) && self.hubs.iter().any(|hub| hub.queue.is_wanted(group))
    }

    fn is_direct(&self, group: GroupId) -> bool {
        self.feed.as_ref().is_none_or(|feed| feed.is_direct(group))
    }

    /// Makes the feed the source of all steps. Open watches continue. Call this before the member first lacks one of
    /// several partitions.
    pub fn enable_feed(&self) {
        if let Some(shared) = self.feed.as_ref().filter(|feed| !feed.is_enabled()) {
            self.with_feed_enabled(shared, |_, _| {});
        }
    }

    /// Follows one or more splits or merges. `install` replaces the routing of the stores; it must not use the
    /// publisher or the key waits. No watch is created and no step is published in between.
    ///
    /// # Errors
    /// If the member's revision cannot be read. Then the watches have not followed, and the member must stop.
    pub(crate) fn switch<T>(&self, install: impl FnOnce() -> T) -> Result<T, Fault> {
        let Some(shared) = &self.feed else { return Ok(install()) };
        self.with_feed_enabled(shared, |feed, hubs| {
            let (before, installed, after) = (shared.stores.routing.get(), install(), shared.stores.routing.get());
            feed.switch(&Rerouting { before: &before, after: &after }, shared.stores.revision()?, hubs);
            Ok(installed)
        })
    }

    /// Runs `change` on the enabled feed and on all hubs, which have been passed every step so far.
    fn with_feed_enabled<T>(
        &self,
        shared: &SharedFeed,
        change: impl FnOnce(&mut Feed, &mut [(usize, &mut Hub)]) -> T,
    ) -> T {
        let _no_direct_steps = self.held.lock();
        let mut locked: Vec<_> = self.hubs.iter().map(|hub| hub.lock_for_handover()).collect();
        let result = shared.change(|feed| {
            let was_idle = shared.enable();
            let mut hubs: Vec<_> = locked.iter_mut().map(|hub| hub.catch_up()).collect();
            if was_idle {
                hubs.iter_mut().for_each(|(number, hub)| feed.adopt_hub(*number, hub));
            }
            let result = change(feed, &mut hubs);
            locked.iter().for_each(|hub| hub.want_sources());
            result
        });
        drop(locked);
        self.hubs.iter().for_each(|hub| hub.wake_streams());
        result
    }

    /// Forgets a replica that is being deleted.
    pub(crate) fn forget(&self, group: GroupId) {
        self.holder.lock().forget(group);
    }

    /// Records a batch of a partition in which every command was stamped. Call this before [`Self::applied`].
    pub(crate) fn stamped(&self, partition: GroupId, state: &State, first_stamp: Revision) {
        self.holder.lock().applied(clock::now(), partition, state, Some(first_stamp));
    }

    /// Publishes the state of any group after it was opened, or after a batch or a snapshot that took it from revision
    /// `before`. The rules of [`Self::publish`] apply.
    pub(crate) fn applied(&self, group: GroupId, before: Revision, machine: &Machine, changes: Option<Vec<Change>>) {
        let (state, is_partition) = (machine.state(), group != GroupId::META);
        if is_partition {
            self.holder.lock().applied(clock::now(), group, &state, None);
        }
        if !self.is_direct(group) {
            return;
        }
        if is_partition && state.is_sealed() {
            self.publish(group, before, sealed_step_end(before, &state, changes.as_deref()), changes);
            self.enable_feed();
        } else {
            self.publish(group, before, state.revision, changes);
        }
    }

    /// Publishes that the group's state machine advanced from `before` to `after`. Call this once the engine shows the
    /// changes and before the node is notified, so that a read that waits for a change also finds it queued for the
    /// watches.
    pub fn publish(&self, group: GroupId, before: Revision, after: Revision, changes: Option<Vec<Change>>) {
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
    pub fn wake_all(&self) {
        self.hubs.iter().for_each(|hub| hub.wake_all());
    }

    /// The counts of all hubs, summed for the metrics.
    pub fn counts(&self) -> Counts {
        self.hubs.iter().map(|hub| hub.counts()).fold(Counts::default(), |sum, one| Counts {
            streams: sum.streams + one.streams,
            watchers: sum.watchers + one.watchers,
            slow_watchers: sum.slow_watchers + one.slow_watchers,
            pending: sum.pending + one.pending,
            events: sum.events + one.events,
        })
    }
}
