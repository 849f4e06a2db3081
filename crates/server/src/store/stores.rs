//! The stores of this member's groups, and which of them holds a key.
//!
//! With one partition there is one store, and it is the engine. With several, all share the engine: group 0 has what is
//! about the cluster (members, alarms, users, leases), the groups from 1 on have the clients' keys.
//!
//! Invariant: what is read from several partitions is their state at one revision. Whoever reads sees to it that
//! nothing will appear at or below that revision any more.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use base::{Fault, GroupId, Instant, Revision};
use mvcc::engine::View;
use mvcc::{AddedRules, Engine, GroupEngine, Joined, ReadError, Space, State};
use node::consistency::{Consistency, Freshness, Plan};
use node::routing::Routing;
use placement::{PartitionId, PartitionMap, Partitioning, Reach};
use storage::LsmEngine;
use tokio::sync::Notify;

use crate::clock;
use crate::mutex::Locked;

/// The store of group 0, and the others at one revision: what [`mvcc::Saved`] makes one store of.
pub(crate) type Parts = (Box<dyn View>, Joined);

pub(crate) struct Stores {
    engine: Arc<LsmEngine>,
    /// As the cluster was founded.
    partitioning: Partitioning,
    routing: RwLock<Arc<Routing>>,
    /// The number of the newest rule that any store here has heard of.
    newest_rule: AtomicU32,
    each: BTreeMap<GroupId, Arc<dyn Engine>>,
    freshness: Mutex<Freshness>,
    /// Notified when commands were applied.
    pub(crate) advanced: Notify,
    /// Notified when the frontier is held up by a gap.
    pub(crate) gap_found: Notify,
}

impl Stores {
    pub(crate) fn new(engine: Arc<LsmEngine>, partitioning: Partitioning) -> Result<Self, Fault> {
        let store = |group: GroupId| -> Result<(GroupId, Arc<dyn Engine>), Fault> {
            let space = Space::of(group)?;
            Ok((group, Arc::new(GroupEngine::new(Arc::clone(&engine), space))))
        };
        let each = match partitioning.map.has_several() {
            false => BTreeMap::from([(GroupId::META, Arc::clone(&engine) as Arc<dyn Engine>)]),
            true => groups(&partitioning.map).into_iter().map(store).collect::<Result<_, _>>()?,
        };
        let freshness = Freshness::new(partitioning.map.count().partitions().map(PartitionId::group));
        let routing = Routing::new(&partitioning.map, &AddedRules::default())?;
        let (routing, newest_rule) = (RwLock::new(Arc::new(routing)), AtomicU32::new(0));
        Ok(Self {
            engine,
            partitioning,
            routing,
            newest_rule,
            each,
            freshness: Mutex::new(freshness),
            advanced: Notify::new(),
            gap_found: Notify::new(),
        })
    }

    /// The engine that holds all stores.
    pub(crate) const fn engine(&self) -> &Arc<LsmEngine> {
        &self.engine
    }

    pub(crate) const fn partitioning(&self) -> &Partitioning {
        &self.partitioning
    }

