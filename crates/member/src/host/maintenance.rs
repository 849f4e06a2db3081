//! Maintenance of the engine in the background: flushes, compactions, removal of compacted history.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{Fault, GroupId, Index, Revision};
use mvcc::Space;
use node::Event;
use parking_lot::{Condvar, Mutex};
use placement::Role;
use storage::disk::is_full;
use storage::{LsmEngine, Pressure};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

use crate::host::garbage::Garbage;
use crate::host::sweep_lock::SweepLock;
use crate::host::throttle::{Throttle, Worker};
use crate::metrics::Metrics;
use crate::metrics::disks::{DiskPaths, SLOW_FLUSH};
use crate::shared::quota::Sizes;
use crate::store::Stores;

/// Without a wake-up, the maintenance thread checks for work this often.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Niceness of the compaction thread.
const NICENESS: i32 = 5;
/// An idle compaction thread checks for work this often; a check costs microseconds.
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The initial and the maximum backoff before retrying a full compaction that ran out of disk space.
const RETRY_BACKOFF: Duration = Duration::from_secs(2);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(64);
/// The number of events that one step of the sweep examines, as in etcd. Other work runs between steps.
const SWEEP_EVENTS: usize = 1000;
/// What the removal of one row costs in the budget for background work.
const SWEPT_ROW_BYTES: u64 = 64;

#[derive(Debug, Default)]
struct Requests {
    is_woken: bool,
    stop: bool,
    floor: Revision,
    /// Full compactions requested so far.
    full: u64,
    /// Flush all write buffers, not only those that are full.
    flush: bool,
    /// The quota or the disk is nearly full.
    is_short_of_space: bool,
}

/// Other threads use this to request maintenance, and to wait for it.
#[derive(Debug)]
pub struct Maintenance {
    requests: Mutex<Requests>,
    changed: Condvar,
    swept: watch::Sender<Revision>,
    /// Requests for a full compaction that are done; one compaction may serve several.
    compacted_fully: watch::Sender<u64>,
    /// The latest measurements of the engine's size.
    pub sizes: Arc<Sizes>,
    pub(super) sweep_lock: SweepLock,
    pub(crate) throttle: Arc<Throttle>,
}

impl Maintenance {
    /// Creates the handle, before the thread starts.
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            requests: Mutex::default(),
            changed: Condvar::new(),
            swept: watch::Sender::new(Revision(-1)),
            compacted_fully: watch::Sender::new(0),
            sizes: Arc::default(),
            sweep_lock: SweepLock::default(),
            throttle: Arc::default(),
        })
    }

    /// Wakes the maintenance thread, since there is something to flush.
    pub(crate) fn wake(&self) {
        self.requests.lock().is_woken = true;
        self.changed.notify_one();
    }

    /// Flushes everything written so far, so that the next start finds it before it replays the log.
    pub(crate) fn flush(&self) {
        let mut requests = self.requests.lock();
        (requests.flush, requests.is_woken) = (true, true);
        self.changed.notify_one();
    }

    /// Records that the compaction floor has reached `floor`.
    pub(crate) fn compacted(&self, floor: Revision) {
        let mut requests = self.requests.lock();
        if floor > requests.floor {
            requests.floor = floor;
            requests.is_woken = true;
            self.changed.notify_one();
        }
    }

    pub(crate) fn set_short_of_space(&self, is_short: bool) {
        self.requests.lock().is_short_of_space = is_short;
    }

    /// Whether the sweep and compactions must not be slowed down: space is short, or something waits for them.
    fn is_urgent(&self) -> bool {
        let requests = self.requests.lock();
        let is_awaited = self.swept.receiver_count() + self.compacted_fully.receiver_count() > 0;
        requests.stop || requests.is_short_of_space || is_awaited
    }

    /// Stops the maintenance and compaction threads.
    pub fn stop(&self) {
        self.requests.lock().stop = true;
        self.changed.notify_one();
    }

    /// Waits until everything below the floor `revision` is physically removed.
    pub async fn swept(&self, revision: Revision) {
        // The sender lives as long as `self`.
        drop(self.swept.subscribe().wait_for(|swept| *swept >= revision).await);
    }

    /// The floor below which all history has been removed.
    pub(crate) fn swept_to(&self) -> Revision {
        *self.swept.borrow()
    }

    /// Requests a full compaction, which frees the space of deleted and replaced rows. Returns a number for
    /// [`Self::space_reclaimed`].
    pub fn reclaim_space(&self) -> u64 {
        let mut requests = self.requests.lock();
        requests.full += 1;
        requests.full
    }

    /// Whether a full compaction has been requested and is not done.
    pub(super) fn is_reclaiming_space(&self) -> bool {
        self.requests.lock().full > *self.compacted_fully.borrow()
    }

    /// Waits until the compaction with this number is done.
    pub async fn space_reclaimed(&self, requested: u64) {
        drop(self.compacted_fully.subscribe().wait_for(|done| *done >= requested).await);
    }

    /// Waits for a wake-up or for [`POLL_INTERVAL`]; returns false if the thread must stop.
    fn wait(&self) -> bool {
        let mut requests = self.requests.lock();
        if !requests.is_woken && !requests.stop {
            self.changed.wait_for(&mut requests, POLL_INTERVAL);
        }
        requests.is_woken = false;
        !requests.stop
    }
}

