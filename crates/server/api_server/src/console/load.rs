//! Request rates and latencies, from the difference between two readings of the members' counters.

use std::time::Duration;

use member::metrics::calls::kv::KvCalls;
use serde_json::{Value, json};

const BUCKETS: usize = KvCalls::BOUNDS_US.len() + 1;

/// Calls per second, for each bucket of their duration.
type Rates = [f64; BUCKETS];

/// The load of one or more members.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    reads: Rates,
    writes: Rates,
    errors: f64,
}

impl Load {
    /// `None` if the member has restarted in between, or has other buckets.
    pub(super) fn between(before: &KvCalls, after: &KvCalls, elapsed: Duration) -> Option<Self> {
        let rate = |before: u64, after: u64| Some(after.checked_sub(before)? as f64 / elapsed.as_secs_f64());
        let rates = |before: &[u64], after: &[u64]| -> Option<Rates> {
            let rates = before.iter().zip(after).map(|(before, after)| rate(*before, *after));
            rates.collect::<Option<Vec<_>>>()?.try_into().ok()
        };
        Some(Self {
            reads: rates(&before.reads, &after.reads)?,
            writes: rates(&before.writes, &after.writes)?,
            errors: rate(before.errors, after.errors)?,
        })
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            reads: std::array::from_fn(|bucket| self.reads[bucket] + other.reads[bucket]),
            writes: std::array::from_fn(|bucket| self.writes[bucket] + other.writes[bucket]),
            errors: self.errors + other.errors,
        }
    }

    pub(super) fn requests_per_second(self) -> f64 {
        self.reads.iter().chain(&self.writes).sum()
    }

    pub(super) fn describe(self) -> Value {
        json!({
            "reads_per_second": self.reads.iter().sum::<f64>(),
            "writes_per_second": self.writes.iter().sum::<f64>(),
            "errors_per_second": self.errors,
            "read_p50_ms": quantile_ms(&self.reads, 0.5),
            "read_p99_ms": quantile_ms(&self.reads, 0.99),
            "write_p50_ms": quantile_ms(&self.writes, 0.5),
            "write_p99_ms": quantile_ms(&self.writes, 0.99),
        })
    }
}

/// Interpolates within a bucket. The last bucket has no upper bound, and yields its lower one.
fn quantile_ms(rates: &Rates, quantile: f64) -> Option<f64> {
    let mut rank = Some(rates.iter().sum::<f64>() * quantile).filter(|rank| *rank > 0.0)?;
    let mut lower = 0.0;
    for (&rate, bound_us) in rates.iter().zip(KvCalls::BOUNDS_US) {
        let upper = bound_us as f64 / 1000.0;
        if rank <= rate {
            return Some(lower + (upper - lower) * rank / rate);
        }
        (rank, lower) = (rank - rate, upper);
    }
    Some(lower)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads that took between 1 and 2 ms, and reads that took longer than any bound.
    fn calls(quick: u64, slow: u64) -> KvCalls {
        let mut reads = vec![0; BUCKETS];
        (reads[5], reads[BUCKETS - 1]) = (quick, slow);
        KvCalls { reads, writes: vec![0; BUCKETS], errors: slow }
    }

    #[test]
    fn only_the_calls_between_two_readings_count() {
        let load = Load::between(&calls(1000, 0), &calls(1080, 20), Duration::from_secs(4)).unwrap();
        let expected = json!({
            "reads_per_second": 50.0, "writes_per_second": 0.0, "errors_per_second": 10.0,
            "read_p50_ms": 1.625, "read_p99_ms": 8192.0, "write_p50_ms": null, "write_p99_ms": null,
        });
        assert_eq!(load.plus(load).describe(), expected);
    }

    #[test]
    fn counters_that_cannot_be_compared_yield_no_load() {
        for after in [calls(1, 0), KvCalls::default()] {
            assert!(Load::between(&calls(2, 0), &after, Duration::from_secs(1)).is_none());
        }
    }
}
