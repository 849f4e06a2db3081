//! The implementation of [`super::Member`] for tests. Each feature describes its cluster as a [`Scenario`], and
//! implements its subtrait for the [`Member`] of that.
//!
//! Unless a scenario says otherwise, all members share the rows of real state machines, but a member that touches a
//! partition that it does not hold fails the test. Every future is ready at once, and time passes only in pauses.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::{GroupId, Instant, NodeId, Prng, Revision};
use bytes::Bytes;
use mvcc::{AddedRules, Engine as _, GroupEngine, Machine, MemEngine, Outcome, Reject, Space, View};
use placement::{PartitionCount, PartitionMap};
use txn::Span;

use super::{Failure, HostError, PageMemory};
use crate::call::{Call, CallError, CallFailure, Caller, HolderError, Locator, Reply};
use crate::consistency::Freshness;
use crate::routing::Routing;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Error {
    NotApplied,
    Unknown,
    Procedure(Failure),
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Procedure(failure)
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Holder(HolderError::Rejected(reject)) => Failure::Rejected(reject).into(),
            _ if error.is_unknown() => Self::Unknown,
            _ => Self::NotApplied,
        }
    }
}

impl HostError for Error {
    fn is_unknown(&self) -> bool {
        *self == Self::Unknown
    }

    fn rejection(&self) -> Option<Reject> {
        if let Self::Procedure(Failure::Rejected(reject)) = self { Some(*reject) } else { None }
    }
}

/// The state that every cluster has.
pub(crate) struct Base {
    map: PartitionMap,
    engine: Arc<MemEngine>,
    pub(crate) machines: RefCell<BTreeMap<GroupId, Machine>>,
    pub(crate) freshness: RefCell<BTreeMap<NodeId, Freshness>>,
    random: RefCell<Prng>,
    /// The oracle's revision.
    pub(crate) revision: Cell<Revision>,
    pub(crate) now: Cell<Instant>,
    pub(crate) has_leader: Cell<bool>,
    /// The memory for large pages, and the size of each reservation.
    pub(crate) page_memory_bytes: Cell<usize>,
    reservations: RefCell<Vec<Weak<usize>>>,
}

impl Base {
    pub(crate) fn new(partitions: u16, seed: u64) -> Self {
        let map = PartitionMap::new(PartitionCount::new(partitions).unwrap(), Vec::new()).unwrap();
        let (engine, machines, freshness, now) = Default::default();
        let (random, revision) = (RefCell::new(Prng::new(seed)), Cell::new(Revision(1)));
        Self {
            map,
            engine,
            machines,
            freshness,
            random,
            revision,
            now,
            has_leader: Cell::new(true),
            page_memory_bytes: Cell::new(0),
            reservations: RefCell::default(),
        }
    }

    /// The memory that large pages hold now.
    pub(crate) fn reserved_bytes(&self) -> usize {
        self.reservations.borrow().iter().filter_map(Weak::upgrade).map(|bytes| *bytes).sum()
    }

    pub(crate) fn below(&self, bound: u64) -> u64 {
        self.random.borrow_mut().below(bound)
    }

    /// The founding map, with the rules of group 0.
    pub(crate) fn stored_routing(&self) -> Arc<Routing> {
        Arc::new(Routing::new(&self.map, &[], &AddedRules::load(&*self.view(GroupId::META)).unwrap()).unwrap())
    }

    pub(crate) fn store(&self, group: GroupId) -> GroupEngine<MemEngine> {
        GroupEngine::new(Arc::clone(&self.engine), Space::of(group).unwrap())
    }

    pub(crate) fn view(&self, group: GroupId) -> Box<dyn View> {
        self.store(group).view()
    }

    pub(crate) fn machine<T>(&self, group: GroupId, with: impl FnOnce(&mut Machine) -> T) -> T {
        with(self.machines.borrow_mut().entry(group).or_insert_with(|| Machine::open(&self.store(group)).unwrap()))
    }

    /// Applies an encoded command as it is.
    pub(crate) fn execute(&self, group: GroupId, payload: &Bytes) -> Outcome {
        let (store, mut mark) = (self.store(group), Vec::new());
        kernel::wire::encode_mark(&kernel::Mark::default(), &mut mark);
        self.machine(group, |machine| {
            let mut apply = machine.begin(store.view()).unwrap();
            let outcome = apply.command(payload, true).unwrap().unwrap();
            store.write(apply.finish(mark.into()).0).unwrap();
            outcome
        })
    }

