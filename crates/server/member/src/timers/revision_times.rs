//! When the store had reached which revision, as far back as the retention of history.
//!
//! Invariant: a sample says only that its revision was reached by its time. Dropping a sample, or dating it too late,
//! therefore retains more history, and the samples of different members can be combined.

use std::cmp::Reverse;
use std::time::Duration;

use base::{Instant, Revision};

/// A retention is divided into at most this many steps.
const SAMPLES_MAX: u32 = 1000;

/// Samples that ascend in both time and revision.
#[derive(Debug, Default)]
pub struct RevisionTimes(Vec<(Instant, Revision)>);

impl RevisionTimes {
    /// Adds samples in any order, and drops those that others imply.
    pub(crate) fn add(&mut self, samples: impl IntoIterator<Item = (Instant, Revision)>) {
        self.0.extend(samples);
        self.0.sort_by_key(|&(time, revision)| (time, Reverse(revision)));
        self.0.dedup_by(|(_, later), (_, earlier)| *later <= *earlier);
    }

    /// Drops the samples that a retention does not need. Returns the newest revision that is at least that old.
    pub(crate) fn expire(&mut self, now: Instant, retention: Duration) -> Option<Revision> {
        self.0.dedup_by(|(later, _), (earlier, _)| later.since(*earlier) < retention / SAMPLES_MAX);
        let expired = self.0.partition_point(|(time, _)| now.since(*time) >= retention);
        self.0.drain(..expired.checked_sub(1)?);
        self.0.first().map(|(_, revision)| *revision)
    }

    pub(super) fn samples(&self) -> &[(Instant, Revision)] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(hour: u64, revision: i64) -> (Instant, Revision) {
        (Instant(0) + Duration::from_hours(hour), Revision(revision))
    }

    #[test]
    fn combined_samples_have_the_earliest_known_time_of_each_revision() {
        let mut times = RevisionTimes::default();
        times.add([sample(5, 20), sample(6, 3), sample(7, 30)]);
        times.add([sample(1, 10), sample(4, 20), sample(7, 31), sample(8, 31)]);
        assert_eq!(times.samples(), [sample(1, 10), sample(4, 20), sample(7, 31)]);
    }

    #[test]
    fn a_year_of_samples_is_bounded_and_none_expires_early() {
        let mut times = RevisionTimes::default();
        for hour in (0..365 * 24).step_by(2) {
            let (now, current) = sample(hour, hour.cast_signed());
            times.add([(now, current)]);
            match times.expire(now, Duration::from_hours(4000)) {
                Some(expired) => assert!((4000..4004).contains(&(current.0 - expired.0)), "{expired} at {hour}"),
                None => assert!(hour < 4000, "{hour}"),
            }
            assert!(times.samples().len() <= SAMPLES_MAX as usize + 1, "{hour}");
        }
    }
}
