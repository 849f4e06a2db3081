//! Limits on expensive reads: those that run on blocking threads, and responses that occupy much memory.
//!
//! Clients take turns for both; see decision 0042.
//!
//! Invariant: a read holds its permit until it ends. If its client disconnects, it ends at the next row that it scans.

use std::cell::RefCell;
use std::mem::DropGuard;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use base::limits::{WATCH_HISTORY_READS_MAX, WATCH_RESPONSE_BYTES};
use mvcc::{Chunk, ListCounts, ResponseLimit, ScanLimit, View};
use procedures::read::ReadView;
use procedures::remote::feed::Page;
use watch_hub::PageRead;

use super::Context;
use super::page_permit::{OverduePages, PagePermit};
use super::response_permit::{ResponsePermit, UNIT_BYTES, units};
use crate::errors::{self, Error};
use crate::memory::{large_pages_bytes_max, read_ahead_bytes_max, response_bytes_max, responses_bytes_max};
use crate::shared::call_timing::{self, Stage};
use crate::shared::fair_queue::{Capacity, FairQueue, Permit};
use crate::shared::requester::Requester;
use crate::state::MemberState;
use crate::store::{Stores, read_in};

/// Concurrent large reads per member.
const LARGE_READS_MAX: usize = 4;
/// Concurrent downloads of snapshots per member. They last too long to count as large reads.
const SNAPSHOTS_MAX: usize = 4;
/// Concurrent reads of remote ranges per member, and for each client. Their first pages arrive before any reservation.
const REMOTE_READS_MAX: (usize, usize) = (256, 64);
/// The size of a chunk of a stream, unless one pair is larger.
const CHUNK_BYTES: usize = 1024 * 1024;
/// What a read on a blocking thread may hold before it has reserved memory.
const UNRESERVED_BYTES: usize = 1024 * 1024;
/// The waiting requests of a client are refused if none of them has got a permit for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The memory of a response that is being read.
pub(crate) struct Reservation {
    budget: FairQueue,
    /// The blocking thread on which the reservation grows does not know whom it works for.
    requester: Requester,
    permit: Option<Permit>,
    /// The size that the reservation could not cover without waiting.
    lacking: Option<usize>,
}

impl Reservation {
    /// Grows to this size, if that needs no wait.
    pub(super) fn try_cover(&mut self, bytes: usize) -> bool {
        let units = units(bytes.min(response_bytes_max()));
        if self.permit.is_none() && units > 0 {
            self.permit = self.budget.try_acquire(&self.requester, units);
        }
        let covers = self.permit.as_mut().map_or(units == 0, |permit| permit.try_grow_to(units));
        self.lacking = (!covers).then_some(bytes);
        covers
    }

