//! One attempt at a remote call, and the interface to the member that makes it.
//!
//! Invariant: [`CallFailure::NotSent`] is reported only for a call that no other member can ever receive.

use std::pin::pin;
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, Instant, NodeId};
use bytes::Bytes;
use futures_util::future::{Either, select};

use super::envelope::{Call, HolderError, Reply, Service};
use super::locator::Locator;

/// How often a call that waits for its reply checks whether its holder has been replaced, or lacks a leader.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A client gets this only if no holder has found a leader within the request timeout.
const TIMED_OUT: &str = "etcdserver: request timed out";

/// Why a call has no reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallFailure {
    /// It was never handed to a connection.
    NotSent,
    /// It was handed to a connection, so it may have been executed, or may still be.
    Lost,
}

/// Why an attempt at a call failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CallError {
    /// There is no reply.
    Failed(CallFailure),
    /// The holder replied with an error.
    Holder(HolderError),
}

impl CallError {
    /// The error of an attempt at a member, possibly this one, that does not serve the partition.
    pub(crate) const NOT_HERE: Self = Self::Holder(HolderError::NotHere);

    /// Whether the call may have been executed.
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        matches!(self, Self::Failed(CallFailure::Lost) | Self::Holder(HolderError::Unknown(_)))
    }

    /// Whether another attempt is both safe and useful.
    #[must_use]
    pub const fn allows_retry(&self, service: Service) -> bool {
        match self {
            Self::Failed(CallFailure::NotSent) | Self::Holder(HolderError::NotHere | HolderError::Unavailable(_)) => {
                true
            }
            Self::Failed(CallFailure::Lost) | Self::Holder(HolderError::Unknown(_)) => service.is_repeatable(),
            Self::Holder(
                HolderError::Overloaded
                | HolderError::Rejected(_)
                | HolderError::Invalid(_)
                | HolderError::Exhausted(_)
                | HolderError::Fault(_)
                | HolderError::Internal(_),
            ) => false,
        }
    }
}

/// The member that makes remote calls.
pub trait Caller {
    /// Runs `with` on the member's locator.
    fn locator<T>(&self, with: impl FnOnce(&mut Locator) -> T) -> T;

    /// The time on the member's monotonic clock.
    fn now(&self) -> Instant;

    /// How long after the first attempt at a call another one may start.
    fn retry_timeout(&self) -> Duration;

    /// Sends a call to another member, at most once. Ends within a bounded time, even if that member is frozen.
    fn send(&self, to: NodeId, call: &Call) -> impl Future<Output = Result<Reply, CallFailure>>;

    /// Waits for the given time.
    fn pause(&self, duration: Duration) -> impl Future<Output = ()>;
}

/// Makes one attempt at another member, and records the hints of its reply.
///
/// # Errors
/// If there is no reply, or the reply is an error.
pub async fn call(caller: &impl Caller, to: NodeId, call: &Call) -> Result<Bytes, CallError> {
    let sent = match call.service {
        Service::Write | Service::Read | Service::Procedure | Service::Feed => {
            send_unless_replaced(caller, to, call).await
        }
        // These may be meant for one particular replica, and lose much work if they are abandoned.
        Service::Inspect | Service::Snapshot | Service::Split => caller.send(to, call).await,
    };
    caller.locator(|locator| match sent.as_ref().map(|reply| &reply.result) {
        Err(CallFailure::NotSent) => {}
        Err(CallFailure::Lost) => locator.on_call_failed(to, |_| true),
        // A holder that is cut off from its leader still replies, but only after a timeout.
        Ok(Err(HolderError::Unavailable(_) | HolderError::Unknown(_))) if !planted(Defect::LeaderlessHolderKept) => {
            locator.on_call_failed(to, |partition| call.partitions.contains(&partition));
        }
        Ok(_) => locator.on_call_served(to),
    });
    let Reply { leaders, result } = sent.map_err(CallError::Failed)?;
    // Hints about other partitions are ignored, so that a peer cannot make the locator grow.
    let hints = leaders.into_iter().filter(|(partition, _)| call.partitions.contains(partition));
    caller.locator(|locator| hints.for_each(|(partition, leader)| locator.learn(partition, leader)));
    result.map_err(CallError::Holder)
}

/// Runs the holder's side of a repeatable call, and ends it while it `needs_leader` and this member lacks one. The
/// caller cannot notice that by itself: a holder that is cut off from the other holders still responds to pings.
///
/// # Errors
/// [`HolderError::Unavailable`], after which the caller tries another holder.
pub(crate) async fn serve_while_led<F: Future + Unpin>(
    holder: &impl Caller,
    partitions: &[GroupId],
    needs_leader: impl Fn() -> bool,
    mut serve: F,
) -> Result<F::Output, CallError> {
    loop {
        if let Either::Left((output, _)) = select(&mut serve, pin!(holder.pause(CHECK_INTERVAL))).await {
            return Ok(output);
        }
        let lacks_leader = holder.locator(|locator| locator.lacks_leader(partitions));
        if lacks_leader && needs_leader() && !planted(Defect::LeaderlessCallWaits) {
            return Err(CallError::Holder(HolderError::Unavailable(TIMED_OUT.to_owned())));
        }
    }
}

/// Ends a call once its holder is unresponsive and has a successor, which is long before the connection times out.
async fn send_unless_replaced(caller: &impl Caller, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
    let is_replaced = || caller.locator(|locator| locator.is_replaced(to, &call.partitions));
    if is_replaced() {
        return Err(CallFailure::NotSent);
    }
    let mut sent = pin!(caller.send(to, call));
    loop {
        match select(sent.as_mut(), pin!(caller.pause(CHECK_INTERVAL))).await {
            Either::Left((result, _)) => return result,
            Either::Right(_) if is_replaced() => return Err(CallFailure::Lost),
            Either::Right(_) => {}
        }
    }
}
