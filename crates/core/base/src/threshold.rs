//! Sizes at which an algorithm changes its method, splits its work or refuses it.
//!
//! Invariant: a threshold has its production value everywhere except inside [`Thresholds::apply`], which only tests and
//! the simulator call. Their data is small, so with production values they would run one side of each threshold only.
//! Like a planted defect, the values belong to the thread: a simulated cluster runs on one.

use std::cell::RefCell;
use std::mem::DropGuard;
use std::ops::RangeInclusive;

use crate::{Prng, limits};

/// Defines the thresholds, each with its production value and the small values that tests draw.
macro_rules! thresholds {
    ($($(#[$doc:meta])* $name:ident = $production:expr, $small:expr;)+) => {
        /// A size threshold of the crates `mvcc` and `node`.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Threshold {
            $($(#[$doc])* $name),+
        }

        impl Threshold {
            /// Every threshold.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// The value in a server.
            #[must_use]
            pub const fn production(self) -> usize {
                match self {
                    $(Self::$name => $production),+
                }
            }

            const fn small(self) -> RangeInclusive<usize> {
                match self {
                    $(Self::$name => $small),+
                }
            }
        }
    };
}

thresholds! {
    /// Keys in a count bucket; a larger one is split. The production value is part of the data format.
    BucketKeys = 2048, 2..=5;
    /// Keys that a range counts one by one; the rest is counted by buckets.
    CountedKeys = 128, 0..=2;
    /// Events that a count at a past revision may always read. With more events than this, and more than keys, it
    /// visits the keys.
    CountEvents = 256, 0..=8;
    /// Events that a range at a past revision reads to find deleted keys; with more, it finds them in history.
    PastEvents = 2048, 0..=8;
    /// History rows of one key that such a range steps over; with more, it seeks to the next key.
    HistoryRows = 8, 1..=3;
    /// Pairs that one partition reads from past revisions for a transaction over several, up to cluster version 6.
    PastPairs = 2048, 1..=6;
    /// Bytes of pairs that one partition reads for such a transaction. Beyond either, it is refused.
    FoundBytes = 4 * 1024 * 1024, 40..=200;
    /// Entries of the lease queue that are examined in one tick, so that no tick takes long.
    LeasesPerTick = 4096, 1..=2;
    /// Leases in one entry that expires them.
    LeasesPerExpiry = limits::LEASE_BATCH_MAX, 1..=2;
    /// Leases with keys in several partitions that end in one transaction.
    LeasesPerTransaction = limits::LEASE_BATCH_MAX, 1..=2;
    /// Changes that one call for a watch stream examines before other streams get their turn.
    WatchChanges = 4096, 1..=4;
    /// Finished transactions that one entry forgets.
    ForgottenTransactions = 1024, 1..=4;
    /// Runs of revisions that the frontier remembers after a gap. Those that are dropped count as a gap themselves.
    FrontierRuns = 4096, 1..=3;
    /// Bytes of waiting writes from which a round starts before the previous one has ended.
    QueuedBytes = 64 * 1024, 64..=2048;
    /// Bytes of large values in the average count bucket. The production value is part of the data format.
    BucketBytes = 512 * 1024, 16..=256;
    /// Bytes of rows after which a batch of the state machine takes no further command.
    BatchBytes = limits::APPLY_BYTES_MAX, 512..=4096;
    /// Bytes of queued transactions that one entry executes. The production value is part of the data format.
    CascadeBytes = 4 * 1024 * 1024, 40..=200;
    /// Bytes of pairs in all votes of a transaction. If its response needs more, they are read after the commit.
    VoteBytes = 256 * 1024, 40..=400;
}

const COUNT: usize = Threshold::ALL.len();

thread_local! {
    static ACTIVE: RefCell<Option<(Thresholds, Coverage)>> = const { RefCell::new(None) };
}

impl Threshold {
    /// The value in effect.
    #[must_use]
    pub fn get(self) -> usize {
        ACTIVE.with_borrow(|active| active.as_ref().map_or(self.production(), |(values, _)| values.0[self as usize]))
    }

    /// Whether `size` is above the threshold.
    #[must_use]
    pub fn is_exceeded_by(self, size: usize) -> bool {
        self.record(size > self.get())
    }

    /// `size`, but no more than the threshold.
    #[must_use]
    pub fn cap(self, size: usize) -> usize {
        if self.is_exceeded_by(size) { self.get() } else { size }
    }

    /// Records the side that was taken, for code that makes the comparison itself. Returns `is_exceeded`.
    pub fn record(self, is_exceeded: bool) -> bool {
        ACTIVE.with_borrow_mut(|active| {
            if let Some((_, coverage)) = active {
                coverage.0[self as usize][usize::from(is_exceeded)] += 1;
            }
        });
        is_exceeded
    }
}

/// A value for each threshold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Thresholds([usize; COUNT]);

impl Thresholds {
    /// The values in a server.
    #[must_use]
    pub fn production() -> Self {
        Self(std::array::from_fn(|index| Threshold::ALL[index].production()))
    }

    /// Small values, drawn at random.
    #[must_use]
    pub fn small(prng: &mut Prng) -> Self {
        Self(std::array::from_fn(|index| {
            let (least, most) = Threshold::ALL[index].small().into_inner();
            least + prng.below((most - least + 1) as u64) as usize
        }))
    }

    /// Restores the production values of the thresholds that reject requests, for clients that expect every request to
    /// be accepted.
    #[must_use]
    pub fn without_refusals(self) -> Self {
        self.with_production(Threshold::PastPairs).with_production(Threshold::FoundBytes)
    }

    /// Restores the production value of one threshold.
    #[must_use]
    pub fn with_production(mut self, threshold: Threshold) -> Self {
        self.0[threshold as usize] = threshold.production();
        self
    }

    /// Calls `run` with these values in effect on this thread, and reports which sides of them it reached.
    pub fn apply<T>(self, run: impl FnOnce() -> T) -> (T, Coverage) {
        let previous = ACTIVE.replace(Some((self, Coverage::default())));
        let _restore = DropGuard::new(previous, |previous| ACTIVE.set(previous));
        let result = run();
        (result, ACTIVE.take().map_or_default(|(_, coverage)| coverage))
    }
}

/// How often sizes were within each threshold, and how often above it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Coverage([[u64; 2]; COUNT]);

impl Coverage {
    /// Adds the counts of another run.
    pub fn merge(&mut self, other: &Self) {
        for (sum, count) in self.0.as_flattened_mut().iter_mut().zip(other.0.as_flattened()) {
            *sum += count;
        }
    }

    /// The thresholds of which a side was never reached.
    #[must_use]
    pub fn missed(&self) -> Vec<Threshold> {
        Threshold::ALL.iter().copied().filter(|threshold| self.0[*threshold as usize].contains(&0)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_values_end_with_the_call_and_both_sides_are_counted() {
        let (bucket, small) = (Threshold::BucketKeys, Thresholds::small(&mut Prng::new(1)));
        let (is_exceeded, mut coverage) = small.apply(|| bucket.is_exceeded_by(6));
        assert!(is_exceeded && coverage.missed().contains(&bucket));
        coverage.merge(&small.apply(|| bucket.cap(2)).1);
        assert!(!coverage.missed().contains(&bucket));
        assert!(std::panic::catch_unwind(|| small.apply(|| panic!("a failed test"))).is_err());
        assert_eq!(bucket.get(), 2048);
    }
}
