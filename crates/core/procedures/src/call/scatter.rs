//! Runs a repeatable request on one holder of each partition: concurrently, with one attempt per member.
//!
//! Invariant: the results cover every partition exactly once, or the request fails. After a failure, only the
//! partitions that are still missing are requested again.

use base::GroupId;
use futures_util::future::join_all;

use super::caller::{CallError, Caller};
use super::envelope::{HolderError, Service};
use super::retry::{Retry, Target};

/// Returns the result of each successful attempt. An attempt ends with an inner error if its call has failed, so that
/// another holder may be tried, and with an outer one to end the request.
///
/// # Errors
/// The first error that does not allow another attempt, or the last one before the deadline. It is never an unknown
/// outcome, because the request changes nothing.
pub(crate) async fn scatter<T, E: From<CallError>, F: Future<Output = Result<Result<T, CallError>, E>>>(
    caller: &impl Caller,
    service: Service,
    partitions: &[GroupId],
    attempt: impl Fn(Target, Vec<GroupId>) -> F,
) -> Result<Vec<T>, E> {
    assert!(service.is_repeatable(), "{service:?} calls must not be repeated");
    let mut retry = Retry::new(caller, service);
    let (mut missing, mut results) = (partitions.to_vec(), Vec::new());
    while !missing.is_empty() {
        let targets = retry.assign(caller, &missing).await.map_err(not_applied)?;
        let mut attempts = Vec::new();
        for (target, partitions) in &targets {
            attempts.push(attempt(*target, partitions.clone()));
        }
        for (result, (target, partitions)) in join_all(attempts).await.into_iter().zip(targets) {
            match result? {
                Ok(result) => {
                    missing.retain(|partition| !partitions.contains(partition));
                    results.push(result);
                }
                Err(error) => retry.failed(target.member(caller), error)?,
            }
        }
    }
    Ok(results)
}

fn not_applied(error: CallError) -> CallError {
    if !error.is_unknown() {
        return error;
    }
    CallError::Holder(HolderError::Unavailable("sinew: no member that holds the partition has responded".to_owned()))
}
