//! Members for tests of procedures with absent replicas. They share the rows of real state machines, but a member that
//! touches a partition that it does not hold fails the test.
//!
//! Every future is ready at once. Time passes only in pauses.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{Fault, GroupId, Instant, LeaseId, NodeId, Revision};
use bytes::Bytes;
use futures_util::FutureExt;
use mvcc::cross_partition::{Evaluation, Part};
use mvcc::{
    AddedRules, Auth, Command, Engine as _, GroupEngine, Lease, LeaseInstance, LeaseStep, Machine, MemEngine, Need,
    Outcome, Reject, Space, View,
};
use placement::{PartitionCount, PartitionMap, Table};

use super::tests::Error;
use super::{Decision, Failure, Host, serve_query, serve_write};
use crate::remote::{Call, CallFailure, Caller, HolderError, Holders, Locator, Reply, Service};
use crate::revision_oracle::split_authorized;
use crate::routing::Routing;
use crate::{LeaseRequestKind, TxnPart};

pub(super) const PARTITIONS: [GroupId; 2] = [GroupId(1), GroupId(2)];
/// An encoded [`Evaluation`] whose outermost list is refused with [`Reject::LeaseNotFound`].
const LEASE_NOT_FOUND: &[u8] = b"\x01\0\0\x01\0\0\x0a\0\0\0";

/// Members 2 and 3 hold the first partition, and members 3 and 4 the second. Member 1 holds none.
pub(super) struct Cluster {
    stores: RefCell<BTreeMap<GroupId, (GroupEngine<MemEngine>, Machine)>>,
    /// The oracle's revision.
    pub(super) revision: Cell<Revision>,
    now: Cell<Instant>,
    /// The members that execute calls, but whose replies are lost.
    pub(super) mute: RefCell<BTreeSet<u64>>,
    /// Whether the replies to writes are lost.
    pub(super) loses_writes: Cell<bool>,
    /// The member whose quota is exhausted.
    pub(super) full: Cell<Option<u64>>,
    /// The member whose replicas leave it when it next uses one, and the error that it gets.
    pub(super) leaving: RefCell<Option<(u64, Error)>>,
    /// The number of transactions that have committed.
    pub(super) committed: Cell<usize>,
    /// The number of proposals that are applied before all further ones fail.
    pub(super) proposals_left: Cell<usize>,
}

impl Cluster {
    pub(super) fn new() -> Self {
        let (shared, mut stores) = (Arc::new(MemEngine::new()), BTreeMap::new());
        for group in [GroupId::META].into_iter().chain(PARTITIONS) {
            let engine = GroupEngine::new(Arc::clone(&shared), Space::of(group).unwrap());
            let machine = Machine::open(&engine).unwrap();
            stores.insert(group, (engine, machine));
        }
        let (now, mute, loses_writes, full, committed) = Default::default();
        Self {
            stores: RefCell::new(stores),
            revision: Cell::new(Revision(1)),
            now,
            mute,
            loses_writes,
            full,
            leaving: RefCell::default(),
            committed,
            proposals_left: Cell::new(usize::MAX),
        }
    }

    /// A cluster that imports from its first revision on.
    pub(super) fn standby() -> Self {
        let cluster = Self::new();
        for (engine, machine) in cluster.stores.borrow_mut().values_mut() {
            let mut apply = machine.begin(engine.view()).unwrap();
            apply.begin_import(mvcc::State::FRESH.compacted).unwrap();
            engine.write(apply.finish(Bytes::from_static(b"mark")).0).unwrap();
        }
        cluster
    }

    pub(super) fn member(&self, id: u64) -> Member<'_> {
        let mut locator = Locator::new(NodeId(id));
        locator.update(Holders::Table(Table::fixed([2, 3, 4].map(NodeId), PARTITIONS, 2)));
        Member { cluster: self, id, locator: RefCell::new(locator) }
    }

    pub(super) fn view(&self, group: GroupId) -> Box<dyn View> {
        self.stores.borrow()[&group].0.view()
    }

    pub(super) fn lease(&self, group: GroupId, id: LeaseId) -> Option<Lease> {
        mvcc::lease(&*self.view(group), id).unwrap()
    }

    /// Applies an encoded command; in a partition, at the next revision unless it is an import.
    pub(super) fn apply(&self, group: GroupId, mut payload: Bytes) -> Outcome {
        if group != GroupId::META && !mvcc::is_import(&payload) {
            self.revision.set(Revision(self.revision.get().0 + 1));
            payload = mvcc::stamp(&payload, self.revision.get());
        }
        let mut stores = self.stores.borrow_mut();
        let (engine, machine) = stores.get_mut(&group).unwrap();
        let mut apply = machine.begin(engine.view()).unwrap();
        let outcome = apply.command(&payload, true).unwrap().unwrap();
        engine.write(apply.finish(Bytes::from_static(b"mark")).0).unwrap();
        if group == GroupId::META && machine.import().is_some() {
            self.revision.set(machine.state().revision);
        }
        outcome
    }
}

pub(super) struct Member<'a> {
    cluster: &'a Cluster,
    id: u64,
    locator: RefCell<Locator>,
}

