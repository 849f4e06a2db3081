//! The attempts of one request at the holders of its partitions.
//!
//! Attempts form rounds. In a round each holder fails at most once, and the next attempt starts at once. Between
//! rounds there is a backoff. An attempt in progress is never abandoned at the deadline, because that would turn a
//! write that is about to finish into an unknown outcome. It ends early only if its holder has been replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{GroupId, Instant, NodeId};
use bytes::Bytes;
use mvcc::Reject;

use super::caller::{CallError, CallFailure, Caller, call};
use super::envelope::{Call, HolderError, Service};
use super::locator::Locator;

/// The backoff after the first round. It doubles with each round.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(320);

/// Where a partition is served.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Target {
    /// By this member's own replica.
    Local,
    /// By this other member.
    Remote(NodeId),
}

impl Target {
    pub(crate) fn member(self, caller: &impl Caller) -> NodeId {
        match self {
            Self::Local => caller.locator(|locator| locator.me()),
            Self::Remote(holder) => holder,
        }
    }
}

/// The result of [`call_holder`].
#[derive(PartialEq, Eq, Debug)]
pub enum Served {
    /// This member's own replica is to serve the request. No other member has executed a write.
    Local,
    /// A holder's response.
    Remote(Bytes),
}

/// The state of the attempts of one request.
#[derive(Debug)]
pub struct Retry {
    service: Service,
    deadline: Instant,
    backoff: Duration,
    /// The holders that have failed in this round.
    failed: BTreeSet<NodeId>,
    last_error: Option<CallError>,
}

impl Retry {
    /// Starts the attempts of a request.
    #[must_use]
    pub fn new(caller: &impl Caller, service: Service) -> Self {
        let deadline = caller.now() + caller.retry_timeout();
        Self { service, deadline, backoff: BACKOFF_MIN, failed: BTreeSet::new(), last_error: None }
    }

    /// Groups partitions by their best holder that has not failed in this round. If one of them has none left, waits
    /// and starts a new round.
    ///
    /// # Errors
    /// The error of the last attempt, once the deadline has passed. [`Reject::Moved`] if a partition is retired.
    pub async fn assign(
        &mut self,
        caller: &impl Caller,
        partitions: &[GroupId],
    ) -> Result<BTreeMap<Target, Vec<GroupId>>, CallError> {
        loop {
            if caller.locator(|locator| partitions.iter().any(|partition| locator.is_retired(*partition))) {
                return Err(CallError::Holder(HolderError::Rejected(Reject::Moved)));
            }
            if let Some(error) = self.last_error.as_ref().filter(|_| caller.now() >= self.deadline) {
                return Err(error.clone());
            }
            if let Some(targets) = caller.locator(|locator| self.choose(locator, partitions)) {
                return Ok(targets);
            }
            // A partition without any known holder fails like one whose holders are unreachable.
            self.last_error.get_or_insert(CallError::Failed(CallFailure::NotSent));
            caller.pause(self.backoff).await;
            self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
            self.failed.clear();
        }
    }

    /// Records a failed attempt.
    ///
    /// # Errors
    /// The same error, if it does not allow another attempt.
    pub fn failed(&mut self, holder: NodeId, error: CallError) -> Result<(), CallError> {
        if !error.allows_retry(self.service) {
            return Err(error);
        }
        self.failed.insert(holder);
        self.last_error = Some(error);
        Ok(())
    }

    fn choose(&self, locator: &Locator, partitions: &[GroupId]) -> Option<BTreeMap<Target, Vec<GroupId>>> {
        let mut targets = BTreeMap::<_, Vec<_>>::new();
        for &partition in partitions {
            let node = locator.candidates(partition).into_iter().find(|node| !self.failed.contains(node))?;
            let target = if node == locator.me() { Target::Local } else { Target::Remote(node) };
            targets.entry(target).or_default().push(partition);
        }
        Some(targets)
    }
}

/// Calls the holders of one partition in turn, until one serves the call or this member holds the partition.
/// Waits while the partition has no holder, as it may for a moment during a move.
///
/// # Errors
/// The first error that does not allow another attempt, or the last one before the deadline.
pub async fn call_holder(
    caller: &impl Caller,
    service: Service,
    partition: GroupId,
    body: Bytes,
) -> Result<Served, CallError> {
    let request = Call { service, partitions: vec![partition], body };
    let mut retry = Retry::new(caller, service);
    loop {
        let Some((Target::Remote(holder), _)) = retry.assign(caller, &request.partitions).await?.pop_first() else {
            return Ok(Served::Local);
        };
        match call(caller, holder, &request).await {
            Ok(response) => return Ok(Served::Remote(response)),
            Err(error) => retry.failed(holder, error)?,
        }
    }
}
