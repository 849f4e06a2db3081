//! A cluster for tests of remote snapshots, and a random workload with leases, open transactions and compactions.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{ClusterVersion, GroupId, LeaseId, NodeId, Revision};
use bytes::Bytes;
use mvcc::cross_partition::{choose_branches, split};
use mvcc::{
    Alarm, AlarmChange, AlarmKind, Command, Compact, DeleteRange, Engine as _, EventBudget, Joined, LeaseGrant,
    LeaseInstance, LeaseRevoke, LeaseStep, Op, Put, SourcePage, SourceReader, SplitState, SplitStep, SplitSwitch,
    TopologyChange, Txn,
};
use placement::{Division, PartitionId, PartitionSplit, Partitioning, Table, Topology};
use txn::{CommitProtocol, Entry, Prepare, TxnId};

use super::{Pins, Rows, SnapshotHost, serve};
use crate::backup::Backup;
use crate::host::test_cluster::{self, Base, Error as HostError, Scenario, deref_to_base};
use crate::remote::read::Error;
use crate::remote::{Call, CallFailure, HolderError, Holders, Locator, Reply};
use node::revision_oracle::WINDOW;

pub(super) const MEMBERS: u64 = 5;

pub(super) type Member<'a> = test_cluster::Member<'a, Cluster>;

/// Changes the body of a reply.
type Tampering = fn(Bytes) -> Bytes;

pub(super) struct Cluster {
    base: Base,
    pub(super) founded: Partitioning,
    pub(super) table: Table,
    /// What the next read barrier without partitions returns instead of the newest revision.
    pub(super) stale_revision: Cell<Option<Revision>>,
    /// A prepared transaction, and the revision at which it will commit.
    open: RefCell<Option<(GroupId, txn::Txn, Revision)>>,
    pub(super) pins: RefCell<BTreeMap<NodeId, Pins>>,
    pub(super) down: RefCell<BTreeSet<NodeId>>,
    pub(super) failure_percent: Cell<u64>,
    pub(super) page_bytes: Cell<usize>,
    pub(super) tampering: Cell<Tampering>,
    /// The size of each reply so far.
    pub(super) replies: RefCell<Vec<usize>>,
}

deref_to_base!(Cluster);

impl Cluster {
    /// Eight partitions with two replicas each. Member 1 holds none.
    pub(super) fn new(seed: u64) -> Self {
        let founded: Partitioning = "8 1 =keys".parse().unwrap();
        let table = Table::fixed((2..=MEMBERS).map(NodeId), founded.map.partitions().map(PartitionId::group), 2);
        let (stale_revision, open, pins, down, failure_percent, replies) = Default::default();
        let cluster = Self {
            base: Base::new(8, seed),
            founded,
            table,
            stale_revision,
            open,
            pins,
            down,
            failure_percent,
            page_bytes: Cell::new(64),
            tampering: Cell::new(|body| body),
            replies,
        };
        for group in cluster.table.partitions().chain([GroupId::META]) {
            cluster.apply(group, &Command::ClusterVersion(ClusterVersion::LATEST).encode());
        }
        cluster.grant(LeaseId(7));
        cluster.grant(LeaseId(-8));
        cluster
    }

