//! Limits on expensive reads: those that run on blocking threads, and responses that occupy much memory.
//!
//! Clients take turns for both; see decision 0042.
//!
//! Invariant: a read holds its permit until it ends, even if its client disconnects.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use base::limits::{RESPONSE_BYTES_MAX, RESPONSES_BYTES_MAX, WATCH_HISTORY_READS_MAX};
use mvcc::{ListCounts, View};
use node::read::ReadView;
use tokio::sync::Semaphore;

use crate::errors::{self, Error};
use crate::shared::call_timing::{self, Stage};
use crate::shared::fair_queue::{FairQueue, Permit};
use crate::shared::requester::Requester;
use crate::state::MemberState;
use crate::store::{Stores, read_in};

/// Concurrent large reads per member.
const LARGE_READS_MAX: usize = 4;
/// Concurrent large responses per member that are being merged from the pages of holders. They do not count as large
/// reads, because each of them waits for such reads.
const LARGE_MERGES_MAX: usize = 4;
/// A larger response counts against the response budget until the client has received it.
const SMALL_RESPONSE_BYTES: usize = 1024 * 1024;
/// What a read reserves for a large response before it knows the size. If that is too little, it takes the next.
const RESERVATIONS: [usize; 3] = [RESPONSE_BYTES_MAX / 16, RESPONSE_BYTES_MAX / 4, RESPONSE_BYTES_MAX];
/// The waiting requests of a client are refused if none of them has got a permit for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Holds a large response's share of the budget until the client has received the response or has disconnected.
#[derive(Clone)]
pub struct ResponsePermit(#[expect(dead_code, reason = "held, not used")] Arc<Permit>);

/// A member's expensive reads: its permits, and the stores that they are for.
pub struct BlockingReads {
    stores: Arc<Stores>,
    permits: ReadPermits,
    list_counts: Arc<ListCounts>,
}

/// The permits of one process for expensive reads.
pub struct ReadPermits {
    large_reads: FairQueue,
    large_merges: FairQueue,
    history_reads: Arc<Semaphore>,
    /// In units of [`SMALL_RESPONSE_BYTES`].
    large_responses: FairQueue,
}

impl BlockingReads {
    pub(super) fn new(state: &MemberState) -> Self {
        Self { stores: Arc::clone(&state.stores), permits: ReadPermits::new(), list_counts: Arc::default() }
    }

    /// The remembered counts of lists: none while an import writes the past.
    pub(super) fn list_counts(&self) -> Arc<ListCounts> {
        if self.stores.is_importing() { Arc::default() } else { Arc::clone(&self.list_counts) }
    }

    /// Runs a read that may be slow or large on a blocking thread.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        view: ReadView,
        read: impl FnOnce(&dyn View) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let stores = Arc::clone(&self.stores);
        self.run(move || read_in(&stores, &view, read)).await
    }
}

impl Deref for BlockingReads {
    type Target = ReadPermits;

    fn deref(&self) -> &ReadPermits {
        &self.permits
    }
}

impl Default for ReadPermits {
    fn default() -> Self {
        Self::new()
    }
}

impl ReadPermits {
    /// Creates the permits of one process.
    pub fn new() -> Self {
        Self {
            large_reads: FairQueue::new(LARGE_READS_MAX, LARGE_READS_MAX),
            large_merges: FairQueue::new(LARGE_MERGES_MAX, LARGE_MERGES_MAX),
            history_reads: Arc::new(Semaphore::new(WATCH_HISTORY_READS_MAX)),
            large_responses: FairQueue::new(units(RESPONSES_BYTES_MAX), units(RESPONSE_BYTES_MAX)),
        }
    }

    /// Like [`BlockingReads::read`], for a read that has its own view.
    pub async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        let permit = self.read_permit().await?;
        call_timing::waits(Stage::Reading, run(permit, read)).await
    }

    /// Like [`Self::run`], for a response that may be large: its memory is reserved first. `read` returns the response
    /// and its size, or `None` if it exceeds the given number of bytes.
    pub async fn read_response<T: Send + 'static>(
        &self,
        mut read: impl Fn(usize) -> Result<Option<(T, usize)>, Error> + Send + 'static,
    ) -> Result<(T, Option<ResponsePermit>), Error> {
        let mut reservations = RESERVATIONS.into_iter();
        let (mut bytes_max, mut permit) = (SMALL_RESPONSE_BYTES, None::<Permit>);
        loop {
            let found;
            // The thread keeps the reservation if the request is cancelled.
            (found, read, permit) = self.run(move || (read(bytes_max), read, permit)).await?;
            // A read returns its first pair whatever the limit.
            if let Some((response, bytes)) = found?.filter(|it| it.1 <= bytes_max || reservations.len() == 0) {
                permit.iter_mut().for_each(|permit| permit.shrink_to(units(bytes)));
                return Ok((response, permit.map(|permit| ResponsePermit(Arc::new(permit)))));
            }
            drop(permit);
            bytes_max = reservations.next().ok_or_else(errors::response_too_large)?;
            permit = Some(acquire(&self.large_responses, units(bytes_max)).await?);
        }
    }

    /// A permit to merge a large response from pages.
    pub(super) async fn merge_permit(&self) -> Result<Permit, Error> {
        acquire(&self.large_merges, 1).await
    }

    /// Reads a page of history for a watch on a blocking thread. It waits for its permit without a timeout.
    pub async fn read_history<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        let permit = Arc::clone(&self.history_reads).acquire_owned().await.map_err(|_| errors::stopped())?;
        run(permit, read).await
    }

    /// A permit for a large read that the caller runs itself.
    pub(crate) async fn read_permit(&self) -> Result<Permit, Error> {
        acquire(&self.large_reads, 1).await
    }

    /// The permit that a finished response of this size must hold; a small response needs none.
    pub async fn response_permit(&self, bytes: usize) -> Result<Option<ResponsePermit>, Error> {
        match units(bytes) {
            0 => Ok(None),
            units => Ok(Some(ResponsePermit(Arc::new(acquire(&self.large_responses, units).await?)))),
        }
    }
}

async fn run<T: Send + 'static>(
    permit: impl Send + 'static,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let read = move || {
        let found = read();
        drop(permit);
        found
    };
    tokio::task::spawn_blocking(read).await.map_err(|_| errors::stopped())
}

const fn units(bytes: usize) -> usize {
    bytes / SMALL_RESPONSE_BYTES
}

async fn acquire(queue: &FairQueue, units: usize) -> Result<Permit, Error> {
    let permit = queue.acquire(Requester::current(), units, STALL_TIMEOUT);
    call_timing::waits(Stage::Queueing, permit).await.ok_or_else(errors::overloaded)
}
