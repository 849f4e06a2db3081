//! Shared access to the write-ahead log. The node thread writes it while the disk is fast, and the log thread
//! otherwise.
//!
//! Handing a batch to another thread and back costs two wake-ups, as much as an fsync on a fast disk. The node thread
//! therefore writes its turn's records itself while fsyncs are short. If they are slow, or the log thread is already
//! writing, the log thread writes them while the node thread continues.
//!
//! Invariant: batches reach the log in LSN order, whichever thread writes them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use base::{Fault, GroupId, Lsn, Synced};
use kernel::{Position, Record};
use parking_lot::{Mutex, MutexGuard};
use storage::disk::disk_full;
use storage::{Wal, WalReader};

use crate::metrics::Metrics;
use crate::metrics::disks::SLOW_SYNC;

/// One turn's records of all groups.
pub(crate) struct Batch {
    pub(crate) lsn: Lsn,
    pub(crate) records: Vec<(GroupId, Vec<Record>)>,
}

impl Batch {
    /// An upper estimate of the bytes that this batch takes in the log.
    fn bytes_max(&self) -> u64 {
        let payload = |record: &Record| match record {
            Record::Append(entries) => entries.iter().map(|entry| entry.payload.len() + ENTRY_OVERHEAD_BYTES).sum(),
            _ => ENTRY_OVERHEAD_BYTES,
        };
        let bytes: usize = self.records.iter().flat_map(|(_, records)| records).map(payload).sum();
        bytes as u64 + FRAME_OVERHEAD_BYTES
    }
}

/// A job for the log thread.
pub(crate) enum LogJob {
    Write(Batch),
    /// The node thread wrote while the log thread slept: check whether the segments need maintenance.
    Maintain,
}

/// If flushes take longer than this on average, the log thread writes. A node thread that waited longer for the disk
/// would delay reads and heartbeats.
const FAST_FLUSH_MAX: Duration = Duration::from_millis(1);
/// Upper bounds for what an entry takes beside its payload, and a batch beside its records.
const ENTRY_OVERHEAD_BYTES: usize = 128;
const FRAME_OVERHEAD_BYTES: u64 = 16 * 1024;
/// The weight of one flush in the moving average is one over this.
const AVERAGED_OVER: u32 = 8;
/// The most steps by which the log shrinks between two measurements of free space.
const SHRINK_STEPS_MAX: usize = 16;

/// The log is sealed when nothing has been written for this long.
const SEAL_AFTER: Duration = Duration::from_millis(400);
/// The most steps by which a damaged segment is retired in one call.
const RETIRE_STEPS_MAX: usize = 256;

/// How long flushes take, as a moving average.
#[derive(Default)]
struct FlushLatency {
    average: Duration,
}

impl FlushLatency {
    fn observe(&mut self, took: Duration) {
        self.average = (self.average * (AVERAGED_OVER - 1) + took) / AVERAGED_OVER;
    }

    fn is_fast(&self) -> bool {
        self.average <= FAST_FLUSH_MAX
    }
}

struct OpenLog {
    wal: Wal,
    latency: FlushLatency,
    /// The log thread has found space for its batches and has not written them yet, so the log must not shrink.
    is_space_claimed: bool,
    written_at: Instant,
}

/// The log of a node.
pub(crate) struct Log {
    open: Mutex<OpenLog>,
    reader: WalReader,
    /// The number of flushes so far, by which the log thread schedules segment maintenance.
    flushes: AtomicU64,
    /// The log thread sleeps until it gets a job.
    sleeps: AtomicBool,
    metrics: Arc<Metrics>,
}

