//! Shares workers among several pools: the lanes of one job, or several jobs.
//!
//! Invariant: an idle worker belongs to no pool until one has a task for it, and [`FairShare`] then picks the job. A
//! single pool owns all workers, and nothing is decided here.

use std::collections::{BTreeMap, BTreeSet};

use base::{Prng, Revision};

use crate::attempts::End;
use crate::fair_share::{FairShare, JobLoad};
use crate::keys::LaneKeys;
use crate::layout::Layout;
use crate::record::JobRecord;
use crate::worker_pool::{Effect, WorkerPool};

/// Maximum pools per host. Each may hold a session and scans on its own.
pub const POOLS_MAX: usize = 64;
/// Maximum concurrent tasks per worker process.
pub const CAPACITY_MAX: usize = 1000;

/// Worker pools that share workers, addressed by index.
#[derive(Debug)]
pub struct PoolSet {
    pools: Vec<WorkerPool>,
    /// The number of the first pool of each job.
    jobs: Vec<usize>,
    fair_share: FairShare,
    /// Workers that belong to no pool.
    idle: usize,
    /// See [`Self::set_suspect_slots`].
    suspect_slots: usize,
    /// Pools with nothing more to do, and why.
    ended: BTreeMap<usize, String>,
}

impl PoolSet {
    /// Creates one pool for each lane of each job.
    #[must_use]
    pub fn new(jobs: &[JobRecord], seed: u64, poll_interval_ms: u64) -> Self {
        let mut prng = Prng::new(seed);
        let (mut pools, mut firsts) = (Vec::new(), Vec::new());
        for record in jobs {
            firsts.push(pools.len());
            let lanes = record.lane_keys().into_iter();
            pools.extend(lanes.map(|lane| WorkerPool::new(record.clone(), lane, prng.next_u64(), poll_interval_ms)));
        }
        if pools.len() > 1 {
            pools.iter_mut().for_each(WorkerPool::scan_without_workers);
        }
        Self {
            pools,
            jobs: firsts,
            fair_share: FairShare::default(),
            idle: 0,
            suspect_slots: usize::MAX,
            ended: BTreeMap::new(),
        }
    }

    /// The pool at this index.
    ///
    /// # Panics
    /// If the index is out of range.
    pub fn at(&mut self, number: usize) -> &mut WorkerPool {
        &mut self.pools[number]
    }

    /// The number of pools.
    #[must_use]
    pub fn count(&self) -> usize {
        self.pools.len()
    }

    /// The lane of each pool, in order.
    pub fn lane_keys(&self) -> impl Iterator<Item = &LaneKeys> {
        self.pools.iter().map(WorkerPool::lane)
    }

    /// The job of one pool, as last read.
    ///
    /// # Panics
    /// If the index is out of range.
    #[must_use]
    pub fn job(&self, number: usize) -> &JobRecord {
        self.pools[number].job()
    }

    /// Whether this pool wants tasks and its last scan found none.
    #[must_use]
    pub fn is_starved(&self, number: usize) -> bool {
        self.pools[number].is_starved()
    }

    /// Adds idle workers.
    pub fn add_workers(&mut self, more: usize) {
        match &mut self.pools[..] {
            [only] => only.add_workers(more),
            _ => self.idle += more,
        }
    }

    /// Sets the number of idle workers, including those for which the next poll starts a run.
    pub(crate) fn set_idle_workers(&mut self, count: usize) {
        let current =
            self.idle + self.pools.iter().map(|pool| pool.idle_workers() + pool.starts().count()).sum::<usize>();
        self.add_workers(count.saturating_sub(current));
        self.remove_workers(current.saturating_sub(count));
    }

    /// Limits how many tasks may start now whose last run was lost.
    pub(crate) const fn set_suspect_slots(&mut self, slots: usize) {
        self.suspect_slots = slots;
    }

    /// See [`WorkerPool::share_claims`].
    pub fn share_claims(&mut self) {
        for pool in &mut self.pools {
            pool.share_claims();
        }
    }

    /// Says what the pools may store. Until then, they assume the latest version.
    pub fn set_layout(&mut self, layout: Layout) {
        for pool in &mut self.pools {
            pool.layout = layout;
        }
    }

    /// Names the worker of a run, which a queue stores with its end.
    pub fn set_worker(&mut self, index: u32, token: Revision, name: &str) {
        for pool in &mut self.pools {
            pool.set_worker(index, token, name);
        }
    }

    /// Removes idle workers.
    pub fn remove_workers(&mut self, fewer: usize) {
        if let [only] = &mut self.pools[..] {
            return only.remove_workers(fewer);
        }
        let idle = self.idle.min(fewer);
        self.idle -= idle;
        let mut missing = fewer - idle;
        // The remaining ones are about to get a task, which will be released.
        for pool in &mut self.pools {
            let before = pool.idle_workers();
            pool.remove_workers(missing);
            missing -= before - pool.idle_workers();
        }
    }

