//! The stores of this member's groups, and the routing of keys to them.
//!
//! With one partition there is one store, which is the engine itself. With several, all stores share the engine: group
//! 0 holds the cluster-wide state (members, alarms, users, leases), and the groups from 1 on hold the clients' keys.
//!
//! [`Stores::layout`] is the one place that knows which of the two it is. Callers ask it for each request and keep no
//! copy, because [`Stores::become_partitioned`] may change it while the member runs.
//!
//! A member may lack some partitions. The engine has no rows of those, so they would look empty: every method that
//! opens a partition fails with [`StoreError::NotHere`] instead.
//!
//! Invariant: a read of several partitions sees their state at one revision. The reader must ensure that no write can
//! still appear at or below that revision.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use base::{Fault, GroupId, Instant, NodeId, Revision};
use mvcc::{AddedRules, Engine, GroupEngine, Joined, ReadError, Reject, Space, State, View};
use node::consistency::{Consistency, Freshness, Plan};
use node::routing::Routing;
use parking_lot::{Mutex, RwLock};
use placement::{PartitionId, PartitionMap, Partitioning, Reach, Table};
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

/// Why the local stores cannot be opened for a read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    #[error("this member has no replica of partition {}", .0.0)]
    NotHere(GroupId),
    /// The revision is below a compaction floor.
    #[error("{}", Reject::Compacted)]
    Compacted,
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// For the threads that open only the stores that the member is known to have.
impl From<StoreError> for Fault {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Fault(fault) => fault,
            StoreError::NotHere(_) | StoreError::Compacted => Self::Refused(error.to_string()),
        }
    }
}

/// The store of group 0, and the partitions at one revision. [`mvcc::Saved`] merges them into one store.
pub(crate) type Parts = (Box<dyn View>, Joined);

/// The groups of this member, and how keys map to them. All of it changes together.
struct Groups {
    partitioning: Partitioning,
    routing: Arc<Routing>,
    stores: BTreeMap<GroupId, Arc<dyn Engine>>,
    /// Whether `stores` has every partition.
    has_all: bool,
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
    /// The stores of a member that holds every partition.
    pub(crate) fn new(engine: Arc<LsmEngine>, partitioning: Partitioning) -> Result<Self, Fault> {
        let all = groups(&partitioning.map);
        Self::holding(engine, partitioning, &all)
    }

    /// The stores of a member that has these groups, of which the first is group 0.
    pub(crate) fn holding(engine: Arc<LsmEngine>, partitioning: Partitioning, held: &[GroupId]) -> Result<Self, Fault> {
        let single = Partitioning { map: PartitionMap::default(), start: partitioning.start };
        let groups = Groups {
            routing: Arc::new(Routing::new(&single.map, &AddedRules::default())?),
            partitioning: single,
            stores: BTreeMap::from([(GroupId::META, Arc::clone(&engine) as Arc<dyn Engine>)]),
            has_all: true,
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
            stores.become_partitioned(partitioning, held)?;
        }
        Ok(stores)
    }

