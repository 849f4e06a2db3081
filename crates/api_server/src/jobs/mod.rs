//! Jobs on a running member: assigns tasks to workers, and does the housekeeping of jobs.
//!
//! All decision logic is in the crate `jobs`, and all state is in the store. A member serves the workers that are
//! connected to it, whether or not it leads: each step is a guarded transaction, so members need not coordinate their
//! assignments. Cluster-wide work, such as ending a job, runs on the leader.
//!
//! ```text
//! service ── the gRPC methods
//!   submit, responses ── submission of tasks; progress and results
//!   hello ── the jobs and runs that a worker names when it connects
//!   worker_pool ── the workers of one job on one client thread: executes the effects of `jobs::WorkerPool`
//!   session ── the lease under which a worker pool holds its tasks, while it has any
//! reaper ── lost runs, cancelled tasks, the end of jobs, schedules; on the leader alone
//!   idle_jobs ── the jobs that need no scan
//!   member_clocks ── the time that most members agree on
//! client ── access to the store on behalf of one caller
//!   space ── the free space of the members that hold a job
//! ```

mod client;
mod hello;
mod idle_jobs;
mod member_clocks;
pub(crate) mod reaper;
mod responses;
mod service;
mod session;
mod space;
mod submit;
mod worker_pool;

pub(crate) use service::JobsService;

use base::Revision;
use bytes::Bytes;
use jobs::{Damaged, JobRecord, StoreResponse, keys, txn};
use member::errors::{self, Denial, Error};
use mvcc::{KeyValue, Op, OpResult, RangeRequest, Reject, Txn, TxnResult};

use client::Client;

/// Sends a transaction once.
async fn send(client: &Client, txn: Txn) -> StoreResponse {
    store_response(client.txn(txn).await)
}

fn store_response(result: Result<(Revision, TxnResult), Error>) -> StoreResponse {
    match result {
        Ok((revision, result)) => StoreResponse::Done(revision, result),
        Err(status) if is_permanent(&status) => StoreResponse::Refused(status.to_string()),
        Err(status) => {
            tracing::debug!(%status, "the outcome of a job step is unknown");
            StoreResponse::Unknown
        }
    }
}

/// Whether the step was not applied, and a retry would fail with the same error.
fn is_permanent(error: &Error) -> bool {
    match error {
        Error::Rejected(Reject::NoSpace) | Error::Denied(Denial::Exhausted(_) | Denial::ResponseTooLarge) => false,
        Error::Denied(Denial::RateLimited(_) | Denial::QuotaExceeded(_)) => false,
        Error::Rejected(_) | Error::Denied(_) => true,
        Error::Unknown(_) | Error::Unconfirmed(..) | Error::ResponseDropped(_) => false,
        Error::NotDone(_) | Error::Fault(_) | Error::Internal(_) | Error::Foreign(_) => false,
    }
}

/// Reads a job by its name.
async fn find(client: &Client, name: &str) -> Result<JobRecord, Error> {
    match get(client, keys::job(name)).await?.as_ref().map(JobRecord::read) {
        Some(Ok(record)) => Ok(record),
        Some(Err(damaged)) => Err(data_loss(&damaged)),
        None => Err(Error::not_found(format!("there is no job {name:?}"))),
    }
}

fn data_loss(damaged: &Damaged) -> Error {
    Error::damaged(damaged.to_string())
}

/// Reads a key.
async fn get(client: &Client, key: Bytes) -> Result<Option<KeyValue>, Error> {
    Ok(range(client, RangeRequest { key, ..RangeRequest::default() }).await?.pop())
}

/// Reads a range.
async fn range(client: &Client, request: RangeRequest) -> Result<Vec<KeyValue>, Error> {
    let (_, result) = client.txn(txn::always(vec![Op::Range(request)])).await?;
    match result.responses.into_iter().next().map(|response| response.result) {
        Some(OpResult::Range(range)) => Ok(range.kvs),
        _ => Err(errors::mismatched_response()),
    }
}
