//! Limits on expensive reads: those that run on blocking threads, and responses that occupy much memory.
//!
//! Invariant: a read holds its permit until it ends, even if its client disconnects.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use base::limits::{RESPONSES_BYTES_MAX, WATCH_HISTORY_READS_MAX};
use mvcc::{ListCounts, View};
use node::read::ReadView;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::errors::{self, Error};
use crate::shared::call_timing::{self, Stage};
use crate::state::MemberState;
use crate::store::{Stores, read_in};

/// Concurrent large reads per member.
const LARGE_READS_MAX: usize = 4;
/// Concurrent large responses per member that are being merged from the pages of holders. They do not count as large
/// reads, because each of them waits for such reads.
const LARGE_MERGES_MAX: usize = 4;
/// A larger response counts against the response budget until the client has received it.
const SMALL_RESPONSE_BYTES: usize = 1024 * 1024;
/// How long a large read or a large response waits for a permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Holds a large response's share of the budget until the client has received the response or has disconnected.
#[derive(Clone)]
pub struct ResponsePermit(#[expect(dead_code, reason = "held, not used")] Arc<OwnedSemaphorePermit>);

/// A member's expensive reads: its permits, and the stores that they are for.
pub struct BlockingReads {
    stores: Arc<Stores>,
    permits: ReadPermits,
    list_counts: Arc<ListCounts>,
}

/// The permits of one process for expensive reads.
pub struct ReadPermits {
    large_reads: Arc<Semaphore>,
    large_merges: Arc<Semaphore>,
    history_reads: Arc<Semaphore>,
    large_responses: Arc<Semaphore>,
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
            large_reads: Arc::new(Semaphore::new(LARGE_READS_MAX)),
            large_merges: Arc::new(Semaphore::new(LARGE_MERGES_MAX)),
            history_reads: Arc::new(Semaphore::new(WATCH_HISTORY_READS_MAX)),
            large_responses: Arc::new(Semaphore::new(RESPONSES_BYTES_MAX / SMALL_RESPONSE_BYTES)),
        }
    }

    /// Like [`BlockingReads::read`], for a read that has its own view.
    pub async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        let permit = self.read_permit().await?;
        call_timing::waits(Stage::Reading, run(permit, read)).await
    }

    /// A permit to merge a large response from pages.
    pub(super) async fn merge_permit(&self) -> Result<OwnedSemaphorePermit, Error> {
        acquire(&self.large_merges, 1).await
    }

    /// Reads a page of history for a watch on a blocking thread. It waits for its permit without a timeout.
    pub async fn read_history<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        let permit = Arc::clone(&self.history_reads).acquire_owned().await.map_err(|_| errors::stopped())?;
        run(permit, read).await
    }

    /// A permit for a large read that the caller runs itself.
    pub(crate) async fn read_permit(&self) -> Result<OwnedSemaphorePermit, Error> {
        acquire(&self.large_reads, 1).await
    }

    /// The permit that a response of this size must hold; a small response needs none.
    pub async fn response_permit(&self, bytes: usize) -> Result<Option<ResponsePermit>, Error> {
        match u32::try_from(bytes / SMALL_RESPONSE_BYTES).unwrap_or(u32::MAX) {
            0 => Ok(None),
            units => Ok(Some(ResponsePermit(Arc::new(acquire(&self.large_responses, units).await?)))),
        }
    }
}

async fn run<T: Send + 'static>(
    permit: OwnedSemaphorePermit,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let read = move || {
        let found = read();
        drop(permit);
        found
    };
    tokio::task::spawn_blocking(read).await.map_err(|_| errors::stopped())
}

/// Acquires permits with a timeout, because slow clients may hold the others indefinitely.
async fn acquire(semaphore: &Arc<Semaphore>, units: u32) -> Result<OwnedSemaphorePermit, Error> {
    let permit = tokio::time::timeout(PERMIT_TIMEOUT, Arc::clone(semaphore).acquire_many_owned(units));
    match call_timing::waits(Stage::Queueing, permit).await {
        Ok(Ok(permit)) => Ok(permit),
        Ok(Err(_)) => Err(errors::stopped()),
        Err(_) => Err(errors::overloaded()),
    }
}
