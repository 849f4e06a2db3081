//! The simulator's implementation of `procedures::host::Member` and of `procedures::procedure::WriteHost`. It reads the
//! machine's stores directly, and queues everything else as a step for the world to execute.
//!
//! The file of each other feature implements its subtrait for the same [`SimHost`].

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use base::{Fault, GroupId, Instant, LeaseId, NodeId, Revision};
use bytes::Bytes;
use mvcc::{Auth, Command, Outcome, Reject, View};
use node::protocol::CallGrants;
use node::{LeaseRequestKind, Request, Response, TxnPart};
use procedures::consistency::Freshness;
use procedures::host::{Failure, HostError, Member};
use procedures::procedure::{Decision, WriteHost};
use procedures::remote::feed::Feed;
use procedures::remote::snapshot::Pins;
use procedures::remote::{Call, CallError, CallFailure, Caller, HolderError, Locator, Reply};
use procedures::routing::Routing;

use super::copiers::Copier;
use super::reads::ReadState;
use crate::config::Config;
use crate::machine::Machine;
use crate::stores::Stores;

/// How long after the first attempt at a remote call another one may start.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// What a procedure waits for.
pub(super) enum Step {
    Request(Request),
    Transact(Command, BTreeMap<GroupId, TxnPart>),
    Call(NodeId, Call),
    Sleep(Duration),
}

/// The result of a [`Step`].
#[derive(Debug)]
pub(super) enum Completion {
    Applied(Outcome),
    Response(Response),
    Reply(Result<Reply, CallFailure>),
    Elapsed,
}

/// Carries a [`Completion`] to the procedure that waits for it.
#[derive(Clone, Default)]
pub(super) struct Promise {
    completion: Rc<Cell<Option<Completion>>>,
    waker: Rc<Cell<Option<Waker>>>,
}

impl Promise {
    pub(super) fn fulfill(self, completion: Completion) {
        self.completion.set(Some(completion));
        // A join of many steps polls only those that were woken.
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    async fn wait(self) -> Completion {
        std::future::poll_fn(|context| {
            self.waker.set(Some(context.waker().clone()));
            self.completion.take().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Why a procedure failed.
#[derive(Debug)]
pub(super) enum Error {
    NotApplied,
    Unknown,
    /// The node sent a response that does not match the request.
    Unexpected(String),
    Procedure(Failure),
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Procedure(failure)
    }
}

impl From<Completion> for Error {
    fn from(completion: Completion) -> Self {
        use Response::{Refused, Superseded, TimedOut, Unknown, UsersChanged};
        match completion {
            Completion::Response(Refused(_) | TimedOut | Superseded) => Self::NotApplied,
            Completion::Response(UsersChanged) => Failure::Rejected(Reject::OldAuthRevision).into(),
            Completion::Response(Unknown(_)) => Self::Unknown,
            other => Self::Unexpected(format!("a step of a procedure ends with {other:?}")),
        }
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            _ if error.is_unknown() => Self::Unknown,
            CallError::Holder(HolderError::Rejected(reject)) => Failure::Rejected(reject).into(),
            CallError::Holder(HolderError::Invalid(_) | HolderError::Fault(_) | HolderError::Internal(_)) => {
                Self::Unexpected(format!("a remote call ends with {error:?}"))
            }
            CallError::Failed(_) | CallError::Holder(_) => Self::NotApplied,
        }
    }
}

impl HostError for Error {
    fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown | Self::Procedure(Failure::Incomplete))
    }

    fn rejection(&self) -> Option<Reject> {
        if let Self::Procedure(Failure::Rejected(reject)) = self { Some(*reject) } else { None }
    }
}

/// The host of one procedure.
pub(super) struct SimHost {
    pub(super) stores: Stores,
    locator: Rc<RefCell<Locator>>,
    /// The process lends it for the duration of each poll.
    pub(super) freshness: RefCell<Freshness>,
    /// Updated before each poll, like the next two.
    pub(super) now: Cell<Instant>,
    pub(super) has_leader: Cell<bool>,
    has_remote_calls: Cell<bool>,
    /// The steps queued during the last poll.
    pub(super) steps: RefCell<Vec<(Step, Promise)>>,
    pub(super) reads: ReadState,
    /// `None` if the machine is down.
    pub(super) feed: Option<Rc<RefCell<Feed>>>,
    /// Set if the procedure is a copier, or serves one.
    pub(super) copier: OnceCell<Copier>,
    pub(super) pins: RefCell<Pins>,
}

impl SimHost {
    pub(super) fn new(machine: &Machine, locator: Rc<RefCell<Locator>>) -> Self {
        let (freshness, now, has_leader, has_remote_calls, steps, reads, copier, pins) = Default::default();
        let (stores, feed) = (machine.stores(), machine.process.as_ref().map(|it| Rc::clone(&it.watches.feed.feed)));
        Self { stores, locator, freshness, now, has_leader, has_remote_calls, steps, reads, feed, copier, pins }
    }

