//! Bounds the memory of large requests in a process with a [memory limit](crate::memory).
//!
//! Invariant: a large request is read only while it has a permit, and keeps that until its response is ready. Flow
//! control holds back the others. They are few, so they cannot fill the window of their connection.

use std::sync::LazyLock;

use super::read_limits::acquire;
use super::response_permit::units;
use crate::errors::{self, Error};
use crate::memory::requests_bytes_max;
use crate::shared::fair_queue::{FairQueue, Permit};
use crate::shared::requester::Requester;

/// The requests that may wait for a permit.
pub const WAITING_REQUESTS_MAX: usize = 128;

static BUDGET: LazyLock<Option<Budget>> = LazyLock::new(|| requests_bytes_max().map(Budget::new));

struct Budget {
    memory: FairQueue,
    waiting: FairQueue,
}

/// Waits until a request of this size may be read. It needs no permit if it is small, or if memory is not limited.
pub async fn request_permit(bytes: usize) -> Result<Option<Permit>, Error> {
    match BUDGET.as_ref().filter(|_| units(bytes) > 0) {
        Some(budget) => Box::pin(budget.acquire(units(bytes) + 1)).await.map(Some),
        None => Ok(None),
    }
}

impl Budget {
    fn new(bytes: usize) -> Self {
        let waiting = FairQueue::new(WAITING_REQUESTS_MAX, WAITING_REQUESTS_MAX);
        Self { memory: FairQueue::new(units(bytes), units(bytes / 2)), waiting }
    }

    async fn acquire(&self, units: usize) -> Result<Permit, Error> {
        let requester = Requester::current();
        // One client may fill the queue while it waits for its own share, which must not keep others from theirs.
        if let Some(permit) = self.memory.try_acquire(&requester, units) {
            return Ok(permit);
        }
        let _waiting = self.waiting.try_acquire(&requester, 1).ok_or_else(errors::overloaded)?;
        acquire(&self.memory, units).await
    }
}