    /// Runs a read, and grows with the memory that it holds.
    fn cover<T>(&mut self, read: impl FnOnce(ResponseLimit<'_>) -> T) -> T {
        let state = RefCell::new((self, 0));
        let reserve = |bytes: usize| {
            let (reservation, held) = &mut *state.borrow_mut();
            *held += bytes;
            *held <= UNRESERVED_BYTES || reservation.try_cover(*held)
        };
        read(ResponseLimit { bytes_max: response_bytes_max(), reserve: &reserve, sink: None })
    }

    pub(super) const fn is_lacking(&self) -> bool {
        self.lacking.is_some()
    }

    /// Releases everything, and waits for at least the size that was lacking.
    pub(super) async fn wait(&mut self) -> Result<(), Error> {
        self.permit = None;
        let lacking = self.lacking.take().unwrap_or(0);
        let bytes_max = response_bytes_max();
        // Each attempt reads a quarter more. A larger step may never be free beside the client's other responses.
        let bytes = (lacking + lacking / 4).clamp(bytes_max / 16, bytes_max);
        self.permit = Some(acquire(&self.budget, units(bytes)).await?);
        Ok(())
    }

    /// Keeps only what a response of this size needs.
    pub(super) fn finish(self, bytes: usize) -> Option<ResponsePermit> {
        let mut permit = self.permit.filter(|_| units(bytes) > 0)?;
        permit.shrink_to(units(bytes));
        Some(ResponsePermit::new(permit))
    }
}

/// A member's expensive reads: its permits, and the stores that they are for.
pub struct BlockingReads {
    stores: Arc<Stores>,
    permits: ReadPermits,
    list_counts: Arc<ListCounts>,
    /// The scanned bytes at which the latest hash is expected to end.
    pub(super) hash_end: AtomicU64,
}

/// The permits of one process for expensive reads.
pub struct ReadPermits {
    large_reads: FairQueue,
    snapshots: FairQueue,
    remote_reads: FairQueue,
    history_reads: FairQueue,
    /// The pages of history that watches are fetching from holders.
    history_fetches: FairQueue,
    /// In units of [`UNIT_BYTES`].
    large_responses: FairQueue,
    /// Likewise, for chunks. A stream may stall, and must not delay a list that needs a client's whole share.
    streams: FairQueue,
    /// Likewise, for responses to writes and for chunks, which occupy memory while they wait for a permit.
    waiting_responses: FairQueue,
    /// Likewise, for the large pages of remote lists and snapshots.
    large_pages: FairQueue,
    overdue_pages: OverduePages,
    /// The bytes of all rows that these reads have scanned.
    scanned_bytes: Arc<AtomicU64>,
}

impl BlockingReads {
    pub(super) fn new(state: &MemberState) -> Self {
        Self {
            stores: Arc::clone(&state.stores),
            permits: ReadPermits::new(),
            list_counts: Arc::default(),
            hash_end: AtomicU64::default(),
        }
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

    /// Like [`Self::read`], but first tries it on this thread, which saves two wake-ups if it scans little.
    pub(crate) async fn read_mostly_small<T: Send + 'static>(
        &self,
        view: ReadView,
        read: impl Fn(&dyn View) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let inline = read_in(&self.stores, &view, |view| ScanLimit::BRIEF.apply(|| read(view)));
        match inline {
            Some(result) => Ok(result),
            None => self.read(view, read).await,
        }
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
        let history_fetches = || {
            let pages = read_ahead_bytes_max() / WATCH_RESPONSE_BYTES;
            Capacity::new(pages, pages / 2)
        };
        let responses = || Capacity::new(units(responses_bytes_max()), units(response_bytes_max()));
        let streams = || Capacity::new(units(response_bytes_max()), units(response_bytes_max() / 4 * 3));
        let large_pages = || Capacity::new(units(large_pages_bytes_max()), units(large_pages_bytes_max() / 2));
        Self {
            large_reads: FairQueue::new(LARGE_READS_MAX, LARGE_READS_MAX),
            snapshots: FairQueue::new(SNAPSHOTS_MAX, SNAPSHOTS_MAX),
            remote_reads: FairQueue::new(REMOTE_READS_MAX.0, REMOTE_READS_MAX.1),
            history_reads: FairQueue::new(WATCH_HISTORY_READS_MAX, WATCH_HISTORY_READS_MAX),
            history_fetches: FairQueue::following(history_fetches),
            large_responses: FairQueue::following(responses),
            streams: FairQueue::following(streams),
            waiting_responses: FairQueue::following(responses),
            large_pages: FairQueue::following(large_pages),
            overdue_pages: OverduePages::default(),
            scanned_bytes: Arc::default(),
        }
    }

    /// The bytes of all rows that large reads have scanned so far.
    pub(super) fn scanned_bytes(&self) -> u64 {
        self.scanned_bytes.load(Ordering::Relaxed)
    }

    /// Like `BlockingReads::read`, for a read that has its own view.
    pub async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        let permit = acquire(&self.large_reads, 1).await?;
        call_timing::waits(Stage::Reading, run(permit, Arc::clone(&self.scanned_bytes), read)).await
    }

    /// Like [`Self::run`], for a response that may be large. Its memory is reserved as it grows; only if there is none
    /// does the read wait and start again. `read` returns the response and its size, or `None` if it exceeds the limit.
    pub async fn read_response<T: Send + 'static>(
        &self,
        mut read: impl Fn(ResponseLimit<'_>) -> Result<Option<(T, usize)>, Error> + Send + 'static,
    ) -> Result<(T, Option<ResponsePermit>), Error> {
        let mut reservation = self.reservation();
        loop {
            let found;
            // The thread keeps the reservation if the request is cancelled.
            (found, read, reservation) = self.run(move || (reservation.cover(&read), read, reservation)).await?;
            match found? {
                Some((response, bytes)) if reservation.try_cover(bytes) => {
                    return Ok((response, reservation.finish(bytes)));
                }
                None if !reservation.is_lacking() => return Err(errors::response_too_large()),
                Some(_) | None => {}
            }
            reservation.wait().await?;
        }
    }

