//! The member's [`Locator`], kept up to date with the member list, the replicas, and the leaders that the node knows.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::ClusterVersion;
use node::Node;
use node::remote::{Holders, Locator};
use parking_lot::Mutex;
use placement::Table;

use crate::shared::member_list::MemberList;
use crate::store::Stores;

/// The versions of the member list, of the stores and of the cluster.
type Versions = (u64, u64, ClusterVersion);

/// Where the partitions are, for all threads of a member.
pub struct SharedLocator {
    is_enabled: AtomicBool,
    member_list: Arc<MemberList>,
    stores: Arc<Stores>,
    /// The locator, and what it reflects.
    current: Mutex<(Locator, Option<Versions>)>,
}

impl SharedLocator {
    /// `is_spread` is the flag `--spread-partitions`.
    pub fn new(member_list: &Arc<MemberList>, stores: &Arc<Stores>, is_spread: bool) -> Self {
        Self {
            is_enabled: AtomicBool::new(is_spread),
            member_list: Arc::clone(member_list),
            stores: Arc::clone(stores),
            current: Mutex::new((Locator::new(member_list.me().id, is_spread), None)),
        }
    }

    /// Which members serve each partition now, unless all do.
    pub fn placement(&self) -> Option<Arc<Table>> {
        self.stores.placement()
    }

    /// Whether a partition can be remote on this member. It never becomes false again. Unlike [`Self::with`], this
    /// takes no lock.
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Acquire)
    }

    /// Records that a partition can be remote from now on.
    pub(crate) fn enable(&self) {
        self.is_enabled.store(true, Ordering::Release);
    }

    /// Runs `with` on the locator.
    pub(crate) fn with<T>(&self, with: impl FnOnce(&mut Locator) -> T) -> T {
        let (locator, reflected) = &mut *self.current.lock();
        let versions = (self.member_list.version(), self.stores.version(), self.member_list.level());
        if reflected.replace(versions) != Some(versions) {
            let holders = match self.stores.table() {
                Some(table) => Holders::Table(Table::clone(&table)),
                None => Holders::All(self.member_list.members().into_iter().map(|member| member.id).collect()),
            };
            locator.update(versions.2, holders);
            self.stores.freshness(|freshness| locator.set_readable(freshness.readable()));
        }
        with(locator)
    }

    /// Records what the node knows of leaders and of unresponsive members.
    pub(crate) fn observe(&self, node: &Node) {
        node.update_locator(&mut self.current.lock().0);
    }
}
