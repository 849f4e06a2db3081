//! The stores of this member's replicas, and the views of them that reads may open.
//!
//! With one partition there is one store, which is the engine itself. With several, all stores share the engine: group
//! 0 holds the cluster-wide state (members, alarms, users, leases), and the groups from 1 on hold the clients' keys.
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
use std::sync::atomic::{AtomicU64, Ordering};

use base::{Fault, GroupId, NodeId, Revision};
use mvcc::{Engine, EventCache, GroupEngine, Joined, ReadError, Reject, Space, State, View};
use parking_lot::RwLock;
use placement::{PartitionId, PartitionMap, Partitioning, Reach, Role, Table, Topology};
use procedures::consistency::Freshness;
use storage::LsmEngine;
use tokio::sync::watch;

use super::holdings::Holdings;
use super::whole_log::LocalReplicas;
use super::{SharedFreshness, SharedRouting};

/// The size of an empty store. That of etcd is never zero, and scripts divide by it.
const STORED_BYTES_MIN: u64 = 1024;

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

/// The replicas of this member, and where the others are. All of it changes together.
struct Replicas {
    topology: Arc<Topology>,
    /// The store of each replica, readable or not.
    stores: BTreeMap<GroupId, Arc<dyn Engine>>,
    holdings: Holdings,
    /// The members that serve each group, if the topology has rows.
    table: Option<Arc<Table>>,
    /// The cursor of group 0, while the cluster is a standby.
    import_cursor: Option<Revision>,
}

impl Replicas {
    fn readable(&self, group: GroupId) -> Option<&Arc<dyn Engine>> {
        self.stores.get(&group).filter(|_| self.holdings.is_readable(group))
    }

    /// Why a group is not readable.
    fn unreadable(&self, group: GroupId) -> StoreError {
        if self.topology.role(group) == Role::Retired { StoreError::Moved } else { StoreError::NotHere(group) }
    }

    /// The store of a group whose keys can be read. Group 0 is always readable, but may have only the cluster-wide
    /// state.
    fn with_keys(&self, group: GroupId) -> Result<&Arc<dyn Engine>, StoreError> {
        let has_keys = group != GroupId::META || self.topology.role(group) == Role::Live;
        self.readable(group).filter(|_| has_keys).ok_or_else(|| self.unreadable(group))
    }

    /// The one store of a cluster with one partition.
    fn only_store(&self) -> Option<Box<dyn View>> {
        self.holdings.is_live(GroupId::META).then(|| self.stores[&GroupId::META].view())
    }

    fn place(&mut self, me: NodeId, table: Option<Table>) {
        if let Some(table) = &table {
            self.holdings.set_voted(table.held_by(me).collect());
        }
        self.table = table.map(Arc::new);
    }

    /// The rows of these partitions in one view of the engine.
    fn parts(&self, shared: &Arc<dyn View>, partitions: &[GroupId]) -> Result<Vec<Box<dyn View>>, StoreError> {
        partitions.iter().map(|group| Ok(self.with_keys(*group)?.space().part_of(shared))).collect()
    }

    /// The latest state of each of these partitions, without what one has applied above the import cursor of group 0.
    fn latest(&self, engine: &LsmEngine, partitions: &[GroupId]) -> Result<Vec<Box<dyn View>>, StoreError> {
        let parts = match partitions {
            [only] => vec![self.with_keys(*only)?.view()],
            _ => self.parts(&engine.view().into(), partitions)?,
        };
        Ok(match self.import_cursor.filter(|_| partitions != [GroupId::META]) {
            Some(cursor) => parts.into_iter().map(|part| mvcc::capped(part, cursor)).collect(),
            None => parts,
        })
    }
}

/// The stores of all groups of this member.
pub struct Stores {
    /// Which partition has a key.
    pub routing: SharedRouting,
    /// How recent each replica is.
    pub freshness: SharedFreshness,
    /// The events that watches have recently read from history.
    pub(crate) event_cache: EventCache,
    engine: Arc<LsmEngine>,
    replicas: RwLock<Replicas>,
    /// Counts the changes of the replicas and of the placement.
    version: AtomicU64,
    held_changed: watch::Sender<()>,
}

