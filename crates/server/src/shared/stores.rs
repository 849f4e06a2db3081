//! The stores of this member's groups, and which of them holds a key.
//!
//! With one partition there is one store, and it is the engine. With several, all share the engine: group 0 has what is
//! about the cluster (members, alarms, users, leases), the groups from 1 on have the clients' keys.
//!
//! Invariant: what is read from several partitions is their state at one revision. Whoever reads sees to it that
//! nothing will appear at or below that revision any more.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use base::{Fault, GroupId, Revision};
use mvcc::engine::View;
use mvcc::{AddedRules, Engine, GroupEngine, Joined, ReadError, Space, State};
use node::clock::Frontier;
use node::routing::Routing;
use placement::{PartitionId, PartitionMap, Partitioning, Reach};
use storage::LsmEngine;
use tokio::sync::Notify;

use crate::mutex::Locked;
use crate::shared::GROUP;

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
    /// The highest revision at which each partition is known to be complete here.
    complete_to: BTreeMap<GroupId, AtomicI64>,
    /// The last revision of a write in each partition that a client was told here; for group 0 that of one over several
    /// partitions. Reads may not show it yet.
    told: BTreeMap<GroupId, AtomicI64>,
    /// How far all partitions together are complete here.
    frontier: Mutex<Frontier>,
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
            false => BTreeMap::from([(GROUP, Arc::clone(&engine) as Arc<dyn Engine>)]),
            true => groups(&partitioning.map).into_iter().map(store).collect::<Result<_, _>>()?,
        };
        let revisions = || each.keys().map(|group| (*group, AtomicI64::default())).collect();
        let (complete_to, told) = (revisions(), revisions());
        let routing = Routing::new(&partitioning.map, &AddedRules::default())?;
        let (routing, newest_rule) = (RwLock::new(Arc::new(routing)), AtomicU32::new(0));
        Ok(Self {
            engine,
            partitioning,
            routing,
            newest_rule,
            each,
            complete_to,
            told,
            frontier: Mutex::default(),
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
        if group == GROUP && self.has_several() {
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
        self.each[&GROUP].view()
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
        Ok((Space::FIRST.part_of(&shared), mvcc::across::salvage(&shared, &self.groups(Reach::All))?))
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

    /// The same partitions as they were together at some moment: for reads that may be old. Nothing if they would miss
    /// a write of which a client was told here, or if no such moment is known.
    pub(crate) fn known(&self, reach: Reach) -> Result<Option<Box<dyn View>>, ReadError> {
        if !self.has_several() {
            return Ok(Some(self.engine.view()));
        }
        let place = if let Reach::One(partition) = reach { partition.group() } else { GROUP };
        let told = Revision(self.told[&place].load(Ordering::Acquire));
        let mut revision = Revision(i64::MAX);
        for group in self.groups(reach) {
            // Read before the store: what is complete at a revision stays so.
            let complete = self.complete_to[&group].load(Ordering::Acquire);
            revision = revision.min(mvcc::state(&*self.of(group).view())?.revision.max(Revision(complete)));
        }
        // Until the first read barrier after a start, one idle partition would make the store look as old as it is.
        let is_unknown = reach == Reach::All && self.complete_to().0 == 0 && revision < self.state()?.revision;
        let revision = revision.max(self.complete_to());
        if revision < told || is_unknown {
            return Ok(None);
        }
        match self.at(reach, revision) {
            Err(ReadError::Reject(mvcc::Reject::Compacted)) => Ok(None),
            view => view.map(Some),
        }
    }

    /// A client is told that something was written in these groups, at this revision.
    pub(crate) fn told(&self, groups: impl IntoIterator<Item = GroupId>, revision: Revision) {
        for group in groups {
            self.told[&group].fetch_max(revision.0, Ordering::AcqRel);
        }
    }

    /// The highest revision at which all partitions are known to be complete here.
    pub(crate) fn complete_to(&self) -> Revision {
        self.frontier.locked().complete_to()
    }

    /// The store of a group has written the commands with these revisions, and is in `state` now.
    pub(crate) fn applied(&self, group: GroupId, revisions: &[Revision], state: &State) {
        if group != GROUP {
            self.frontier.locked().applied(group, revisions, state);
        }
    }

    /// See [`Frontier::gap`].
    pub(crate) fn gap(&self) -> Option<Revision> {
        self.frontier.locked().gap()
    }

    /// Wakes the task that passes gaps, if there is one to pass.
    pub(crate) fn report_gap(&self) {
        if self.has_several() && self.gap().is_some() {
            self.gap_found.notify_one();
        }
    }

    /// The partitions of these groups are complete here at this revision.
    pub(crate) fn completed(&self, groups: &[GroupId], revision: Revision) {
        if groups.len() + 1 == self.each.len() {
            return self.frontier.locked().passed(revision);
        }
        for group in groups {
            self.complete_to[group].fetch_max(revision.0, Ordering::AcqRel);
        }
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
    let first = map.has_several().then_some(GROUP);
    first.into_iter().chain(partitions).collect()
}
