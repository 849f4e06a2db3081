//! Handles the runs that workers report, or bring from an earlier stream.

use std::sync::Arc;

use api::sinew::v1 as pb;
use api::sinew::v1::work_response::Is;
use base::Revision;
use jobs::run_status::RunStatus;
use jobs::task::RunId;
use jobs::{End, Run};
use tonic::Status;

use super::{Event, WorkerPoolHost, now_ms};
use crate::hello;

impl WorkerPoolHost {
    /// Handles a run that a joining worker holds from an earlier stream, to this member or another.
    pub(super) fn resume_run(&mut self, id: u64, (index, token): RunId, run_status: RunStatus) {
        let continues = match run_status {
            RunStatus::Running(lane, run) => {
                let pool = self.pools.lane_keys().position(|other| *other == lane);
                let is_adopted = pool.is_some_and(|pool| self.pools.at(pool).adopt(Run::clone(&run)));
                if is_adopted {
                    self.roster.resume(id, &run);
                    self.pools.set_worker(index, token, self.presence.name(id));
                }
                is_adopted
            }
            RunStatus::Committed => {
                if let Some(worker) = self.workers.get_mut(&id) {
                    worker.counted.insert((index, token));
                }
                return self.notify(id, outcome(index, token, true));
            }
            RunStatus::Lost => false,
        };
        if !continues {
            self.notify(id, Is::Stop(pb::Run { task: index, token: token.0 }));
        }
    }

    pub(super) fn on_finished(&mut self, id: u64, run: RunId, end: End) {
        if self.roster.worker_of(run) == Some(id) {
            let end = self.roster.on_report(run, end, now_ms());
            self.pools.finished(run.0, run.1, end);
        } else if !self.workers.get_mut(&id).is_some_and(|worker| worker.counted.remove(&run)) {
            if matches!(end, End::Done(..)) {
                self.look_up_outcome(id, run);
            } else {
                self.notify(id, outcome(run.0, run.1, false));
            }
        }
    }

    /// Unless the result can never be valid, an earlier report of it may commit: a queue may have become full since.
    pub(super) fn on_invalid_result(&mut self, id: u64, run: RunId, end: End) {
        let is_final = matches!(end, End::Failed(_, true));
        self.withdraw(id, run, end);
        if is_final {
            self.notify(id, outcome(run.0, run.1, false));
        } else if !self.workers.get_mut(&id).is_some_and(|worker| worker.counted.remove(&run)) {
            self.look_up_outcome(id, run);
        }
    }

    /// Responds to a result that this host cannot commit. The worker's queue limits the number of such lookups.
    fn look_up_outcome(&mut self, id: u64, (index, token): RunId) {
        let Some(responses) = self.workers.get(&id).map(|worker| worker.responses.clone()) else { return };
        let Ok(slot) = responses.clone().try_reserve_owned() else { return self.take(Event::Left(id)) };
        let (client, jobs) = (self.client(), Arc::clone(&self.jobs));
        self.background.push(tokio::spawn(async move {
            let counts = tokio::select! {
                counts = hello::counts(&client, &jobs, pb::Run { task: index, token: token.0 }) => counts,
                () = responses.closed() => return,
            };
            let response = counts.map(|counts| pb::WorkResponse { is: Some(outcome(index, token, counts)) });
            slot.send(response.map_err(|error| Status::unavailable(format!("cannot read a run: {error}; reconnect"))));
        }));
    }
}

fn outcome(index: u32, token: Revision, counts: bool) -> Is {
    Is::Outcome(pb::Outcome { run: Some(pb::Run { task: index, token: token.0 }), counts, conflict: false })
}