/// Runs until [`Maintenance::stop`].
pub(crate) fn run(
    maintenance: &Maintenance,
    stores: &Stores,
    node: &UnboundedSender<Vec<Event>>,
    (metrics, paths): &(Arc<Metrics>, DiskPaths),
) -> Result<(), Fault> {
    let mut checkpointed: BTreeMap<GroupId, Index> = BTreeMap::new();
    let (engine, mut ended_attempts, mut unswept) = (stores.engine(), 0, None);
    let mut garbage = match stores.topology().role(GroupId::META) {
        Role::Retired => Garbage::with_retired(engine.group_bytes()?.remove(&Space::FIRST).unwrap_or(0)),
        Role::Live | Role::Target => Garbage::default(),
    };
    // Measure before the first write, so that the quota holds for it, too.
    measure(maintenance, stores, true)?;
    metrics.disks.measure(paths);
    while maintenance.wait() {
        // A copy leaves the write buffers when its attempt ends, so that they count against the quota again.
        let ended = stores.topology().ended_attempts();
        let everything = std::mem::take(&mut maintenance.requests.lock().flush)
            | (std::mem::replace(&mut ended_attempts, ended) < ended);
        let begun = Instant::now();
        if everything {
            ignore_disk_full(engine.flush_all())?;
        }
        ignore_disk_full(engine.flush_sealed())?;
        metrics.disks.waited(begun.elapsed(), SLOW_FLUSH, || engine.root().display().to_string());
        // Under the lock, so that the checkpoint of a deleted replica cannot reach the node after its successor.
        maintenance.sweep_lock.with_excluded(|excluded| {
            let events = new_checkpoints(stores, excluded, &mut checkpointed)?;
            if !events.is_empty() {
                // The node thread is gone only while the process stops.
                drop(node.send(events));
            }
            Ok::<(), Fault>(())
        })?;
        sweep(maintenance, stores, &mut garbage, &mut unswept)?;
        let is_discarding = garbage.has_retired_rows() || maintenance.is_reclaiming_space();
        measure(maintenance, stores, is_discarding || stores.topology().attempts > ended_attempts)?;
        metrics.disks.measure(paths);
    }
    Ok(())
}

/// The events for the marks that have become durable since `checkpointed` was last updated.
fn new_checkpoints(
    stores: &Stores,
    excluded: Option<GroupId>,
    checkpointed: &mut BTreeMap<GroupId, Index>,
) -> Result<Vec<Event>, Fault> {
    let (before, mut events) = (std::mem::take(checkpointed), Vec::new());
    for group in stores.each().into_keys().filter(|group| Some(*group) != excluded) {
        if let Some(mark) = stores.engine().persisted_mark(Space::of(group)?)? {
            let index = mark.position.index;
            checkpointed.insert(group, index);
            events.extend((before.get(&group) != Some(&index)).then_some(Event::Checkpointed { group, index }));
        }
    }
    Ok(events)
}