    /// An empty reservation.
    pub(super) fn reservation(&self) -> Reservation {
        Reservation {
            budget: self.large_responses.clone(),
            requester: Requester::current(),
            permit: None,
            lacking: None,
        }
    }

    /// A permit to request the first pages of remote ranges.
    pub(super) async fn remote_permit(&self) -> Result<Permit, Error> {
        acquire(&self.remote_reads, 1).await
    }

    /// A permit for a large page from a holder, if that needs no wait.
    pub(super) fn try_page_permit(&self, bytes: usize) -> Option<Permit> {
        let units = bytes.div_ceil(UNIT_BYTES);
        // The queue reduces a request to the share of a client.
        self.large_pages.try_acquire(&Requester::current(), units).filter(|permit| permit.units() == units)
    }

    /// Reads a page of history for a watch on a blocking thread. It waits for its permit without a timeout.
    pub async fn read_history<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        let permit = self.history_reads.acquire(&Requester::current(), 1, None).await.ok_or_else(errors::stopped)?;
        run(permit, Arc::default(), read).await
    }

    /// Runs `reading`, which reads this page of history for a watch. If the page has the values of a large delete, the
    /// watch first waits for their memory, without a timeout. It is cancelled if they exceed a response, or what slow
    /// clients have left.
    pub async fn read_page(
        &self,
        read: &PageRead,
        reading: impl Future<Output = Result<Page, Error>>,
    ) -> Result<(Page, Option<PagePermit>), Error> {
        let bytes = read.reserved_bytes.unwrap_or(0);
        if bytes <= UNRESERVED_BYTES {
            return Ok((reading.await?, None));
        }
        if bytes > response_bytes_max() {
            return Ok((Err(read.too_large()), None));
        }
        let requester = Requester::current();
        let permit = self.large_responses.acquire(&requester, units(bytes), None).await.ok_or_else(errors::stopped)?;
        if self.overdue_pages.bytes() + bytes > responses_bytes_max() {
            return Ok((Err(read.too_large()), None));
        }
        // Its time runs during the read, which may wait for an unavailable partition.
        let permit = PagePermit::new(permit, &self.overdue_pages);
        let page = reading.await?;
        let has_changes = page.as_ref().is_ok_and(|page| !page.changes.is_empty());
        Ok((page, has_changes.then_some(permit)))
    }

    /// A permit to fetch a page of history from holders. It is awaited without a timeout.
    pub(super) async fn history_permit(&self) -> Result<Permit, Error> {
        self.history_fetches.acquire(&Requester::current(), 1, None).await.ok_or_else(errors::stopped)
    }

    /// A permit to send a snapshot to a client.
    pub(super) async fn snapshot_permit(&self) -> Result<Permit, Error> {
        acquire(&self.snapshots, 1).await
    }

    /// Reads the next chunk of a stream, and makes `held` cover it. `read` gets the size limit of the chunk, which is
    /// below a unit of the budget while that is used up. So only a pair that is larger has to wait for other streams.
    pub async fn read_chunk<T, F: Future<Output = Result<(T, Option<Chunk>), Error>>>(
        &self,
        held: &ResponsePermit,
        read: impl FnOnce(usize) -> F,
    ) -> Result<(T, Option<Chunk>), Error> {
        held.replace(None);
        let mut permit = self.streams.try_acquire(&Requester::current(), units(CHUNK_BYTES));
        let (rest, chunk) = read(if permit.is_some() { CHUNK_BYTES } else { UNIT_BYTES / 2 }).await?;
        let needed = units(chunk.iter().flat_map(|chunk| &chunk.kvs).map(mvcc::stored_bytes).sum());
        if !permit.as_mut().map_or(needed == 0, |permit| permit.try_grow_to(needed)) {
            drop(permit);
            permit = Some(self.acquire_for_finished(&self.streams, needed).await?);
        }
        held.replace(permit);
        held.shrink_to(needed * UNIT_BYTES);
        Ok((rest, chunk))
    }

    /// The permit that the finished response to a write must hold; a small response needs none. A write that has read
    /// its response keeps the permit of that read, or it would wait behind later reads while it occupies the memory.
    pub async fn response_permit(&self, context: &Context, bytes: usize) -> Result<Option<ResponsePermit>, Error> {
        if bytes < UNRESERVED_BYTES {
            return Ok(None);
        }
        if let Some(held) = &context.response_permit {
            if bytes < held.bytes() + UNRESERVED_BYTES {
                return Ok(Some(held.clone()));
            }
            held.replace(None);
        }
        if bytes > response_bytes_max() {
            return Err(errors::response_too_large());
        }
        Ok(Some(ResponsePermit::new(self.acquire_for_finished(&self.large_responses, units(bytes)).await?)))
    }

    /// Waits for a permit for something that already occupies its memory.
    async fn acquire_for_finished(&self, queue: &FairQueue, units: usize) -> Result<Permit, Error> {
        let _waiting =
            self.waiting_responses.try_acquire(&Requester::current(), units).ok_or_else(errors::overloaded)?;
        acquire(queue, units).await
    }
}