impl Stores {
    /// The stores of a member that holds every partition.
    #[cfg(test)]
    pub(crate) fn new(engine: Arc<LsmEngine>, partitioning: Partitioning) -> Result<Self, Fault> {
        let all = groups(&partitioning.map);
        Self::holding(engine, partitioning, Arc::default(), &all)
    }

    /// The stores of a member that has group 0 and complete replicas of these groups. The keys are routed by the
    /// splits of `topology`; its placement takes effect with `Self::follow`.
    pub fn holding(
        engine: Arc<LsmEngine>,
        partitioning: Partitioning,
        topology: Arc<Topology>,
        complete: &[GroupId],
    ) -> Result<Self, Fault> {
        let routing = SharedRouting::new(partitioning, &topology)?;
        let is_alone = !routing.has_several() && topology.attempts == 0;
        let meta = if is_alone { Arc::clone(&engine) as Arc<dyn Engine> } else { store_of(&engine, GroupId::META)? };
        let stores = complete.iter().map(|group| Ok((*group, store_of(&engine, *group)?)));
        let stores = stores.chain([Ok((GroupId::META, meta))]).collect::<Result<_, Fault>>()?;
        let live = routing.partitions();
        let (count, holdings) = (live.len(), Holdings::new(live, complete));
        Ok(Self {
            routing,
            freshness: SharedFreshness::new(Freshness::holding(count, holdings.readable())),
            event_cache: EventCache::new(crate::memory::response_bytes_max),
            engine,
            replicas: RwLock::new(Replicas { topology, stores, holdings, table: None, import_cursor: None }),
            version: AtomicU64::new(0),
            held_changed: watch::Sender::default(),
        })
    }

    /// Takes over the placement and the splits of a topology in one step. After a switch, the sources are no longer
    /// readable and the targets are filling. Only the thread that applies group 0 may call this.
    pub(crate) fn follow(&self, me: NodeId, topology: &Arc<Topology>) -> Result<(), Fault> {
        let switch = match self.routing.is_switched_by(topology) {
            true => Some((self.routing.after(topology)?, self.revision()?)),
            false => None,
        };
        let meta = store_of(&self.engine, GroupId::META)?;
        self.change(|replicas| {
            if topology.attempts > replicas.topology.attempts {
                // The engine is about to get the rows of other groups, so it can no longer stand for this store.
                replicas.stores.insert(GroupId::META, meta);
            }
            if let Some((routing, reached)) = switch {
                let live = routing.partitions();
                self.freshness.with(|freshness| {
                    freshness.follow(&live);
                    freshness.acknowledge(&[], reached);
                });
                replicas.holdings.set_live(live);
                self.routing.install(routing);
            }
            replicas.topology = Arc::clone(topology);
            replicas.place(me, topology.table());
        });
        Ok(())
    }

    /// Whether keys are routed to a group.
    pub(crate) fn is_live(&self, group: GroupId) -> bool {
        self.replicas.read().holdings.is_live(group)
    }

