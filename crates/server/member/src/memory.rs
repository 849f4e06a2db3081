//! The memory that requests and responses may take. It follows the lowest limit of the process, which `system` reads.
//!
//! Invariant: from 1.5 GiB on, the budgets for responses are those of `base::limits`; that for requests keeps growing.
//! The limit can change at any time, so callers should not store a budget.

mod system;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{io, thread};

use base::limits::{DELETE_BYTES_MAX, RESPONSE_BYTES_MAX, RESPONSES_BYTES_MAX};
use tracing::{info, warn};

use self::system::Limits;

/// What a busy member needs for everything but large responses, with the default cache.
const OTHER_BYTES: u64 = 192 << 20;
/// A response of this size is allowed under any limit. It is the largest that gRPC clients accept by default.
const RESPONSE_BYTES_MIN: usize = 4 << 20;
/// The memory for large pages under a high limit.
const LARGE_PAGES_BYTES_MAX: usize = 64 << 20;
/// How often the limits are read. A pod or a service can be resized while it runs.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

static LIMIT: AtomicU64 = AtomicU64::new(u64::MAX);

/// Sets the limit of this process, and starts a thread that keeps it current. `flag` is the value of `--memory-limit`.
///
/// # Errors
/// The thread cannot be started.
pub fn follow_limit(flag: Option<u64>) -> io::Result<()> {
    let mut was_failing = false;
    let mut update = move || {
        let limits = Limits::read(platform::system().procfs_parent(), flag);
        if !was_failing && let Some(error) = &limits.failure {
            warn!(%error, "cannot read a memory limit; retrying");
        }
        was_failing = limits.failure.is_some();
        let bytes = limits.replacing(LIMIT.load(Ordering::Relaxed));
        if LIMIT.swap(bytes, Ordering::Relaxed) != bytes {
            info!(bytes, response_bytes_max = response_bytes_max(), "memory is limited");
        }
    };
    update();
    let poll = move || {
        loop {
            thread::sleep(POLL_INTERVAL);
            update();
        }
    };
    thread::Builder::new().name("sinew-memory".to_owned()).spawn::<_, ()>(poll).map(drop)
}

/// Bytes of pairs in one response.
pub fn response_bytes_max() -> usize {
    Budgets::current().response
}

/// Bytes of pairs in all large responses that are not sent yet.
pub fn responses_bytes_max() -> usize {
    Budgets::current().responses
}

/// Bytes of the large pages that lists and snapshots have requested from holders, and not consumed yet.
pub(crate) fn large_pages_bytes_max() -> usize {
    LARGE_PAGES_BYTES_MAX.min(responses_bytes_max() / 4)
}

/// Bytes of history that watches may be fetching from holders. It also bounds what they keep for later pages.
pub(crate) fn read_ahead_bytes_max() -> usize {
    responses_bytes_max() / 4
}

/// Bytes of pairs that one request may delete, if that is less than the state machine allows.
pub fn delete_bytes_max() -> Option<usize> {
    Some(response_bytes_max()).filter(|bytes| *bytes < DELETE_BYTES_MAX)
}

/// Bytes of all requests in progress.
pub(crate) fn requests_bytes_max() -> usize {
    Budgets::current().requests
}

/// Whether the limit is so low that it reduces the budget for responses.
pub fn is_scarce() -> bool {
    responses_bytes_max() < RESPONSES_BYTES_MAX
}

/// The budgets under one limit, in bytes.
struct Budgets {
    response: usize,
    responses: usize,
    requests: usize,
}

impl Budgets {
    fn current() -> Self {
        Self::under(LIMIT.load(Ordering::Relaxed))
    }

    fn under(limit: u64) -> Self {
        let spare = usize::try_from(limit.saturating_sub(OTHER_BYTES)).unwrap_or(usize::MAX);
        let response = (spare / 13 * 4).clamp(RESPONSE_BYTES_MIN, RESPONSE_BYTES_MAX);
        // A response takes up to 2.5 times its size while it is read and encoded.
        let usable = (spare / 5 * 2).max(response);
        Self { response, responses: usable.min(RESPONSES_BYTES_MAX), requests: usable / 8 * 5 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budgets_grow_with_the_limit_and_only_those_for_responses_have_a_maximum() {
        let budgets = [64, 256, 1024, 1536, 16_384].map(|mebibytes: u64| Budgets::under(mebibytes << 20));
        let responses = budgets.each_ref().map(|it| (it.response >> 20, it.responses >> 20));
        assert_eq!(responses, [(4, 4), (19, 25), (256, 332), (256, 512), (256, 512)]);
        assert_eq!(budgets.map(|it| it.requests.div_ceil(1 << 20)), [3, 16, 208, 336, 4048]);
    }
}