async fn run<T: Send + 'static>(
    permit: impl Send + 'static,
    scanned_bytes: Arc<AtomicU64>,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let cancelled = DropGuard::new(Arc::<AtomicBool>::default(), |flag| flag.store(true, Ordering::Relaxed));
    let limit = ScanLimit::Cancelled(Arc::clone(&cancelled), scanned_bytes);
    let read = move || {
        let found = limit.apply(read);
        drop(permit);
        found
    };
    let found = tokio::task::spawn_blocking(read).await.map_err(|_| errors::stopped())?;
    Ok(found.expect("a read is not cancelled while it is awaited"))
}

pub(super) async fn acquire(queue: &FairQueue, units: usize) -> Result<Permit, Error> {
    queue.acquire(&Requester::current(), units, Some(STALL_TIMEOUT)).await.ok_or_else(errors::overloaded)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::mpsc;

    use base::Revision;
    use bytes::Bytes;
    use mvcc::{Command, Engine as _, Machine, Put};
    use storage::{EngineOptions, LsmEngine};
    use tokio::sync::oneshot;

    use super::*;

    /// Reads a response of this many MiB, and returns the number of attempts.
    async fn attempts(permits: &ReadPermits, size: usize, on_refusal: impl Fn() + Send + 'static) -> Option<usize> {
        let attempts = Cell::new(0);
        let read = move |limit: ResponseLimit<'_>| {
            attempts.set(attempts.get() + 1);
            let fits = (1..=size).all(|read| read << 20 <= limit.bytes_max && (limit.reserve)(1 << 20));
            if !fits {
                on_refusal();
            }
            Ok(fits.then_some((attempts.get(), size << 20)))
        };
        Some(permits.read_response(read).await.ok()?.0)
    }

    #[tokio::test]
    async fn a_large_response_is_read_again_only_if_its_memory_is_taken() {
        let permits = ReadPermits::new();
        assert_eq!(attempts(&permits, 200, || {}).await, Some(1));
        assert_eq!(attempts(&permits, 300, || {}).await, None);
        let unsent = Cell::new(permits.response_permit(&Context::MEMBER, 200 << 20).await.unwrap());
        assert_eq!(attempts(&permits, 200, move || drop(unsent.take())).await, Some(2));
    }

    #[test]
    fn a_client_gets_half_of_the_memory_for_large_pages() {
        let permits = ReadPermits::new();
        assert!(permits.try_page_permit(33 << 20).is_none());
        let held = permits.try_page_permit(32 << 20).unwrap();
        assert!(permits.try_page_permit(1).is_none());
        drop(held);
        assert!(permits.try_page_permit(1).is_some());
    }

    #[tokio::test]
    async fn a_hash_stops_when_nobody_waits_for_it() {
        let directory = tempfile::tempdir().unwrap();
        let engine = LsmEngine::open(directory.path(), EngineOptions::default()).unwrap();
        let mut machine = Machine::open(&engine).unwrap();
        let mut apply = machine.begin(engine.view()).unwrap();
        apply.execute(&Command::Put(Put { key: "k".into(), ..Put::default() }), false).unwrap();
        engine.write(apply.finish(Bytes::new()).0).unwrap();

        let (permits, view) = (ReadPermits::new(), engine.view());
        let ((start, started), (resume, resumed), (end, ended)) =
            (oneshot::channel(), mpsc::channel(), oneshot::channel());
        let hash = move || {
            start.send(mvcc::hash(&*view, Revision(0)).is_ok()).unwrap();
            resumed.recv().unwrap();
            end.send(mvcc::hash(&*view, Revision(0)).is_ok()).unwrap();
        };
        tokio::select! {
            _ = permits.run(hash) => panic!("the read was not resumed"),
            is_hashed = started => assert!(is_hashed.unwrap()),
        }
        resume.send(()).unwrap();
        assert!(!ended.await.unwrap());
    }
}