    /// Where keys lie.
    pub(crate) fn routing(&self) -> Arc<Routing> {
        Arc::clone(&self.routing.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The store of a group has these rules. What they say is decided in group 0.
    pub(crate) fn learn_rules(&self, group: GroupId, added: &AddedRules) -> Result<(), Fault> {
        self.newest_rule.fetch_max(added.count(), Ordering::AcqRel);
        if group == GroupId::META && self.has_several() {
            let routing = Routing::new(&self.partitioning.map, added)?;
            *self.routing.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(routing);
        }
        Ok(())
    }

    /// The number of the newest rule that any store here has heard of.
    pub(crate) fn newest_rule(&self) -> u32 {
        self.newest_rule.load(Ordering::Acquire)
    }

    pub(crate) fn has_several(&self) -> bool {
        self.partitioning.map.has_several()
    }

    /// The store of each group, that of group 0 first.
    pub(crate) fn each(&self) -> impl Iterator<Item = (GroupId, &Arc<dyn Engine>)> {
        self.each.iter().map(|(group, store)| (*group, store))
    }

    /// # Panics
    /// If this member has no such group.
    pub(crate) fn of(&self, group: GroupId) -> &Arc<dyn Engine> {
        &self.each[&group]
    }

    /// What is stored about the cluster.
    pub(crate) fn cluster(&self) -> Box<dyn View> {
        self.each[&GroupId::META].view()
    }

    /// The groups that may hold some of these keys.
    pub(crate) fn groups(&self, reach: Reach) -> Vec<GroupId> {
        self.partitions(reach).map(PartitionId::group).collect()
    }

    fn partitions(&self, reach: Reach) -> impl Iterator<Item = PartitionId> {
        self.partitioning.map.count().partitions().filter(move |partition| reach.contains(*partition))
    }

    /// These partitions at a revision.
    ///
    /// # Errors
    /// [`mvcc::Reject::Compacted`] if a floor has overtaken the revision.
    pub(crate) fn at(&self, reach: Reach, revision: Revision) -> Result<Box<dyn View>, ReadError> {
        let spaces: Result<Vec<_>, _> = self.partitions(reach).map(|partition| Space::of(partition.group())).collect();
        Ok(Box::new(Joined::of_groups(self.engine.view(), spaces?, revision)?))
    }

    /// What a snapshot at a revision is made of: what is stored about the cluster, and all partitions.
    ///
    /// # Errors
    /// As [`Stores::at`].
    pub(crate) fn parts_at(&self, revision: Revision) -> Result<Parts, ReadError> {
        let shared: Arc<dyn View> = self.engine.view().into();
        let stores: Result<Vec<_>, Fault> =
            self.groups(Reach::All).into_iter().map(|group| Ok(Space::of(group)?.part_of(&shared))).collect();
        Ok((Space::FIRST.part_of(&shared), Joined::new(stores?, revision)?))
    }

    /// The same of whatever this member has, when no other can be asked.
    pub(crate) fn salvaged(&self) -> Result<Parts, Fault> {
        let shared: Arc<dyn View> = self.engine.view().into();
        Ok((Space::FIRST.part_of(&shared), mvcc::cross_partition::salvage(&shared, &self.groups(Reach::All))?))
    }

    /// Whatever is here of these partitions, which may be less than what others have confirmed.
    pub(crate) fn latest(&self, reach: Reach) -> Result<Box<dyn View>, Fault> {
        if !self.has_several() {
            return Ok(self.engine.view());
        }
        let shared: Arc<dyn View> = self.engine.view().into();
        let mut stores = Vec::new();
        let mut highest = State::FRESH.revision;
        for partition in self.partitions(reach) {
            let store = Space::of(partition.group())?.part_of(&shared);
            let state = mvcc::state(&*store)?;
            highest = highest.max(state.revision).max(state.compacted);
            stores.push(store);
        }
        match Joined::new(stores, highest) {
            Ok(joined) => Ok(Box::new(joined)),
            Err(ReadError::Fault(fault)) => Err(fault),
            Err(ReadError::Reject(reject)) => panic!("the highest revision of all was refused: {reject}"),
        }
    }

    /// The store of every partition, as all of them are here at this moment.
    pub(crate) fn views(&self) -> Vec<Box<dyn View>> {
        if !self.has_several() {
            return vec![self.engine.view()];
        }
        let shared: Arc<dyn View> = self.engine.view().into();
        let part = |partition: PartitionId| Space::of(partition.group()).map(|space| space.part_of(&shared));
        self.partitions(Reach::All).map(|partition| part(partition).expect("it has a store")).collect()
    }

    /// See [`Freshness::plan`].
    pub(crate) fn plan(&self, reach: Reach, level: Consistency, named: Revision) -> Plan {
        let groups = self.groups(reach);
        self.freshness.locked().plan(clock::now(), &groups, level, named)
    }

    /// See [`Freshness::confirmed`].
    pub(crate) fn confirmed(&self, reach: Reach, asked_at: Instant) {
        let groups = self.groups(reach);
        self.freshness.locked().confirmed(&groups, asked_at);
    }

    /// A client is told that something was written in these groups, at this revision.
    pub(crate) fn told(&self, groups: &[GroupId], revision: Revision) {
        self.freshness.locked().told(groups, revision);
    }

    /// The highest revision at which all of several partitions are known to be complete here.
    pub(crate) fn complete_to(&self) -> Revision {
        self.freshness.locked().frontier().complete_to()
    }

    /// The store of a group has written the commands with these revisions, and is in `state` now.
    pub(crate) fn applied(&self, group: GroupId, revisions: &[Revision], state: &State) {
        self.freshness.locked().applied(group, revisions, state);
    }

    /// See [`node::revision_oracle::Frontier::gap`].
    pub(crate) fn gap(&self) -> Option<Revision> {
        self.freshness.locked().frontier().gap()
    }

    /// After commands were applied: wakes the reads that wait for them, and the task that passes gaps if there is one.
    pub(crate) fn report_applied(&self) {
        self.advanced.notify_waiters();
        if self.has_several() && self.gap().is_some() {
            self.gap_found.notify_one();
        }
    }

    /// The partitions of these groups are complete here at this revision.
    pub(crate) fn completed(&self, groups: &[GroupId], revision: Revision) {
        self.freshness.locked().passed(groups, revision);
    }

    /// Revision, floor and number of keys of all partitions, as far as they are here.
    pub(crate) fn state(&self) -> Result<State, Fault> {
        let mut state = mvcc::state(&*self.latest(Reach::All)?)?;
        if self.has_several() {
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
