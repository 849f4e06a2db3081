//! The stores of this member's groups, and the routing of keys to them.
//!
//! With one partition there is one store, which is the engine itself. With several, all stores share the engine: group
//! 0 holds the cluster-wide state (members, alarms, users, leases), and the groups from 1 on hold the clients' keys.
//!
//! [`Stores::layout`] is the one place that knows which of the two it is. Callers ask it for each request and keep no
//! copy, because [`Stores::become_partitioned`] may change it while the member runs.
//!
//! A member may lack some partitions, and replicas come and go; see [`super::holdings`]. A missing or filling replica
//! would look empty, so every method that opens one for a read fails with [`StoreError::NotHere`] instead. A view is
//! opened under the same lock as that check, and keeps its rows if the replica is deleted later.
//!
//! The partitions of a standby may be ahead of the import cursor. Views of their latest state end at the cursor.
//!
//! Invariant: a read of several partitions sees their state at one revision. The reader must ensure that no write can
//! still appear at or below that revision.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use base::{Fault, GroupId, Instant, NodeId, Revision};
use mvcc::{AddedRules, Engine, GroupEngine, Joined, ReadError, Reject, Space, State, View};
use node::consistency::{Consistency, Freshness, Plan};
use node::routing::Routing;
use parking_lot::{Mutex, RwLock};
use placement::{PartitionId, PartitionMap, Partitioning, Reach, Table};
use storage::LsmEngine;
use tokio::sync::{Notify, watch};

use super::holdings::Holdings;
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
    /// The store of each replica, readable or not.
    stores: BTreeMap<GroupId, Arc<dyn Engine>>,
    holdings: Holdings,
    /// The members that serve each partition, if the topology has rows.
    placement: Option<Arc<Table>>,
    /// The cursor of group 0, while the cluster is a standby.
    import_cursor: Option<Revision>,
}

impl Groups {
    fn readable(&self, group: GroupId) -> Option<&Arc<dyn Engine>> {
        self.stores.get(&group).filter(|_| self.holdings.is_readable(group))
    }

    /// The rows of these partitions in a view of the engine.
    fn spaces(&self, reach: Reach) -> Result<Vec<Space>, StoreError> {
        let space = |group| match self.holdings.is_readable(group) {
            true => Ok(Space::of(group)?),
            false => Err(StoreError::NotHere(group)),
        };
        self.routing.groups(reach).into_iter().map(space).collect()
    }

    /// Hides what a store has applied above the import cursor.
    fn up_to_cursor(&self, store: Box<dyn View>) -> Box<dyn View> {
        match self.import_cursor.filter(|_| self.routing.map().has_several()) {
            Some(cursor) => mvcc::capped(store, cursor),
            None => store,
        }
    }

    /// The latest state of each of these partitions, in one view of the engine.
    fn latest(&self, engine: &LsmEngine, spaces: Vec<Space>) -> Vec<Box<dyn View>> {
        parts_of(&engine.view().into(), spaces).into_iter().map(|part| self.up_to_cursor(part)).collect()
    }
}

/// The stores of all groups of this member.
pub(crate) struct Stores {
    engine: Arc<LsmEngine>,
    groups: RwLock<Groups>,
    /// Counts the changes of the replicas and of the placement.
    version: AtomicU64,
    held_changed: watch::Sender<()>,
    /// The number of the newest rule that any store here has applied.
    newest_rule: AtomicU32,
    freshness: Mutex<Freshness>,
    /// Notified when commands were applied, and when the replicas change.
    pub(crate) advanced: Notify,
    /// Notified when the frontier is blocked by a gap.
    pub(crate) gap_found: Notify,
}

impl Stores {
    /// The stores of a member that holds every partition.
    #[cfg(test)]
    pub(crate) fn new(engine: Arc<LsmEngine>, partitioning: Partitioning) -> Result<Self, Fault> {
        let all = groups(&partitioning.map);
        Self::holding(engine, partitioning, &all)
    }

