//! Maintenance of the engine in the background: flushes, and the removal of compacted history. Other threads
//! request that here, and also the work of the compaction thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{Fault, GroupId, Index, Revision};
use mvcc::Space;
use node::Event;
use parking_lot::{Condvar, Mutex};
use storage::disk::is_full;
use storage::{Effort, Pressure};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

use crate::host::scrub::Scrubs;
use crate::host::sweep_lock::SweepLock;
use crate::host::throttle::{Throttle, Worker};
use crate::metrics::Metrics;
use crate::metrics::disks::{DiskPaths, SLOW_FLUSH};
use crate::shared::quota::Sizes;
use crate::store::Stores;

/// Without a wake-up, the maintenance thread checks for work this often.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of events that one step of the sweep examines, as in etcd. Other work runs between steps.
const SWEEP_EVENTS: usize = 1000;
/// What the removal of one row costs in the budget for background work.
const SWEPT_ROW_BYTES: u64 = 64;

#[derive(Debug, Default)]
struct Requests {
    is_woken: bool,
    /// There may be work for the compaction thread.
    has_compaction: bool,
    stop: bool,
    floor: Revision,
    /// The reclamations requested so far, and the highest effort among those that have not begun.
    reclamations: u64,
    effort: Option<Effort>,
    /// What the running one of those has yet to read.
    reclamation_bytes_left: u64,
    /// The retired groups whose keys the engine is to discard, and whether it has done so.
    discards: BTreeMap<GroupId, bool>,
    /// Flush all write buffers, not only those that are full.
    flush: bool,
    /// The quota or the disk is nearly full.
    is_short_of_space: bool,
}

/// Other threads use this to request maintenance, and to wait for it.
#[derive(Debug)]
pub struct Maintenance {
    requests: Mutex<Requests>,
    /// These wake the maintenance thread, the compaction thread, and the threads that wait only for the stop.
    changed: Condvar,
    compaction_due: Condvar,
    stopped: Condvar,
    swept: watch::Sender<Revision>,
    /// Requests for a reclamation that are done; one reclamation may serve several.
    reclaimed: watch::Sender<u64>,
    /// The latest measurements of the engine's size.
    pub sizes: Arc<Sizes>,
    /// Requests for the scrub thread.
    pub scrubs: Scrubs,
    pub(super) sweep_lock: SweepLock,
    pub(crate) throttle: Arc<Throttle>,
}

impl Maintenance {
    /// Creates the handle, before the thread starts.
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            requests: Mutex::default(),
            changed: Condvar::new(),
            compaction_due: Condvar::new(),
            stopped: Condvar::new(),
            swept: watch::Sender::new(Revision(-1)),
            reclaimed: watch::Sender::new(0),
            sizes: Arc::default(),
            scrubs: Scrubs::default(),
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
    pub(super) fn is_urgent(&self) -> bool {
        let requests = self.requests.lock();
        let is_awaited = self.swept.receiver_count() + self.reclaimed.receiver_count() > 0;
        requests.stop || requests.is_short_of_space || is_awaited
    }

    /// Stops the maintenance, compaction, scrub and disk threads.
    pub fn stop(&self) {
        self.requests.lock().stop = true;
        self.changed.notify_one();
        self.compaction_due.notify_one();
        self.stopped.notify_all();
        self.scrubs.wake();
    }

    /// Sleeps, unless the threads must stop.
    pub(super) fn pause(&self, time: Duration) {
        self.stopped.wait_while_for(&mut self.requests.lock(), |requests| !requests.stop, time);
    }

    fn wake_compaction(&self) {
        self.requests.lock().has_compaction = true;
        self.compaction_due.notify_one();
    }

