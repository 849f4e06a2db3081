//! The stores of this member's groups, and the routing of keys to them.
//!
//! With one partition there is one store, which is the engine itself. With several, all stores share the engine: group
//! 0 holds the cluster-wide state (members, alarms, users, leases), and the groups from 1 on hold the clients' keys.
//!
//! [`Stores::layout`] is the one place that knows which of the two it is. Callers ask it for each request and keep no
//! copy, because [`Stores::follow`] may change it while the member runs.
//!
//! A member may lack some partitions, and replicas come and go; see [`super::holdings`]. A missing or filling replica
//! would look empty, so every method that opens one for a read fails with [`StoreError::NotHere`] instead. A view is
//! opened under the same lock as that check, and keeps its rows if the replica is deleted later.
//!
//! During and after a split the member also has groups that keys are not routed to. A target is not here until the
//! switch and its first read barrier. A read of a sealed or retired source fails with [`StoreError::Moved`].
//!
//! The partitions of a standby may be ahead of the import cursor. Views of their latest state end at the cursor.
//!
//! Invariant: a read of several partitions sees their state at one revision. The reader must ensure that no write can
//! still appear at or below that revision.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use base::{Consistency, Fault, GroupId, Instant, NodeId, Revision};
use mvcc::{AddedRules, Engine, GroupEngine, Joined, ReadError, Reject, Space, State, View};
use node::consistency::{Freshness, Plan};
use node::routing::Routing;
use parking_lot::{Mutex, RwLock};
use placement::{PartitionId, PartitionMap, Partitioning, Reach, Role, Table, Topology};
use storage::LsmEngine;
use tokio::sync::{Notify, watch};

use super::holdings::Holdings;
use crate::clock;

/// How the keys are distributed at one moment.
pub enum Layout {
    /// Group 0 holds all data.
    Single,
    /// Several partitions hold the keys, according to this routing table.
    Partitioned(Arc<Routing>),
}

impl Layout {
    /// The number of splits that the layout reflects.
    pub(crate) fn epoch(&self) -> u32 {
        match self {
            Self::Single => 0,
            Self::Partitioned(routing) => routing.epoch(),
        }
    }
}

/// Why the local stores cannot be opened for a read.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// This member has no readable replica of the group.
    #[error("this member has no replica of partition {}", .0.0)]
    NotHere(GroupId),
    /// The revision is below a compaction floor.
    #[error("{}", Reject::Compacted)]
    Compacted,
    /// A split is moving the keys to other partitions, or has moved them.
    #[error("{}", Reject::Moved)]
    Moved,
    /// The store cannot be read.
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// For the threads that open only the stores that the member is known to have.
impl From<StoreError> for Fault {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Fault(fault) => fault,
            StoreError::NotHere(_) | StoreError::Compacted | StoreError::Moved => Self::Refused(error.to_string()),
        }
    }
}

/// The store of group 0, and the partitions at one revision. [`mvcc::Saved`] merges them into one store.
pub(crate) type Parts = (Box<dyn View>, Joined);

/// The groups of this member, and how keys map to them. All of it changes together.
struct Groups {
    /// As the cluster was founded.
    partitioning: Partitioning,
    topology: Arc<Topology>,
    /// The rules that group 0 has applied.
    added: AddedRules,
    routing: Arc<Routing>,
    /// The store of each replica, readable or not.
    stores: BTreeMap<GroupId, Arc<dyn Engine>>,
    holdings: Holdings,
    /// The members that serve each group, if the topology has rows.
    table: Option<Arc<Table>>,
    /// The cursor of group 0, while the cluster is a standby.
    import_cursor: Option<Revision>,
}

impl Groups {
    fn readable(&self, group: GroupId) -> Option<&Arc<dyn Engine>> {
        self.stores.get(&group).filter(|_| self.holdings.is_readable(group))
    }

    /// Why a group is not readable.
    fn unreadable(&self, group: GroupId) -> StoreError {
        if self.topology.role(group) == Role::Retired { StoreError::Moved } else { StoreError::NotHere(group) }
    }

    /// Whether keys can be read from a group. Group 0 is always readable, but may have only the cluster-wide state.
    fn has_keys(&self, group: GroupId) -> bool {
        self.holdings.is_readable(group) && (group != GroupId::META || self.topology.role(group) == Role::Live)
    }

    /// The one store of a cluster with one partition.
    fn only_store(&self) -> Option<Box<dyn View>> {
        (!self.routing.map().has_several()).then(|| self.stores[&GroupId::META].view())
    }

