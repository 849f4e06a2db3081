//! The messages of one worker: checks its reports, and packs what it receives into batches.
//!
//! Invariant: a report counts only if the worker's own credentials are valid, although a pool writes it with those of
//! its newest worker.

use api::etcdserverpb as etcd;
use api::sinew::v1 as pb;
use api::sinew::v1::work_request::Is;
use api::sinew::v1::work_response::Is as ResponseKind;
use base::Revision;
use futures_util::{Stream, StreamExt as _, stream};
use jobs::pool_set::CAPACITY_MAX;
use jobs::queue::definition::DURATION_MS_MAX;
use jobs::task::RESULT_BYTES_MAX;
use jobs::{Changes, End};
use member::convert;
use member::errors::{Denial, Error};
use mvcc::Reject;
use prost::Message as _;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use crate::additions::{Additions, is_addition};
use crate::client::Client;
use crate::worker_pool::Event;

/// The most responses that are packed at a time.
const BATCH_RESPONSES_MAX: usize = 2 * CAPACITY_MAX;
/// A batch exceeds this size only with a single response, so it stays below gRPC's default limit of 4 MiB.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

type Response = Result<pb::WorkResponse, Status>;

/// Announces batches, and then sends the responses together that are ready together. None waits for another.
pub(crate) fn batched(responses: impl Stream<Item = Response>) -> impl Stream<Item = Response> {
    let batches = responses.ready_chunks(BATCH_RESPONSES_MAX).flat_map(|ready| stream::iter(pack(ready)));
    stream::iter([Ok(batch(Vec::new()))]).chain(batches)
}

fn pack(ready: Vec<Response>) -> Vec<Response> {
    let mut packed = Vec::new();
    let mut bytes = 0;
    for response in ready {
        let Ok(response) = response else {
            packed.push(response);
            break;
        };
        let length = response.encoded_len();
        bytes += length;
        if let Some(Ok(pb::WorkResponse { is: Some(ResponseKind::Batch(open)) })) = packed.last_mut()
            && bytes <= BATCH_BYTES_MAX
        {
            open.responses.push(response);
        } else {
            packed.push(Ok(batch(vec![response])));
            bytes = length;
        }
    }
    packed
}

const fn batch(responses: Vec<pb::WorkResponse>) -> pb::WorkResponse {
    pb::WorkResponse { is: Some(ResponseKind::Batch(pb::WorkResponses { responses })) }
}

/// Forwards a worker's messages to its pool host, until the stream ends or a message is invalid.
pub(crate) async fn listen(
    id: u64,
    pool: &mpsc::UnboundedSender<Event>,
    additions: &Additions,
    client: &Client,
    mut requests: Streaming<pb::WorkRequest>,
) -> Result<(), Status> {
    let forward = |event| pool.send(event).map_err(|_| Status::unavailable("the worker pool has stopped: retry"));
    while let Some(request) = requests.message().await? {
        if client.user().is_err() {
            return forward(Event::Unauthenticated(id));
        }
        let batch = match request.is {
            Some(Is::Batch(batch)) => batch.requests,
            _ => vec![request],
        };
        let mut events = Vec::with_capacity(batch.len());
        for request in batch {
            events.push(event(id, additions, client, request).await?);
        }
        // The host writes whatever it has when it is woken, so a batch must arrive whole.
        forward(Event::Batch(events))?;
    }
    Ok(())
}

async fn event(id: u64, additions: &Additions, client: &Client, request: pb::WorkRequest) -> Result<Event, Status> {
    let named = |run: pb::Run| (run.task, Revision(run.token));
    Ok(match request.is {
        Some(Is::Ready(pb::Ready { more })) if more as usize > CAPACITY_MAX => {
            return Err(Status::invalid_argument(format!("a worker can request at most {CAPACITY_MAX} tasks")));
        }
        Some(Is::Ready(pb::Ready { more })) => Event::Ready(id, more as usize),
        Some(Is::Done(done)) => {
            let run = named(done.run.ok_or_else(without_run)?);
            match result(additions, client, done).await {
                Ok(end) => Event::Finished(id, run, end),
                Err(error) => Event::InvalidResult(id, run, failure(&error)?),
            }
        }
        Some(Is::Failed(failed)) => {
            let end = match failed.later_ms {
                Some(delay_ms) if delay_ms <= DURATION_MS_MAX => End::Deferred(delay_ms),
                Some(delay_ms) => {
                    End::Failed(format!("a task is deferred by at most ten years, not {delay_ms} ms"), false)
                }
                None => End::Failed(failed.error, failed.r#final),
            };
            Event::Finished(id, named(failed.run.ok_or_else(without_run)?), end)
        }
        Some(Is::Release(run)) => Event::Finished(id, named(run), End::Released),
        Some(Is::Draining(_)) => Event::Draining(id),
        Some(Is::Hello(_) | Is::Batch(_)) | None => {
            return Err(Status::invalid_argument(
                "after its hello, a worker may send only ready, done, failed, release, draining, or a batch of those",
            ));
        }
    })
}

fn without_run() -> Status {
    Status::invalid_argument("a report must specify its run")
}

/// Checks the result of a run, and expands the additions among its changes.
async fn result(additions: &Additions, client: &Client, done: pb::Done) -> Result<End, Error> {
    if done.result.len() > RESULT_BYTES_MAX {
        return Err(Error::invalid(format!("the result exceeds {RESULT_BYTES_MAX} bytes: store it elsewhere")));
    }
    let request = etcd::TxnRequest { compare: done.conditions, success: done.changes, failure: Vec::new() };
    let txn = convert::txn_request(request).map_err(|bad| Error::invalid(Error::from(bad).to_string()))?;
    let (mut added, ops): (Vec<_>, Vec<_>) = txn.success.into_iter().partition(is_addition);
    let mut changes = Changes { conditions: txn.compares, ops };
    changes.check().map_err(Error::invalid)?;
    if !added.is_empty() {
        Box::pin(additions.expand(client, &mut added)).await?;
    }
    changes.ops.append(&mut added);
    Ok(End::Done(done.result, changes))
}

/// How a run ends whose result was not accepted. After a transient error the stream ends instead, so that the worker
/// reconnects and repeats its report.
fn failure(error: &Error) -> Result<End, Status> {
    let reason = format!("the result cannot add a task: {error}");
    match error {
        Error::Denied(Denial::Invalid(_)) => Ok(End::Failed(error.to_string(), true)),
        Error::Denied(Denial::QueueFull(_) | Denial::TaskExists(_) | Denial::NotFound(_) | Denial::Precondition(_))
        | Error::Rejected(Reject::PermissionDenied)
        | Error::Fault(_) => Ok(End::Failed(reason, false)),
        _ => Err(Status::unavailable(format!("{reason}; reconnect"))),
    }
}
