//! The stores of this member's groups, and the routing of keys to them.
//!
//! With one partition there is one store, which is the engine itself. With several, all stores share the engine: group
//! 0 holds the cluster-wide state (members, alarms, users, leases), and the groups from 1 on hold the clients' keys.
//!
//! [`Stores::layout`] is the one place that knows which of the two it is. Callers ask it for each request and keep no
//! copy, because [`Stores::become_partitioned`] may change it while the member runs.
//!
//! Invariant: a read of several partitions sees their state at one revision. The reader must ensure that no write can
//! still appear at or below that revision.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use base::{Fault, GroupId, Instant, Revision};
use mvcc::{AddedRules, Engine, GroupEngine, Joined, ReadError, Space, State, View};
use node::consistency::{Consistency, Freshness, Plan};
use node::routing::Routing;
use parking_lot::{Mutex, RwLock};
use placement::{PartitionId, PartitionMap, Partitioning, Reach};
use storage::LsmEngine;
use tokio::sync::Notify;

use crate::clock;

/// How the keys are distributed at one moment.
pub(crate) enum Layout {
    /// Group 0 holds all data.
    Single,
    /// Several partitions hold the keys, according to this routing table.
    Partitioned(Arc<Routing>),
}

/// The store of group 0, and the partitions at one revision. [`mvcc::Saved`] merges them into one store.
pub(crate) type Parts = (Box<dyn View>, Joined);

/// The groups of this member, and how keys map to them. All of it changes together.
struct Groups {
    partitioning: Partitioning,
    routing: Arc<Routing>,
    stores: BTreeMap<GroupId, Arc<dyn Engine>>,
}

/// The stores of all groups of this member.
pub(crate) struct Stores {
    engine: Arc<LsmEngine>,
    groups: RwLock<Groups>,
    /// The number of the newest rule that any store here has applied.
    newest_rule: AtomicU32,
    freshness: Mutex<Freshness>,
    /// Notified when commands were applied.
    pub(crate) advanced: Notify,
    /// Notified when the frontier is blocked by a gap.
    pub(crate) gap_found: Notify,
}

impl Stores {
    pub(crate) fn new(engine: Arc<LsmEngine>, partitioning: Partitioning) -> Result<Self, Fault> {
        let single = Partitioning { map: PartitionMap::default(), start: partitioning.start };
        let groups = Groups {
            routing: Arc::new(Routing::new(&single.map, &AddedRules::default())?),
            partitioning: single,
            stores: BTreeMap::from([(GroupId::META, Arc::clone(&engine) as Arc<dyn Engine>)]),
        };
        let stores = Self {
            engine,
            groups: RwLock::new(groups),
            newest_rule: AtomicU32::new(0),
            freshness: Mutex::new(Freshness::new([GroupId::META])),
            advanced: Notify::new(),
            gap_found: Notify::new(),
        };
        if partitioning.map.has_several() {
            stores.become_partitioned(partitioning)?;
        }
        Ok(stores)
    }

    /// Changes from one partition to several, at startup or while the member runs. No key is moved.
    fn become_partitioned(&self, partitioning: Partitioning) -> Result<(), Fault> {
        let routing = Arc::new(Routing::new(&partitioning.map, &AddedRules::default())?);
        let mut stores = BTreeMap::new();
        for group in groups(&partitioning.map) {
            let store = GroupEngine::new(Arc::clone(&self.engine), Space::of(group)?);
            stores.insert(group, Arc::new(store) as Arc<dyn Engine>);
        }
        // A read that still names group 0 finds it untracked, and passes a read barrier.
        *self.freshness.lock() = Freshness::new(routing.groups(Reach::All));
        *self.groups.write() = Groups { partitioning, routing, stores };
        Ok(())
    }

    /// The engine that holds all stores.
    pub(crate) const fn engine(&self) -> &Arc<LsmEngine> {
        &self.engine
    }

    /// The partitions and their initial rules, without the rules that were added.
    pub(crate) fn partitioning(&self) -> Partitioning {
        self.groups.read().partitioning.clone()
    }

    /// The current layout.
    pub(crate) fn layout(&self) -> Layout {
        let routing = &self.groups.read().routing;
        if routing.map().has_several() { Layout::Partitioned(Arc::clone(routing)) } else { Layout::Single }
    }

    fn is_partitioned(&self) -> bool {
        self.groups.read().routing.map().has_several()
    }

    /// The current routing table, in either layout.
    pub(crate) fn routing(&self) -> Arc<Routing> {
        Arc::clone(&self.groups.read().routing)
    }