    pub(super) fn member(&self, id: u64) -> Member<'_> {
        let mut locator = Locator::new(NodeId(id));
        locator.update(Holders::Table(self.table.clone()));
        Member::new(self, id, locator)
    }

    /// Lets time pass, in which the members expire their pins.
    pub(super) fn wait(&self, duration: Duration) {
        self.now.set(self.now.get() + duration);
        self.pins.borrow_mut().values_mut().for_each(|pins| pins.expire(self.now.get()));
    }

    /// The newest revision up to which all partitions are complete.
    pub(super) fn complete_to(&self) -> Revision {
        self.open.borrow().as_ref().map_or_else(|| self.revision.get(), |(.., revision)| Revision(revision.0 - 1))
    }

    /// The rows that a member with all partitions would save.
    pub(super) fn saved(&self, revision: Revision) -> Rows {
        let partitions = Joined::new(self.table.partitions().map(|id| self.store(id).view()).collect(), revision);
        let backup = Backup::new(self.store(GroupId::META).view(), Some(partitions.unwrap()), &self.founded, WINDOW);
        let rows = backup.unwrap().rows;
        rows.scan(std::ops::Bound::Unbounded, std::ops::Bound::Unbounded).map(Result::unwrap).collect()
    }

    /// Whether a partition has writes that follow an open transaction.
    pub(super) fn is_ahead(&self) -> bool {
        self.machines.borrow().values().any(|machine| machine.state().ahead > 0)
    }

    /// Whether a snapshot has a lease that group 0 no longer has.
    pub(super) fn has_ended_lease(&self, saved: &Rows) -> bool {
        let cluster = self.store(GroupId::META).view();
        saved.iter().any(|(key, _)| key[0] == mvcc::LEASE_ROWS && cluster.get(key).unwrap().is_none())
    }

    /// One random step of the workload.
    pub(super) fn write(&self) {
        let (key, lease) = (Bytes::from(format!("{}\0", self.below(60))), [7, -8][self.below(2) as usize]);
        match self.below(20) {
            0 => self.end_lease(LeaseId(lease)),
            1 => self.grant(LeaseId(lease)),
            2 | 3 => self.toggle_transaction(),
            4..7 => {
                let group = self.group_of(&key);
                self.stamp(group, &Command::DeleteRange(DeleteRange { key, ..DeleteRange::default() }));
            }
            7..13 => self.put(key, LeaseId(lease)),
            _ => self.put(key, LeaseId(0)),
        }
    }

    /// Writes a key, with the lease if that exists.
    pub(super) fn put(&self, key: Bytes, id: LeaseId) {
        let group = self.group_of(&key);
        let number = || self.lease(id)?.noted.iter().find(|(noted, _)| *noted == group).map(|(_, number)| *number);
        if let Some(lease) = self.lease(id).filter(|_| number().is_none()) {
            let note = LeaseStep::Note(vec![(LeaseInstance { id, instance: lease.instance }, group)]);
            self.apply(GroupId::META, &Command::LeaseStep(note).encode());
            let copy = LeaseStep::Copy(vec![LeaseInstance { id, instance: number().unwrap() }]);
            self.apply(group, &Command::LeaseStep(copy).encode());
        }
        let (value, lease) = (vec![b'v'; self.below(40) as usize].into(), number().map_or(LeaseId(0), |_| id));
        self.stamp(group, &Command::Put(Put { key, value, lease, ..Put::default() }));
    }

    /// Compacts all partitions, and deletes their old versions.
    pub(super) fn compact(&self, revision: Revision) {
        for group in self.table.partitions() {
            self.stamp(group, &Command::Compact(Compact { revision }));
            let store = self.store(group);
            store.write(mvcc::sweep(&*store.view(), usize::MAX).unwrap().batch).unwrap();
        }
    }

    /// Replaces a partition by two new ones, for which the table must have holders.
    pub(super) fn split(&self, source: PartitionId, targets: [PartitionId; 2]) {
        let step = |group, step| self.apply(group, &Command::Split(Box::new(step)).encode());
        let state = |group| self.machines.borrow()[&group].state().split;
        step(source.group(), SplitStep::Begin { attempt: 1, rules: 0 });
        step(source.group(), SplitStep::Seal { attempt: 1 });
        let (floor, mut cursors) = (state(source.group()).source().unwrap().floor, BTreeMap::new());
        for target in targets.map(PartitionId::group) {
            step(target, SplitStep::Receive { floor });
            let SplitState::Receiving(cursor) = state(target) else { panic!("{target} does not receive") };
            cursors.insert(target, cursor);
        }
        let split = PartitionSplit { source, targets: targets.into(), division: Division::Hash(Vec::new()) };
        let (divider, view) = (self.founded.map.divider(&split).unwrap(), self.store(source.group()).view());
        let budget = EventBudget { events_max: usize::MAX, bytes_max: usize::MAX };
        let page = SourceReader::new(1).read(&*view, &cursors, &|key| divider.target_of(key).group(), budget);
        let SourcePage { changes, opening, .. } = page.unwrap().unwrap();
        for (target, changes) in changes {
            step(target, SplitStep::Copy(changes));
            step(target, SplitStep::Open(opening.clone().unwrap()));
        }
        let mut topology = Topology::default();
        (topology.version, topology.attempts, topology.splits) = (1, 1, vec![split]);
        let topology = topology.encode();
        let change = TopologyChange { version: 1, topology, founders: Vec::new(), step: None };
        let (source, targets) = (source.group(), cursors.into_keys().collect());
        step(GroupId::META, SplitStep::Switch(SplitSwitch { change, attempt: 1, source, targets, rules: 0 }));
        step(source, SplitStep::Retire);
    }

    fn grant(&self, id: LeaseId) {
        let alarm = Alarm { member: NodeId(9), kind: AlarmKind::NoSpace };
        let set_alarm = |raise| self.apply(GroupId::META, &Command::Alarm(AlarmChange { alarm, raise }).encode());
        set_alarm(false);
        self.apply(GroupId::META, &Command::LeaseGrant(LeaseGrant { id, ttl_s: 60 }).encode());
        // Some snapshots have an alarm, whose row precedes the keys.
        set_alarm(self.below(2) == 0);
    }

    fn end_lease(&self, id: LeaseId) {
        let Some(lease) = self.lease(id) else { return };
        self.apply(GroupId::META, &Command::LeaseRevoke(LeaseRevoke { id }).encode());
        for (group, instance) in lease.noted {
            self.stamp(group, &Command::LeaseStep(LeaseStep::End(vec![LeaseInstance { id, instance }])));
        }
        let remove = LeaseStep::Remove(vec![LeaseInstance { id, instance: lease.instance }]);
        self.apply(GroupId::META, &Command::LeaseStep(remove).encode());
    }

    /// Commits the open transaction, or prepares one. No other write uses its key.
    fn toggle_transaction(&self) {
        if let Some((group, txn, revision)) = self.open.take() {
            let outcome = txn::Outcome::Committed { revision, branch: choose_branches([]).unwrap().encode() };
            return self.apply(group, &Command::Transaction(Entry::Finish(txn, outcome)).encode());
        }
        let put = Put { key: format!("{}t", self.below(6)).into(), ..Put::default() };
        let group = self.group_of(&put.key);
        let whole = Command::Txn(Txn { success: vec![Op::Put(put)], ..Txn::default() });
        let part = split(&whole, &|_, _| vec![group]).remove(&group).unwrap();
        let id = TxnId { node: NodeId(1), number: self.revision.get().0 as u64 };
        let txn = txn::Txn::new(id, self.revision.get(), [group], CommitProtocol::Parallel, &[group]).unwrap();
        let prepare = Prepare {
            txn: txn.clone(),
            footprint: part.footprint(),
            operations: part.encode(),
            isolation: txn::Isolation::Locking,
        };
        self.stamp(group, &Command::Transaction(Entry::Prepare(prepare)));
        self.open.replace(Some((group, txn, self.revision.get())));
    }

    fn lease(&self, id: LeaseId) -> Option<mvcc::Lease> {
        mvcc::lease(&*self.store(GroupId::META).view(), id).unwrap()
    }

    fn group_of(&self, key: &[u8]) -> GroupId {
        self.founded.map.partition_of(key).group()
    }

    /// Applies a command at the next revision.
    pub(super) fn stamp(&self, group: GroupId, command: &Command) {
        self.apply(group, &self.stamped(&command.encode()));
    }

    fn apply(&self, group: GroupId, payload: &Bytes) {
        self.execute(group, payload);
    }
}

