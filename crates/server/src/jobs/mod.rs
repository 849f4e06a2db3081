//! Jobs on a running member: hands tasks to workers, and does their housekeeping.
//!
//! All decision logic is in the crate `jobs`, and all state is in the store. A member serves the workers that are
//! connected to it, whether or not it leads: each step is a transaction with a guard, so members need not agree on who
//! hands out what. Cluster-wide work, such as ending a job, runs on the leader.
//!
//! ```text
//! service ── the gRPC methods
//!   submit, answers ── submission of tasks; progress and results
//!   hello ── the jobs and runs that a worker names when it connects
//!   crew_host ── the workers of one job on one client thread: carries out the effects of `jobs::Crew`
//!   session ── the lease under which a crew holds its tasks, while it has any
//! keeper ── lost runs, cancelled tasks, the end of jobs, schedules; on the leader alone
//!   member_clocks ── the time that most members agree on
//! ```

mod hello;
mod member_clocks;
pub(crate) mod reaper;
mod responses;
mod service;
mod session;
mod submit;
mod worker_pool;

pub(crate) use service::JobsService;

use base::Revision;
use bytes::Bytes;
use jobs::{Answer, Damaged, Known, keys, txn};
use mvcc::{KeyValue, Op, OpResult, RangeRequest, Txn, TxnResult};
use tonic::{Code, Status};

use crate::clock::unix_ms;
use crate::request::Gateway;

/// Sends a transaction once.
async fn send(gateway: &Gateway, txn: Txn) -> Answer {
    answer_of(gateway.txn(txn).await)
}

fn answer_of(told: Result<(Revision, TxnResult), Status>) -> Answer {
    match told {
        Ok((revision, result)) => Answer::Done(revision, result),
        Err(status) if is_lasting(&status) => Answer::Refused(status.message().to_owned()),
        Err(status) => {
            tracing::debug!(%status, "a step of a job was not answered");
            Answer::Unknown
        }
    }
}

/// Whether a request would be refused again.
fn is_lasting(status: &Status) -> bool {
    let codes = [
        Code::InvalidArgument,
        Code::PermissionDenied,
        Code::FailedPrecondition,
        Code::NotFound,
        Code::OutOfRange,
        Code::Unauthenticated,
    ];
    codes.contains(&status.code())
}

/// A job by its name.
async fn find(gateway: &Gateway, name: &str) -> Result<Known, Status> {
    match get(gateway, keys::job(name)).await?.as_ref().map(Known::read) {
        Some(Ok(known)) => Ok(known),
        Some(Err(damaged)) => Err(data_loss(&damaged)),
        None => Err(Status::not_found(format!("there is no job {name:?}"))),
    }
}

fn data_loss(damaged: &Damaged) -> Status {
    Status::data_loss(damaged.to_string())
}

/// Reads a key.
async fn get(gateway: &Gateway, key: Bytes) -> Result<Option<KeyValue>, Status> {
    Ok(range(gateway, RangeRequest { key, ..RangeRequest::default() }).await?.pop())
}

/// Reads a range.
async fn range(gateway: &Gateway, request: RangeRequest) -> Result<Vec<KeyValue>, Status> {
    let (_, result) = gateway.txn(txn::always(vec![Op::Range(request)])).await?;
    match result.responses.into_iter().next().map(|response| response.result) {
        Some(OpResult::Range(range)) => Ok(range.kvs),
        _ => Err(Status::internal("a read was answered like something else")),
    }
}