/// Ignores a disk-full fault, which must not stop the member: the work is retried, and meanwhile the data stays in
/// memory and in the log.
fn ignore_disk_full<T: Default>(done: Result<T, Fault>) -> Result<T, Fault> {
    match done {
        Err(fault) if is_full(&fault) => Ok(T::default()),
        done => done,
    }
}

/// Measures what counts against the quota. That is only one copy of the keys that are split or merged: neither the
/// targets before their switch, nor the sources after it. The write buffers are not measured by group, and a retired
/// group 0 also has leases and users, so both are left out only while they `may_have_copies`, or their deletions.
fn measure(maintenance: &Maintenance, stores: &Stores, may_have_copies: bool) -> Result<(), Fault> {
    let (engine, topology) = (stores.engine(), stores.topology());
    let stats = engine.stats();
    if topology.attempts == 0 {
        maintenance.sizes.measured(stats.disk_bytes, stats.memtable_bytes);
        return Ok(());
    }
    let counts =
        |space: &Space| topology.role(space.group()) == Role::Live || *space == Space::FIRST && !may_have_copies;
    let live = engine.group_bytes()?.into_iter().filter(|(space, _)| counts(space));
    let buffered_bytes = if may_have_copies { 0 } else { stats.memtable_bytes };
    maintenance.sizes.measured(live.map(|(_, bytes)| bytes).sum(), buffered_bytes);
    Ok(())
}

/// Schedules retries of a full compaction that ran out of disk space. The requester does not wait for them.
#[derive(Default)]
struct CompactionRetry {
    /// The time of the last attempt, and the backoff after it.
    failed: Option<(Instant, Duration)>,
}

impl CompactionRetry {
    fn is_due(&self) -> bool {
        self.failed.is_some_and(|(at, backoff)| at.elapsed() >= backoff)
    }

    /// A new request restarts the backoff: it follows the removal of history, so earlier failures say little about it.
    fn record_attempt(&mut self, is_requested: bool, succeeded: bool) {
        let last = self.failed.filter(|_| !is_requested);
        let backoff = last.map_or(RETRY_BACKOFF, |(_, backoff)| (backoff * 2).min(RETRY_BACKOFF_MAX));
        self.failed = (!succeeded).then(|| (Instant::now(), backoff));
    }
}