impl Member<'_> {
    fn assert_holds(&self, group: GroupId) {
        assert!(group == GroupId::META || self.locator.borrow().holds(group), "member {} lacks {group}", self.id);
    }

    /// Fails if this member is the one that loses its replicas. Only member 3 holds the partitions afterwards.
    fn use_replicas(&self, groups: &[GroupId]) -> Result<(), Error> {
        groups.iter().for_each(|group| self.assert_holds(*group));
        let is_due = |(id, _): &mut (u64, Error)| *id == self.id && groups.iter().any(|group| *group != GroupId::META);
        let Some((_, error)) = self.cluster.leaving.borrow_mut().take_if(is_due) else { return Ok(()) };
        let table = Table::fixed([NodeId(3)], PARTITIONS, 1);
        self.locator.borrow_mut().update(Holders::Table(table));
        Err(error)
    }

    fn serve(&self, call: &Call) -> Result<Bytes, HolderError> {
        let result = match call.service {
            Service::Write => serve_write(self, &call.partitions, call.body.clone()).now_or_never(),
            Service::Procedure => serve_query(self, &call.partitions, call.body.clone()).now_or_never(),
            other => panic!("a procedure calls the service {other:?}"),
        };
        result.expect("the host never blocks").map_err(|error| match error {
            Error::Procedure(Failure::Rejected(reject)) => HolderError::Rejected(reject),
            _ if self.locator.borrow().has_lost_any(&call.partitions) => HolderError::NotHere,
            Error::NotApplied if self.cluster.proposals_left.get() == 0 => HolderError::Overloaded,
            other => panic!("a holder fails with {other:?}"),
        })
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
        Duration::from_secs(1)
    }

    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        let cluster = self.cluster;
        let result = cluster.member(to.0).serve(call);
        let is_lost =
            cluster.mute.borrow().contains(&to.0) || call.service == Service::Write && cluster.loses_writes.get();
        if is_lost { Err(CallFailure::Lost) } else { Ok(Reply { leaders: Vec::new(), result }) }
    }

    async fn pause(&self, duration: Duration) {
        self.cluster.now.set(self.now() + duration);
    }
}

impl Host for Member<'_> {
    type Error = Error;
    type Caller = Self;

    fn routing(&self) -> Arc<Routing> {
        let map = PartitionMap::new(PartitionCount::new(2).unwrap(), Vec::new()).unwrap();
        Arc::new(Routing::new(&map, &[], &AddedRules::load(&*self.cluster.view(GroupId::META)).unwrap()).unwrap())
    }

    fn auth(&self) -> Arc<Auth> {
        Arc::clone(self.cluster.stores.borrow()[&GroupId::META].1.auth())
    }

    fn is_importing(&self) -> bool {
        self.cluster.stores.borrow()[&GroupId::META].1.import().is_some()
    }

    fn view(&self, group: GroupId) -> Result<Box<dyn View>, Fault> {
        self.assert_holds(group);
        Ok(self.cluster.view(group))
    }

    fn known_revision(&self) -> Revision {
        Revision(0)
    }

    fn needs_exact_revision(&self) -> bool {
        false
    }

    fn admit(&self, group: GroupId, command: &Command, _: &Bytes) -> Result<(), Error> {
        self.admit_bytes(&[group], command.space_bytes())
    }

    fn admit_bytes(&self, _: &[GroupId], space_bytes: u64) -> Result<(), Error> {
        let is_refused = space_bytes > 0 && self.cluster.full.get() == Some(self.id);
        if is_refused { Err(Failure::Rejected(Reject::NoSpace).into()) } else { Ok(()) }
    }

    fn caller(&self) -> Option<&Self> {
        Some(self)
    }

    fn admit_remote(&self, _: &Bytes) -> Result<(), Error> {
        Ok(())
    }

    fn acknowledge(&self, _: GroupId, _: Revision) {}

    async fn propose(&self, group: GroupId, payload: Bytes) -> Result<Outcome, Error> {
        self.use_replicas(&[group])?;
        self.cluster.proposals_left.set(self.cluster.proposals_left.get().checked_sub(1).ok_or(Error::NotApplied)?);
        Ok(self.cluster.apply(group, split_authorized(&payload).1))
    }

    /// Commits, without storing keys, if each partition has the lease copies that its part needs.
    async fn transact(&self, _: &Command, parts: BTreeMap<GroupId, TxnPart>) -> Result<Decision, Error> {
        for (partition, part) in parts {
            for need in Part::decode(split_authorized(&part.operations).1).unwrap().needs() {
                if let Need::Attached(_, id) = need
                    && self.cluster.lease(partition, id).is_none_or(|copy| copy.is_sealed)
                {
                    return Ok(Decision { committed_at: None, evaluations: vec![LEASE_NOT_FOUND.into()] });
                }
            }
        }
        self.cluster.committed.set(self.cluster.committed.get() + 1);
        Ok(Decision { committed_at: Some(Revision(100)), evaluations: vec![Evaluation::default().encode()] })
    }

    async fn catch_up(&self) -> Result<(), Error> {
        Ok(())
    }

    async fn read_barrier(&self, partitions: Vec<GroupId>) -> Result<Revision, Error> {
        self.use_replicas(&partitions)?;
        Ok(self.cluster.revision.get())
    }

    async fn lease(&self, id: LeaseId, request: LeaseRequestKind) -> Result<bool, Error> {
        let cluster = self.cluster;
        let LeaseRequestKind::EnsureCopy { partition, .. } = request else { return Ok(false) };
        self.assert_holds(partition);
        let Some(Lease { instance, .. }) = cluster.lease(GroupId::META, id) else { return Ok(false) };
        let note = LeaseStep::Note(vec![(LeaseInstance { id, instance }, partition)]);
        cluster.apply(GroupId::META, Command::LeaseStep(note).encode());
        let instance = cluster.lease(GroupId::META, id).unwrap().highest_number();
        cluster.apply(partition, Command::LeaseStep(LeaseStep::Copy(vec![LeaseInstance { id, instance }])).encode());
        Ok(true)
    }

    async fn run_read<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        Ok(read())
    }

    async fn sleep(&self, _: Duration) {}
}