    /// Waits until the compaction thread may have work. Returns false after the timeout.
    pub(super) fn wait_for_compaction(&self, timeout: Duration) -> bool {
        let mut requests = self.requests.lock();
        self.compaction_due.wait_while_for(&mut requests, |it| !it.has_compaction && !it.stop, timeout);
        std::mem::take(&mut requests.has_compaction)
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.requests.lock().stop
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

    /// Requests that the space of deleted and replaced rows is freed. Returns a number for [`Self::space_reclaimed`].
    pub fn reclaim_space(&self, effort: Effort) -> u64 {
        let mut requests = self.requests.lock();
        requests.reclamations += 1;
        requests.effort = requests.effort.max(Some(effort));
        requests.has_compaction = true;
        self.compaction_due.notify_one();
        requests.reclamations
    }

    /// Takes the requests for a reclamation that have not begun: the number of the last one, and their highest effort.
    pub(super) fn take_reclamation(&self) -> Option<(u64, Effort)> {
        let mut requests = self.requests.lock();
        requests.effort.take().map(|effort| (requests.reclamations, effort))
    }

    /// The number of the last request for a reclamation that is done.
    pub(super) fn reclaimed_to(&self) -> u64 {
        *self.reclaimed.borrow()
    }

    /// An estimate of the bytes that a requested reclamation has yet to read; zero if none is running.
    pub fn reclamation_bytes_left(&self) -> u64 {
        self.requests.lock().reclamation_bytes_left
    }

    pub(super) fn set_reclamation_bytes_left(&self, bytes: u64) {
        self.requests.lock().reclamation_bytes_left = bytes;
    }

    /// Records that the reclamations up to this number are done.
    pub(super) fn reclaimed(&self, requested: u64) {
        if self.reclaimed.send_replace(requested) < requested {
            self.wake();
        }
    }

    /// Whether the engine has discarded what it can of a retired group. The first call requests that.
    fn is_discarded(&self, group: GroupId) -> bool {
        *self.requests.lock().discards.entry(group).or_default()
    }

    /// Forgets the finished discards of deleted replicas, which every poll of the compaction thread would read.
    fn forget_discards(&self, replicas: &[GroupId]) {
        self.requests.lock().discards.retain(|group, is_done| !*is_done || replicas.contains(group));
    }

    pub(super) fn next_discard(&self) -> Option<GroupId> {
        self.requests.lock().discards.iter().find(|(_, is_done)| !**is_done).map(|(group, _)| *group)
    }

    pub(super) fn discarded(&self, group: GroupId) {
        self.requests.lock().discards.insert(group, true);
        self.wake();
    }

    /// Waits until the reclamation with this number is done.
    pub async fn space_reclaimed(&self, requested: u64) {
        drop(self.reclaimed.subscribe().wait_for(|done| *done >= requested).await);
    }

    /// Waits for a wake-up or for [`POLL_INTERVAL`]. Returns whether it was woken, or `None` if the thread must stop.
    fn wait(&self) -> Option<bool> {
        let mut requests = self.requests.lock();
        if !requests.is_woken && !requests.stop {
            self.changed.wait_for(&mut requests, POLL_INTERVAL);
        }
        let is_woken = std::mem::take(&mut requests.is_woken);
        (!requests.stop).then_some(is_woken)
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
    let (engine, mut unswept) = (stores.engine(), None);
    // Measure before the first write, so that the quota holds for it, too.
    measure(maintenance, stores);
    metrics.disks.measure(paths);
    while let Some(is_woken) = maintenance.wait() {
        let everything = std::mem::take(&mut maintenance.requests.lock().flush);
        let begun = Instant::now();
        if everything {
            ignore_disk_full(engine.flush_all())?;
        }
        ignore_disk_full(engine.flush_sealed())?;
        if is_woken {
            maintenance.wake_compaction();
        }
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
        sweep(maintenance, stores, &mut unswept)?;
        measure(maintenance, stores);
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
pub(super) fn ignore_disk_full<T: Default>(done: Result<T, Fault>) -> Result<T, Fault> {
    match done {
        Err(fault) if is_full(&fault) => Ok(T::default()),
        done => done,
    }
}

/// Measures what counts against the quota. After a start with many tables, that takes several turns.
fn measure(maintenance: &Maintenance, stores: &Stores) {
    if stores.engine().survey() {
        maintenance.sizes.measured(stores.stored_bytes());
    } else {
        maintenance.wake();
    }
}

/// Removes history below each partition's compaction floor and the rows of retired ones, and publishes the lowest floor
/// of those that are served. `unswept` is the floor for which a sweep has begun that is not finished.
fn sweep(maintenance: &Maintenance, stores: &Stores, unswept: &mut Option<Revision>) -> Result<(), Fault> {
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
    let replicas: Vec<GroupId> = stores.each().into_keys().collect();
    maintenance.forget_discards(&replicas);
    for group in replicas {
        let floor = match sweep_one(maintenance, stores, group, pace) {
            // The history of this group stays until the damage is repaired.
            Err(fault) if stores.engine().is_damage(&fault) => None,
            floor => floor?,
        };
        if floor.is_none() && Instant::now() >= yields_at {
            maintenance.wake();
            return Ok(());
        }
        if held.binary_search(&group).is_ok() {
            lowest = lowest.min(floor);
        }
        if floor.is_none() && (stores.engine().write_stall() == Pressure::Full || maintenance.is_stopped()) {
            return Ok(());
        }
    }
    *unswept = None;
    if let Some(lowest) = lowest {
        maintenance.swept.send_replace(lowest);
    }
    Ok(())
}

/// Sweeps one partition. Returns the floor below which all history is removed, or `None` if the sweep must continue
/// later. `pace` is given the rows of each step, and returns whether to continue.
fn sweep_one(
    maintenance: &Maintenance,
    stores: &Stores,
    group: GroupId,
    pace: impl Fn(usize) -> bool,
) -> Result<Option<Revision>, Fault> {
    let engine = stores.engine();
    loop {
        let Some(step) = maintenance.sweep_lock.begin_step(group) else { return Ok(None) };
        // The replica may have been deleted since the last step.
        let Ok(store) = stores.of(group) else { return Ok(None) };
        let view = store.view();
        let (state, piece) = (mvcc::state(&*view)?, mvcc::sweep(&*view, SWEEP_EVENTS)?);
        drop(view);
        if state.is_retired() && !piece.done && !maintenance.is_discarded(group) {
            // The sweep deletes only what the engine leaves.
            maintenance.wake_compaction();
            return Ok(Some(state.compacted));
        }
        let rows = piece.batch.rows.len();
        if rows > 0 {
            store.write(piece.batch)?;
        }
        drop(step);
        let may_continue = rows == 0 || pace(rows);
        if piece.done {
            return Ok(Some(state.compacted));
        }
        if !may_continue || maintenance.is_stopped() {
            return Ok(None);
        }
        ignore_disk_full(engine.flush_sealed())?;
        maintenance.wake_compaction();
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
    fn a_year_of_retired_groups_leaves_no_discards() {
        let maintenance = Maintenance::new();
        for group in (1..=365 * 24).map(GroupId) {
            assert!(!maintenance.is_discarded(group));
            assert_eq!(maintenance.next_discard(), Some(group));
            maintenance.discarded(group);
            maintenance.forget_discards(&[GroupId::META, group]);
            assert!(maintenance.is_discarded(group), "the replica still exists");
        }
        assert_eq!(maintenance.requests.lock().discards.len(), 1);
    }
}