/// Compacts until [`Maintenance::stop`], on a thread of its own: a compaction takes seconds, and flushes must not wait
/// for it.
pub(crate) fn compact(maintenance: &Arc<Maintenance>, engine: &Arc<LsmEngine>) -> Result<(), Fault> {
    let (paced, compacted) = (Arc::clone(maintenance), Arc::clone(engine));
    storage::pace_compactions(move |bytes| {
        paced.throttle.pace(Worker::Compaction, bytes, || paced.is_urgent() || compacted.is_compaction_behind());
    });
    // Clients come first. If compaction falls behind, writers are slowed down, and leave the processor to it.
    let lower = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICENESS);
    if let Err(error) = lower {
        tracing::debug!(%error, "compaction runs at normal priority");
    }
    let mut retry = CompactionRetry::default();
    while !maintenance.requests.lock().stop {
        let requested = maintenance.requests.lock().full;
        let is_requested = requested > *maintenance.compacted_fully.borrow();
        let is_full_due = is_requested || retry.is_due();
        if is_full_due {
            retry.record_attempt(is_requested, ignore_disk_full(engine.compact_fully().map(|()| true))?);
        }
        let worked = ignore_disk_full(engine.compact())?;
        if is_full_due {
            maintenance.compacted_fully.send_replace(requested);
            maintenance.wake();
        }
        if !worked {
            std::thread::sleep(COMPACTION_POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Removes history below each partition's compaction floor and the rows of retired ones, and publishes the lowest floor
/// of those that are served. `unswept` is the floor for which a sweep has begun that is not finished.
fn sweep(
    maintenance: &Maintenance,
    stores: &Stores,
    garbage: &mut Garbage,
    unswept: &mut Option<Revision>,
) -> Result<(), Fault> {
    let floor = maintenance.requests.lock().floor;
    // History would pile up if a sweep took longer than the time between two compactions.
    let is_behind = *unswept.get_or_insert(floor) < floor;
    // The other duties of this thread must not wait for a sweep that is slowed down.
    let yields_at = Instant::now() + POLL_INTERVAL;
    let pace = |rows: usize| {
        let is_urgent = || is_behind || maintenance.is_urgent() || stores.engine().wants_maintenance();
        maintenance.throttle.pace(Worker::Sweep, rows as u64 * SWEPT_ROW_BYTES, is_urgent);
        Instant::now() < yields_at
    };
    // A member without partitions has nothing to sweep, whatever the floor.
    let (held, mut lowest) = (stores.held(), Some(Revision(i64::MAX)));
    for group in stores.each().into_keys() {
        let floor = sweep_one(maintenance, stores, group, garbage, pace)?;
        if floor.is_none() && Instant::now() >= yields_at {
            maintenance.wake();
            return Ok(());
        }
        if held.binary_search(&group).is_ok() {
            lowest = lowest.min(floor);
        }
        if floor.is_none() && (stores.engine().write_stall() == Pressure::Full || maintenance.requests.lock().stop) {
            return Ok(());
        }
    }
    *unswept = None;
    if let Some(lowest) = lowest {
        maintenance.swept.send_replace(lowest);
    }
    // A full compaction rewrites all groups, so consecutive splits share one, unless the next one waits for space.
    if stores.topology().attempt().is_none() && garbage.take_if_due(maintenance.sizes.taken()) {
        tracing::info!("freeing the disk space of retired partitions or compacted history");
        maintenance.reclaim_space();
    }
    Ok(())
}

/// Sweeps one partition. Returns the floor below which all history is removed, or `None` if the sweep must continue
/// later. `pace` is given the rows of each step, and returns whether to continue.
fn sweep_one(
    maintenance: &Maintenance,
    stores: &Stores,
    group: GroupId,
    garbage: &mut Garbage,
    pace: impl Fn(usize) -> bool,
) -> Result<Option<Revision>, Fault> {
    let engine = stores.engine();
    loop {
        let Some(step) = maintenance.sweep_lock.begin_step(group) else { return Ok(None) };
        // The replica may have been deleted since the last step.
        let Ok(store) = stores.of(group) else { return Ok(None) };
        let view = store.view();
        let (state, piece) = (mvcc::state(&*view)?, mvcc::sweep(&*view, SWEEP_EVENTS)?);
        garbage.add(&*view, &piece.batch, state.is_retired())?;
        drop(view);
        let rows = piece.batch.rows.len();
        if rows > 0 {
            store.write(piece.batch)?;
        }
        drop(step);
        let may_continue = rows == 0 || pace(rows);
        if piece.done {
            return Ok(Some(state.compacted));
        }
        if !may_continue || maintenance.requests.lock().stop {
            return Ok(None);
        }
        ignore_disk_full(engine.flush_sealed())?;
        if engine.write_stall() == Pressure::Full {
            // The sweep continues when disk space is available.
            return Ok(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_until_a_new_compaction_is_requested() {
        let mut retry = CompactionRetry::default();
        let mut fail = |is_requested| {
            retry.record_attempt(is_requested, false);
            retry.failed.map(|(_, backoff)| backoff.as_secs())
        };
        assert_eq!([true, false, false, true, false].map(&mut fail), [2, 4, 8, 2, 4].map(Some));
        retry.record_attempt(false, true);
        assert_eq!(retry.failed, None);
    }
}