    /// The stores of a member that has complete replicas of these groups, of which the first is group 0.
    pub(crate) fn holding(engine: Arc<LsmEngine>, partitioning: Partitioning, held: &[GroupId]) -> Result<Self, Fault> {
        let single = Partitioning { map: PartitionMap::default(), start: partitioning.start };
        let groups = Groups {
            routing: Arc::new(Routing::new(&single.map, &AddedRules::default())?),
            partitioning: single,
            stores: BTreeMap::from([(GroupId::META, Arc::clone(&engine) as Arc<dyn Engine>)]),
            holdings: Holdings::new(1, &[GroupId::META]),
            placement: None,
            import_cursor: None,
        };
        let stores = Self {
            engine,
            groups: RwLock::new(groups),
            version: AtomicU64::new(0),
            held_changed: watch::Sender::default(),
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
        let stores = held.iter().map(|group| Ok((*group, self.new_store(*group)?))).collect::<Result<_, Fault>>()?;
        // A read that still names group 0 finds it untracked, and passes a read barrier.
        let (count, partitions) = (routing.groups(Reach::All).len(), &held[1..]);
        *self.freshness.lock() = Freshness::holding(count, partitions.iter().copied());
        let holdings = Holdings::new(count, partitions);
        self.change(|groups| {
            *groups = Groups { partitioning, routing, stores, holdings, placement: None, import_cursor: None };
        });
        Ok(())
    }

    fn new_store(&self, group: GroupId) -> Result<Arc<dyn Engine>, Fault> {
        Ok(Arc::new(GroupEngine::new(Arc::clone(&self.engine), Space::of(group)?)))
    }

    /// Changes the groups, and wakes the tasks that depend on them.
    fn change<T>(&self, change: impl FnOnce(&mut Groups) -> T) -> T {
        let mut groups = self.groups.write();
        let result = change(&mut groups);
        self.version.fetch_add(1, Ordering::Release);
        drop(groups);
        self.held_changed.send_replace(());
        self.report_applied();
        result
    }

    /// Sets the members that serve each partition.
    pub(crate) fn place(&self, me: NodeId, table: Table) {
        self.change(|groups| {
            groups.holdings.set_voted(table.held_by(me).collect());
            groups.placement = Some(Arc::new(table));
        });
    }

    /// Adds a replica that cannot be read until [`Self::complete`] is called.
    pub(crate) fn add_filling(&self, partition: GroupId) -> Result<(), Fault> {
        let store = self.new_store(partition)?;
        self.change(|groups| groups.stores.insert(partition, store));
        Ok(())
    }

    /// The replicas that vote, but cannot be read yet.
    pub(crate) fn filling_voters(&self) -> Vec<GroupId> {
        let Groups { stores, holdings, .. } = &*self.groups.read();
        stores.keys().copied().filter(|group| !holdings.is_readable(*group) && holdings.votes_in(*group)).collect()
    }

    /// Makes a replica readable, which has passed a read barrier at `revision` after [`Self::of`] returned `store`.
    /// Returns false if it has been deleted since.
    pub(crate) fn complete(&self, store: &Arc<dyn Engine>, revision: Revision) -> bool {
        let partition = store.space().group();
        self.change(|groups| {
            let exists = groups.stores.get(&partition).is_some_and(|current| Arc::ptr_eq(current, store));
            if exists {
                self.freshness.lock().add(partition, revision);
                groups.holdings.add_complete(partition);
            }
            exists
        })
    }

    /// Removes a replica, if there is one. Its rows may be deleted afterwards.
    pub(crate) fn remove(&self, partition: GroupId) {
        self.change(|groups| {
            groups.stores.remove(&partition);
            groups.holdings.remove(partition);
            self.freshness.lock().remove(partition);
        });
    }

    /// A number that changes with the replicas and with the placement.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// A receiver that is notified whenever [`Self::version`] changes.
    pub(crate) fn held_changed(&self) -> watch::Receiver<()> {
        self.held_changed.subscribe()
    }

    /// The members that serve each partition, unless all do.
    pub(crate) fn placement(&self) -> Option<Arc<Table>> {
        self.groups.read().placement.clone()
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

    /// Records that group 0 has reached this import cursor, or is not importing.
    pub(crate) fn imported(&self, cursor: Option<Revision>) {
        // Views come first: they must show every revision that is reported as complete.
        self.groups.write().import_cursor = cursor;
        if self.is_partitioned() {
            self.freshness.lock().imported(cursor);
        }
    }

    /// Whether the cluster is a standby, as far as this member has applied group 0.
    pub(crate) fn is_importing(&self) -> bool {
        self.groups.read().import_cursor.is_some()
    }

    /// The size of the state in bytes, on disk and in write buffers.
    pub(crate) fn stored_bytes(&self) -> u64 {
        let stats = self.engine.stats();
        stats.disk_bytes + stats.memtable_bytes
    }

    /// The store of each replica, readable or not, that of group 0 first.
    pub(crate) fn each(&self) -> BTreeMap<GroupId, Arc<dyn Engine>> {
        self.groups.read().stores.clone()
    }

    /// The store of a replica, readable or not. Reads use [`Self::view`].
    ///
    /// # Errors
    /// If this member has no such group.
    pub(crate) fn of(&self, group: GroupId) -> Result<Arc<dyn Engine>, StoreError> {
        self.groups.read().stores.get(&group).cloned().ok_or(StoreError::NotHere(group))
    }

    /// Whether this member has a readable replica of a group, even if it no longer serves new requests.
    pub(crate) fn is_complete(&self, group: GroupId) -> bool {
        self.groups.read().readable(group).is_some()
    }

    /// A view of one readable replica.
    pub(crate) fn view(&self, group: GroupId) -> Result<Box<dyn View>, StoreError> {
        self.groups.read().readable(group).map(|store| store.view()).ok_or(StoreError::NotHere(group))
    }

    /// A view of one readable replica for watches, which take its revision for the current one.
    pub(crate) fn watched(&self, group: GroupId) -> Result<Box<dyn View>, StoreError> {
        let groups = self.groups.read();
        groups.readable(group).map(|store| groups.up_to_cursor(store.view())).ok_or(StoreError::NotHere(group))
    }

    /// The groups with clients' keys that this member serves, in ascending order.
    pub(crate) fn held(&self) -> Vec<GroupId> {
        self.groups.read().holdings.held().to_vec()
    }

    /// Whether this member serves every partition.
    pub(crate) fn holds_all(&self) -> bool {
        self.groups.read().holdings.holds_all()
    }

    /// A view of group 0, which holds the cluster-wide state.
    pub(crate) fn cluster(&self) -> Box<dyn View> {
        self.groups.read().stores[&GroupId::META].view()
    }

    /// The groups that may hold some of these keys.
    pub(crate) fn groups(&self, reach: Reach) -> Vec<GroupId> {
        self.groups.read().routing.groups(reach)
    }

    /// A view of the engine, and the rows of these partitions in it.
    fn open(&self, reach: Reach) -> Result<(Box<dyn View>, Vec<Space>), StoreError> {
        let groups = self.groups.read();
        Ok((self.engine.view(), groups.spaces(reach)?))
    }

    /// The latest state of each of these partitions, all taken at the same moment.
    fn open_latest(&self, reach: Reach) -> Result<Vec<Box<dyn View>>, StoreError> {
        let groups = self.groups.read();
        Ok(groups.latest(&self.engine, groups.spaces(reach)?))
    }

    /// These partitions at a revision.
    pub(super) fn at(&self, reach: Reach, revision: Revision) -> Result<Box<dyn View>, StoreError> {
        let (shared, spaces) = self.open(reach)?;
        Ok(Box::new(Joined::of_groups(shared, spaces, revision).map_err(not_joined)?))
    }

    /// The contents of a snapshot at a revision: the cluster-wide state and all partitions.
    pub(crate) fn parts_at(&self, revision: Revision) -> Result<Parts, StoreError> {
        let (shared, spaces) = self.open(Reach::All)?;
        let shared = shared.into();
        let partitions = Joined::new(parts_of(&shared, spaces), revision).map_err(not_joined)?;
        Ok((Space::FIRST.part_of(&shared), partitions))
    }

    /// The contents of a snapshot from the local state alone, for when no other member is reachable.
    pub(crate) fn salvaged(&self) -> Result<Parts, StoreError> {
        let shared: Arc<dyn View> = self.open(Reach::All)?.0.into();
        Ok((Space::FIRST.part_of(&shared), mvcc::cross_partition::salvage(&shared, &self.groups(Reach::All))?))
    }

    /// The local state of these partitions, which may lack writes that other members have acknowledged.
    pub(crate) fn latest(&self, reach: Reach) -> Result<Box<dyn View>, StoreError> {
        if !self.is_partitioned() {
            return Ok(self.engine.view());
        }
        Ok(Box::new(at_highest_revision(self.open_latest(reach)?)?))
    }

    /// A view of each partition, all taken at the same moment.
    pub(crate) fn views(&self) -> Result<Vec<Box<dyn View>>, StoreError> {
        if !self.is_partitioned() {
            return Ok(vec![self.engine.view()]);
        }
        self.open_latest(Reach::All)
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
        match self.holds_all().then(|| self.state()) {
            None | Some(Err(StoreError::NotHere(_))) => {}
            Some(state) => return Ok(state?),
        }
        self.state_of(|holdings| holdings.held().to_vec())
    }

    /// The state of some of several partitions, which may be none.
    fn state_of(&self, select: impl FnOnce(&Holdings) -> Vec<GroupId>) -> Result<State, Fault> {
        let groups = self.groups.read();
        let spaces = select(&groups.holdings).into_iter().map(Space::of).collect::<Result<_, _>>()?;
        let parts = groups.latest(&self.engine, spaces);
        drop(groups);
        if parts.is_empty() { Ok(State::FRESH) } else { mvcc::state(&at_highest_revision(parts)?) }
    }

    /// The newest revision that this member knows of, for the headers of responses. It does not go back when a replica
    /// loses its vote or is deleted.
    pub(crate) fn revision(&self) -> Result<Revision, Fault> {
        if !self.is_partitioned() {
            return Ok(self.state()?.revision);
        }
        let applied = self.state_of(|holdings| holdings.readable().collect())?.revision;
        let known = self.freshness(|freshness| freshness.newest().max(freshness.frontier().complete_to()));
        Ok(applied.max(known).max(self.groups.read().partitioning.start))
    }
}

/// A view of each of these groups in one view of the engine.
fn parts_of(shared: &Arc<dyn View>, spaces: Vec<Space>) -> Vec<Box<dyn View>> {
    spaces.into_iter().map(|space| space.part_of(shared)).collect()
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
    fn a_replica_is_readable_from_its_barrier_until_its_deletion_and_held_while_it_votes() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let engine = LsmEngine::open(directory.path(), EngineOptions::default()).expect("an engine");
        let partitioning = "2 1".parse().expect("two partitions");
        let stores = Stores::holding(Arc::new(engine), partitioning, &[0, 1].map(GroupId)).expect("stores");
        let (me, moving) = (NodeId(1), GroupId(2));
        let place = |voter| stores.place(me, Table::from_iter([(GroupId(1), vec![me]), (moving, vec![voter])]));
        let states = || (stores.view(moving).is_ok(), stores.views().is_ok(), stores.holds_all());

        place(NodeId(2));
        stores.add_filling(moving).expect("added");
        assert_eq!(stores.filling_voters(), []);
        place(me);
        assert_eq!((stores.filling_voters(), states()), (vec![moving], (false, false, false)));

        let deleted = stores.of(moving).expect("a filling replica");
        stores.remove(moving);
        stores.add_filling(moving).expect("added again");
        assert!(!stores.complete(&deleted, Revision(5)), "the barrier was that of another replica");
        assert!(stores.complete(&stores.of(moving).expect("a filling replica"), Revision(5)));
        assert_eq!((stores.filling_voters(), states()), (vec![], (true, true, true)));

        place(NodeId(2));
        assert_eq!((stores.held(), states()), (vec![GroupId(1)], (true, true, false)));
        stores.remove(moving);
        assert_eq!(states(), (false, false, false));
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
