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
//!   scheduled_jobs ── the jobs of schedules that need workers
//!   work_stream ── the messages of one worker
//!   worker_pool ── the workers of one job on one client thread: executes the effects of `jobs::WorkerPool`
//!   session ── the lease under which a worker pool holds its tasks, while it has any
//! queue_service ── the gRPC methods of queues
//!   queue_tasks, queue_schedules ── read, list and change their tasks; their schedules
//! additions ── the tasks that transactions and results add to queues
//!   queue_access ── permissions, definitions and backlogs of queues
//! reaper ── lost runs, cancelled tasks, the end of jobs, schedules; on the leader alone
//!   idle_jobs ── the jobs that need no scan
//!   queue_gauges ── the metrics and findings of queues
//!   schedules, load ── the schedules that are due, and the tasks of their jobs
//! definitions ── follows the changes of jobs and schedules
//! member_clocks ── the time that most members agree on
//! client ── access to the store on behalf of one caller
//!   space ── the free space of the members that hold a job
//! ```

mod additions;
mod client;
mod definitions;
mod hello;
mod idle_jobs;
mod load;
mod member_clocks;
mod queue_access;
mod queue_gauges;
mod queue_schedules;
mod queue_service;
mod queue_tasks;
pub mod reaper;
mod responses;
mod scheduled_jobs;
mod schedules;
mod service;
mod session;
mod space;
mod submit;
mod work_stream;
mod worker_pool;

pub use additions::Additions;
pub use queue_service::QueuesService;
pub use service::JobsService;

use base::Revision;
use bytes::Bytes;
use jobs::{Damaged, JobRecord, StoreResponse, keys, txn};
use member::errors::{self, Denial, Error};
use mvcc::{KeyValue, Op, OpResult, RangeRequest, RangeResult, Reject, TxnResult};

use client::Client;

/// The number of keys per read of a long range.
const PAGE_KEYS: i64 = 1000;

fn store_response(result: Result<(Revision, TxnResult), Error>) -> StoreResponse {
    match result {
        Ok((revision, result)) => StoreResponse::Done(revision, result),
        Err(error @ (Error::Rejected(Reject::NoSpace) | Error::Denied(Denial::QuotaExceeded(_)))) => {
            StoreResponse::Full(error.to_string())
        }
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
    lookup(client, name).await?.ok_or_else(|| Error::not_found(format!("there is no job {name:?}")))
}

/// Reads a job that may not exist.
async fn lookup(client: &Client, name: &str) -> Result<Option<JobRecord>, Error> {
    get(client, keys::job(name)).await?.as_ref().map(JobRecord::read).transpose().map_err(|damaged| data_loss(&damaged))
}

/// Fails if a schedule has the name that a new job or queue is to get.
async fn check_no_schedule(client: &Client, name: &str) -> Result<(), Error> {
    let request = RangeRequest { key: keys::schedule(name), keys_only: true, ..RangeRequest::default() };
    if range(client, request).await?.is_empty() {
        Ok(())
    } else {
        Err(Error::precondition(keys::name_taken(name, "schedule")))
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
    Ok(page(client, request).await?.1.kvs)
}

/// Reads a range, with the revision of the response.
async fn page(client: &Client, request: RangeRequest) -> Result<(Revision, RangeResult), Error> {
    let (revision, result) = client.txn(txn::always(vec![Op::Range(request)])).await?;
    match result.responses.into_iter().next().map(|response| response.result) {
        Some(OpResult::Range(range)) => Ok((revision, range)),
        _ => Err(errors::mismatched_response()),
    }
}

/// Reads a range of any size. Each page has its own revision, so that a compaction cannot interrupt the read.
async fn pages(
    client: &Client,
    mut request: RangeRequest,
    visit: &mut (dyn FnMut(Revision, KeyValue) -> Result<(), Error> + Send),
) -> Result<(), Error> {
    request.limit = PAGE_KEYS;
    loop {
        let (revision, found) = match page(client, request.clone()).await {
            Err(Error::Denied(Denial::ResponseTooLarge)) if request.limit > 1 => {
                request.limit /= 2;
                continue;
            }
            result => result?,
        };
        let Some(last) = found.kvs.last() else { return Ok(()) };
        request.key = [&last.key[..], &[0]].concat().into();
        for kv in found.kvs {
            visit(revision, kv)?;
        }
        if !found.more {
            return Ok(());
        }
        // A local read may complete without yielding, and this thread also serves clients.
        tokio::task::yield_now().await;
    }
}