    fn place(&mut self, me: NodeId, table: Option<Table>) {
        if let Some(table) = table.as_ref().filter(|_| self.routing.map().has_several()) {
            self.holdings.set_voted(table.held_by(me).collect());
        }
        self.table = table.map(Arc::new);
    }

    /// The rows of these partitions in a view of the engine.
    fn spaces(&self, reach: Reach) -> Result<Vec<Space>, StoreError> {
        let space = |group| match self.has_keys(group) {
            true => Ok(Space::of(group)?),
            false => Err(self.unreadable(group)),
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
pub struct Stores {
    engine: Arc<LsmEngine>,
    groups: RwLock<Groups>,
    /// Counts the changes of the replicas and of the placement.
    version: AtomicU64,
    /// See [`Routing::epoch`]. It changes while `groups` is locked.
    epoch: AtomicU32,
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
        Self::holding(engine, partitioning, Arc::default(), &all)
    }

    /// The stores of a member that has group 0 and complete replicas of these groups. The keys are routed by the
    /// splits of `topology`; its placement takes effect with [`Self::follow`].
    pub fn holding(
        engine: Arc<LsmEngine>,
        partitioning: Partitioning,
        topology: Arc<Topology>,
        complete: &[GroupId],
    ) -> Result<Self, Fault> {
        let added = AddedRules::default();
        let routing = Arc::new(Routing::new(&partitioning.map, &topology.splits, &added)?);
        let is_alone = !routing.map().has_several() && topology.attempts == 0;
        let meta = if is_alone { Arc::clone(&engine) as Arc<dyn Engine> } else { store_of(&engine, GroupId::META)? };
        let stores = complete.iter().map(|group| Ok((*group, store_of(&engine, *group)?)));
        let stores = stores.chain([Ok((GroupId::META, meta))]).collect::<Result<_, Fault>>()?;
        let live = routing.groups(Reach::All);
        let (count, holdings) = (live.len(), Holdings::new(live, complete));
        Ok(Self {
            engine,
            version: AtomicU64::new(0),
            epoch: AtomicU32::new(routing.epoch()),
            held_changed: watch::Sender::default(),
            newest_rule: AtomicU32::new(0),
            freshness: Mutex::new(Freshness::holding(count, holdings.readable())),
            advanced: Notify::new(),
            gap_found: Notify::new(),
            groups: RwLock::new(Groups {
                partitioning,
                topology,
                added,
                routing,
                stores,
                holdings,
                table: None,
                import_cursor: None,
            }),
        })
    }

    /// Takes over the placement and the splits of a topology in one step. After a switch, the sources are no longer
    /// readable and the targets are filling. Only the thread that applies group 0 may call this.
    pub(crate) fn follow(&self, me: NodeId, topology: &Arc<Topology>) -> Result<(), Fault> {
        let switch = match self.is_switched_by(topology) {
            true => {
                let reached = self.revision()?;
                let Groups { partitioning, added, .. } = &*self.groups.read();
                Some((Routing::new(&partitioning.map, &topology.splits, added)?, reached))
            }
            false => None,
        };
        let meta = store_of(&self.engine, GroupId::META)?;
        self.change(|groups| {
            if topology.attempts > groups.topology.attempts {
                // The engine is about to get the rows of other groups, so it can no longer stand for this store.
                groups.stores.insert(GroupId::META, meta);
            }
            if let Some((routing, reached)) = switch {
                let (live, mut freshness) = (routing.groups(Reach::All), self.freshness.lock());
                freshness.follow(&live);
                freshness.told(&[], reached);
                groups.holdings.set_live(live);
                self.epoch.store(routing.epoch(), Ordering::Release);
                groups.routing = Arc::new(routing);
            }
            groups.topology = Arc::clone(topology);
            groups.place(me, topology.table());
        });
        Ok(())
    }

    /// Whether a topology has splits that the routing lacks.
    pub(crate) fn is_switched_by(&self, topology: &Topology) -> bool {
        topology.splits.len() > self.groups.read().topology.splits.len()
    }

    /// The number of splits that the routing reflects. Unlike [`Self::routing`], this takes no lock.
    pub(crate) fn epoch(&self) -> u32 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Whether keys are routed to a group.
    pub(crate) fn is_live(&self, group: GroupId) -> bool {
        self.groups.read().holdings.is_live(group)
    }

    /// The topology that the routing and the placement reflect.
    pub(crate) fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.groups.read().topology)
    }

