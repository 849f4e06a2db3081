//! The routing of keys to partitions, for all threads of a member.
//!
//! [`super::Stores::follow`] may replace it while the member runs, even by one with several partitions instead of one.
//! Callers get it for each attempt of a request, and keep no copy.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use base::{Fault, GroupId};
use mvcc::AddedRules;
use parking_lot::RwLock;
use placement::{Partitioning, Reach, Topology};
use procedures::routing::{Layout, Routing};

/// The current routing table. No other lock is taken while its lock is held.
pub struct SharedRouting {
    founded: Partitioning,
    /// The table, and the rules that group 0 has applied.
    current: RwLock<(Arc<Routing>, AddedRules)>,
    /// See [`Routing::epoch`]. It changes while `current` is locked.
    epoch: AtomicU32,
    newest_rule: AtomicU32,
}

impl SharedRouting {
    pub(super) fn new(founded: Partitioning, topology: &Topology) -> Result<Self, Fault> {
        let added = AddedRules::default();
        let routing = Routing::of(&founded.map, topology, &added)?;
        let (epoch, current) = (AtomicU32::new(routing.epoch()), RwLock::new((Arc::new(routing), added)));
        Ok(Self { founded, current, epoch, newest_rule: AtomicU32::new(0) })
    }

    /// The partitions and rules that the cluster was founded with, without splits and added rules.
    pub const fn founded(&self) -> &Partitioning {
        &self.founded
    }

    /// The current routing table.
    pub fn get(&self) -> Arc<Routing> {
        Arc::clone(&self.current.read().0)
    }

    /// The current layout. With one partition, this does not touch the reference count of the table.
    pub(crate) fn layout(&self) -> Layout {
        let (routing, _) = &*self.current.read();
        if routing.map().has_several() { Layout::Partitioned(Arc::clone(routing)) } else { Layout::Single }
    }

    /// Whether there are several partitions, and with them a revision oracle.
    pub fn has_several(&self) -> bool {
        self.current.read().0.map().has_several()
    }

    /// The groups that may hold some of these keys.
    pub fn groups(&self, reach: &Reach) -> Vec<GroupId> {
        self.current.read().0.groups(reach)
    }

    /// The groups of all live partitions, in ascending order.
    pub fn partitions(&self) -> Vec<GroupId> {
        self.current.read().0.partitions()
    }

    /// See [`Routing::epoch`]. This takes no lock.
    pub fn epoch(&self) -> u32 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Whether a topology has splits or merges that the routing lacks.
    pub(crate) fn is_switched_by(&self, topology: &Topology) -> bool {
        topology.epoch > self.epoch()
    }

    /// The number of the newest rule that any store here has applied.
    pub(crate) fn newest_rule(&self) -> u32 {
        self.newest_rule.load(Ordering::Acquire)
    }

    /// Records the rules that a group has applied. Only those of group 0 change the routing.
    pub(crate) fn learn_rules(&self, group: GroupId, rules: &AddedRules) -> Result<(), Fault> {
        self.newest_rule.fetch_max(rules.count(), Ordering::AcqRel);
        if group == GroupId::META {
            let (routing, added) = &mut *self.current.write();
            *added = rules.clone();
            // The rules of a snapshot may arrive before its splits.
            if routing.map().has_several() {
                *routing = Arc::new(routing.with_rules(&self.founded.map, added)?);
            }
        }
        Ok(())
    }

    /// The routing table of a topology.
    pub(super) fn after(&self, topology: &Topology) -> Result<Routing, Fault> {
        Routing::of(&self.founded.map, topology, &self.current.read().1)
    }

    pub(super) fn install(&self, routing: Routing) {
        let mut current = self.current.write();
        self.epoch.store(routing.epoch(), Ordering::Release);
        current.0 = Arc::new(routing);
    }
}
