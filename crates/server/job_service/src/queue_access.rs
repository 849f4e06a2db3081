//! What all requests for queues share: their admission, definitions, counts and time.
//!
//! Invariant: a producer needs no permission for the definition of its queue, so the member reads it as itself. A
//! request must therefore pass [`admit`] before it reveals anything about a queue.

use std::sync::Arc;

use api::sinew::v1 as pb;
use jobs::queue::backlog::{Backlog, Count};
use jobs::queue::definition::{self, Refusal};
use jobs::{JobRecord, Layout, keys, txn};
use member::errors::{Denial, Error};
use member::request::{Context, RequestPath};
use mvcc::{Need, Reject, Right};
use tokio::sync::OnceCell;

use crate::client::{Backend, Client};
use crate::member_clocks::MemberClocks;
use crate::{lookup, responses};

pub(crate) const READ: &[Right] = &[Right::Read];
pub(crate) const READ_WRITE: &[Right] = &[Right::Read, Right::Write];

/// Reads queues.
pub(crate) struct QueueAccess {
    backend: Arc<Backend>,
    clocks: Arc<MemberClocks>,
    first_comparison: OnceCell<()>,
}

impl QueueAccess {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            backend: Arc::new(Backend::new(path)),
            clocks: Arc::new(MemberClocks::new(path)),
            first_comparison: OnceCell::new(),
        }
    }

    pub(crate) fn client(&self, context: Context) -> Client {
        Client::new(Arc::clone(&self.backend), context)
    }

    /// The cluster's time. Only the first call waits for other members, so that a silent one does not stall producers.
    pub(crate) async fn now_ms(&self) -> u64 {
        let compare = || async {
            self.clocks.current().await;
        };
        self.first_comparison.get_or_init(compare).await;
        self.clocks.cached_now_ms()
    }

    /// Reads the definition of a queue, which may be in the process of removal.
    pub(crate) async fn find(&self, name: &str) -> Result<JobRecord, Error> {
        let found = lookup(&self.client(Context::MEMBER), name).await?;
        let record = found.ok_or_else(|| Error::not_found(format!("there is no queue {name:?}: create it first")))?;
        if !record.job.is_queue() {
            definition::check(&record).map_err(refused)?;
        }
        Ok(record)
    }

    /// Counts the tasks of a queue.
    pub(crate) async fn backlog(&self, client: &Client, record: &JobRecord) -> Result<Backlog, Error> {
        let count = Count::new(record, self.now_ms().await);
        match client.query(count.clone()).await {
            // Its later reads are at the revision of the first.
            Err(Error::Rejected(Reject::Compacted)) => client.query(count).await,
            counted => counted,
        }
    }
}

pub(crate) fn describe_backlog(record: &JobRecord, backlog: Backlog, layout: Layout) -> pb::QueueBacklog {
    let Backlog { ready, delayed, retrying, running, failed, oldest_age_ms, workers } = backlog;
    let workers = (layout == Layout::Version7).then_some(workers);
    let state = responses::state(record);
    pb::QueueBacklog {
        queue: record.name.clone(),
        state,
        ready,
        delayed,
        retrying,
        running,
        failed,
        oldest_age_ms,
        workers,
    }
}

/// Checks the name of a queue, and the caller's rights for its lanes.
pub(crate) async fn admit(client: &Client, name: &str, rights: &[Right]) -> Result<(), Error> {
    keys::check_name(name).map_err(Error::invalid)?;
    let lanes = txn::span_of(&keys::queue_prefix(name));
    let needs = rights.iter().map(|right| Need::Keys(*right, lanes.clone())).collect();
    client.authorize(needs).await
}

pub(crate) fn refused(refusal: Refusal) -> Error {
    match refusal {
        Refusal::Invalid(reason) => Error::invalid(reason),
        Refusal::Precondition(reason) => Error::precondition(reason),
        Refusal::Full(reason) => Denial::QueueFull(reason).into(),
        Refusal::IdTaken(reason) => Denial::TaskExists(reason).into(),
    }
}
