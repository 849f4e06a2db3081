//! Shares workers among several pools: the lanes of one job, or several jobs.
//!
//! Invariant: an idle worker belongs to no pool until one has a task for it, and [`FairShare`] then picks the job. A
//! single pool owns all workers, and nothing is decided here.

use std::collections::{BTreeMap, BTreeSet};

use base::{Prng, Revision};

use crate::fair_share::{Doing, FairShare};
use crate::keys::Place;
use crate::record::Known;
use crate::worker_pool::{Crew, Effect, End};

/// Maximum pools per host. Each may hold a session and scans on its own.
pub const CREWS_MAX: usize = 64;
/// Maximum concurrent tasks per worker process.
pub const ROOM_MAX: usize = 1000;

/// Worker pools that share workers, addressed by index.
#[derive(Debug)]
pub struct Crews {
    crews: Vec<Crew>,
    /// The number of the first crew of each job.
    jobs: Vec<usize>,
    fair_share: FairShare,
    /// Workers that belong to no crew.
    idle: usize,
    /// Crews with nothing more to do, and why.
    ended: BTreeMap<usize, String>,
}

impl Crews {
    /// Creates one pool for each lane of each job.
    #[must_use]
    pub fn new(jobs: &[Known], seed: u64, patience_ms: u64) -> Self {
        let mut prng = Prng::new(seed);
        let (mut crews, mut firsts) = (Vec::new(), Vec::new());
        for known in jobs {
            firsts.push(crews.len());
            let places = known.places().into_iter();
            crews.extend(places.map(|place| Crew::new(known.clone(), place, prng.next_u64(), patience_ms)));
        }
        if crews.len() > 1 {
            crews.iter_mut().for_each(Crew::scout);
        }
        Self { crews, jobs: firsts, fair_share: FairShare::default(), idle: 0, ended: BTreeMap::new() }
    }

    /// The pool at this index.
    ///
    /// # Panics
    /// If the index is out of range.
    pub fn at(&mut self, number: usize) -> &mut Crew {
        &mut self.crews[number]
    }

    /// The number of pools.
    #[must_use]
    pub fn count(&self) -> usize {
        self.crews.len()
    }

    /// The lane of each pool, in order.
    pub fn places(&self) -> impl Iterator<Item = &Place> {
        self.crews.iter().map(Crew::place)
    }

    /// The job of one pool, as last read.
    ///
    /// # Panics
    /// If the index is out of range.
    #[must_use]
    pub fn job(&self, number: usize) -> &Known {
        self.crews[number].job()
    }

    /// Whether this pool wants tasks and its last scan found none.
    #[must_use]
    pub fn is_hungry(&self, number: usize) -> bool {
        self.crews[number].is_hungry()
    }

    /// Adds idle workers.
    pub fn ready(&mut self, more: usize) {
        match &mut self.crews[..] {
            [only] => only.ready(more),
            _ => self.idle += more,
        }
    }

    /// Removes idle workers.
    pub fn left(&mut self, fewer: usize) {
        if let [only] = &mut self.crews[..] {
            return only.left(fewer);
        }
        let idle = self.idle.min(fewer);
        self.idle -= idle;
        let mut missing = fewer - idle;
        // The remaining ones are about to get a task, which will be released.
        for crew in &mut self.crews {
            let before = crew.room();
            crew.left(missing);
            missing -= before - crew.room();
        }
    }

    /// A worker has ended its run.
    pub fn finished(&mut self, index: u32, token: Revision, end: End) {
        if let Some(crew) = self.crews.iter_mut().find(|crew| crew.holds(index, token)) {
            crew.finished(index, token, end);
        }
    }

    /// Whether any pool holds this run.
    #[must_use]
    pub fn holds(&self, index: u32, token: Revision) -> bool {
        self.crews.iter().any(|crew| crew.holds(index, token))
    }

    /// Releases all tasks.
    pub fn close(&mut self) {
        self.idle = 0;
        self.crews.iter_mut().for_each(Crew::close);
    }

    /// Whether no task is held and no write is pending.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.crews.iter().all(Crew::is_done)
    }

    /// When to call [`Crews::poll`] again if nothing happens before.
    #[must_use]
    pub fn wake_ms(&self) -> u64 {
        self.crews.iter().map(Crew::wake_ms).min().unwrap_or(u64::MAX)
    }

    /// Returns the actions that are due, each with its pool. [`Effect::Ended`] is returned once all pools have ended.
    pub fn poll(&mut self, now_ms: u64) -> Vec<(usize, Effect)> {
        if self.crews.len() > 1 {
            self.share_out(now_ms);
        }
        let mut effects = Vec::new();
        for (number, crew) in self.crews.iter_mut().enumerate() {
            for effect in crew.poll(now_ms) {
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
        if self.ended.len() == self.crews.len() {
            let named = |(number, reason): (usize, String)| match self.jobs.len() {
                1 => reason,
                _ => format!("{reason} ({})", self.crews[number].job().name),
            };
            let reasons: BTreeSet<_> = std::mem::take(&mut self.ended).into_iter().map(named).collect();
            effects.push((0, Effect::Ended(Vec::from_iter(reasons).join("; "))));
        }
        effects
    }

    /// Gives free workers to crews that have tasks for them.
    fn share_out(&mut self, now_ms: u64) {
        self.idle += self.crews.iter_mut().map(Crew::withdraw).sum::<usize>();
        let ends = self.jobs.iter().skip(1).copied().chain([self.crews.len()]);
        let ranges: Vec<_> = self.jobs.iter().copied().zip(ends).map(|(from, to)| from..to).collect();
        let doing = |crews: &[Crew]| Doing {
            share: crews.first().map_or(1, |crew| crew.job().job.rules.share),
            busy: crews.iter().map(Crew::busy).sum(),
            waiting: crews.iter().map(|crew| crew.waiting().saturating_sub(crew.free())).sum(),
        };
        let mut jobs: Vec<Doing> = ranges.iter().map(|range| doing(&self.crews[range.clone()])).collect();
        self.fair_share.pass(now_ms, &jobs);
        while self.idle > 0
            && let Some(job) = self.fair_share.next(&mut jobs)
        {
            // Balance the lanes of a job.
            let lanes = self.crews[ranges[job].clone()].iter_mut().filter(|crew| crew.waiting() > crew.free());
            let Some(crew) = lanes.min_by_key(|crew| crew.busy() + crew.free()) else { break };
            crew.ready(1);
            self.idle -= 1;
        }
    }
}
