//! The member's [`Locator`], kept up to date with the member list, the replicas, and the leaders that the node knows.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use node::Node;
use parking_lot::Mutex;
use placement::Table;
use procedures::remote::{Holders, Locator};

use crate::shared::member_list::MemberList;
use crate::store::Stores;

/// The versions of the member list and of the stores.
type Versions = (u64, u64);

/// Where the partitions are, for all threads of a member.
pub struct SharedLocator {
    is_enabled: AtomicBool,
    member_list: Arc<MemberList>,
    stores: Arc<Stores>,
    /// The locator, and what it reflects.
    current: Mutex<(Locator, Option<Versions>)>,
}

impl SharedLocator {
    /// No partition is remote until [`Self::enable`] is called, or a partition is split.
    pub fn new(member_list: &Arc<MemberList>, stores: &Arc<Stores>) -> Self {
        Self {
            is_enabled: AtomicBool::new(false),
            member_list: Arc::clone(member_list),
            stores: Arc::clone(stores),
            current: Mutex::new((Locator::new(member_list.me().id), None)),
        }
    }

    /// Whether a partition can be remote on this member, which implies that there are several. It never becomes false
    /// again. Unlike [`Self::with`], this takes no lock.
    pub(crate) fn is_enabled(&self) -> bool {
        // No member serves the targets of a split until its replicas have passed a read barrier.
        self.is_enabled.load(Ordering::Acquire) || self.stores.routing.epoch() > 0
    }

    /// Records that one of several partitions can be remote from now on.
    pub fn enable(&self) {
        self.is_enabled.store(true, Ordering::Release);
    }

    /// Whether a partition is remote.
    pub(crate) fn is_any_remote(&self) -> bool {
        // All threads share the locator's lock, so the routing is read before it is taken.
        let groups = self.is_enabled().then(|| self.stores.routing.partitions());
        groups.is_some_and(|groups| self.with(|locator| groups.iter().any(|group| locator.is_remote(*group))))
    }

    /// Runs `with` on the locator.
    pub(crate) fn with<T>(&self, with: impl FnOnce(&mut Locator) -> T) -> T {
        let (locator, reflected) = &mut *self.current.lock();
        let versions = (self.member_list.version(), self.stores.version());
        if reflected.replace(versions) != Some(versions) {
            let holders = match self.stores.table() {
                Some(table) => Holders::Table(Table::clone(&table)),
                None => Holders::All(self.member_list.members().into_iter().map(|member| member.id).collect()),
            };
            locator.update(holders);
            self.stores.freshness.with(|freshness| locator.set_readable(freshness.readable()));
        }
        with(locator)
    }

    /// See [`Locator::has_unavailable_partition`].
    pub fn has_unavailable_partition(&self) -> bool {
        self.with(|locator| locator.has_unavailable_partition())
    }

    /// Records what the node knows of leaders and of unresponsive members.
    pub(crate) fn observe(&self, node: &Node) {
        self.current.lock().0.follow(node);
    }
}