    /// A worker has ended its run.
    pub fn finished(&mut self, index: u32, token: Revision, end: End) {
        if let Some(pool) = self.pools.iter_mut().find(|pool| pool.holds(index, token)) {
            pool.finished(index, token, end);
        }
    }

    /// Whether any pool holds this run.
    #[must_use]
    pub fn holds(&self, index: u32, token: Revision) -> bool {
        self.pools.iter().any(|pool| pool.holds(index, token))
    }

    /// Releases all tasks.
    pub fn close(&mut self) {
        self.idle = 0;
        self.pools.iter_mut().for_each(WorkerPool::close);
    }

    /// See [`WorkerPool::mark_draining`].
    pub fn mark_draining(&mut self) {
        for pool in &mut self.pools {
            pool.mark_draining();
        }
    }

    /// See [`WorkerPool::dismiss`].
    pub fn dismiss(&mut self) {
        self.idle = 0;
        for pool in &mut self.pools {
            pool.dismiss();
        }
    }

    /// Whether no task is held and no write is pending.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.pools.iter().all(WorkerPool::is_done)
    }

    /// When to call [`PoolSet::poll`] again if nothing happens before.
    #[must_use]
    pub fn wake_ms(&self) -> u64 {
        self.pools.iter().map(WorkerPool::wake_ms).min().unwrap_or(u64::MAX)
    }

    /// See [`WorkerPool::set_wall_clock`].
    pub fn set_wall_clock(&mut self, ahead_ms: i64) {
        self.pools.iter_mut().for_each(|pool| pool.set_wall_clock(ahead_ms));
    }

    /// Returns the actions that are due, each with its pool. [`Effect::Ended`] is returned once all pools have ended.
    pub fn poll(&mut self, now_ms: u64) -> Vec<(usize, Effect)> {
        let claimed: usize = self.pools.iter().map(WorkerPool::claimed_suspects).sum();
        let mut suspect_slots = self.suspect_slots.saturating_sub(claimed);
        if self.pools.len() > 1 {
            for pool in &mut self.pools {
                pool.suspect_slots = suspect_slots;
            }
            self.share_out(now_ms);
        }
        let mut effects = Vec::new();
        for (number, pool) in self.pools.iter_mut().enumerate() {
            pool.suspect_slots = suspect_slots;
            let due = pool.poll(now_ms);
            suspect_slots = pool.suspect_slots;
            for effect in due {
                match effect {
                    Effect::Ended(reason) => drop(self.ended.insert(number, reason)),
                    Effect::Start(_) => {
                        self.ended.remove(&number);
                        effects.push((number, effect));
                    }
                    other => effects.push((number, other)),
                }
            }
        }
        if self.ended.len() == self.pools.len() {
            let named = |(number, reason): (usize, String)| match self.jobs.len() {
                1 => reason,
                _ => format!("{reason} ({})", self.pools[number].job().name),
            };
            let reasons: BTreeSet<_> = std::mem::take(&mut self.ended).into_iter().map(named).collect();
            effects.push((0, Effect::Ended(Vec::from_iter(reasons).join("; "))));
        }
        effects
    }

    /// Gives free workers to pools that have tasks for them.
    fn share_out(&mut self, now_ms: u64) {
        self.idle += self.pools.iter_mut().map(WorkerPool::withdraw).sum::<usize>();
        let ends = self.jobs.iter().skip(1).copied().chain([self.pools.len()]);
        let ranges: Vec<_> = self.jobs.iter().copied().zip(ends).map(|(from, to)| from..to).collect();
        let load = |pools: &[WorkerPool]| JobLoad {
            share: pools.first().map_or(1, |pool| pool.job().job.rules.share),
            busy: pools.iter().map(WorkerPool::busy).sum(),
            waiting: pools.iter().map(|pool| pool.waiting().saturating_sub(pool.free())).sum(),
        };
        let mut jobs: Vec<JobLoad> = ranges.iter().map(|range| load(&self.pools[range.clone()])).collect();
        self.fair_share.pass(now_ms, &jobs);
        while self.idle > 0
            && let Some(job) = self.fair_share.next(&mut jobs)
        {
            // Balance the lanes of a job. Those of a queue may never be empty, so a tie must not always favour one.
            let lanes = self.pools[ranges[job].clone()].iter_mut().filter(|pool| pool.waiting() > pool.free());
            let Some(pool) = lanes.min_by_key(|pool| (pool.busy() + pool.free(), pool.waiting_since_ms())) else {
                break;
            };
            pool.add_workers(1);
            self.idle -= 1;
        }
    }
}