    /// Runs a poll with the state of the machine at the world time `now`. Returns `None` if the machine is down.
    pub(super) fn on_machine<T>(
        &self,
        machine: &mut Machine,
        config: &Config,
        now: u64,
        poll: impl FnOnce() -> T,
    ) -> Option<T> {
        self.now.set(machine.clock.read(now));
        self.has_remote_calls.set(machine.is_partitioned() && machine.has_remote_calls(config));
        let process = machine.process.as_mut()?;
        self.has_leader.set(process.node.leaders().any(|(group, leader)| group == GroupId::META && leader.is_some()));
        self.reads.observe(process);
        std::mem::swap(&mut *self.freshness.borrow_mut(), &mut process.freshness);
        let result = poll();
        std::mem::swap(&mut *self.freshness.borrow_mut(), &mut process.freshness);
        Some(result)
    }

    pub(super) fn is_readable(&self, group: GroupId) -> bool {
        group == GroupId::META || self.freshness.borrow().readable().any(|readable| readable == group)
    }

    /// The revision for a partition that is founded again.
    pub(super) async fn skip_revisions(&self) -> Result<Revision, Error> {
        match self.step(Step::Request(Request::SkipRevisions)).await {
            Completion::Response(Response::ReadReadyAt(revision)) => Ok(revision),
            other => Err(other.into()),
        }
    }

    /// See [`Request::barrier`].
    pub(super) async fn pass_barrier(
        &self,
        groups: Vec<GroupId>,
        keys: Option<Vec<txn::Span>>,
        grants: Option<Arc<CallGrants>>,
    ) -> Result<Revision, Error> {
        let is_for_keys = keys.is_some();
        match self.step(Step::Request(Request::barrier(groups, keys, grants))).await {
            Completion::Response(Response::ReadReadyAt(revision)) => Ok(revision),
            Completion::Response(Response::KeysReadyAt(revision, _)) if is_for_keys => Ok(revision),
            other => Err(other.into()),
        }
    }

    pub(super) async fn step(&self, step: Step) -> Completion {
        self.reads.has_waited.update(|has_waited| has_waited || matches!(step, Step::Request(_)));
        let promise = Promise::default();
        self.steps.borrow_mut().push((step, promise.clone()));
        promise.wait().await
    }
}

impl Caller for SimHost {
    fn locator<T>(&self, with: impl FnOnce(&mut Locator) -> T) -> T {
        with(&mut self.locator.borrow_mut())
    }

    fn now(&self) -> Instant {
        self.now.get()
    }

    fn retry_timeout(&self) -> Duration {
        RETRY_TIMEOUT
    }

    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        match self.step(Step::Call(to, call.clone())).await {
            Completion::Reply(result) => result,
            other => unreachable!("a remote call ends with {other:?}"),
        }
    }

    async fn pause(&self, duration: Duration) {
        self.step(Step::Sleep(duration)).await;
    }
}