    /// Records the rules that a group has applied. Only those of group 0 change the routing.
    pub(crate) fn learn_rules(&self, group: GroupId, added: &AddedRules) -> Result<(), Fault> {
        self.newest_rule.fetch_max(added.count(), Ordering::AcqRel);
        if group == GroupId::META && self.is_partitioned() {
            let mut groups = self.groups.write();
            groups.routing = Arc::new(Routing::new(&groups.partitioning.map, added)?);
        }
        Ok(())
    }

    /// The number of the newest rule that any store here has applied.
    pub(crate) fn newest_rule(&self) -> u32 {
        self.newest_rule.load(Ordering::Acquire)
    }

    /// The size of the state in bytes, on disk and in write buffers.
    pub(crate) fn stored_bytes(&self) -> u64 {
        let stats = self.engine.stats();
        stats.disk_bytes + stats.memtable_bytes
    }

    /// The store of each group, that of group 0 first.
    pub(crate) fn each(&self) -> BTreeMap<GroupId, Arc<dyn Engine>> {
        self.groups.read().stores.clone()
    }

    /// The store of a group.
    ///
    /// # Errors
    /// If this member has no such group.
    pub(crate) fn of(&self, group: GroupId) -> Result<Arc<dyn Engine>, Fault> {
        let store = self.groups.read().stores.get(&group).cloned();
        store.ok_or_else(|| Fault::Refused(format!("this member has no store for group {}", group.0)))
    }

    /// A view of group 0, which holds the cluster-wide state.
    pub(crate) fn cluster(&self) -> Box<dyn View> {
        self.groups.read().stores[&GroupId::META].view()
    }

    /// The groups that may hold some of these keys.
    pub(crate) fn groups(&self, reach: Reach) -> Vec<GroupId> {
        self.groups.read().routing.groups(reach)
    }

    /// The rows of these partitions in the engine.
    fn spaces(&self, reach: Reach) -> Result<Vec<Space>, Fault> {
        self.groups(reach).into_iter().map(Space::of).collect()
    }

    /// A view of each of these partitions in one view of the engine.
    fn parts_of(&self, shared: &Arc<dyn View>, reach: Reach) -> Result<Vec<Box<dyn View>>, Fault> {
        Ok(self.spaces(reach)?.into_iter().map(|space| space.part_of(shared)).collect())
    }

    /// These partitions at a revision.
    ///
    /// # Errors
    /// [`mvcc::Reject::Compacted`] if the revision is below a compaction floor.
    pub(super) fn at(&self, reach: Reach, revision: Revision) -> Result<Box<dyn View>, ReadError> {
        Ok(Box::new(Joined::of_groups(self.engine.view(), self.spaces(reach)?, revision)?))
    }

    /// The contents of a snapshot at a revision: the cluster-wide state and all partitions.
    ///
    /// # Errors
    /// [`mvcc::Reject::Compacted`] if the revision is below a compaction floor.
    pub(crate) fn parts_at(&self, revision: Revision) -> Result<Parts, ReadError> {
        let shared: Arc<dyn View> = self.engine.view().into();
        Ok((Space::FIRST.part_of(&shared), Joined::new(self.parts_of(&shared, Reach::All)?, revision)?))
    }

    /// The contents of a snapshot from the local state alone, for when no other member is reachable.
    pub(crate) fn salvaged(&self) -> Result<Parts, Fault> {
        let shared: Arc<dyn View> = self.engine.view().into();
        Ok((Space::FIRST.part_of(&shared), mvcc::cross_partition::salvage(&shared, &self.groups(Reach::All))?))
    }

    /// The local state of these partitions, which may lack writes that other members have acknowledged.
    pub(crate) fn latest(&self, reach: Reach) -> Result<Box<dyn View>, Fault> {
        if !self.is_partitioned() {
            return Ok(self.engine.view());
        }
        let stores = self.parts_of(&self.engine.view().into(), reach)?;
        let mut highest = State::FRESH.revision;
        for store in &stores {
            let state = mvcc::state(&**store)?;
            highest = highest.max(state.revision).max(state.compacted);
        }
        match Joined::new(stores, highest) {
            Ok(joined) => Ok(Box::new(joined)),
            Err(ReadError::Fault(fault)) => Err(fault),
            Err(ReadError::Reject(reject)) => panic!("a view at the highest local revision was rejected: {reject}"),
        }
    }

