//! The token buckets of one limit. They are given the time.
//!
//! Invariant: a request starts only when the requests before it are paid for. It may then take more tokens than there
//! are, so a request of any size can pass, and later ones wait in the order of their arrival.

use std::time::{Duration, Instant};

use mvcc::{Limit, Resource};

use crate::shared::sliding::Sliding;

/// The tokens that a bucket saves, as the time in which they accrue.
const BURST: Duration = Duration::from_millis(500);
/// The most that a range prepays before any response is known.
const FIRST_ESTIMATE_BYTES_MAX: f64 = 1024.0 * 1024.0;
const RATES: usize = Resource::ReadBytes as usize + 1;

/// What a request takes from each rate, by [`Resource`]. It does not wait for the rates with `None`.
pub(super) type Amounts = [Option<f64>; RATES];

/// The kind and size of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cost {
    /// A write, with the size of its keys and values.
    Write(usize),
    /// A read of single keys.
    Get,
    /// A read of ranges. It prepays the size of recent responses, because many may start before the first one ends.
    Range,
}

/// The buckets and the recent usage of one limit on one member.
#[derive(Debug)]
pub(super) struct Rates {
    buckets: [Option<Bucket>; RATES],
    used: Sliding<[f64; RATES]>,
    range_bytes: f64,
}

#[derive(Debug)]
struct Bucket {
    per_second: f64,
    /// Negative while requests wait.
    tokens: f64,
    updated_at: Instant,
}

impl Rates {
    pub(super) fn new(limit: &Limit, now: Instant) -> Self {
        let rate = |resource: Resource| limit.bounds.get(&resource).map(|max| *max as f64);
        let bucket = |per_second: f64| Bucket { per_second, tokens: per_second * BURST.as_secs_f64(), updated_at: now };
        Self {
            buckets: std::array::from_fn(|at| rate(Resource::ALL[at]).map(bucket)),
            used: Sliding::new(now),
            range_bytes: rate(Resource::ReadBytes).map_or(0.0, |rate| FIRST_ESTIMATE_BYTES_MAX.min(rate / 10.0)),
        }
    }

    pub(super) fn amounts(&self, cost: Cost) -> Amounts {
        match cost {
            Cost::Write(bytes) => [Some(1.0), (bytes > 0).then_some(bytes as f64), None, None],
            Cost::Get => [None, None, Some(1.0), Some(0.0)],
            Cost::Range => [None, None, Some(1.0), Some(self.range_bytes)],
        }
    }

    /// How long a request must wait; [`Duration::MAX`] at a rate of 0.
    pub(super) fn wait(&mut self, amounts: &Amounts, now: Instant) -> Duration {
        let needed = self.buckets.iter_mut().zip(amounts).filter_map(|(bucket, amount)| amount.and(bucket.as_mut()));
        needed.map(|bucket| bucket.wait(now)).max().unwrap_or_default()
    }

    /// Takes tokens, or returns them if the amounts are negative.
    pub(super) fn take(&mut self, amounts: &Amounts, now: Instant) {
        let used = self.used.at(now);
        for ((bucket, used), amount) in self.buckets.iter_mut().zip(used).zip(amounts) {
            if let (Some(bucket), Some(amount)) = (bucket, amount) {
                bucket.refill(now);
                bucket.tokens -= amount;
                *used += amount;
            }
        }
    }

    /// A read of ranges has returned this many bytes.
    pub(super) fn on_range(&mut self, bytes: f64) {
        self.range_bytes = f64::midpoint(self.range_bytes, bytes);
    }

    /// The recent usage of a rate, per second.
    pub(super) fn used(&mut self, resource: Resource, now: Instant) -> f64 {
        self.used.rates(now).iter().map(|(used, factor)| used[resource as usize] * factor).sum::<f64>().max(0.0)
    }
}

impl Bucket {
    fn refill(&mut self, now: Instant) {
        let accrued = self.per_second * now.saturating_duration_since(self.updated_at).as_secs_f64();
        self.tokens = (self.tokens + accrued).min(self.per_second * BURST.as_secs_f64());
        self.updated_at = self.updated_at.max(now);
    }

    fn wait(&mut self, now: Instant) -> Duration {
        self.refill(now);
        // At a rate of 0, the quotient is infinite or not a number.
        Duration::try_from_secs_f64(self.tokens.min(0.0).abs() / self.per_second).unwrap_or(Duration::MAX)
    }
}

#[cfg(test)]
mod tests {
    use mvcc::LimitSubject;

    use super::*;

    fn rates(resource: Resource, max: u64, now: Instant) -> Rates {
        let (subject, bounds) = (LimitSubject::User("u".into()), [(resource, max)].into());
        Rates::new(&Limit { name: "l".into(), subject, bounds, is_observed: false, expires_ms: None }, now)
    }

    /// How many of a thousand requests per second start within ten seconds, after an idle minute.
    fn started(resource: Resource, max: u64, cost: Cost) -> usize {
        let created = Instant::now();
        let (mut rates, at) = (rates(resource, max, created), |ms: u64| created + Duration::from_millis(60_000 + ms));
        let starts = (0..10_000).filter_map(|ms| {
            let amounts = rates.amounts(cost);
            let wait = Some(rates.wait(&amounts, at(ms))).filter(|wait| *wait <= Duration::from_secs(1))?;
            rates.take(&amounts, at(ms));
            Some(at(ms) + wait)
        });
        starts.filter(|start| *start < at(10_000)).count()
    }

    #[test]
    fn a_rate_holds_within_its_burst_and_applies_only_to_its_resource() {
        assert!((2000..=2101).contains(&started(Resource::Writes, 200, Cost::Write(9))));
        assert_eq!(started(Resource::Reads, 1, Cost::Get), 11);
        assert_eq!(started(Resource::WriteBytes, 1000, Cost::Write(4000)), 3, "a write above the rate can pass");
        assert_eq!(started(Resource::Writes, 0, Cost::Write(0)), 0);
        assert_eq!(started(Resource::Writes, 0, Cost::Range), 10_000);
        assert_eq!(started(Resource::WriteBytes, 0, Cost::Write(0)), 10_000, "a delete writes no bytes");
        assert_eq!(started(Resource::Writes, u64::MAX, Cost::Write(9)), 10_000);
    }

    #[test]
    fn concurrent_ranges_prepay_the_size_of_recent_responses() {
        let now = Instant::now();
        let mut rates = rates(Resource::ReadBytes, 20_000_000, now);
        (0..20).for_each(|_| rates.on_range(8e6));
        let amounts = rates.amounts(Cost::Range);
        let waits = [(); 4].map(|()| (rates.wait(&amounts, now).as_millis(), rates.take(&amounts, now)).0);
        assert_eq!(waits, [0, 0, 299, 699]);
    }
}