impl Log {
    pub(crate) fn new(wal: Wal, metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self {
            reader: wal.reader(),
            open: Mutex::new(OpenLog {
                wal,
                latency: FlushLatency::default(),
                is_space_claimed: false,
                written_at: Instant::now(),
            }),
            flushes: AtomicU64::new(0),
            sleeps: AtomicBool::new(false),
            metrics,
        })
    }

    /// Makes the batches durable, with one write and one flush.
    pub(crate) fn write(&self, batches: &[Batch]) -> Result<Synced<Lsn>, Fault> {
        self.write_to(&mut self.open.lock(), batches)
    }

    /// A handle that reads durable entries.
    pub(crate) fn reader(&self) -> WalReader {
        self.reader.clone()
    }

    /// Durably removes the log of a group, or replaces it by an empty one that starts after `base`. All batches with
    /// records of the group must have been written.
    pub(crate) fn reset(&self, group: GroupId, base: Option<Position>) -> Result<(), Fault> {
        let wal = &mut self.open.lock().wal;
        if !wal.ensure_capacity(FRAME_OVERHEAD_BYTES)? {
            return Err(disk_full("write", wal.place(), "(the log cannot grow); free space on this file system"));
        }
        match base {
            Some(base) => wal.restart(group, base)?,
            None => wal.forget(group)?,
        }
        wal.sync().map(drop)
    }

    /// Whether the log has or can allocate space for these batches. False only if the disk is full.
    pub(crate) fn has_space_for(&self, batches: &[Batch]) -> Result<bool, Fault> {
        let mut open = self.open.lock();
        let has_space = open.wal.ensure_capacity(batches.iter().map(Batch::bytes_max).sum())?;
        open.is_space_claimed |= has_space && !batches.is_empty();
        Ok(has_space)
    }

    /// Frees old segments while batches wait for space. This uses a little of the space that the log sets aside for it.
    pub(crate) fn reclaim_segments(&self) -> Result<(), Fault> {
        let mut open = self.open.lock();
        open.wal.maintain()?;
        if open.wal.stats().staged_bytes > 0 && open.wal.has_space_for_staged() {
            open.wal.sync()?;
        }
        Ok(())
    }

    /// Sets whether disk space is short, and if so, frees some of what the log does not need soon.
    pub(crate) fn shrink_if(&self, is_short: bool) -> Result<(), Fault> {
        for _ in 0..SHRINK_STEPS_MAX {
            let mut open = self.open.lock();
            open.wal.set_shrinking(is_short);
            if open.is_space_claimed || !open.wal.shrink()? {
                break;
            }
            // A write that waits goes first.
            MutexGuard::unlock_fair(open);
        }
        Ok(())
    }

    /// See [`Wal::seal`].
    pub(crate) fn seal(&self) -> Result<(), Fault> {
        self.open.lock().wal.seal()
    }

    /// Seals the log if it is idle, or if its active segment has no seal.
    pub(crate) fn seal_if_due(&self) -> Result<(), Fault> {
        let mut open = self.open.lock();
        if !open.is_space_claimed && (open.wal.needs_seal() || open.written_at.elapsed() >= SEAL_AFTER) {
            open.wal.seal()?;
        }
        Ok(())
    }

    /// Takes some steps of [`Wal::retire_damaged`].
    pub(crate) fn retire_damaged(&self) -> Result<(), Fault> {
        for _ in 0..RETIRE_STEPS_MAX {
            let mut open = self.open.lock();
            if open.is_space_claimed || !open.wal.retire_damaged()? {
                break;
            }
            MutexGuard::unlock_fair(open);
        }
        Ok(())
    }

    /// Whether the log can grow. Retries the allocation if it failed before.
    pub(crate) fn can_grow(&self) -> Result<bool, Fault> {
        let mut open = self.open.lock();
        if open.wal.is_full() {
            open.wal.maintain()?;
        }
        Ok(!open.wal.is_full())
    }

    /// Does one step of maintenance; returns whether there is more to do.
    pub(crate) fn maintain(&self) -> Result<bool, Fault> {
        self.open.lock().wal.maintain()
    }

    /// See [`Wal::sync_to_free_segments`].
    pub(crate) fn sync_to_free_segments(&self) -> Result<bool, Fault> {
        let mut open = self.open.lock();
        Ok(!open.is_space_claimed && open.wal.sync_to_free_segments()?)
    }

    pub(crate) fn flushes(&self) -> u64 {
        self.flushes.load(Ordering::Relaxed)
    }

    /// Called by the log thread before it sleeps. Returns whether it may: there were no more flushes than it has
    /// `seen`.
    pub(crate) fn prepare_to_sleep(&self, seen: u64) -> bool {
        self.sleeps.store(true, Ordering::SeqCst);
        self.flushes.load(Ordering::SeqCst) == seen
    }

    fn write_to(&self, open: &mut OpenLog, batches: &[Batch]) -> Result<Synced<Lsn>, Fault> {
        let started = Instant::now();
        (open.is_space_claimed, open.written_at) = (false, started);
        for batch in batches {
            open.wal.append(batch.lsn, &batch.records)?;
        }
        let synced = open.wal.sync()?;
        let took = started.elapsed();
        open.latency.observe(took);
        self.metrics.wal_fsync.observe(took);
        self.metrics.disks.waited(took, SLOW_SYNC, || open.wal.place());
        self.flushes.fetch_add(1, Ordering::SeqCst);
        Ok(synced)
    }
}

