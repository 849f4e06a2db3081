//! Counts the backlogs of queues for `/metrics`, because a scrape never waits for other members.
//!
//! Invariant: only the member that does the housekeeping reports queues. A queue that cannot be counted has no series,
//! so that an autoscaler does not take it for empty.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use jobs::reaper::Jobs;
use jobs::{JobRecord, keys};
use member::request::{Context, RequestPath};
use member::state::MemberState;
use tokio::task::JoinSet;

use crate::queue_access::QueueAccess;

const INTERVAL: Duration = Duration::from_secs(5);
/// Only the first queues by name have series.
const QUEUES_MAX: usize = 256;
/// The number of concurrent counts. Those in an unavailable partition each wait for a timeout.
const COUNTS_MAX: usize = 16;

pub(crate) struct QueueGauges {
    state: Arc<MemberState>,
    access: Arc<QueueAccess>,
    /// At most one task, so that counting does not delay the reaper.
    counting: JoinSet<()>,
    next: Instant,
}

impl QueueGauges {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            access: Arc::new(QueueAccess::new(path)),
            counting: JoinSet::new(),
            next: Instant::now(),
        }
    }

    /// Starts a count if one is due. `unfinished` is `None` if the reaper follows no jobs.
    pub(crate) fn on_round(&mut self, unfinished: Option<&Jobs>) {
        // Users write definitions, and an invalid name could break the format of the metrics.
        let records = unfinished.into_iter().flat_map(|jobs| jobs.values());
        let queues = records.filter(|record| record.job.is_queue() && keys::check_name(&record.name).is_ok());
        let mut queues = queues.take(QUEUES_MAX).peekable();
        self.counting.try_join_next();
        if queues.peek().is_none() {
            self.counting.abort_all();
            self.state.metrics.queues.set(Vec::new());
        } else if self.counting.is_empty() && self.next <= Instant::now() {
            self.next = Instant::now() + INTERVAL;
            self.counting.spawn(count(Arc::clone(&self.state), Arc::clone(&self.access), queues.cloned().collect()));
        }
    }
}

async fn count(state: Arc<MemberState>, access: Arc<QueueAccess>, queues: Vec<JobRecord>) {
    let client = access.client(Context::MEMBER);
    let mut backlogs = Vec::new();
    for records in queues.chunks(COUNTS_MAX) {
        let counts = join_all(records.iter().map(|record| access.backlog(&client, record)));
        for counted in counts.await {
            match counted {
                Ok(backlog) => backlogs.push(backlog),
                Err(error) => tracing::debug!(%error, "cannot count the tasks of a queue"),
            }
        }
    }
    state.metrics.queues.set(backlogs);
}