    /// The topology that the routing and the placement reflect.
    pub(crate) fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.replicas.read().topology)
    }

    /// Wakes the requests that wait for a split, because its source accepts them again.
    pub(crate) fn reopened(&self) {
        self.change(|_| ());
    }

    /// Changes the replicas, and wakes the tasks that depend on them.
    fn change<T>(&self, change: impl FnOnce(&mut Replicas) -> T) -> T {
        let mut replicas = self.replicas.write();
        // This comes first, so that whoever sees a new routing also sees a new version, and waits for the lock.
        self.version.fetch_add(1, Ordering::Release);
        let result = change(&mut replicas);
        drop(replicas);
        self.held_changed.send_replace(());
        self.freshness.report_applied();
        result
    }

    /// Adds a replica that cannot be read until `Self::complete` is called.
    pub fn add_filling(&self, partition: GroupId) -> Result<(), Fault> {
        let store = store_of(&self.engine, partition)?;
        self.change(|replicas| replicas.stores.insert(partition, store));
        Ok(())
    }

    /// The replicas of live partitions that vote, but cannot be read yet.
    pub(crate) fn filling_voters(&self) -> Vec<GroupId> {
        let Replicas { stores, holdings, .. } = &*self.replicas.read();
        let is_filling = |group: &GroupId| holdings.is_live(*group) && !holdings.is_readable(*group);
        stores.keys().copied().filter(|group| is_filling(group) && holdings.votes_in(*group)).collect()
    }

    /// Makes a replica readable, which has passed a read barrier at `revision` after [`Self::of`] returned `store`.
    /// Returns false if it has been deleted or retired since.
    pub(crate) fn complete(&self, store: &Arc<dyn Engine>, revision: Revision) -> bool {
        let partition = store.space().group();
        self.change(|replicas| {
            let is_same = replicas.stores.get(&partition).is_some_and(|current| Arc::ptr_eq(current, store));
            let exists = is_same && replicas.holdings.is_live(partition);
            if exists {
                self.freshness.with(|freshness| freshness.add(partition, revision));
                replicas.holdings.add_complete(partition);
            }
            exists
        })
    }

    /// Removes a replica, if there is one. Its rows may be deleted afterwards.
    pub(crate) fn remove(&self, partition: GroupId) {
        self.change(|replicas| {
            replicas.stores.remove(&partition);
            replicas.holdings.remove(partition);
            self.freshness.with(|freshness| freshness.remove(partition));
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
    pub fn placement(&self) -> Option<Arc<Table>> {
        let replicas = self.replicas.read();
        replicas.table.clone().filter(|_| self.routing.has_several())
    }

    /// Like [`Self::placement`], but it also has the targets while the only partition is being split.
    pub(crate) fn table(&self) -> Option<Arc<Table>> {
        self.replicas.read().table.clone()
    }

    /// The engine that holds all stores.
    pub const fn engine(&self) -> &Arc<LsmEngine> {
        &self.engine
    }

    /// Records that group 0 has reached this import cursor, or is not importing.
    pub(crate) fn imported(&self, cursor: Option<Revision>) {
        self.replicas.write().import_cursor = cursor;
    }

    /// Whether the cluster is a standby, as far as this member has applied group 0.
    pub fn is_importing(&self) -> bool {
        self.replicas.read().import_cursor.is_some()
    }

    /// What counts against the quota. That is only one copy of the keys that are split or merged: neither the targets
    /// before their switch, nor the sources after it.
    pub fn stored_bytes(&self) -> u64 {
        let topology = self.topology();
        let counted = self.engine.group_sizes().into_iter().map(|(space, size)| match topology.role(space.group()) {
            Role::Live => size.bytes(),
            Role::Retired => size.other_bytes,
            Role::Target => 0,
        });
        counted.sum::<u64>().max(STORED_BYTES_MIN)
    }

    /// The store of each replica, readable or not, that of group 0 first.
    pub(crate) fn each(&self) -> BTreeMap<GroupId, Arc<dyn Engine>> {
        self.replicas.read().stores.clone()
    }

    /// The applied index of each replica.
    pub(crate) fn applied(&self) -> node::AppliedIndexes {
        let applied = |store: &dyn Engine| {
            // If the mark is in a damaged table, it has not been written since the last flush.
            let flushed = || Some(self.engine.persisted_mark(store.space()).ok()??.position.index);
            mvcc::mark(&*store.view()).and_then(node::applied_index).ok().or_else(flushed).unwrap_or_default()
        };
        self.each().into_iter().map(|(group, store)| (group, applied(&*store))).collect()
    }

    /// The store of a replica, readable or not. Reads use [`Self::view`].
    ///
    /// # Errors
    /// If this member has no such group.
    pub(crate) fn of(&self, group: GroupId) -> Result<Arc<dyn Engine>, StoreError> {
        self.replicas.read().stores.get(&group).cloned().ok_or(StoreError::NotHere(group))
    }

    /// Whether this member has a readable replica of a group, even if it no longer serves new requests.
    pub(crate) fn is_complete(&self, group: GroupId) -> bool {
        self.replicas.read().readable(group).is_some()
    }

    /// A view of one readable replica.
    pub fn view(&self, group: GroupId) -> Result<Box<dyn View>, StoreError> {
        let replicas = self.replicas.read();
        replicas.readable(group).map(|store| store.view()).ok_or_else(|| replicas.unreadable(group))
    }

    /// The groups with clients' keys that this member serves, in ascending order.
    pub fn held(&self) -> Vec<GroupId> {
        self.replicas.read().holdings.held().to_vec()
    }

    /// Those of [`Self::held`] that a read barrier of group 0 does not cover.
    pub fn held_beside_meta(&self) -> Vec<GroupId> {
        self.held().into_iter().filter(|group| *group != GroupId::META).collect()
    }

    /// Whether this member serves every partition.
    pub fn holds_all(&self) -> bool {
        self.replicas.read().holdings.holds_all()
    }

    /// A view of group 0, which holds the cluster-wide state.
    pub(crate) fn cluster(&self) -> Box<dyn View> {
        self.replicas.read().stores[&GroupId::META].view()
    }

    /// The keys of these partitions in one view: at a revision, or else in the local state, which may lack writes that
    /// other members have acknowledged. A single partition always shows its local state.
    pub fn open(&self, reach: &Reach, at: Option<Revision>) -> Result<Box<dyn View>, StoreError> {
        let replicas = self.replicas.read();
        if let Some(store) = replicas.only_store() {
            return Ok(store);
        }
        let partitions = self.routing.groups(reach);
        let parts = match at {
            Some(_) => replicas.parts(&self.engine.view().into(), &partitions)?,
            None => replicas.latest(&self.engine, &partitions)?,
        };
        drop(replicas);
        let revision = match at {
            Some(revision) => revision,
            None => combined_state(&parts)?.revision,
        };
        Ok(Box::new(Joined::new(parts, revision).map_err(not_joined)?))
    }

    /// The local state of each of these partitions, all taken at the same moment, even if one is sealed. Watches take
    /// its revision for the current one.
    pub(crate) fn open_each(&self, partitions: &[GroupId]) -> Result<Vec<Box<dyn View>>, StoreError> {
        self.replicas.read().latest(&self.engine, partitions)
    }

    /// The contents of a snapshot of several partitions at a revision.
    pub(crate) fn open_backup(&self, revision: Revision) -> Result<Parts, StoreError> {
        let replicas = self.replicas.read();
        let shared: Arc<dyn View> = self.engine.view().into();
        let parts = replicas.parts(&shared, &self.routing.partitions())?;
        drop(replicas);
        Ok((Space::FIRST.part_of(&shared), Joined::new(parts, revision).map_err(not_joined)?))
    }

    /// All replicas, readable or not, in one view.
    pub(crate) fn local_replicas(&self) -> LocalReplicas {
        let replicas = self.replicas.read();
        LocalReplicas {
            rows: self.engine.view().into(),
            groups: replicas.stores.keys().copied().collect(),
            complete: replicas.stores.keys().copied().filter(|group| replicas.readable(*group).is_some()).collect(),
            founded: self.routing.founded().map.clone(),
            topology: Arc::clone(&replicas.topology),
        }
    }

    /// The compaction floor and the key count of the partitions that this member holds, which may be none or sealed.
    pub fn held_state(&self) -> Result<State, Fault> {
        self.state_of(|holdings| holdings.held().to_vec())
    }

    /// The state of some readable partitions, which may be none.
    fn state_of(&self, select: impl FnOnce(&Holdings) -> Vec<GroupId>) -> Result<State, Fault> {
        let replicas = self.replicas.read();
        let parts = replicas.latest(&self.engine, &select(&replicas.holdings))?;
        drop(replicas);
        combined_state(&parts)
    }

    /// The newest revision that this member knows of, for the headers of responses. It does not go back when a replica
    /// loses its vote, is deleted or is split.
    pub fn revision(&self) -> Result<Revision, Fault> {
        if let Some(store) = self.replicas.read().only_store() {
            return Ok(mvcc::state(&*store)?.revision);
        }
        let applied = self.state_of(|holdings| holdings.readable().collect())?.revision;
        Ok(applied.max(self.freshness.newest()).max(self.routing.founded().start))
    }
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
