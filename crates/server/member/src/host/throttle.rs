//! Paces the background work of the host's threads by the node's [budget](node::budget).
//!
//! Invariant: a worker waits only for its own debt, so none can starve another.

use std::time::Duration;

use base::Instant;
use node::budget::{BackgroundWork, Bucket};
use parking_lot::Mutex;

use crate::clock;

/// A worker counts as running for this long after it has repaid its debt.
const RUNNING_PERIOD: Duration = Duration::from_millis(500);
/// How often a waiting thread checks whether its work has become urgent.
const URGENCY_INTERVAL: Duration = Duration::from_millis(10);

/// A kind of background work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Worker {
    /// The copies of splits and merges.
    Copy,
    Sweep,
    Compaction,
    Scrub,
}

#[derive(Debug, Default)]
struct State {
    /// The bytes per second for each worker, if they are limited.
    share: Option<u64>,
    /// For each worker, its debt, and until when it counts as running.
    workers: [(Bucket, Instant); 4],
    copied_bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Throttle(Mutex<State>);

impl Throttle {
    /// Counts work that is done, and returns how long the worker should pause. Urgent work is never delayed.
    pub(crate) fn charge(&self, worker: Worker, bytes: u64, is_urgent: bool) -> Duration {
        let (now, mut state) = (clock::now(), self.0.lock());
        let share = state.share.filter(|_| !is_urgent);
        state.copied_bytes += if worker == Worker::Copy { bytes } else { 0 };
        let (bucket, running_until) = &mut state.workers[worker as usize];
        match share {
            Some(share) => bucket.charge(now, bytes, share),
            None => *bucket = Bucket::default(),
        }
        *running_until = now + bucket.delay(now) + RUNNING_PERIOD;
        bucket.delay(now)
    }

    /// Like [`Self::charge`], but blocks the thread until the pause is over or the work is urgent.
    pub(crate) fn pace(&self, worker: Worker, bytes: u64, is_urgent: impl Fn() -> bool) {
        let resume_at = clock::now() + self.charge(worker, bytes, is_urgent());
        while clock::now() < resume_at && !is_urgent() {
            std::thread::sleep(resume_at.since(clock::now()).min(URGENCY_INTERVAL));
        }
    }

    /// Takes the node's current share, and returns the work since the last call.
    pub(crate) fn exchange(&self, now: Instant, share: Option<u64>) -> BackgroundWork {
        let mut state = self.0.lock();
        state.share = share;
        let workers = state.workers.iter().filter(|(_, running_until)| now < *running_until).count() as u64;
        BackgroundWork { workers, copied_bytes: std::mem::take(&mut state.copied_bytes) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_waits_for_its_own_debt_unless_it_is_urgent_or_not_limited() {
        let throttle = Throttle::default();
        let waits = |worker, bytes, is_urgent| throttle.charge(worker, bytes, is_urgent) > Duration::from_secs(500);
        assert!(!waits(Worker::Copy, 1000, false));
        assert_eq!(throttle.exchange(Instant(0), Some(1)), BackgroundWork { workers: 1, copied_bytes: 1000 });
        assert!(waits(Worker::Sweep, 1000, false) && waits(Worker::Sweep, 0, false));
        assert!(!waits(Worker::Compaction, 0, false));
        assert!(!waits(Worker::Sweep, 1000, true) && !waits(Worker::Sweep, 0, false));
        assert_eq!(throttle.exchange(Instant(0), None), BackgroundWork { workers: 3, copied_bytes: 0 });
    }
}