    /// Wakes the requests that wait for a split, because its source accepts them again.
    pub(crate) fn reopened(&self) {
        self.change(|_| ());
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

    /// Adds a replica that cannot be read until [`Self::complete`] is called.
    pub fn add_filling(&self, partition: GroupId) -> Result<(), Fault> {
        let store = store_of(&self.engine, partition)?;
        self.change(|groups| groups.stores.insert(partition, store));
        Ok(())
    }

    /// The replicas of live partitions that vote, but cannot be read yet.
    pub(crate) fn filling_voters(&self) -> Vec<GroupId> {
        let Groups { stores, holdings, .. } = &*self.groups.read();
        let is_filling = |group: &GroupId| holdings.is_live(*group) && !holdings.is_readable(*group);
        stores.keys().copied().filter(|group| is_filling(group) && holdings.votes_in(*group)).collect()
    }

    /// Makes a replica readable, which has passed a read barrier at `revision` after [`Self::of`] returned `store`.
    /// Returns false if it has been deleted or retired since.
    pub(crate) fn complete(&self, store: &Arc<dyn Engine>, revision: Revision) -> bool {
        let partition = store.space().group();
        self.change(|groups| {
            let is_same = groups.stores.get(&partition).is_some_and(|current| Arc::ptr_eq(current, store));
            let exists = is_same && groups.holdings.is_live(partition);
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
        let groups = self.groups.read();
        groups.table.clone().filter(|_| groups.routing.map().has_several())
    }

    /// Like [`Self::placement`], but it also has the targets while the only partition is being split.
    pub(crate) fn table(&self) -> Option<Arc<Table>> {
        self.groups.read().table.clone()
    }

    /// The engine that holds all stores.
    pub(crate) const fn engine(&self) -> &Arc<LsmEngine> {
        &self.engine
    }

    /// The partitions and rules that the cluster was founded with, without splits and added rules.
    pub fn partitioning(&self) -> Partitioning {
        self.groups.read().partitioning.clone()
    }

    /// The current layout.
    pub fn layout(&self) -> Layout {
        let routing = &self.groups.read().routing;
        if routing.map().has_several() { Layout::Partitioned(Arc::clone(routing)) } else { Layout::Single }
    }

    fn is_partitioned(&self) -> bool {
        self.groups.read().routing.map().has_several()
    }

    /// The current routing table, in either layout.
    pub fn routing(&self) -> Arc<Routing> {
        Arc::clone(&self.groups.read().routing)
    }

    /// Records the rules that a group has applied. Only those of group 0 change the routing.
    pub(crate) fn learn_rules(&self, group: GroupId, added: &AddedRules) -> Result<(), Fault> {
        self.newest_rule.fetch_max(added.count(), Ordering::AcqRel);
        if group == GroupId::META {
            let mut groups = self.groups.write();
            groups.added = added.clone();
            if groups.routing.map().has_several() {
                groups.routing = Arc::new(Routing::new(&groups.partitioning.map, &groups.topology.splits, added)?);
            }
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
    pub fn is_importing(&self) -> bool {
        self.groups.read().import_cursor.is_some()
    }

    /// The size of the state in bytes, on disk and in write buffers.
    pub fn stored_bytes(&self) -> u64 {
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
    pub fn view(&self, group: GroupId) -> Result<Box<dyn View>, StoreError> {
        let groups = self.groups.read();
        groups.readable(group).map(|store| store.view()).ok_or_else(|| groups.unreadable(group))
    }

    /// A view of one readable replica for watches, which take its revision for the current one.
    pub(crate) fn watched(&self, group: GroupId) -> Result<Box<dyn View>, StoreError> {
        let groups = self.groups.read();
        let store = groups.readable(group).filter(|_| groups.has_keys(group));
        store.map(|store| groups.up_to_cursor(store.view())).ok_or(StoreError::NotHere(group))
    }

    /// The groups with clients' keys that this member serves, in ascending order.
    pub fn held(&self) -> Vec<GroupId> {
        self.groups.read().holdings.held().to_vec()
    }

    /// Whether this member serves every partition.
    pub fn holds_all(&self) -> bool {
        self.groups.read().holdings.holds_all()
    }

    /// A view of group 0, which holds the cluster-wide state.
    pub(crate) fn cluster(&self) -> Box<dyn View> {
        self.groups.read().stores[&GroupId::META].view()
    }

    /// The groups that may hold some of these keys.
    pub fn groups(&self, reach: Reach) -> Vec<GroupId> {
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
        let (shared, spaces) = self.open(Reach::All)?;
        let (shared, groups): (Arc<dyn View>, Vec<_>) = (shared.into(), spaces.into_iter().map(Space::group).collect());
        for group in &groups {
            // Its replica has applied the end of a split, and that of group 0 has not.
            if mvcc::state(&*Space::of(*group)?.part_of(&shared))?.is_retired() {
                return Err(StoreError::Moved);
            }
        }
        let topology = self.topology();
        let retired: Vec<_> = self.each().into_keys().filter(|group| topology.role(*group) == Role::Retired).collect();
        Ok((Space::FIRST.part_of(&shared), mvcc::cross_partition::salvage(&shared, &groups, &retired)?))
    }

    /// The local state of these partitions, which may lack writes that other members have acknowledged.
    pub fn latest(&self, reach: Reach) -> Result<Box<dyn View>, StoreError> {
        if let Some(store) = self.groups.read().only_store() {
            return Ok(store);
        }
        Ok(Box::new(at_highest_revision(self.open_latest(reach)?)?))
    }

    /// A view of each partition, all taken at the same moment.
    pub(crate) fn views(&self) -> Result<Vec<Box<dyn View>>, StoreError> {
        if let Some(store) = self.groups.read().only_store() {
            return Ok(vec![store]);
        }
        self.open_latest(Reach::All)
    }

    /// Decides whether the local state satisfies a consistency level; see [`Freshness::plan`].
    pub(crate) fn plan(&self, reach: Reach, keys: Option<&[txn::Span]>, level: Consistency, named: Revision) -> Plan {
        let groups = self.groups(reach);
        self.freshness.lock().plan(clock::now(), &groups, keys, level, named)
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
    pub fn complete_to(&self) -> Revision {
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

    /// See [`Freshness::passed_keys`].
    pub(crate) fn completed_keys(
        &self,
        groups: &[GroupId],
        revision: Revision,
        open: &[(GroupId, Arc<txn::OpenWrites>)],
    ) {
        self.freshness.lock().passed_keys(groups, revision, open);
    }

    /// The revision, compaction floor and key count of the local state of all partitions, even if one is sealed.
    pub(crate) fn state(&self) -> Result<State, StoreError> {
        if let Some(store) = self.groups.read().only_store() {
            return Ok(mvcc::state(&*store)?);
        }
        let state = combined_state(&self.open_latest(Reach::All)?)?;
        Ok(State { revision: state.revision.max(self.complete_to()), ..state })
    }

    /// As [`Stores::state`], but of the partitions that this member holds, which may be none.
    pub fn held_state(&self) -> Result<State, Fault> {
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
        combined_state(&parts)
    }

    /// The newest revision that this member knows of, for the headers of responses. It does not go back when a replica
    /// loses its vote, is deleted or is split.
    pub fn revision(&self) -> Result<Revision, Fault> {
        if let Some(store) = self.groups.read().only_store() {
            return Ok(mvcc::state(&*store)?.revision);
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

/// The store of a group in the shared engine.
fn store_of(engine: &Arc<LsmEngine>, group: GroupId) -> Result<Arc<dyn Engine>, Fault> {
    Ok(Arc::new(GroupEngine::new(Arc::clone(engine), Space::of(group)?)))
}

/// The state of several stores together, at the highest revision that any of them has.
fn combined_state(stores: &[Box<dyn View>]) -> Result<State, Fault> {
    let state = mvcc::newest_state(stores)?;
    Ok(State { revision: state.revision.max(state.compacted), ..state })
}

/// Joins stores at the highest revision that any of them has.
fn at_highest_revision(stores: Vec<Box<dyn View>>) -> Result<Joined, StoreError> {
    let highest = combined_state(&stores)?.revision;
    Joined::new(stores, highest).map_err(not_joined)
}

/// Joining stores is rejected only if one is sealed, or the revision is compacted.
fn not_joined(error: ReadError) -> StoreError {
    match error {
        ReadError::Reject(Reject::Moved) => StoreError::Moved,
        ReadError::Reject(_) => StoreError::Compacted,
        ReadError::Fault(fault) => StoreError::Fault(fault),
    }
}

/// The groups that a member holds: group 0 first, and then its partitions.
pub fn groups_of(member: NodeId, map: &PartitionMap, placement: Option<&Table>) -> Vec<GroupId> {
    placement.map_or_else(|| groups(map), |table| [GroupId::META].into_iter().chain(table.held_by(member)).collect())
}

/// All groups of a cluster with these partitions: group 0, and that of each partition.
pub fn groups(map: &PartitionMap) -> Vec<GroupId> {
    let partitions = map.partitions().map(PartitionId::group);
    let first = map.has_several().then_some(GroupId::META);
    first.into_iter().chain(partitions).collect()
}

#[cfg(test)]
#[path = "stores_tests.rs"]
mod tests;
