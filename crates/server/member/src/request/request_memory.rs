//! Bounds the memory of requests by the [memory limit](crate::memory).
//!
//! Invariant: a large request is read only while it has a permit, and keeps that until its response is ready. Flow
//! control holds back the others. They are few, so they cannot fill the window of their connection. A medium request
//! fits the window of its call, so waiting would save no memory: it gets its permit at once, or is refused.

use std::sync::LazyLock;

use super::read_limits::acquire;
use super::response_permit::{UNIT_BYTES, units};
use crate::errors::{self, Error};
use crate::memory::requests_bytes_max;
use crate::shared::fair_queue::{Capacity, FairQueue, Permit};
use crate::shared::requester::Requester;

/// The requests that may wait for a permit.
pub const WAITING_REQUESTS_MAX: usize = 128;
/// A smaller request fits one HTTP/2 frame, and needs no permit. From [`UNIT_BYTES`] on, a request is large.
pub const MEDIUM_BYTES_MIN: usize = 16 * 1024;
/// What a client's medium requests may take beyond the budget, so that the fairer queue of writes usually fills first.
/// As much again remains for other clients.
const MEDIUM_EXTRA_BYTES: usize = 16 << 20;

static BUDGET: LazyLock<Budget> = LazyLock::new(Budget::new);

struct Budget {
    /// In bytes.
    medium: FairQueue,
    /// In units of [`UNIT_BYTES`].
    large: FairQueue,
    waiting: FairQueue,
}

/// Waits until a request of this size may be read. It needs no permit if it is small. Only the permit of a large
/// request counts in [`UNIT_BYTES`], and may be shrunk.
pub async fn request_permit(bytes: usize) -> Result<Option<Permit>, Error> {
    if bytes < MEDIUM_BYTES_MIN {
        return Ok(None);
    }
    if bytes < UNIT_BYTES {
        return BUDGET.medium.try_acquire(&Requester::current(), bytes).map(Some).ok_or_else(errors::overloaded);
    }
    Box::pin(BUDGET.acquire(units(bytes) + 1)).await.map(Some)
}

impl Budget {
    fn new() -> Self {
        let medium = || {
            let share = requests_bytes_max() + MEDIUM_EXTRA_BYTES;
            Capacity::new(share + MEDIUM_EXTRA_BYTES, share)
        };
        Self {
            medium: FairQueue::following(medium),
            large: FairQueue::following(|| Capacity::new(units(requests_bytes_max()), units(requests_bytes_max() / 2))),
            waiting: FairQueue::new(WAITING_REQUESTS_MAX, WAITING_REQUESTS_MAX),
        }
    }

    async fn acquire(&self, units: usize) -> Result<Permit, Error> {
        let requester = Requester::current();
        // One client may fill the queue while it waits for its own share, which must not keep others from theirs.
        if let Some(permit) = self.large.try_acquire(&requester, units) {
            return Ok(permit);
        }
        let _waiting = self.waiting.try_acquire(&requester, 1).ok_or_else(errors::overloaded)?;
        acquire(&self.large, units).await
    }
}
