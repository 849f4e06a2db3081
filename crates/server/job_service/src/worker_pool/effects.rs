//! Executes the effects of the pools: sends their transactions, and starts and stops their runs.

use std::sync::Arc;

use api::sinew::v1 as pb;
use api::sinew::v1::work_response::Is;
use base::Revision;
use bytes::Bytes;
use jobs::task::RunId;
use jobs::{Effect, End, Outcome, Run, StopReason, StoreResponse};
use member::errors::{Denial, Error};
use member::request::Fences;
use mvcc::{RangeRequest, Reject, Txn};
use tonic::Status;

use super::authority::is_stale_token;
use super::{Authority, Event, WorkerPoolHost, now_ms};
use crate::{range, session, store_response};

impl WorkerPoolHost {
    pub(super) fn execute(&mut self, pool: usize, effect: Effect) {
        let client = self.client();
        match effect {
            Effect::Scan(txn) => {
                self.send_txn(client.after_wait(txn), false, move |response| Event::Scanned(pool, response));
            }
            Effect::Write(number, txn) => {
                let has_result = self.pools.at(pool).writes_result(number);
                self.send_txn(txn, has_result, move |response| Event::Written(pool, number, response));
            }
            Effect::OpenSession => {
                let lane = self.pools.at(pool).lane().clone();
                self.spawn(async move { Event::Opened(pool, session::open(&client, &lane).await) });
            }
            Effect::CloseSession(id) => {
                self.sessions.remove(&pool);
                tokio::spawn(async move { session::close(&client, &id).await });
            }
            Effect::Start(run) => self.start(pool, run),
            Effect::Stop(index, token, StopReason::Moved) => self.on_moved((index, token)),
            Effect::Stop(index, token, stop_reason) => {
                if let Some(&id) = self.unsent.get(&(index, token)) {
                    return self.cancel_unsent(id, (index, token), End::Released);
                }
                if let Some(id) = self.roster.remove((index, token)) {
                    if stop_reason == StopReason::Late {
                        self.roster.mark_unresponsive(id);
                    }
                    self.notify(id, Is::Stop(pb::Run { task: index, token: token.0 }));
                }
                self.pools.finished(index, token, stop_reason.end());
            }
            Effect::Reported(index, token, result) => {
                if let Some(id) = self.roster.remove((index, token)) {
                    let run = Some(pb::Run { task: index, token: token.0 });
                    let counts = matches!(result, Outcome::Done(_));
                    self.notify(id, Is::Outcome(pb::Outcome { run, counts, conflict: result == Outcome::Conflict }));
                }
            }
            Effect::Counted(outcome, duration_ms) => {
                if let Some(runs) = self.runs.get(&self.pools.job(pool).name) {
                    runs.observe(outcome, duration_ms);
                }
            }
            Effect::Stalled(index, token, reason) => {
                let Some(id) = self.roster.on_stalled((index, token)) else { return };
                tracing::warn!(job = self.pools.job(pool).name, reason, "the results of a worker wait for space");
                if self.workers.get(&id).is_some_and(|worker| worker.batches) {
                    self.notify(id, Is::Waiting(reason));
                }
            }
            Effect::Outdated => self.failure = Some(Status::unavailable("the queue has other lanes now: reconnect")),
            Effect::Warn(text) => tracing::warn!(job = self.pools.job(pool).name, text, "a job has a problem"),
            Effect::Abort(reason) => self.failure = Some(Status::failed_precondition(reason)),
            Effect::Ended(_) if self.dismissal.is_some() => {}
            Effect::Ended(reason) => {
                for (id, worker) in std::mem::take(&mut self.workers) {
                    self.roster.leave(id, now_ms());
                    self.presence.leave(id);
                    let response = pb::WorkResponse { is: Some(Is::Ended(reason.clone())) };
                    // A worker whose queue is full sees only the end of the stream.
                    let _ = worker.responses.try_send(Ok(response));
                }
            }
        }
    }

    /// Only the worker knows which of two streams is its current one. If it is this one, it sends a new hello.
    fn on_moved(&mut self, run: RunId) {
        if let Some(id) = self.roster.worker_of(run) {
            self.disconnect(id, Status::unavailable("a run has moved to another stream: reconnect"));
        }
    }

