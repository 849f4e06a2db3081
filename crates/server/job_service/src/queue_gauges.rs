//! Counts the backlogs of queues for `/metrics` and `sinew status`, neither of which waits for a count.
//!
//! Invariant: only the member that does the housekeeping reports queues. A queue that cannot be counted has no series,
//! so that an autoscaler does not take it for empty.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use jobs::queue::attention::{self, Attention};
use jobs::queue::backlog::Backlog;
use jobs::reaper::Jobs;
use jobs::{JobRecord, JobState, Layout, keys};
use member::metrics::queues::{Clauses, QUEUES_MAX};
use member::request::{Context, RequestPath};
use member::state::MemberState;
use tokio::task::JoinSet;

use crate::queue_access::{QueueAccess, describe_backlog};

const INTERVAL: Duration = Duration::from_secs(5);
/// The number of concurrent counts. Those in an unavailable partition each wait for a timeout.
const COUNTS_MAX: usize = 16;

/// By the names of their queues.
type Backlogs = BTreeMap<String, Backlog>;

pub(crate) struct QueueGauges {
    state: Arc<MemberState>,
    access: Arc<QueueAccess>,
    /// At most one task, so that counting does not delay the reaper.
    counting: JoinSet<Backlogs>,
    /// The result of the last count.
    counted: Backlogs,
    next: Instant,
}

impl QueueGauges {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            access: Arc::new(QueueAccess::new(path)),
            counting: JoinSet::new(),
            counted: Backlogs::new(),
            next: Instant::now(),
        }
    }

    /// Starts a count if one is due. `unfinished` is `None` if the reaper follows no jobs.
    pub(crate) fn on_round(&mut self, unfinished: Option<&Jobs>) {
        // Users write definitions, and an invalid name could break the format of the metrics.
        let records = unfinished.into_iter().flat_map(|jobs| jobs.values());
        let queues = records.filter(|record| record.job.is_queue() && keys::check_name(&record.name).is_ok());
        let mut queues = queues.take(QUEUES_MAX).peekable();
        if let Some(Ok(counted)) = self.counting.try_join_next() {
            self.counted = counted;
        }
        if queues.peek().is_none() {
            self.counting.abort_all();
            self.counted.clear();
            self.state.metrics.queues.set(Vec::new(), Clauses::default());
        } else if self.counting.is_empty() && self.next <= Instant::now() {
            self.next = Instant::now() + INTERVAL;
            let before = std::mem::take(&mut self.counted);
            self.counting.spawn(count(
                Arc::clone(&self.state),
                Arc::clone(&self.access),
                queues.cloned().collect(),
                before,
            ));
        }
    }
}

async fn count(
    state: Arc<MemberState>,
    access: Arc<QueueAccess>,
    queues: Vec<JobRecord>,
    before: Backlogs,
) -> Backlogs {
    let client = access.client(Context::MEMBER);
    let layout = client.layout();
    let mut backlogs = Backlogs::new();
    let mut described = Vec::new();
    let mut needs = Vec::new();
    for records in queues.chunks(COUNTS_MAX) {
        let counts = join_all(records.iter().map(|record| access.backlog(&client, record)));
        for (record, counted) in records.iter().zip(counts.await) {
            let backlog = match counted {
                Ok(backlog) => backlog,
                Err(error) => {
                    tracing::debug!(%error, "cannot count the tasks of a queue");
                    continue;
                }
            };
            let needed = attention::needed(&backlog, before.get(&record.name), record.job.state == JobState::Open);
            needs.extend(needed.into_iter().map(|need| (record.name.as_str(), need)));
            described.push(describe_backlog(record, backlog, layout));
            backlogs.insert(record.name.clone(), backlog);
        }
    }
    // Members of 0.6 list no workers, and pass on no such finding.
    let clauses =
        if layout == Layout::Version7 { clauses(&needs, client.auth().is_enabled()) } else { Clauses::default() };
    state.metrics.queues.set(described, clauses);
    backlogs
}

/// Describes the first queue of each kind. Every user sees a finding, but not every user may read the names of queues.
fn clauses(needs: &[(&str, Attention)], hides_names: bool) -> Clauses {
    let tasks = |count: u64| if count == 1 { "1 task".to_owned() } else { format!("{count} tasks") };
    let mut failing = Vec::new();
    let mut unserved = Vec::new();
    for (name, need) in needs {
        let queue = if hides_names { "a queue".to_owned() } else { format!("the queue {name}") };
        match *need {
            Attention::Failing(failed, 0) => failing.push(format!("{} of {queue} failed", tasks(failed))),
            Attention::Failing(0, retrying) => failing.push(format!("{queue} is retrying {}", tasks(retrying))),
            Attention::Failing(failed, retrying) => {
                failing.push(format!("{} of {queue} failed, and it is retrying {retrying}", tasks(failed)));
            }
            Attention::Unserved(ready) => unserved.push(format!("{queue} has {} ready, and no worker", tasks(ready))),
        }
    }
    let first = |all: Vec<String>| match &all[..] {
        [first, _, ..] => format!("{first} (one of {} such queues)", all.len()),
        _ => all.concat(),
    };
    Clauses { failing: first(failing), unserved: first(unserved) }
}
