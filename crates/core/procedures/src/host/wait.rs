//! The bounded waits that requests share: for the end of a split, and for a leader that they can do without.
//!
//! Invariant: [`retry_moved`] is only for requests that are safe to repeat. A write is repeated only after
//! [`Reject::Moved`](mvcc::Reject::Moved), which proves that it was not applied.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};

use super::{Failure, HostError as _, Member};
use crate::call::Caller;
use crate::routing::MoveWait;

/// How long a request that may use stale state waits for the current one.
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs a request that is safe to repeat, and that routes itself anew in each attempt. It is repeated after
/// [`Reject::Moved`](mvcc::Reject::Moved), and after any error during which the partitions have changed.
///
/// # Errors
/// [`Failure::Sealed`] if a partition stays sealed for too long, or the error of the last attempt.
pub async fn retry_moved<M: Member, T, F>(member: &M, attempt: impl Fn() -> F) -> Result<T, M::Error>
where
    F: Future<Output = Result<T, M::Error>>,
{
    let mut wait = MoveWait::default();
    loop {
        let epoch = member.epoch();
        match attempt().await {
            Err(error) if error.is_moved() || member.epoch() != epoch => {}
            result => return result,
        }
        // Boxed to keep the future of a get small.
        Box::pin(wait_for_move(member, epoch, &mut wait)).await?;
    }
}

/// Waits before the next attempt at a request that was routed in `epoch`.
///
/// # Errors
/// [`Failure::Sealed`] if the request has waited for too long.
pub async fn wait_for_move<M: Member>(member: &M, epoch: u32, wait: &mut MoveWait) -> Result<(), M::Error> {
    member.wait_for_routing(epoch, wait.next_pause().ok_or(Failure::Sealed)?).await;
    Ok(())
}

/// Runs a step that needs a leader, for a request that can do without it. Returns `None` if no leader responds soon.
pub async fn if_leader_responds<F: Future + Unpin>(member: &impl Member, step: F) -> Option<F::Output> {
    if member.has_leader() { within(member, LEADER_TIMEOUT, step).await } else { None }
}

/// Returns `None` if `step` does not complete within `timeout`.
pub(crate) async fn within<F: Future + Unpin>(caller: &impl Caller, timeout: Duration, step: F) -> Option<F::Output> {
    match select(step, pin!(caller.pause(timeout))).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}
