//! The operations on a queue that take several calls, for the library and the command line.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use api::sinew::v1 as pb;
use api::sinew::v1::change_tasks_request::Action;
use tonic::Status;

use super::{AttemptError, Call, CallError, Connection};

/// The interval between two counts of a queue grows from the first to the second value.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(250));
/// Longer than the backoff after any conflict.
const CONFLICT_PAUSE: Duration = Duration::from_secs(2);

/// Cancels or retries the tasks in a state, and returns their number.
///
/// # Errors
/// A call has failed. The tasks of earlier pages stay changed.
pub async fn change_all(
    connection: &Connection,
    call: &Call,
    queue: &str,
    action: Action,
    state: &str,
) -> Result<u64, CallError> {
    let mut request = pb::ChangeTasksRequest {
        queue: queue.to_owned(),
        action: action.into(),
        state: state.to_owned(),
        ..Default::default()
    };
    let mut changed = 0;
    loop {
        let page = connection.call(call, request.clone()).await?;
        changed += page.changed;
        if page.next_page_token.is_empty() {
            return Ok(changed);
        }
        request.page_token = page.next_page_token;
    }
}

/// Checks that a member has not ignored a setting that it does not know.
///
/// # Errors
/// It has.
pub fn check_applied(requested: &pb::QueueSettings, current: &pb::QueueSettings) -> Result<(), &'static str> {
    if requested.limit.is_some_and(|limit| limit > 0) && current.limit.is_none() {
        return Err("the limit of a queue needs Sinew 0.7 on every member, and was not set");
    }
    Ok(())
}

/// Waits until no task of a queue is ready, running, or about to run again after a conflict.
///
/// # Errors
/// A call has failed, or the queue is paused with ready tasks.
pub async fn emptied(connection: &Connection, call: &Call, queue: &str) -> Result<(), CallError> {
    let mut interval = POLL_INTERVAL.0;
    let mut seems_empty = false;
    loop {
        let counted = connection.call(call, pb::BacklogRequest { queue: queue.to_owned() }).await?;
        let backlog = counted.queues.into_iter().next().unwrap_or_default();
        if backlog.state == "paused" && backlog.ready > 0 {
            let refusal = Status::failed_precondition(format!("the queue {queue:?} is paused: resume it first"));
            return Err(CallError { cause: AttemptError::Refused(refusal), may_be_applied: false });
        }
        let is_idle = backlog.ready + backlog.running == 0;
        // A task may have become due between the count and the listing, so a second count must confirm that.
        if is_idle && (backlog.delayed == 0 || seems_empty) {
            return Ok(());
        }
        seems_empty = is_idle && !has_conflicting(connection, call, queue).await?;
        if !seems_empty {
            tokio::time::sleep(interval).await;
            interval = (interval * 5 / 4).min(POLL_INTERVAL.1);
        }
    }
}

async fn has_conflicting(connection: &Connection, call: &Call, queue: &str) -> Result<bool, CallError> {
    let request = pb::ListTasksRequest { queue: queue.to_owned(), state: "delayed".to_owned(), ..Default::default() };
    let soon = SystemTime::now() + CONFLICT_PAUSE;
    let is_due_soon = |task: &pb::QueueTask| UNIX_EPOCH + Duration::from_millis(task.due_unix_ms) <= soon;
    Ok(connection.call(call, request).await?.tasks.iter().any(|task| task.conflicts > 0 && is_due_soon(task)))
}