impl Member for SimHost {
    type Error = Error;

    fn routing(&self) -> Arc<Routing> {
        Arc::new(self.stores.routing().expect("the engine in memory holds only valid rules"))
    }

    fn epoch(&self) -> u32 {
        self.stores.routes().routing().epoch()
    }

    fn has_leader(&self) -> bool {
        self.has_leader.get()
    }

    fn has_remote_calls(&self) -> bool {
        self.has_remote_calls.get()
    }

    fn view(&self, group: GroupId) -> Result<Box<dyn View>, Error> {
        match self.is_readable(group) {
            true => Ok(self.stores.view(group)),
            false if self.locator.borrow().is_retired(group) => Err(Failure::Rejected(Reject::Moved).into()),
            false => Err(Failure::Fault(Fault::Refused(format!("there is no readable replica of {group}"))).into()),
        }
    }

    fn freshness<T>(&self, with: impl FnOnce(&mut Freshness) -> T) -> T {
        with(&mut self.freshness.borrow_mut())
    }

    fn complete_to(&self, partitions: &[GroupId]) -> Revision {
        let revision = self.freshness.borrow().complete_to(partitions);
        // Zero claims nothing, and is the result for absent replicas.
        if revision > Revision(0) {
            self.reads.trusted.borrow_mut().push((partitions.to_vec(), revision));
        }
        revision
    }

    async fn catch_up(&self) -> Result<(), Error> {
        match self.step(Step::Request(Request::Read { group: GroupId::META })).await {
            Completion::Response(Response::ReadReady) => Ok(()),
            other => Err(other.into()),
        }
    }

    async fn barrier(&self, groups: Vec<GroupId>, keys: Option<Vec<txn::Span>>) -> Result<Revision, Error> {
        self.pass_barrier(groups, keys, None).await
    }

    async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        Ok(read())
    }
}

impl WriteHost for SimHost {
    fn auth(&self) -> Arc<Auth> {
        Arc::new(Auth::load(&*self.stores.view(GroupId::META)).expect("the engine in memory is intact"))
    }

    fn is_importing(&self) -> bool {
        mvcc::import_state(&*self.stores.view(GroupId::META)).expect("the engine in memory is intact").is_some()
    }

    fn needs_exact_revision(&self) -> bool {
        false
    }

    /// Simulated members have no quota and no size limit.
    fn admit(&self, _: GroupId, _: &Command, _: &Bytes) -> Result<(), Error> {
        Ok(())
    }

    fn admit_bytes(&self, _: &[GroupId], _: u64) -> Result<(), Error> {
        Ok(())
    }

    fn leaders_check_space(&self) -> bool {
        true
    }

    fn admit_remote(&self, _: &Bytes) -> Result<(), Error> {
        Ok(())
    }

    async fn propose(&self, group: GroupId, payload: Bytes) -> Result<Outcome, Error> {
        match self.step(Step::Request(Request::Propose { group, payload })).await {
            Completion::Applied(outcome) => Ok(outcome),
            other => Err(other.into()),
        }
    }

    async fn transact(&self, command: &Command, parts: BTreeMap<GroupId, TxnPart>) -> Result<Decision, Error> {
        match self.step(Step::Transact(command.clone(), parts)).await {
            Completion::Response(Response::Committed { revision, evaluations }) => {
                Ok(Decision { committed_at: Some(revision), evaluations })
            }
            Completion::Response(Response::Aborted { evaluations }) => Ok(Decision { committed_at: None, evaluations }),
            other => Err(other.into()),
        }
    }

    async fn lease(&self, lease: LeaseId, kind: LeaseRequestKind) -> Result<bool, Error> {
        match self.step(Step::Request(Request::Lease { group: GroupId::META, lease, kind })).await {
            Completion::Response(Response::Done) => Ok(true),
            Completion::Response(Response::Lease(_)) => Ok(false),
            other => Err(other.into()),
        }
    }
}
