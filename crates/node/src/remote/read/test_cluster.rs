//! Members for tests of remote reads. Each has replicas of some partitions only, which may lag, and calls may fail.
//!
//! Every future is ready at once. Time passes only in pauses.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Instant, NodeId, Prng, Revision};
use bytes::Bytes;
use mvcc::partial::{Found, Query};
use mvcc::{
    AddedRules, Command, Compact, Engine as _, GroupEngine, Joined, ListCounts, Machine, MemEngine, ReadError, Space,
    View,
};
use placement::{PartitionCount, PartitionMap, Reach};
use txn::Span;

use super::{Confirmations, Error, Host, serve};
use crate::remote::{Call, CallFailure, Caller, HolderError, Holders, Locator, Reply};
use crate::routing::Routing;

pub(super) const MEMBERS: u64 = 4;

/// A request that needs a leader has failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NoLeader;

/// Changes the cluster before a call is served.
type Interference = Box<dyn FnMut(&Cluster)>;

pub(super) struct Cluster {
    pub(super) random: RefCell<Prng>,
    pub(super) routing: RefCell<Arc<Routing>>,
    /// The rules that a member learns when it catches up.
    pub(super) newer_routing: RefCell<Option<Arc<Routing>>>,
    /// The oracle's revision. All members share the rows, but read only those of their own partitions.
    pub(super) revision: Cell<Revision>,
    stores: RefCell<BTreeMap<GroupId, (GroupEngine<MemEngine>, Machine)>>,
    holders: Holders,
    /// The revision up to which each replica is known to be complete.
    complete_to: RefCell<BTreeMap<(NodeId, GroupId), Revision>>,
    pub(super) now: Cell<Instant>,
    pub(super) has_leader: Cell<bool>,
    /// Whether a member loses its replicas at its next read barrier over any.
    pub(super) is_leaving: Cell<bool>,
    /// The keys of a stuck transaction in every partition. A read barrier that would wait for it fails.
    pub(super) locked: RefCell<Option<Span>>,
    pub(super) failure_percent: Cell<u64>,
    pub(super) page_bytes: Cell<usize>,
    pub(super) before_call: RefCell<Option<Interference>>,
    /// The size of each reply so far.
    pub(super) replies: RefCell<Vec<usize>>,
    /// The number of keys that holders have counted so far.
    pub(super) counted: Cell<u64>,
}

impl Cluster {
    /// Eight partitions, each on one or two of the members 2 to 4. Member 1 holds none.
    pub(super) fn new(seed: u64) -> Self {
        let mut random = Prng::new(seed);
        let map = PartitionMap::new(PartitionCount::new(8).unwrap(), Vec::new()).unwrap();
        let routing = Routing::new(&map, &[], &AddedRules::default()).unwrap();
        let (shared, mut stores, mut table) = (Arc::new(MemEngine::new()), BTreeMap::new(), BTreeMap::new());
        for group in routing.groups(Reach::All) {
            let engine = GroupEngine::new(Arc::clone(&shared), Space::of(group).unwrap());
            let machine = Machine::open(&engine).unwrap();
            stores.insert(group, (engine, machine));
            let mut holders = vec![NodeId(2 + random.below(MEMBERS - 1)), NodeId(2 + random.below(MEMBERS - 1))];
            holders.dedup();
            table.insert(group, holders);
        }
        Self {
            random: RefCell::new(random),
            routing: RefCell::new(Arc::new(routing)),
            newer_routing: RefCell::default(),
            revision: Cell::new(Revision(1)),
            stores: RefCell::new(stores),
            holders: Holders::Table(placement::Table::from_iter(table)),
            complete_to: RefCell::default(),
            now: Cell::default(),
            has_leader: Cell::new(true),
            is_leaving: Cell::new(false),
            locked: RefCell::default(),
            failure_percent: Cell::new(0),
            page_bytes: Cell::new(64),
            before_call: RefCell::default(),
            replies: RefCell::default(),
            counted: Cell::new(0),
        }
    }

    pub(super) fn below(&self, bound: u64) -> u64 {
        self.random.borrow_mut().below(bound)
    }

    pub(super) fn member(&self, id: u64) -> Member<'_> {
        let mut locator = Locator::new(NodeId(id));
        locator.update(self.holders.clone());
        let (confirmations, list_counts, acknowledged, refreshes) = Default::default();
        Member {
            cluster: self,
            id: NodeId(id),
            locator: RefCell::new(locator),
            confirmations,
            list_counts,
            acknowledged,
            refreshes,
        }
    }

    /// Applies a command in these partitions, at the next revision.
    pub(super) fn write(&self, reach: Reach, command: &Command) -> Revision {
        self.revision.set(Revision(self.revision.get().0 + 1));
        let payload = mvcc::stamp(&command.encode(), self.revision.get());
        for group in self.routing.borrow().groups(reach) {
            let mut stores = self.stores.borrow_mut();
            let (engine, machine) = stores.get_mut(&group).unwrap();
            let mut apply = machine.begin(engine.view()).unwrap();
            apply.command(&payload, false).unwrap();
            engine.write(apply.finish(Bytes::from_static(b"mark")).0).unwrap();
        }
        self.revision.get()
    }

    pub(super) fn compact(&self, revision: Revision) {
        self.write(Reach::All, &Command::Compact(Compact { revision }));
    }

    /// All partitions as one store, at the oracle's revision.
    pub(super) fn joined(&self) -> Joined {
        let views = self.stores.borrow().values().map(|(engine, _)| engine.view()).collect();
        Joined::new(views, self.revision.get()).unwrap()
    }
}

