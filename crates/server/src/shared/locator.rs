//! The member's [`Locator`], kept up to date with the member list and with the leaders that the node knows.

use std::sync::Arc;

use base::{Ballot, ClusterVersion};
use kernel::Replica;
use node::Node;
use node::remote::{Holders, Locator};
use parking_lot::Mutex;
use placement::Table;

use crate::shared::member_list::MemberList;

/// Where the partitions are, for all threads of a member.
pub(crate) struct SharedLocator {
    is_enabled: bool,
    placement: Option<Table>,
    member_list: Arc<MemberList>,
    /// The locator, and the versions of the member list and of the cluster that it reflects.
    current: Mutex<(Locator, Option<(u64, ClusterVersion)>)>,
}

impl SharedLocator {
    pub(crate) fn new(member_list: &Arc<MemberList>, is_spread: bool, placement: Option<Table>) -> Self {
        let locator = Locator::new(member_list.me().id, is_spread);
        let is_enabled = is_spread || placement.is_some();
        Self { is_enabled, placement, member_list: Arc::clone(member_list), current: Mutex::new((locator, None)) }
    }

    /// Which members hold each partition, unless all do.
    pub(crate) const fn placement(&self) -> Option<&Table> {
        self.placement.as_ref()
    }

    /// Whether a partition can be remote on this member. Unlike [`Self::with`], this takes no lock.
    pub(crate) const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Runs `with` on the locator.
    pub(crate) fn with<T>(&self, with: impl FnOnce(&mut Locator) -> T) -> T {
        let (locator, reflected) = &mut *self.current.lock();
        let versions = (self.member_list.version(), self.member_list.level());
        if reflected.replace(versions) != Some(versions) {
            let members = self.member_list.members().into_iter().map(|member| member.id).collect();
            locator.update(versions.1, self.placement.clone().map_or(Holders::All(members), Holders::Table));
        }
        with(locator)
    }

    /// Records the leaders that the node's replicas know.
    pub(crate) fn observe(&self, node: &Node) {
        let (locator, _) = &mut *self.current.lock();
        for (group, leader) in node.leaders() {
            locator.observe(group, leader, node.replica(group).map_or(Ballot::ZERO, Replica::ballot));
        }
    }
}