    /// A view of each partition, all taken at the same moment.
    pub(crate) fn views(&self) -> Result<Vec<Box<dyn View>>, Fault> {
        if !self.is_partitioned() {
            return Ok(vec![self.engine.view()]);
        }
        self.parts_of(&self.engine.view().into(), Reach::All)
    }

    /// Decides whether the local state satisfies a consistency level; see [`Freshness::plan`].
    pub(crate) fn plan(&self, reach: Reach, level: Consistency, named: Revision) -> Plan {
        let groups = self.groups(reach);
        self.freshness.lock().plan(clock::now(), &groups, level, named)
    }

    /// Records that a read barrier requested at `asked_at` has passed; see [`Freshness::confirmed`].
    pub(crate) fn confirmed(&self, reach: Reach, requested_at: Instant) {
        let groups = self.groups(reach);
        self.freshness.lock().confirmed(&groups, requested_at);
    }

    /// Records that a write in these groups is acknowledged to a client at this revision.
    pub(crate) fn acknowledged(&self, groups: &[GroupId], revision: Revision) {
        self.freshness.lock().told(groups, revision);
    }

    /// The highest revision at which all of several partitions are known to be complete here.
    pub(crate) fn complete_to(&self) -> Revision {
        self.freshness.lock().frontier().complete_to()
    }

    /// Queries how recent the local state is.
    pub(crate) fn freshness<T>(&self, query: impl FnOnce(&Freshness) -> T) -> T {
        query(&self.freshness.lock())
    }

    /// Records that a group has applied the commands with these revisions, and has reached `state`.
    pub(crate) fn applied(&self, group: GroupId, revisions: &[Revision], state: &State) {
        self.freshness.lock().applied(group, revisions, state);
    }

    /// The gap that blocks the frontier; see [`node::revision_oracle::Frontier::gap`]. A single partition has none.
    pub(crate) fn gap(&self) -> Option<Revision> {
        if self.is_partitioned() { self.freshness.lock().frontier().gap() } else { None }
    }

    /// Wakes the reads that wait for applied commands, and the task that passes gaps if there is a gap.
    pub(crate) fn report_applied(&self) {
        self.advanced.notify_waiters();
        if self.gap().is_some() {
            self.gap_found.notify_one();
        }
    }

    /// Records that the local replicas of these groups are complete up to this revision.
    pub(crate) fn completed(&self, groups: &[GroupId], revision: Revision) {
        self.freshness.lock().passed(groups, revision);
    }

    /// The revision, compaction floor and key count of the local state of all partitions.
    pub(crate) fn state(&self) -> Result<State, Fault> {
        let mut state = mvcc::state(&*self.latest(Reach::All)?)?;
        if self.is_partitioned() {
            state.revision = state.revision.max(self.complete_to());
        }
        Ok(state)
    }
}

/// All groups of a cluster with these partitions: group 0, and that of each partition.
pub(crate) fn groups(map: &PartitionMap) -> Vec<GroupId> {
    let partitions = map.count().partitions().map(PartitionId::group);
    let first = map.has_several().then_some(GroupId::META);
    first.into_iter().chain(partitions).collect()
}

#[cfg(test)]
mod tests {
    use placement::PartitionCount;
    use storage::EngineOptions;

    use super::*;

    #[test]
    fn the_layout_changes_while_the_stores_are_in_use() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let engine = LsmEngine::open(directory.path(), EngineOptions::default()).expect("an engine");
        let stores = Arc::new(Stores::new(Arc::new(engine), Partitioning::default()).expect("stores"));
        assert!(matches!(stores.layout(), Layout::Single));
        assert!(stores.of(GroupId(1)).is_err());

        let map = PartitionMap::new(PartitionCount::new(2).expect("a power of two"), Vec::new()).expect("no rules");
        stores.become_partitioned(Partitioning { map, start: Revision(7) }).expect("two partitions");
        let partitions = [GroupId(1), GroupId(2)];
        assert!(matches!(stores.layout(), Layout::Partitioned(_)));
        assert_eq!(stores.groups(Reach::All), partitions);
        assert_eq!(stores.each().into_keys().collect::<Vec<_>>(), [0, 1, 2].map(GroupId));
        assert_eq!(stores.views().expect("views").len(), 2);
        let level = Consistency::Session(Revision(9));
        assert_eq!(stores.plan(Reach::All, level, Revision(0)), Plan::Behind);
        stores.completed(&partitions, Revision(9));
        assert_eq!(stores.plan(Reach::All, level, Revision(0)), Plan::Local { revision: Revision(9), refresh: false });
    }
}
