//! The workers that one host serves: which of them gets a task, and what becomes of the runs of one that has left.
//!
//! Invariant: no task or worker stops the others. A worker whose runs keep failing gets few tasks, and a task that may
//! have crashed its last worker does not meet the tasks again that were lost with it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use base::planted::{Defect, planted};

use crate::attempts::End;
use crate::pool_set::PoolSet;
use crate::task::{Run, RunId};

/// A worker slows down after this many tasks have failed in a row.
const FAILURES_MAX: usize = 8;
/// The pause between its tasks, which doubles with each further failure.
const PAUSE_MS: RangeInclusive<u64> = 50..=2000;
/// How long a disconnected worker keeps its runs. It outlasts the restart of a proxy.
const RECONNECT_TIMEOUT_MS: u64 = 30_000;
/// The same if it was stopping, and for each run that another worker could take over.
pub const TAKEOVER_TIMEOUT_MS: u64 = 5_000;

/// The workers of a [`PoolSet`], by IDs that the host chooses.
#[derive(Debug, Default)]
pub struct Roster {
    workers: BTreeMap<u64, Worker>,
    /// The worker of each run, until the run has its outcome.
    runs: BTreeMap<RunId, u64>,
    orphans: BTreeMap<RunId, Orphan>,
    /// The tasks that were taken back for idle workers, until they start or until this time.
    offered: BTreeMap<u32, u64>,
}

#[derive(Debug, Default)]
struct Worker {
    joined_ms: u64,
    /// The tasks that it has requested, and not got.
    capacity: usize,
    /// It has not requested a task since one of its runs timed out.
    is_unresponsive: bool,
    is_draining: bool,
    /// Its runs of tasks whose last run was lost.
    suspects: BTreeSet<RunId>,
    /// Its results that wait for space in the store. Each takes the place of a task.
    stalled: BTreeSet<RunId>,
    /// The tasks that have failed since its last success.
    failed: BTreeSet<u32>,
    /// 0 unless it is slowed down.
    pause_ms: u64,
    resume_ms: u64,
}

/// A run whose worker has disconnected.
#[derive(Debug)]
struct Orphan {
    since_ms: u64,
    /// How it ends unless the worker returns.
    end: End,
}

impl Worker {
    fn free(&self, now_ms: u64) -> usize {
        let free = self.capacity.saturating_sub(self.stalled.len());
        if self.is_draining || now_ms < self.resume_ms {
            0
        } else if self.pause_ms > 0 {
            free.min(1)
        } else {
            free
        }
    }

    fn takes_suspect(&self) -> bool {
        self.suspects.is_empty() || planted(Defect::LostTasksRunTogether)
    }
}

impl Roster {
    /// Adds a worker, without capacity.
    pub fn join(&mut self, id: u64, now_ms: u64) {
        self.workers.insert(id, Worker { joined_ms: now_ms, ..Worker::default() });
    }

    /// Removes a worker. It keeps its runs for a while, because it may return on another stream.
    pub fn leave(&mut self, id: u64, now_ms: u64) {
        let Some(worker) = self.workers.remove(&id) else { return };
        let end = if worker.is_draining { End::Interrupted } else { End::Lost };
        for (run, _) in self.runs.extract_if(.., |_, of| *of == id) {
            self.orphans.insert(run, Orphan { since_ms: now_ms, end: end.clone() });
        }
    }

    /// A worker can take more tasks.
    pub fn add_capacity(&mut self, id: u64, more: usize) {
        if let Some(worker) = self.workers.get_mut(&id) {
            worker.capacity += more;
            worker.is_unresponsive = false;
        }
    }

    /// A worker is stopping. It gets no more tasks, and the runs that it does not complete use up no attempt.
    pub fn drain(&mut self, id: u64) {
        self.workers.entry(id).and_modify(|worker| worker.is_draining = true);
    }

    /// Makes a worker the last choice, because it has not stopped a run that timed out.
    pub fn mark_unresponsive(&mut self, id: u64) {
        self.workers.entry(id).and_modify(|worker| worker.is_unresponsive = true);
    }

    /// Gives the pools as many idle workers as may get a task now, and ends the runs of workers that have not returned.
    /// Call it before each [`PoolSet::poll`].
    pub fn update(&mut self, pools: &mut PoolSet, now_ms: u64) {
        self.offered.retain(|_, until_ms| *until_ms > now_ms);
        for ((index, token), orphan) in self.orphans.extract_if(.., |_, orphan| orphan.deadline_ms() <= now_ms) {
            pools.finished(index, token, orphan.end);
        }
        while let Some((at_ms, (index, token))) = self.next_takeover(now_ms)
            && at_ms <= now_ms
        {
            self.orphans.remove(&(index, token));
            self.offered.insert(index, now_ms + TAKEOVER_TIMEOUT_MS);
            pools.finished(index, token, End::Lost);
        }
        let free: usize = self.workers.values().map(|worker| worker.free(now_ms)).sum();
        pools.set_idle_workers(free);
        let takers = self.workers.values().filter(|worker| worker.takes_suspect());
        let slots = |worker: &Worker| {
            let free = worker.free(now_ms);
            if planted(Defect::LostTasksRunTogether) { free } else { free.min(1) }
        };
        pools.set_suspect_slots(takers.map(slots).sum());
    }