impl Scenario for Cluster {
    const RETRY_TIMEOUT: Duration = Duration::from_secs(7);

    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        let fails = || self.below(200) < self.failure_percent.get();
        if self.down.borrow().contains(&to) || fails() {
            return Err(CallFailure::NotSent);
        }
        let result = match serve(&self.member(to.0), &call.partitions, call.body.clone()).await {
            Ok(body) => Ok(self.tampering.get()(body)),
            Err(Error::Rejected(reject)) => Err(HolderError::Rejected(reject)),
            Err(error) => panic!("a holder fails with {error:?}"),
        };
        self.replies.borrow_mut().extend(result.iter().map(Bytes::len));
        if fails() { Err(CallFailure::Lost) } else { Ok(Reply { leaders: Vec::new(), result }) }
    }

    async fn pause(&self, duration: Duration) {
        self.wait(duration);
    }

    fn barrier(member: &Member<'_>, partitions: &[GroupId], _: Option<&[txn::Span]>) -> Result<Revision, HostError> {
        let stale = if partitions.is_empty() { member.cluster.stale_revision.take() } else { None };
        Ok(stale.unwrap_or_else(|| member.cluster.complete_to()))
    }
}

impl SnapshotHost for Member<'_> {
    fn page_bytes(&self) -> usize {
        self.cluster.page_bytes.get()
    }

    fn pins<T>(&self, with: impl FnOnce(&mut Pins) -> T) -> T {
        with(self.cluster.pins.borrow_mut().entry(self.id).or_default())
    }
}