/// The node thread's side of the log.
pub(crate) struct LogWriter {
    log: Arc<Log>,
    thread: Sender<LogJob>,
    /// The last batch that the log thread was given and has not reported yet.
    handed: Option<Lsn>,
    /// Whether the disk was fast at the last check.
    is_fast: bool,
}

impl LogWriter {
    pub(crate) fn new(log: Arc<Log>, thread: Sender<LogJob>) -> Self {
        Self { log, thread, handed: None, is_fast: true }
    }

    /// Whether this thread may wait for the disk.
    pub(crate) const fn may_wait(&self) -> bool {
        self.is_fast && self.handed.is_none()
    }

    /// Makes the batches durable now and returns the proof, or leaves them to the log thread and returns `None`.
    pub(crate) fn write(&mut self, batches: Vec<Batch>) -> Result<Option<Synced<Lsn>>, Fault> {
        let open = self.log.open.try_lock();
        if let Some(open) = &open {
            self.is_fast = open.latency.is_fast();
        }
        // If the batches do not fit, a new segment must be made, which takes too long for this thread.
        let needed: u64 = batches.iter().map(Batch::bytes_max).sum();
        // On a full disk the log thread decides what may still be written.
        let fits = |open: &MutexGuard<'_, OpenLog>| open.wal.capacity() >= needed && !open.wal.is_full();
        if let Some(mut open) = open.filter(|open| self.may_wait() && fits(open)) {
            let synced = self.log.write_to(&mut open, &batches)?;
            drop(open);
            if self.log.sleeps.swap(false, Ordering::SeqCst) {
                self.hand_over(LogJob::Maintain);
            }
            return Ok(Some(synced));
        }
        for batch in batches {
            self.handed = Some(batch.lsn);
            self.hand_over(LogJob::Write(batch));
        }
        Ok(None)
    }

    /// The log thread reported this batch.
    pub(crate) fn written(&mut self, lsn: Lsn) {
        self.handed = self.handed.filter(|handed| *handed > lsn);
    }

