//! A client that repeatedly takes a lock and writes with its token. It then releases the lock, revokes its lease or
//! sleeps until the lease expires, and writes once more as if it still held the lock.
//!
//! Invariant: fenced keys are written only with a token, and the token is the value. The lock service's own writes are
//! not recorded; they are inferred from responses, from watches and from which writes succeed.

use std::time::Duration;

use check::history::{
    Bytes, Compare, CompareResult, CompareTarget, Lease, Lock, Op, Put, Range, Request, Response, Revision, Txn,
};
use tokio::time::{Instant, sleep};

use super::worker::Worker;

/// Where the queues of the locks are.
pub(crate) const LOCKS: &str = "lock/";
/// Where holders write.
pub(crate) const FENCED: &str = "fence/";
/// Locks that all share.
const LOCK_COUNT: u64 = 2;
/// Seconds a lease is granted for. A server may give more.
const TTL_S: std::ops::Range<u64> = 2..4;
/// Maximum number of writes before a holder releases the lock.
const WRITES_MAX: u64 = 4;
/// Delay between writes, and between checks for the end of the load.
const PAUSE: Duration = Duration::from_millis(50);
/// Delay after a failed lease grant.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// A lock that was granted to this client.
struct Held {
    fenced: Bytes,
    key: Bytes,
    token: Revision,
    lease: i64,
    /// Seconds its lease was granted for.
    ttl_s: i64,
}

/// Takes locks until the load is over.
pub(crate) async fn hold(mut worker: Worker) {
    while !worker.shared().is_over() {
        let ttl = (TTL_S.start + worker.below(TTL_S.end - TTL_S.start)).cast_signed();
        let grant = worker.call(Request::Lease(Lease::Grant { id: 0, ttl })).await;
        let Some((_, Response::Lease { id: lease, ttl: ttl_s })) = grant else {
            sleep(RETRY_BACKOFF).await;
            continue;
        };
        let lock = worker.below(LOCK_COUNT);
        let name = worker.shared().key(&format!("{LOCKS}{lock}"));
        // The lease is not renewed while waiting, so it sometimes expires first.
        let acquired = worker.call(Request::Lock(Lock::Acquire { name, lease })).await;
        if let Some((_, Response::Lock { key, token })) = acquired {
            let fenced = worker.shared().key(&format!("{FENCED}{lock}"));
            use_lock(&mut worker, &Held { fenced, key, token, lease, ttl_s }).await;
        }
        worker.call(Request::Lease(Lease::Revoke { id: lease })).await;
    }
}

/// Writes under the token, ends or loses the lock, and writes again.
async fn use_lock(worker: &mut Worker, held: &Held) {
    let mut written = Some(true);
    for _ in 0..=worker.below(WRITES_MAX) {
        written = write(worker, held).await;
        if written != Some(true) {
            break;
        }
        sleep(PAUSE).await;
        if worker.below(2) == 0 {
            worker.call(Request::Lease(Lease::KeepAlive { id: held.lease })).await;
        }
    }
    match worker.below(6) {
        0 => drop(worker.call(Request::Lease(Lease::Revoke { id: held.lease })).await),
        1 => sleep_past_expiry(worker, held).await,
        _ => release(worker, held).await,
    }
    // This ensures that at most one write of each value has an unknown outcome.
    if written.is_some() {
        write(worker, held).await;
    }
    // The lock may already be released, or belong to the next holder.
    release(worker, held).await;
    for name in [LOCKS, FENCED] {
        let range = worker.shared().range(name);
        worker.call(Request::Range(range)).await;
    }
}

async fn release(worker: &mut Worker, held: &Held) {
    worker.call(Request::Lock(Lock::Release { key: held.key.clone() })).await;
}

async fn sleep_past_expiry(worker: &Worker, held: &Held) {
    let until = Instant::now() + Duration::from_secs(held.ttl_s.max(1).unsigned_abs()) + RETRY_BACKOFF;
    while Instant::now() < until && !worker.shared().is_over() {
        sleep(PAUSE).await;
    }
}

/// Writes the token, guarded by a comparison or a fence. Returns whether the write was applied, if known.
async fn write(worker: &mut Worker, held: &Held) -> Option<bool> {
    let target = CompareTarget::Create(held.token);
    let guard = Compare { key: held.key.clone(), range_end: Bytes::default(), result: CompareResult::Equal, target };
    let put = Put { key: held.fenced.clone(), value: held.token.to_string().into(), ..Put::default() };
    let mut txn = Txn { compares: vec![guard], success: vec![Op::Put(put)], failure: Vec::new() };
    let response = if worker.below(2) == 0 {
        worker.call_fenced(txn).await
    } else {
        txn.failure.push(Op::Range(Range { key: held.fenced.clone(), ..Range::default() }));
        worker.call(Request::Txn(txn)).await
    };
    match response {
        Some((_, Response::Txn { succeeded, .. })) => Some(succeeded),
        _ => None,
    }
}
