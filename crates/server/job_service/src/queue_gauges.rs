//! Counts the backlogs of queues for `/metrics` and `sinew status`, neither of which waits for a count.
//!
//! Invariant: only the member that does the housekeeping reports queues. A queue that cannot be counted has no series,
//! so that an autoscaler does not take it for empty. A count is reused only if the keys of its queue were watched from
//! before it began.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Revision;
use futures_util::future::join_all;
use jobs::queue::attention::{self, Attention};
use jobs::queue::backlog::Backlog;
use jobs::reaper::Jobs;
use jobs::{JobRecord, JobState, Layout, keys};
use member::errors::Error;
use member::metrics::queues::{Clauses, QUEUES_MAX};
use member::request::{Context, RequestPath};
use member::shared::key_waits::{On, Wait};
use member::state::MemberState;
use tokio::task::JoinSet;

use crate::client::Client;
use crate::queue_access::{QueueAccess, describe_backlog};

const INTERVAL: Duration = Duration::from_secs(5);
/// The number of concurrent counts. Those in an unavailable partition each wait for a timeout.
const COUNTS_MAX: usize = 16;

/// By the names of their queues.
type Backlogs = BTreeMap<String, Counted>;

struct Counted {
    backlog: Backlog,
    /// The revision of the queue's definition.
    defined: Revision,
    /// The changes since before the count. Only a queue at rest is watched, because that costs time for each change.
    changes: Option<Wait>,
}

impl Counted {
    /// Whether no task becomes due or older as time passes.
    const fn is_at_rest(&self) -> bool {
        self.backlog.ready + self.backlog.delayed + self.backlog.running == 0
    }

    fn is_current(&self, client: &Client, record: &JobRecord) -> bool {
        let is_unchanged = self.changes.as_ref().is_some_and(|changes| !changes.take_changed());
        // A lost partition can delay the reports of changes.
        is_unchanged && self.defined == record.changed && !client.has_unavailable_partition()
    }
}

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
    mut before: Backlogs,
) -> Backlogs {
    let client = access.client(Context::MEMBER);
    let layout = client.layout();
    let mut backlogs = Backlogs::new();
    let mut described = Vec::new();
    let mut needs = Vec::new();
    for records in queues.chunks(COUNTS_MAX) {
        let earlier: Vec<_> = records.iter().map(|record| before.remove(&record.name)).collect();
        let backlogs_before: Vec<_> = earlier.iter().map(|it| it.as_ref().map(|counted| counted.backlog)).collect();
        let counts = join_all(records.iter().zip(earlier).map(|(record, it)| recount(&access, &client, record, it)));
        for ((record, counted), backlog_before) in records.iter().zip(counts.await).zip(backlogs_before) {
            let counted = match counted {
                Ok(counted) => counted,
                Err(error) => {
                    tracing::debug!(%error, "cannot count the tasks of a queue");
                    continue;
                }
            };
            let is_open = record.job.state == JobState::Open;
            let needed = attention::needed(&counted.backlog, backlog_before.as_ref(), is_open);
            needs.extend(needed.into_iter().map(|need| (record.name.as_str(), need)));
            described.push(describe_backlog(record, counted.backlog, layout));
            backlogs.insert(record.name.clone(), counted);
        }
    }
    // Members of 0.6 list no workers, and pass on no such finding.
    let clauses =
        if layout == Layout::Version7 { clauses(&needs, client.auth().is_enabled()) } else { Clauses::default() };
    state.metrics.queues.set(described, clauses);
    backlogs
}

async fn recount(
    access: &QueueAccess,
    client: &Client,
    record: &JobRecord,
    earlier: Option<Counted>,
) -> Result<Counted, Error> {
    // Beyond the member's limit on waits, a queue is counted every time.
    let watch = || client.wait_for(On::Prefix(keys::queue_prefix(&record.name))).ok();
    let changes = match earlier {
        Some(counted) if counted.is_current(client, record) => return Ok(counted),
        // A new subscription can wake all waits of the member, so one that exists is kept.
        Some(counted) if counted.is_at_rest() => counted.changes.or_else(watch),
        Some(_) => None,
        None => watch(),
    };
    let mut counted = Counted { backlog: access.backlog(client, record).await?, defined: record.changed, changes };
    if !counted.is_at_rest() {
        counted.changes = None;
    }
    Ok(counted)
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
