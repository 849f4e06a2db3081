//! The clock for the timestamps and deadlines of jobs.
//!
//! Invariant: it follows the cluster's time, so a client with a wrong clock cannot end or remove a job early. The local
//! clock is used only with etcd, which does not report its time.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base::ClusterVersion;
use connect::Failure;
use jobs::Layout;
use parking_lot::Mutex;

use super::connection::Connection;

/// How long a reading is valid. It expires because the monotonic clock stops while a machine is suspended.
const READING_TTL: Duration = Duration::from_secs(30);

/// The cluster's time in Unix milliseconds (`None` if the server has no job service), and when it was received.
static LAST_READING: Mutex<Option<(Option<u64>, Instant)>> = Mutex::new(None);

/// From the same response. Without a job service, there are no members of 0.6 either.
static LAYOUT: Mutex<Layout> = Mutex::new(Layout::Version6);

/// Fetches the cluster's time, unless the last reading is still valid. Returns whether the server has a job service.
pub(super) async fn synchronize(connection: &Connection) -> Result<bool, Failure> {
    if let Some((unix_ms, _)) = LAST_READING.lock().filter(|(_, at)| at.elapsed() < READING_TTL) {
        return Ok(unix_ms.is_some());
    }
    let time = connection.time().await?;
    *LAYOUT.lock() = time.map_or(Layout::Version7, |time| Layout::of(ClusterVersion(time.cluster_version)));
    let unix_ms = time.map(|time| time.unix_ms);
    *LAST_READING.lock() = Some((unix_ms, Instant::now()));
    Ok(unix_ms.is_some())
}

/// What may be stored, as of the last [`synchronize`].
pub(super) fn layout() -> Layout {
    *LAYOUT.lock()
}

/// The time for timeouts and backoffs, which must not follow a jump of the cluster's time.
pub(super) fn monotonic_ms() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    u64::try_from(START.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// The current time in Unix milliseconds.
pub(super) fn now_ms() -> u64 {
    let (base_ms, since) = match *LAST_READING.lock() {
        Some((Some(unix_ms), at)) => (unix_ms, at.elapsed()),
        _ => (0, SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()),
    };
    base_ms.saturating_add(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
