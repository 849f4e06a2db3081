//! The jobs, queues and schedules that a user may read. One request reads them all, so that they agree.

use std::sync::Arc;

use api::sinew::v1 as pb;
use bytes::Bytes;
use job_service::{Additions, JobsService, QueuesService};
use jobs::schedule::{self, Planned};
use jobs::{keys, txn};
use member::clock;
use member::errors::Error;
use member::request::{Context, Reader, RequestPath};
use mvcc::RangeRequest;
use serde_json::{Value, json};

use super::session::Interval;

const SCHEDULES_MAX: usize = 50;
/// A schedule has up to three keys.
const SCHEDULE_KEYS_MAX: usize = 3 * SCHEDULES_MAX;

/// Lists jobs on behalf of a user.
pub(super) struct JobList {
    jobs: JobsService,
    queues: QueuesService,
    reader: Arc<Reader>,
}

impl JobList {
    pub(super) fn new(path: &RequestPath, additions: &Arc<Additions>) -> Self {
        Self {
            jobs: JobsService::new(path, additions),
            queues: QueuesService::new(path, additions),
            reader: Arc::clone(&path.reader),
        }
    }

    pub(super) async fn list(&self, context: &Context, readable: &[Interval]) -> Result<Value, Error> {
        let mut jobs = self.jobs.visible_to(context.clone()).await?;
        let queues = self.queues.visible_to(context.clone()).await?;
        jobs.retain(|job| queues.binary_search_by(|queue| queue.queue.cmp(&job.job)).is_err());
        let schedules = self.schedules(context, readable, &queues).await?;
        Ok(json!({
            "jobs": jobs.iter().map(job).collect::<Value>(),
            "queues": queues.iter().map(queue).collect::<Value>(),
            "schedules": schedules,
        }))
    }

    /// The users of a queue may list its schedules, although they need not be allowed to read those keys.
    async fn schedules(
        &self,
        context: &Context,
        readable: &[Interval],
        queues: &[pb::QueueBacklog],
    ) -> Result<Value, Error> {
        let with_prefix = |prefix: Bytes| Interval::of(txn::span_of(&prefix));
        let all = with_prefix(keys::schedules());
        let own: Vec<_> = readable.iter().filter_map(|interval| interval.intersect(&all)).collect();
        let mut of_queues: Vec<_> = queues.iter().map(|queue| with_prefix(keys::schedules_of(&queue.queue))).collect();
        of_queues.retain(|wanted| !own.iter().any(|interval| interval.intersect(wanted).as_ref() == Some(wanted)));
        let member = Context::MEMBER;
        let mut reads: Vec<_> = own.iter().map(|interval| (context, interval)).collect();
        reads.extend(of_queues.iter().map(|interval| (&member, interval)));
        let mut pairs = Vec::new();
        let mut has_more = false;
        for (context, interval) in reads {
            let request = RangeRequest { limit: SCHEDULE_KEYS_MAX as i64, ..interval.range() };
            let found = self.reader.range(context, request).await?.response.result;
            pairs.extend(found.kvs);
            has_more = found.more || pairs.len() > SCHEDULE_KEYS_MAX;
            if has_more {
                break;
            }
        }
        pairs.sort_by(|one, other| one.key.cmp(&other.key));
        pairs.dedup_by(|one, other| one.key == other.key);
        let (planned, damaged) = schedule::read(&pairs);
        Ok(json!({
            "listed": planned.iter().take(SCHEDULES_MAX).map(describe).collect::<Value>(),
            "more": has_more || planned.len() > SCHEDULES_MAX,
            "damaged": damaged.first().map(ToString::to_string),
        }))
    }
}

fn job(job: &pb::ProgressResponse) -> Value {
    json!({
        "name": job.job,
        "state": job.state,
        "reason": job.reason,
        "initial": job.initial,
        "running": job.running,
        "delayed": job.delayed,
        "committed": job.committed,
        "failed": job.failed,
        "cancelled": job.cancelled,
        "repeated": job.repeated_after_error.saturating_add(job.repeated_after_loss),
    })
}

fn queue(backlog: &pb::QueueBacklog) -> Value {
    json!({
        "name": backlog.queue,
        "state": backlog.state,
        "ready": backlog.ready,
        "delayed": backlog.delayed,
        "retrying": backlog.retrying,
        "running": backlog.running,
        "failed": backlog.failed,
        "oldest_age_ms": backlog.oldest_age_ms,
        "workers": backlog.workers,
    })
}

fn describe(Planned { name, schedule, last, running, .. }: &Planned) -> Value {
    json!({
        "name": name,
        "cron": schedule.cron,
        "zone": schedule.zone,
        "every_ms": schedule.every_ms,
        "next_unix_ms": schedule.times().ok().and_then(|times| times.next(clock::unix_ms())),
        "skipped": last.skipped,
        "running": running,
    })
}
