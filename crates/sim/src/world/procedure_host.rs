//! The simulator's implementation of `node::procedure::Host` and `node::remote::Caller`. It reads the machine's stores
//! directly, and queues everything else as a step for the world to execute.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use base::{Fault, GroupId, Instant, LeaseId, NodeId, Revision};
use bytes::Bytes;
use mvcc::{Auth, Command, Outcome, Reject, View};
use node::procedure::{Decision, Failure, Host, HostError};
use node::remote::{Call, CallError, CallFailure, Caller, HolderError, Locator, Reply};
use node::routing::{MoveWait, Routing};
use node::{LeaseRequestKind, Request, Response, TxnPart};

use super::reads::ReadState;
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
        use Response::{Refused, Superseded, TimedOut, Unknown};
        match completion {
            Completion::Response(Refused(_) | TimedOut | Superseded) => Self::NotApplied,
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

    fn is_moved(&self) -> bool {
        matches!(self, Self::Procedure(Failure::Rejected(Reject::Moved)))
    }
}

/// The host of one procedure.
pub(super) struct SimHost {
    pub(super) stores: Stores,
    locator: Rc<RefCell<Locator>>,
    /// Updated before each poll, like `now`.
    pub(super) known_revision: Cell<Revision>,
    pub(super) now: Cell<Instant>,
    /// The remote writes acknowledged during the last poll.
    pub(super) acknowledged: RefCell<Vec<(GroupId, Revision)>>,
    pub(super) reads: ReadState,
    /// The steps queued during the last poll.
    pub(super) steps: RefCell<Vec<(Step, Promise)>>,
}

impl SimHost {
    pub(super) fn new(machine: &Machine, locator: Rc<RefCell<Locator>>) -> Self {
        Self {
            stores: machine.stores(),
            locator,
            known_revision: Cell::default(),
            now: Cell::default(),
            acknowledged: RefCell::default(),
            reads: ReadState::new(),
            steps: RefCell::default(),
        }
    }

    /// A read barrier for some keys.
    pub(super) async fn key_barrier(&self, groups: Vec<GroupId>, keys: Vec<txn::Span>) -> Result<Revision, Error> {
        match self.step(Step::Request(Request::ReadKeys { groups, keys })).await {
            Completion::Response(Response::ReadReadyAt(revision) | Response::KeysReadyAt(revision, _)) => Ok(revision),
            other => Err(other.into()),
        }
    }

    /// The revision for a partition that is founded again.
    pub(super) async fn skip_revisions(&self) -> Result<Revision, Error> {
        match self.step(Step::Request(Request::SkipRevisions)).await {
            Completion::Response(Response::ReadReadyAt(revision)) => Ok(revision),
            other => Err(other.into()),
        }
    }

    /// Repeats a request while it fails with [`Reject::Moved`], as the server does with reads, and with writes while
    /// it has one partition.
    pub(super) async fn retry_moved<T>(&self, attempt: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
        let mut wait = MoveWait::default();
        loop {
            let epoch = self.stores.routes().routing().epoch();
            match attempt().await {
                Err(error) if error.is_moved() => {}
                result => return result,
            }
            let pause = wait.next_pause().ok_or(Failure::Sealed)?;
            if self.stores.routes().routing().epoch() == epoch {
                self.sleep(pause).await;
            }
        }
    }

    async fn step(&self, step: Step) -> Completion {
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

impl Host for SimHost {
    type Error = Error;
    type Caller = Self;

    fn routing(&self) -> Arc<Routing> {
        Arc::new(self.stores.routing().expect("the engine in memory holds only valid rules"))
    }

    /// Simulated runs have no users.
    fn auth(&self) -> Arc<Auth> {
        Arc::default()
    }

    fn is_importing(&self) -> bool {
        mvcc::import_state(&*self.stores.view(GroupId::META)).expect("the engine in memory is intact").is_some()
    }

    fn view(&self, group: GroupId) -> Result<Box<dyn View>, Fault> {
        match group == GroupId::META || self.reads.is_readable(group) {
            true => Ok(self.stores.view(group)),
            false => Err(Fault::Refused(format!("there is no readable replica of {group}"))),
        }
    }

    fn known_revision(&self) -> Revision {
        self.known_revision.get()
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

    fn caller(&self) -> Option<&Self> {
        Some(self)
    }

    fn admit_remote(&self, _: &Bytes) -> Result<(), Error> {
        Ok(())
    }

    fn acknowledge(&self, partition: GroupId, revision: Revision) {
        self.acknowledged.borrow_mut().push((partition, revision));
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

    async fn catch_up(&self) -> Result<(), Error> {
        match self.step(Step::Request(Request::Read { group: GroupId::META })).await {
            Completion::Response(Response::ReadReady) => Ok(()),
            other => Err(other.into()),
        }
    }

    async fn read_barrier(&self, groups: Vec<GroupId>) -> Result<Revision, Error> {
        match self.step(Step::Request(Request::ReadPartitions { groups })).await {
            Completion::Response(Response::ReadReadyAt(revision)) => Ok(revision),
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

    async fn run_read<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        Ok(read())
    }

    async fn sleep(&self, duration: Duration) {
        self.step(Step::Sleep(duration)).await;
    }
}
