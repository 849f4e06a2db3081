//! The counters of key-value calls, in the form in which members exchange them for the console's charts.

use std::sync::atomic::Ordering;

use api::methods::Method;

use super::AllCalls;
use crate::metrics::BOUNDS;

/// Counts of finished calls.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct KvCalls {
    /// Calls of `Range`, for each bucket of their duration.
    #[prost(uint64, repeated, tag = "1")]
    pub reads: Vec<u64>,
    /// Calls of `Put`, `DeleteRange`, `Txn` and `Commit`, likewise.
    #[prost(uint64, repeated, tag = "2")]
    pub writes: Vec<u64>,
    /// Those of either kind that failed.
    #[prost(uint64, tag = "3")]
    pub errors: u64,
}

impl KvCalls {
    /// The upper bounds of the buckets in microseconds. One more bucket has all longer calls.
    pub const BOUNDS_US: [u64; BOUNDS.len()] = BOUNDS;
}

impl AllCalls {
    /// The key-value calls since the member started.
    pub fn kv(&self) -> KvCalls {
        let mut sum = KvCalls { reads: vec![0; BOUNDS.len() + 1], writes: vec![0; BOUNDS.len() + 1], errors: 0 };
        let threads = self.0.lock();
        for (calls, method) in threads.iter().flat_map(|thread| thread.methods.iter().zip(Method::ALL)) {
            let counts = match method {
                Method::KvRange => &mut sum.reads,
                Method::KvPut | Method::KvDeleteRange | Method::KvTxn | Method::CommitsCommit => &mut sum.writes,
                _ => continue,
            };
            for (count, bucket) in counts.iter_mut().zip(&calls.took.buckets) {
                *count += bucket.load(Ordering::Relaxed);
            }
            sum.errors += calls.handled[1..].iter().map(|counter| counter.get()).sum::<u64>();
        }
        sum
    }
}