    fn hand_over(&self, job: LogJob) {
        // The log thread is gone only when it failed, which stops the node, or while the process stops.
        drop(self.thread.send(job));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{self, Receiver};

    use base::{Ballot, ClusterId, Index, NodeId};
    use storage::MemDisk;
    use storage::wal::{WalIdentity, WalOptions};

    use super::*;

    fn writer() -> (Arc<Log>, LogWriter, Receiver<LogJob>) {
        let disk = Arc::new(MemDisk::new(1));
        let identity = WalIdentity { cluster: ClusterId(1), node: NodeId(1), incarnation: 1 };
        let options = WalOptions { may_create: true, segment_bytes: 64 * 1024 };
        let (wal, _) = Wal::open(disk, identity, options).expect("a new log");
        let log = Log::new(wal, Arc::default());
        let (sender, jobs) = mpsc::channel();
        let writer = LogWriter::new(Arc::clone(&log), sender);
        (log, writer, jobs)
    }

    fn batch(lsn: u64) -> Vec<Batch> {
        let promise =
            Record::HardState { promised: Ballot::default(), accepted: Ballot::default(), commit: Index(lsn) };
        vec![Batch { lsn: Lsn(lsn), records: vec![(GroupId(0), vec![promise])] }]
    }

    fn batches(jobs: &Receiver<LogJob>) -> Vec<Batch> {
        let writes = jobs.try_iter().filter_map(|job| match job {
            LogJob::Write(batch) => Some(batch),
            LogJob::Maintain => None,
        });
        writes.collect()
    }

    #[test]
    fn batches_reach_the_log_in_order_whoever_writes_them() {
        let (log, mut writer, jobs) = writer();
        let write = |writer: &mut LogWriter, lsn| {
            writer.write(batch(lsn)).expect("the disk is fine").map(|synced| synced.get().0)
        };
        assert_eq!(write(&mut writer, 1), Some(1), "the log is not in use");
        let busy = log.open.lock();
        assert_eq!(write(&mut writer, 2), None);
        drop(busy);
        // The log is free again, but the log thread has not written what it was given.
        assert_eq!(write(&mut writer, 3), None);
        assert_eq!(log.write(&batches(&jobs)).expect("in order").get().0, 3);
        writer.written(Lsn(2));
        assert_eq!(write(&mut writer, 4), None, "3 is not reported");
        assert_eq!(log.write(&batches(&jobs)).expect("in order").get().0, 4);
        writer.written(Lsn(4));
        assert_eq!(write(&mut writer, 5), Some(5));
    }

    #[test]
    fn a_batch_that_needs_a_new_segment_is_left_to_the_log_thread_until_one_is_ready() {
        let (log, mut writer, jobs) = writer();
        let mut lsn = 0;
        let mut write = |writer: &mut LogWriter| {
            lsn += 1;
            writer.write(batch(lsn)).expect("the disk is fine").map(|synced| synced.get().0)
        };
        let here = std::iter::from_fn(|| write(&mut writer)).count();
        assert!((2..64).contains(&here), "{here} of 4 KiB or so in a segment of 64");
        let synced = log.write(&batches(&jobs)).expect("in order");
        writer.written(*synced.get());
        while log.maintain().expect("the disk is fine") {}
        assert!(write(&mut writer).is_some(), "the next segment is ready");
    }

    #[test]
    fn a_sleeping_log_thread_is_woken_for_maintenance() {
        let (log, mut writer, jobs) = writer();
        assert!(!log.prepare_to_sleep(7), "more was flushed than it has seen");
        assert!(log.prepare_to_sleep(0));
        for (lsn, woken) in [(1, 1), (2, 0), (3, 0)] {
            writer.write(batch(lsn)).expect("the disk is fine").expect("written here");
            assert_eq!(jobs.try_iter().count(), woken, "{lsn}");
        }
    }

    #[test]
    fn a_disk_that_stalls_once_is_left_to_the_log_thread_for_a_while() {
        let mut latency = FlushLatency::default();
        (0..100).for_each(|_| latency.observe(Duration::from_micros(300)));
        assert!(latency.is_fast());
        latency.observe(Duration::from_millis(20));
        assert!(!latency.is_fast());
        let needed = (1..100).find(|_| {
            latency.observe(Duration::from_micros(300));
            latency.is_fast()
        });
        assert!((5..30).contains(&needed.expect("fast again")), "{needed:?}");
        (0..100).for_each(|_| latency.observe(Duration::from_millis(2)));
        assert!(!latency.is_fast());
    }
}