    /// Stamps an encoded command with the next revision.
    pub(crate) fn stamped(&self, payload: &Bytes) -> Bytes {
        self.revision.set(Revision(self.revision.get().0 + 1));
        mvcc::stamp(payload, self.revision.get())
    }
}

/// What a cluster does when its members use it.
pub(crate) trait Scenario: Deref<Target = Base> + Sized {
    /// See [`Caller::retry_timeout`].
    const RETRY_TIMEOUT: Duration = Duration::from_secs(1);

    /// Delivers a call.
    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure>;

    async fn pause(&self, duration: Duration) {
        self.now.set(self.now.get() + duration);
    }

    fn routing(&self) -> Arc<Routing> {
        self.stored_routing()
    }

    fn partitions(&self) -> Vec<GroupId> {
        self.routing().partitions()
    }

    fn has_remote_calls(&self) -> bool {
        true
    }

    fn replica(member: &Member<'_, Self>, group: GroupId) -> Box<dyn View> {
        member.assert_holds(&[group]);
        member.cluster.view(group)
    }

    fn catch_up(&self) -> Result<(), Error> {
        Ok(())
    }

    fn barrier(member: &Member<'_, Self>, _: &[GroupId], _: Option<&[Span]>) -> Result<Revision, Error> {
        Ok(member.cluster.revision.get())
    }
}

/// Implements `Deref` for a cluster that has its [`Base`] in the field `base`.
macro_rules! deref_to_base {
    ($cluster:ty) => {
        impl std::ops::Deref for $cluster {
            type Target = crate::host::test_cluster::Base;

            fn deref(&self) -> &Self::Target {
                &self.base
            }
        }
    };
}
pub(crate) use deref_to_base;

pub(crate) struct Member<'a, S> {
    pub(crate) cluster: &'a S,
    pub(crate) id: NodeId,
    pub(crate) locator: Rc<RefCell<Locator>>,
}

impl<'a, S> Member<'a, S> {
    pub(crate) fn new(cluster: &'a S, id: u64, locator: Locator) -> Self {
        Self { cluster, id: NodeId(id), locator: Rc::new(RefCell::new(locator)) }
    }

    pub(crate) fn assert_holds(&self, groups: &[GroupId]) {
        assert!(!self.locator.borrow().has_lost_any(groups), "{} lacks one of {groups:?}", self.id);
    }
}

impl<S: Scenario> Caller for Member<'_, S> {
    fn locator<T>(&self, with: impl FnOnce(&mut Locator) -> T) -> T {
        with(&mut self.locator.borrow_mut())
    }

    fn now(&self) -> Instant {
        self.cluster.now.get()
    }

    fn retry_timeout(&self) -> Duration {
        S::RETRY_TIMEOUT
    }

    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        self.cluster.send(to, call).await
    }

    async fn pause(&self, duration: Duration) {
        self.cluster.pause(duration).await;
    }
}

impl<S: Scenario> super::Member for Member<'_, S> {
    type Error = Error;

    fn routing(&self) -> Arc<Routing> {
        self.cluster.routing()
    }

    fn epoch(&self) -> u32 {
        self.cluster.routing().epoch()
    }

    fn partitions(&self) -> Vec<GroupId> {
        self.cluster.partitions()
    }

    fn has_leader(&self) -> bool {
        self.cluster.has_leader.get()
    }

    fn has_remote_calls(&self) -> bool {
        self.cluster.has_remote_calls()
    }

    fn view(&self, group: GroupId) -> Result<Box<dyn View>, Error> {
        Ok(S::replica(self, group))
    }

    fn freshness<T>(&self, with: impl FnOnce(&mut Freshness) -> T) -> T {
        with(self.cluster.freshness.borrow_mut().entry(self.id).or_default())
    }

    async fn catch_up(&self) -> Result<(), Error> {
        self.cluster.catch_up()
    }

    async fn barrier(&self, partitions: Vec<GroupId>, keys: Option<Vec<Span>>) -> Result<Revision, Error> {
        S::barrier(self, &partitions, keys.as_deref())
    }

    async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        Ok(read())
    }

    fn reserve_page(&self, bytes: usize) -> Option<PageMemory> {
        self.cluster.reservations.borrow_mut().retain(|reservation| reservation.strong_count() > 0);
        if self.cluster.reserved_bytes() + bytes > self.cluster.page_memory_bytes.get() {
            return None;
        }
        let memory = Arc::new(bytes);
        self.cluster.reservations.borrow_mut().push(Arc::downgrade(&memory));
        Some(memory)
    }
}