    /// When to call [`Self::update`] again if nothing happens before.
    #[must_use]
    pub fn wake_ms(&self, now_ms: u64) -> u64 {
        let deadlines = self.orphans.values().map(Orphan::deadline_ms);
        let takeover = self.next_takeover(now_ms).map(|(at_ms, _)| at_ms);
        let resumptions = self.workers.values().map(|worker| worker.resume_ms).filter(|at_ms| *at_ms > now_ms);
        deadlines.chain(takeover).chain(self.offered.values().copied()).chain(resumptions).min().unwrap_or(u64::MAX)
    }

    /// The worker with the most free capacity that may get this run, which a pool has started. Without one, the
    /// caller must release the run.
    #[must_use]
    pub fn choose(&self, run: &Run, now_ms: u64) -> Option<u64> {
        let may_take =
            |worker: &Worker| worker.free(now_ms) > 0 && (!run.holder.past.was_lost || worker.takes_suspect());
        let candidates = self.workers.iter().filter(|(_, worker)| may_take(worker));
        candidates.max_by_key(|(_, worker)| (!worker.is_unresponsive, worker.free(now_ms))).map(|(id, _)| *id)
    }

    /// Gives a run to the worker that was chosen for it.
    pub fn assign(&mut self, id: u64, run: &Run, now_ms: u64) {
        let Some(worker) = self.workers.get_mut(&id) else { return };
        self.offered.remove(&run.index);
        worker.capacity -= 1;
        worker.resume_ms = now_ms + worker.pause_ms;
        self.resume(id, run);
    }

    /// A worker holds this run, as one that it has brought from an earlier stream.
    pub fn resume(&mut self, id: u64, run: &Run) {
        let run_id = (run.index, run.token);
        self.remove(run_id);
        self.runs.insert(run_id, id);
        if let Some(worker) = self.workers.get_mut(&id).filter(|_| run.holder.past.was_lost) {
            worker.suspects.insert(run_id);
        }
    }

    /// The connected worker that holds a run.
    #[must_use]
    pub fn worker_of(&self, run: RunId) -> Option<u64> {
        self.runs.get(&run).copied()
    }

    /// The runs of the connected workers, each with its worker.
    #[must_use]
    pub const fn runs(&self) -> &BTreeMap<RunId, u64> {
        &self.runs
    }

    /// Takes the report of a run from its worker, and returns how the run has ended.
    pub fn on_report(&mut self, run: RunId, end: End, now_ms: u64) -> End {
        let Some(worker) = self.runs.get(&run).and_then(|id| self.workers.get_mut(id)) else { return end };
        worker.suspects.remove(&run);
        match end {
            End::Failed(_, false) if worker.is_draining => return End::Interrupted,
            End::Failed(_, false) if worker.pause_ms > 0 => {
                worker.pause_ms = (2 * worker.pause_ms).min(*PAUSE_MS.end())
            }
            End::Failed(_, false) => {
                worker.failed.insert(run.0);
                if worker.failed.len() >= FAILURES_MAX && !planted(Defect::FailingWorkerNotSlowed) {
                    worker.pause_ms = *PAUSE_MS.start();
                    worker.resume_ms = now_ms + worker.pause_ms;
                }
            }
            End::Done(..) => {
                worker.failed.clear();
                worker.pause_ms = 0;
                worker.resume_ms = 0;
            }
            End::Failed(_, true) | End::Conflict(_) | End::Deferred(_) => {}
            End::Released | End::Interrupted | End::Lost => {}
        }
        end
    }

    /// The report of a run waits for space in the store. Returns its worker, if no other report of that one waits.
    pub fn on_stalled(&mut self, run: RunId) -> Option<u64> {
        let id = self.worker_of(run)?;
        let stalled = &mut self.workers.get_mut(&id)?.stalled;
        (stalled.insert(run) && stalled.len() == 1).then_some(id)
    }

    /// Forgets a run that has its outcome, or has been stopped. Returns its worker, if that is connected.
    pub fn remove(&mut self, run: RunId) -> Option<u64> {
        self.orphans.remove(&run);
        let id = self.runs.remove(&run)?;
        let worker = self.workers.get_mut(&id)?;
        worker.suspects.remove(&run);
        worker.stalled.remove(&run);
        Some(id)
    }

    /// The next run to take back for an idle worker, and when. A worker takes one lost task at a time, so the other
    /// runs stay with their own worker, which may yet return.
    fn next_takeover(&self, now_ms: u64) -> Option<(u64, RunId)> {
        let lost = self.orphans.iter().filter(|(_, orphan)| orphan.end == End::Lost);
        let (since_ms, run) = lost.map(|(run, orphan)| (orphan.since_ms, *run)).min()?;
        let idle = self.workers.values().filter(|worker| worker.free(now_ms) > 0 && worker.takes_suspect());
        let mut joined_ms: Vec<_> = idle.map(|worker| worker.joined_ms).collect();
        joined_ms.sort_unstable();
        // Workers that were cut off together return at about the same time, so one that has just joined must wait too.
        let joined_ms = joined_ms.get(self.offered.len())?;
        Some((since_ms.max(*joined_ms) + TAKEOVER_TIMEOUT_MS, run))
    }
}

impl Orphan {
    fn deadline_ms(&self) -> u64 {
        self.since_ms + if self.end == End::Interrupted { TAKEOVER_TIMEOUT_MS } else { RECONNECT_TIMEOUT_MS }
    }
}
