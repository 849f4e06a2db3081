//! A client that repeatedly grants a lease and attaches keys to it. It then renews the lease, revokes it or lets it
//! expire, and reads the resulting state.
//!
//! Invariant: no other client writes these keys, and they are always attached to a lease. Every request is recorded. An
//! expiry is not, because no client can observe its time; it is inferred from the responses.

use std::time::Duration;

use check::history::{Bytes, Lease, Op, Put, Range, Request, Response, Txn};
use tokio::time::{Instant, sleep};

use super::worker::Worker;

/// Where the keys of all holders are.
pub(crate) const KEYS: &str = "lease/";
/// Seconds a lease is granted for. A server may give more.
const TTL_S: std::ops::Range<u64> = 2..4;
/// Interval between polls of a lease.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of polls after which a lease that has not expired is abandoned.
const POLLS_MAX: u32 = 100;

/// Holds leases until the load is over.
pub(crate) async fn hold(mut worker: Worker) {
    while !worker.shared().is_over() {
        let ttl = (TTL_S.start + worker.below(TTL_S.end - TTL_S.start)).cast_signed();
        let Some((id, granted_s)) = call(&mut worker, Lease::Grant { id: 0, ttl }).await else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        attach(&mut worker, id).await;
        if worker.below(2) == 0 {
            renew(&mut worker, id, granted_s).await;
        }
        if worker.below(3) == 0 || worker.shared().is_over() {
            call(&mut worker, Lease::Revoke { id }).await;
            // The revocation was sent but may not have arrived; both requests are recorded.
            call(&mut worker, Lease::KeepAlive { id }).await;
        } else {
            wait_for_expiry(&mut worker, id).await;
        }
        let keys = own_keys(&worker);
        worker.call(Request::Range(keys)).await;
    }
}

/// Sends a lease request. Returns the lease ID and its TTL in seconds, if the request succeeded.
async fn call(worker: &mut Worker, lease: Lease) -> Option<(i64, i64)> {
    match worker.call(Request::Lease(lease)).await? {
        (_, Response::Lease { id, ttl }) => Some((id, ttl)),
        _ => None,
    }
}

/// This client's keys.
fn own_keys(worker: &Worker) -> Range {
    worker.shared().range(&format!("{KEYS}{}/", worker.client()))
}

/// Puts a key on the lease, and at times two more at once.
async fn attach(worker: &mut Worker, lease: i64) {
    let mut put = |name: &str| {
        let key: Bytes = worker.shared().key(&format!("{KEYS}{}/{name}", worker.client()));
        Put { key, value: worker.value(), lease, ..Put::default() }
    };
    let (one, two, three) = (put("a"), put("b"), put("c"));
    worker.call(Request::Put(one)).await;
    if worker.below(2) == 0 {
        let txn = Txn { success: vec![Op::Put(two), Op::Put(three)], ..Txn::default() };
        worker.call(Request::Txn(txn)).await;
    }
}

/// Keeps the lease alive beyond the time it was granted for.
async fn renew(worker: &mut Worker, id: i64, granted_s: i64) {
    let granted = Duration::from_secs(granted_s.max(1).unsigned_abs());
    let until = Instant::now() + granted + granted / 2;
    while Instant::now() < until && !worker.shared().is_over() {
        if matches!(call(worker, Lease::KeepAlive { id }).await, Some((_, ..=0))) {
            return;
        }
        sleep(POLL_INTERVAL * 2).await;
    }
}

/// Polls until the lease has expired.
async fn wait_for_expiry(worker: &mut Worker, id: i64) {
    for _ in 0..POLLS_MAX {
        if worker.shared().is_over() || matches!(call(worker, Lease::TimeToLive { id }).await, Some((_, ..0))) {
            return;
        }
        if worker.below(4) == 0 {
            let keys = own_keys(worker);
            worker.call(Request::Range(keys)).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}