    /// Assigns a task to a worker whose own credentials are still valid.
    fn start(&mut self, pool: usize, run: Box<Run>) {
        let id = loop {
            match self.roster.choose(&run, now_ms()) {
                Some(id) if self.workers.get(&id).is_some_and(|it| it.client.user().is_err()) => {
                    self.on_unauthenticated(id)
                }
                Some(id) if self.dismissal.is_none() => break id,
                _ => return self.pools.finished(run.index, run.token, End::Released),
            }
        };
        self.roster.assign(id, &run, now_ms());
        self.pools.set_worker(run.index, run.token, self.presence.name(id));
        let Some(target) = run.task.target.clone() else { return self.begin(id, pool, &run, None) };
        self.unsent.insert((run.index, run.token), id);
        let client = self.client();
        self.spawn(async move {
            let read = range(&client, RangeRequest { key: target.into(), ..RangeRequest::default() }).await;
            match read {
                Ok(mut found) => {
                    let value = found.pop().map_or_default(|kv| (kv.value, kv.mod_revision));
                    Event::Begin(id, pool, run, Some(value))
                }
                Err(status) => Event::TargetUnreadable(id, run, status),
            }
        });
    }

    pub(super) fn begin(&self, id: u64, pool: usize, run: &Run, target: Option<(Bytes, Revision)>) {
        let (value, revision) = target.unwrap_or_default();
        let record = self.pools.job(pool);
        self.notify(
            id,
            Is::Task(pb::Task {
                run: Some(pb::Run { task: run.index, token: run.token.0 }),
                id: run.name(record),
                payload: run.task.payload.clone(),
                target: run.task.target.clone().unwrap_or_default(),
                value,
                value_revision: revision.0,
                tries: run.holder.past.tries(),
                key: if self.terms.shares_claims { Bytes::new() } else { run.key(&record.lane_of(run.index)) },
            }),
        );
    }

    /// Ends a run that its worker has not received, unless that has happened. The worker still waits for a task.
    fn cancel_unsent(&mut self, id: u64, run: RunId, end: End) {
        if self.unsent.remove(&run).is_some() {
            self.roster.remove(run);
            self.roster.add_capacity(id, 1);
            self.pools.finished(run.0, run.1, end);
        }
    }

    /// Handles an unreadable target. The task has not started, so this does not count as an attempt.
    pub(super) fn on_target_unreadable(&mut self, id: u64, run: &Run, error: &Error) {
        self.cancel_unsent(id, (run.index, run.token), End::unread(&run.task));
        if !matches!(error, Error::Rejected(Reject::PermissionDenied)) {
            return;
        }
        let target = run.task.target.as_deref().unwrap_or_default();
        self.dismiss(Status::permission_denied(format!(
            "{error}: a worker needs read permission on its target {target}"
        )));
    }

    fn send_txn(&self, txn: Txn, has_result: bool, to_event: impl FnOnce(StoreResponse) -> Event + Send + 'static) {
        let authority = self.authority;
        let serves_queues = self.jobs.iter().all(|record| record.job.is_queue());
        let (client, fences) = match authority {
            Authority::Workers => (self.client(), self.terms.fences.clone()),
            Authority::User => (self.client(), Fences::default()),
            Authority::Member => (Arc::new(self.client().privileged()), Fences::default()),
        };
        let additions = Arc::clone(&self.additions);
        self.spawn(async move {
            match additions.execute_expanded(&client, txn, |txn| client.fenced_txn(txn, &fences)).await {
                Err(error @ Error::Rejected(Reject::PermissionDenied)) if has_result => {
                    to_event(StoreResponse::Refused(error.to_string()))
                }
                // A job waits for the quota. In a queue, that would block the tasks that can free it.
                Err(Error::Denied(Denial::QuotaExceeded(limit))) if has_result && serves_queues => {
                    let reason = format!("the quota of the limit {limit} is exceeded: delete keys, or raise it");
                    to_event(StoreResponse::Refused(reason))
                }
                // The pool repeats the steps, in the form that they have after its dismissal.
                Err(error @ (Error::Denied(Denial::FenceLost(_)) | Error::Rejected(Reject::PermissionDenied))) => {
                    Event::Forbidden(authority, error, Box::new(to_event(StoreResponse::Unknown)))
                }
                Err(status) if is_stale_token(&status) => {
                    Event::TokenExpired(Box::new(to_event(StoreResponse::Unknown)))
                }
                result => to_event(store_response(result)),
            }
        });
    }

    pub(super) fn spawn(&self, work: impl Future<Output = Event> + Send + 'static) {
        let events = self.events.clone();
        tokio::spawn(async move {
            let _ = events.send(work.await);
        });
    }
}
