//! The member's [`Feed`], which all client threads share. [`crate::request::Feeds`] sends its fetches.
//!
//! Invariant: steps reach the queues of the hubs while the feed is locked, so a hub that learns that a revision is
//! settled finds every step up to it. A hub's lock is taken before the feed's.
//!
//! A member that holds every partition leaves its feed idle, and passes changes directly from the apply thread to the
//! hubs. It enables the feed before it first loses a replica, when a partition is sealed, or when it follows a split,
//! and keeps it until it stops.

use std::pin::pin;
use std::sync::Arc;

use base::{GroupId, Revision};
use mvcc::Span;
use parking_lot::Mutex;
use procedures::remote::feed::{Feed, Settlement, SubscriptionId};
use tokio::sync::{Notify, SetOnce};
use watch_hub::Source;

use crate::memory::read_ahead_bytes_max;
use crate::store::Stores;

/// The feed of a member. Once it is enabled, it supplies the changes of all partitions, local or not.
pub struct SharedFeed {
    feed: Mutex<Feed>,
    pub(crate) stores: Arc<Stores>,
    /// The partitions that the member started with. They are the live ones until the feed is enabled.
    initial: Vec<GroupId>,
    started: SetOnce<()>,
    /// Notified when the feed may have something new to fetch.
    pub(crate) changed: Notify,
    /// Notified when cursors may have advanced.
    pub(crate) advanced: Notify,
}

/// Keeps some keys in the feed until it is dropped.
#[derive(Debug)]
pub(crate) struct Subscription {
    feed: Arc<SharedFeed>,
    id: SubscriptionId,
}

impl SharedFeed {
    /// An idle feed for the current partitions.
    pub fn new(stores: &Arc<Stores>) -> Arc<Self> {
        let initial = stores.routing.partitions();
        let feed = Mutex::new(Feed::new(initial.clone()).with_read_ahead_max(read_ahead_bytes_max()));
        let (started, changed, advanced) = Default::default();
        Arc::new(Self { feed, stores: Arc::clone(stores), initial, started, changed, advanced })
    }

    /// Whether the feed has replaced the apply thread as the source of steps.
    pub(crate) fn is_enabled(&self) -> bool {
        self.started.initialized()
    }

    /// Whether the apply thread publishes the steps of this group. It never does for the target of a split.
    pub(crate) fn is_direct(&self, group: GroupId) -> bool {
        !self.is_enabled() && self.initial.binary_search(&group).is_ok()
    }

    /// Enables the feed, and returns whether it was idle. The caller has locked the feed, and has it adopt the hubs
    /// before it releases the lock.
    pub(crate) fn enable(&self) -> bool {
        self.started.set(()).is_ok()
    }

    /// Waits until fetches may start.
    pub(crate) async fn started(&self) {
        self.started.wait().await;
    }

    /// Runs `with` on the feed, which must not need other fetches afterwards.
    pub(crate) fn with<T>(&self, with: impl FnOnce(&mut Feed) -> T) -> T {
        with(&mut self.feed.lock())
    }

    /// Changes what the feed needs.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Feed) -> T) -> T {
        let result = self.with(change);
        self.changed.notify_one();
        result
    }

    /// See [`Feed::subscribe`].
    pub(crate) fn subscribe(self: &Arc<Self>, span: Span) -> Subscription {
        // Under the lock, so that a rule or a split that moves the keys either precedes this or finds the
        // subscription.
        let id = self.change(|feed| feed.subscribe(source_of(&self.stores, &span, Revision(0)), span));
        Subscription { feed: Arc::clone(self), id }
    }

    /// Waits until the hubs have all steps of these partitions up to a revision from the revision oracle. Returns false
    /// if the feed no longer follows one of them.
    pub(crate) async fn settle(&self, partitions: &[GroupId], revision: Revision) -> bool {
        self.started().await;
        let mut advanced = pin!(self.advanced.notified());
        let mut settlement = self.change(|feed| feed.settle(partitions, revision));
        while settlement == Settlement::Pending {
            advanced.as_mut().await;
            advanced.set(self.advanced.notified());
            settlement = self.with(|feed| feed.settle(partitions, revision));
        }
        settlement == Settlement::Reached
    }
}

impl std::fmt::Debug for SharedFeed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SharedFeed")
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.feed.with(|feed| feed.unsubscribe(self.id));
    }
}

/// The partitions that hold these keys, or have held them since revision `start`.
pub(crate) fn source_of(stores: &Stores, span: &Span, start: Revision) -> Source {
    let routing = stores.routing.get();
    if stores.routing.newest_rule() > routing.known() {
        // A group has applied a rule that the local routing table lacks, and the rule may cover these keys.
        return Source::All;
    }
    routing.source_of(span, start)
}