    /// Changes from one partition to several, at startup or while the member runs. No key is moved.
    fn become_partitioned(&self, partitioning: Partitioning, held: &[GroupId]) -> Result<(), Fault> {
        let routing = Arc::new(Routing::new(&partitioning.map, &AddedRules::default())?);
        let mut stores = BTreeMap::new();
        for &group in held {
            let store = GroupEngine::new(Arc::clone(&self.engine), Space::of(group)?);
            stores.insert(group, Arc::new(store) as Arc<dyn Engine>);
        }
        // A read that still names group 0 finds it untracked, and passes a read barrier.
        let (partitions, has_all) = (held[1..].iter().copied(), held == groups(&partitioning.map));
        *self.freshness.lock() = if has_all { Freshness::new(partitions) } else { Freshness::of_some(partitions) };
        *self.groups.write() = Groups { partitioning, routing, stores, has_all };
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
    pub(crate) fn of(&self, group: GroupId) -> Result<Arc<dyn Engine>, StoreError> {
        self.groups.read().stores.get(&group).cloned().ok_or(StoreError::NotHere(group))
    }

    /// The groups with clients' keys that this member has a replica of, in ascending order.
    pub(crate) fn held(&self) -> Vec<GroupId> {
        let groups = self.groups.read();
        let mut held = groups.routing.groups(Reach::All);
        held.retain(|group| groups.stores.contains_key(group));
        held
    }

    /// Whether this member has a replica of every partition.
    pub(crate) fn holds_all(&self) -> bool {
        self.groups.read().has_all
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
    fn spaces(&self, reach: Reach) -> Result<Vec<Space>, StoreError> {
        let groups = self.groups.read();
        let space = |group| match groups.has_all || groups.stores.contains_key(&group) {
            true => Ok(Space::of(group)?),
            false => Err(StoreError::NotHere(group)),
        };
        groups.routing.groups(reach).into_iter().map(space).collect()
    }

    /// A view of each of these partitions in one view of the engine.
    fn parts_of(&self, shared: &Arc<dyn View>, reach: Reach) -> Result<Vec<Box<dyn View>>, StoreError> {
        Ok(self.spaces(reach)?.into_iter().map(|space| space.part_of(shared)).collect())
    }

    /// These partitions at a revision.
    pub(super) fn at(&self, reach: Reach, revision: Revision) -> Result<Box<dyn View>, StoreError> {
        Ok(Box::new(Joined::of_groups(self.engine.view(), self.spaces(reach)?, revision).map_err(not_joined)?))
    }

    /// The contents of a snapshot at a revision: the cluster-wide state and all partitions.
    pub(crate) fn parts_at(&self, revision: Revision) -> Result<Parts, StoreError> {
        let shared: Arc<dyn View> = self.engine.view().into();
        let partitions = Joined::new(self.parts_of(&shared, Reach::All)?, revision).map_err(not_joined)?;
        Ok((Space::FIRST.part_of(&shared), partitions))
    }

    /// The contents of a snapshot from the local state alone, for when no other member is reachable.
    pub(crate) fn salvaged(&self) -> Result<Parts, StoreError> {
        self.spaces(Reach::All)?;
        let shared: Arc<dyn View> = self.engine.view().into();
        Ok((Space::FIRST.part_of(&shared), mvcc::cross_partition::salvage(&shared, &self.groups(Reach::All))?))
    }

    /// The local state of these partitions, which may lack writes that other members have acknowledged.
    pub(crate) fn latest(&self, reach: Reach) -> Result<Box<dyn View>, StoreError> {
        if !self.is_partitioned() {
            return Ok(self.engine.view());
        }
        Ok(Box::new(at_highest_revision(self.parts_of(&self.engine.view().into(), reach)?)?))
    }

    /// A view of each partition, all taken at the same moment.
    pub(crate) fn views(&self) -> Result<Vec<Box<dyn View>>, StoreError> {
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
    pub(crate) fn state(&self) -> Result<State, StoreError> {
        let mut state = mvcc::state(&*self.latest(Reach::All)?)?;
        if self.is_partitioned() {
            state.revision = state.revision.max(self.complete_to());
        }
        Ok(state)
    }

    /// As [`Stores::state`], but of the partitions that this member holds, which may be none.
    pub(crate) fn held_state(&self) -> Result<State, Fault> {
        if self.holds_all() {
            return Ok(self.state()?);
        }
        let shared = self.engine.view().into();
        let part = |group| Space::of(group).map(|space| space.part_of(&shared));
        let held = self.held().into_iter().map(part).collect::<Result<Vec<_>, _>>()?;
        if held.is_empty() { Ok(State::FRESH) } else { mvcc::state(&at_highest_revision(held)?) }
    }

    /// The newest revision that this member knows of, for the headers of responses.
    pub(crate) fn revision(&self) -> Result<Revision, Fault> {
        let (applied, start) = (self.held_state()?.revision, self.groups.read().partitioning.start);
        Ok(match self.is_partitioned() {
            true => applied.max(start).max(self.freshness.lock().newest()),
            false => applied,
        })
    }
}

/// Joins stores at the highest revision that any of them has.
fn at_highest_revision(stores: Vec<Box<dyn View>>) -> Result<Joined, Fault> {
    let mut highest = State::FRESH.revision;
    for store in &stores {
        let state = mvcc::state(&**store)?;
        highest = highest.max(state.revision).max(state.compacted);
    }
    Ok(Joined::new(stores, highest).map_err(not_joined)?)
}

/// Joining stores is rejected only for a revision that is compacted.
fn not_joined(error: ReadError) -> StoreError {
    match error {
        ReadError::Reject(_) => StoreError::Compacted,
        ReadError::Fault(fault) => StoreError::Fault(fault),
    }
}

/// The groups that a member holds: group 0 first, and then its partitions.
pub(crate) fn groups_of(member: NodeId, map: &PartitionMap, placement: Option<&Table>) -> Vec<GroupId> {
    placement.map_or_else(|| groups(map), |table| [GroupId::META].into_iter().chain(table.held_by(member)).collect())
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
        let partitioning = Partitioning { map, start: Revision(7) };
        stores.become_partitioned(partitioning, &[0, 1, 2].map(GroupId)).expect("two partitions");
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

    #[test]
    fn a_partition_that_is_not_held_is_never_opened() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let engine = LsmEngine::open(directory.path(), EngineOptions::default()).expect("an engine");
        let partitioning = "2 1".parse().expect("two partitions");
        let stores = Stores::holding(Arc::new(engine), partitioning, &[0, 1].map(GroupId)).expect("stores");
        let errors = [
            stores.of(GroupId(2)).err(),
            stores.at(Reach::All, Revision(1)).err(),
            stores.parts_at(Revision(1)).err(),
            stores.salvaged().err(),
            stores.latest(Reach::All).err(),
            stores.views().err(),
            stores.state().err(),
        ];
        assert!(errors.iter().all(|error| matches!(error, Some(StoreError::NotHere(GroupId(2))))), "{errors:?}");

        stores.completed(&stores.held(), Revision(9));
        assert_eq!(stores.complete_to(), Revision(0), "a barrier over the held partitions does not cover all");
        assert_eq!(stores.revision(), Ok(Revision(9)));
    }
}
