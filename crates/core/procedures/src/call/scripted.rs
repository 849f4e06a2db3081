//! A [`Caller`] with scripted results, for tests.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use base::{Instant, NodeId};

use super::{Call, CallError, CallFailure, Caller, Holders, Locator, Reply};

/// Member 1. Time passes only in pauses.
pub(crate) struct ScriptedCaller {
    pub(crate) locator: Rc<RefCell<Locator>>,
    now: Cell<Instant>,
    results: RefCell<VecDeque<Result<Reply, CallFailure>>>,
    /// The calls so far, each with the number of its holder.
    pub(crate) sent: RefCell<Vec<(u64, Call)>>,
}

impl ScriptedCaller {
    /// Calls get these results in order. Further calls are not sent.
    pub(crate) fn new(holders: Holders, results: impl IntoIterator<Item = Result<Reply, CallFailure>>) -> Self {
        let mut locator = Locator::new(NodeId(1));
        locator.update(holders);
        let results = RefCell::new(results.into_iter().collect());
        Self { locator: Rc::new(RefCell::new(locator)), now: Cell::default(), results, sent: RefCell::default() }
    }

    /// The numbers of the holders that were called.
    pub(crate) fn called(&self) -> Vec<u64> {
        self.sent.borrow().iter().map(|(holder, _)| *holder).collect()
    }
}

/// The scripted result that makes an attempt end in this way.
pub(crate) fn ending_with(result: Result<bytes::Bytes, CallError>) -> Result<Reply, CallFailure> {
    match result {
        Ok(body) => Ok(Reply { leaders: Vec::new(), result: Ok(body) }),
        Err(CallError::Holder(error)) => Ok(Reply { leaders: Vec::new(), result: Err(error) }),
        Err(CallError::Failed(failure)) => Err(failure),
    }
}

impl Caller for ScriptedCaller {
    fn locator<T>(&self, with: impl FnOnce(&mut Locator) -> T) -> T {
        with(&mut self.locator.borrow_mut())
    }

    fn now(&self) -> Instant {
        self.now.get()
    }

    fn retry_timeout(&self) -> Duration {
        Duration::from_secs(1)
    }

    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        self.sent.borrow_mut().push((to.0, call.clone()));
        self.results.borrow_mut().pop_front().unwrap_or(Err(CallFailure::NotSent))
    }

    async fn pause(&self, duration: Duration) {
        self.now.set(self.now.get() + duration);
    }
}
