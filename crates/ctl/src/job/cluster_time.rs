//! The time that this process writes into jobs, and compares their deadlines with.
//!
//! Invariant: it is the cluster's time, so a client with a wrong clock ends and removes no job early. Only against
//! etcd, which tells no time, is it the client's own.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use connect::Failure;

use super::connection::Link;

/// The cluster is asked again after this time, since the clock of a machine stands while it is suspended.
const GOOD_FOR: Duration = Duration::from_secs(30);

/// The last answer and when it came: milliseconds since 1970, or `None` from a server that does not know jobs.
fn told() -> MutexGuard<'static, Option<(Option<u64>, Instant)>> {
    static TOLD: Mutex<Option<(Option<u64>, Instant)>> = Mutex::new(None);
    TOLD.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Asks the cluster for its time, unless that was done lately. Returns whether the server knows jobs.
pub(super) async fn synchronize(link: &Link) -> Result<bool, Failure> {
    if let Some((unix_ms, _)) = told().filter(|(_, at)| at.elapsed() < GOOD_FOR) {
        return Ok(unix_ms.is_some());
    }
    let unix_ms = link.time().await?;
    *told() = Some((unix_ms, Instant::now()));
    Ok(unix_ms.is_some())
}

/// Milliseconds since 1970.
pub(super) fn now_ms() -> u64 {
    let (base_ms, since) = match *told() {
        Some((Some(unix_ms), at)) => (unix_ms, at.elapsed()),
        _ => (0, SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()),
    };
    base_ms.saturating_add(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