pub(super) struct Member<'a> {
    cluster: &'a Cluster,
    id: NodeId,
    locator: RefCell<Locator>,
    confirmations: RefCell<Confirmations>,
    list_counts: Arc<ListCounts>,
    acknowledged: Cell<Revision>,
    /// How many confirmations it was to run in the background.
    pub(super) refreshes: Cell<usize>,
}

impl Member<'_> {
    fn assert_holds(&self, partitions: &[GroupId]) {
        let holds = |partition: &GroupId| self.cluster.holders.of(*partition).contains(&self.id);
        assert!(partitions.iter().all(holds), "{} lacks one of {partitions:?}", self.id);
    }
}

impl Caller for Member<'_> {
    fn locator<T>(&self, with: impl FnOnce(&mut Locator) -> T) -> T {
        with(&mut self.locator.borrow_mut())
    }

    fn now(&self) -> Instant {
        self.cluster.now.get()
    }

    fn retry_timeout(&self) -> Duration {
        Duration::from_secs(10)
    }

    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        let cluster = self.cluster;
        if let Some(interfere) = &mut *cluster.before_call.borrow_mut() {
            interfere(cluster);
        }
        if cluster.below(100) < cluster.failure_percent.get() {
            return Err(if cluster.below(2) == 0 { CallFailure::NotSent } else { CallFailure::Lost });
        }
        let result = match serve(&cluster.member(to.0), &call.partitions, call.body.clone()).await {
            Ok(body) => Ok(body),
            Err(Error::Rejected(reject)) => Err(HolderError::Rejected(reject)),
            Err(Error::NoLeader | Error::Host(NoLeader)) => Err(HolderError::Unavailable(String::new())),
            Err(error) => panic!("a holder fails with {error:?}"),
        };
        cluster.replies.borrow_mut().extend(result.iter().map(Bytes::len));
        Ok(Reply { leaders: Vec::new(), result })
    }

    async fn pause(&self, duration: Duration) {
        self.cluster.now.set(self.now() + duration);
    }
}

impl Host for Member<'_> {
    type Error = NoLeader;
    type Caller = Self;

    fn caller(&self) -> &Self {
        self
    }

    fn routing(&self) -> Arc<Routing> {
        Arc::clone(&self.cluster.routing.borrow())
    }

    fn newest_rule(&self) -> u32 {
        self.cluster.newer_routing.borrow().clone().unwrap_or_else(|| self.routing()).known()
    }

    fn has_leader(&self) -> bool {
        self.cluster.has_leader.get()
    }

    fn page_bytes(&self) -> usize {
        self.cluster.page_bytes.get()
    }

    fn complete_to(&self, partitions: &[GroupId]) -> Revision {
        let known = self.cluster.complete_to.borrow();
        let of = |partition: &GroupId| known.get(&(self.id, *partition)).copied().unwrap_or_default();
        partitions.iter().map(of).min().unwrap_or_default()
    }

    fn readable_to(&self, partitions: &[GroupId], _: &[Span]) -> Revision {
        self.complete_to(partitions)
    }

    fn frontier(&self) -> Revision {
        Revision(0)
    }

    fn acknowledged(&self, _: &[GroupId]) -> Revision {
        self.acknowledged.get()
    }

    fn acknowledge(&self, _: &[GroupId], revision: Revision) {
        self.acknowledged.set(self.acknowledged.get().max(revision));
    }

    fn confirmations<T>(&self, with: impl FnOnce(&mut Confirmations) -> T) -> T {
        with(&mut self.confirmations.borrow_mut())
    }

    fn list_counts(&self) -> Arc<ListCounts> {
        Arc::clone(&self.list_counts)
    }

    fn confirm_in_background(&self, _: Vec<GroupId>) {
        self.refreshes.set(self.refreshes.get() + 1);
    }

    fn views(&self, partitions: &[GroupId]) -> Result<Vec<Box<dyn View>>, NoLeader> {
        self.assert_holds(partitions);
        let stores = self.cluster.stores.borrow();
        Ok(partitions.iter().map(|partition| stores[partition].0.view()).collect())
    }

    async fn catch_up(&self) -> Result<(), NoLeader> {
        self.read_barrier(Vec::new()).await?;
        if let Some(newer) = self.cluster.newer_routing.take() {
            self.cluster.routing.replace(newer);
        }
        Ok(())
    }

    async fn read_barrier(&self, partitions: Vec<GroupId>) -> Result<Revision, NoLeader> {
        self.assert_holds(&partitions);
        if !partitions.is_empty() && self.cluster.is_leaving.take() {
            self.locator.borrow_mut().set_readable([]);
            return Err(NoLeader);
        }
        if !self.has_leader() || !partitions.is_empty() && self.cluster.locked.borrow().is_some() {
            return Err(NoLeader);
        }
        let revision = self.cluster.revision.get();
        self.cluster.complete_to.borrow_mut().extend(partitions.iter().map(|id| ((self.id, *id), revision)));
        Ok(revision)
    }

    async fn key_barrier(&self, partitions: Vec<GroupId>, keys: Vec<Span>) -> Result<Revision, NoLeader> {
        let is_apart = |locked: &Span| !keys.iter().any(|span| span.overlaps(locked));
        let passes = self.cluster.locked.borrow().as_ref().is_some_and(is_apart);
        self.read_barrier(if passes { Vec::new() } else { partitions }).await
    }

    async fn run(&self, view: Joined, query: Query) -> Result<Result<Found, ReadError>, NoLeader> {
        let found = query.run(&view);
        if let Ok(Found::Page(page)) = &found {
            self.cluster.counted.update(|counted| counted + page.count);
        }
        Ok(found)
    }

    async fn admit_large_response(&self) -> Result<(), NoLeader> {
        Ok(())
    }
}
