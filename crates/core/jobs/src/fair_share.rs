//! Chooses which of several jobs gets the next idle worker.
//!
//! Invariant: jobs that have tasks get worker time in proportion to their shares, however long their tasks take. A job
//! earns no credit while it is idle.

/// The cost of a millisecond at share 1. Large enough that division by higher shares loses little to rounding.
const COST: u64 = 1_000_000;

/// What one job has used.
#[derive(Debug, Clone, Copy, Default)]
struct Job {
    /// Milliseconds of workers, divided by its share.
    used: u64,
    busy: u64,
    /// Workers whose first millisecond is in `used` already.
    begun: u64,
    /// It has tasks, or had some a moment ago.
    is_active: bool,
}

/// Tracks the worker time that each job has used.
#[derive(Debug, Clone, Default)]
pub struct FairShare {
    jobs: Vec<Job>,
    seen_ms: u64,
}

/// The current load of one job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct JobLoad {
    /// 1 to 100.
    pub share: u32,
    /// Workers that it has.
    pub busy: usize,
    /// Tasks that wait for a worker.
    pub waiting: usize,
}

impl JobLoad {
    fn cost(self, ms: u64) -> u64 {
        ms.saturating_mul(COST) / u64::from(self.share.max(1))
    }
}

impl FairShare {
    /// Accounts for the time since the last call. `jobs` must list the same jobs in the same order on every call.
    pub fn pass(&mut self, now_ms: u64, jobs: &[JobLoad]) {
        let passed_ms = if self.jobs.is_empty() { 0 } else { now_ms.saturating_sub(self.seen_ms) };
        self.seen_ms = now_ms;
        self.jobs.resize(jobs.len(), Job::default());
        for (job, load) in self.jobs.iter_mut().zip(jobs) {
            if passed_ms > 0 {
                let begun = std::mem::take(&mut job.begun);
                job.used += load.cost(passed_ms.saturating_mul(job.busy).saturating_sub(begun));
            }
            job.busy = load.busy as u64;
            job.is_active &= load.busy + load.waiting > 0;
        }
        let least = self.jobs.iter().filter(|job| job.is_active).map(|job| job.used).min().unwrap_or(0);
        for (job, load) in self.jobs.iter_mut().zip(jobs).filter(|(job, load)| !job.is_active && load.waiting > 0) {
            debug_assert_eq!(job.busy, load.busy as u64, "the busy count is out of date");
            (job.used, job.is_active) = (job.used.max(least), true);
        }
    }

    /// Assigns a worker to a job with waiting tasks, and updates `jobs`. Returns `None` if no task is waiting.
    pub fn next(&mut self, jobs: &mut [JobLoad]) -> Option<usize> {
        let waits = |at: &usize| jobs[*at].waiting > 0;
        let chosen = (0..jobs.len().min(self.jobs.len())).filter(waits).min_by_key(|&at| self.jobs[at].used)?;
        let (job, load) = (&mut self.jobs[chosen], &mut jobs[chosen]);
        // Charge a minimum per task. Otherwise all workers that are idle at the same time would go to one job.
        job.used += load.cost(1);
        (job.busy, job.begun) = (job.busy + 1, job.begun + 1);
        (load.waiting, load.busy) = (load.waiting - 1, load.busy + 1);
        Some(chosen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many milliseconds of workers each job gets; a job is its share, how long its tasks take, and when it begins.
    fn run(workers: usize, jobs: &[(u32, u64, u64)]) -> Vec<u64> {
        let mut fair_share = FairShare::default();
        let mut ends: Vec<(u64, usize)> = Vec::new();
        let mut got = vec![0; jobs.len()];
        for now in 0..100_000 {
            ends.retain(|(end, _)| *end > now);
            let busy = |at: usize| ends.iter().filter(|(_, job)| *job == at).count();
            let load = |(at, &(share, _, from)): (usize, &(u32, u64, u64))| {
                let waiting = if now >= from { 1000 } else { 0 };
                JobLoad { share, busy: busy(at), waiting }
            };
            let mut load: Vec<JobLoad> = jobs.iter().enumerate().map(load).collect();
            fair_share.pass(now, &load);
            while ends.len() < workers
                && let Some(at) = fair_share.next(&mut load)
            {
                ends.push((now + jobs[at].1, at));
                got[at] += jobs[at].1;
            }
        }
        got
    }

    fn is_about(got: u64, expected: u64) -> bool {
        got.abs_diff(expected) * 20 < expected
    }

    #[test]
    fn workers_are_divided_by_shares_however_long_tasks_take() {
        for workers in [1, 3, 10] {
            let got = run(workers, &[(10, 700, 0), (10, 7, 0), (40, 30, 0)]);
            let unit = workers as u64 * 100_000 / 6;
            assert!(
                is_about(got[0], unit) && is_about(got[1], unit) && is_about(got[2], 4 * unit),
                "{workers}: {got:?}"
            );
        }
    }

    #[test]
    fn a_job_that_begins_later_does_not_catch_up() {
        let got = run(4, &[(10, 20, 0), (10, 20, 50_000)]);
        assert!(is_about(got[0], 300_000) && is_about(got[1], 100_000), "{got:?}");
    }

    #[test]
    fn free_workers_go_to_jobs_with_waiting_tasks() {
        let mut fair_share = FairShare::default();
        let mut jobs = [JobLoad { share: 100, ..JobLoad::default() }, JobLoad { share: 1, busy: 0, waiting: 2 }];
        fair_share.pass(5, &jobs);
        assert_eq!(
            [fair_share.next(&mut jobs), fair_share.next(&mut jobs), fair_share.next(&mut jobs)],
            [Some(1), Some(1), None]
        );
    }
}
