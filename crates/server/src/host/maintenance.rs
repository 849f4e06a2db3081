//! Maintenance of the engine in the background: flushes, compactions, removal of compacted history.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{Fault, GroupId, Index, Revision};
use mvcc::{Engine, Space};
use node::Event;
use parking_lot::{Condvar, Mutex};
use placement::Reach;
use storage::disk::is_full;
use storage::{LsmEngine, Pressure};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

use crate::metrics::Metrics;
use crate::metrics::disks::{DiskPaths, SLOW_FLUSH};
use crate::shared::quota::Sizes;
use crate::store::Stores;

/// Without a wake-up, the maintenance thread looks for work this often.
const INTERVAL: Duration = Duration::from_secs(1);
/// Niceness of the compaction thread.
const NICENESS: i32 = 5;
/// An idle compaction thread looks for work this often; looking costs microseconds.
const COMPACTION_PAUSE: Duration = Duration::from_millis(50);
/// Pauses before a full compaction that did not fit is repeated: the first one, and the longest.
const AGAIN_AFTER: Duration = Duration::from_secs(2);
const AGAIN_AFTER_MAX: Duration = Duration::from_secs(64);
/// Events looked at by one piece of the sweep, as in etcd; between two pieces other work gets its turn.
const SWEEP_EVENTS: usize = 1000;

#[derive(Debug, Default)]
struct Wanted {
    look: bool,
    stop: bool,
    floor: Revision,
    /// Full compactions asked for so far.
    full: u64,
    /// Flush all write buffers, not only those that are full.
    flush: bool,
}

/// Other threads use this to ask for maintenance, and to wait for it.
#[derive(Debug)]
pub(crate) struct Maintenance {
    wanted: Mutex<Wanted>,
    changed: Condvar,
    swept: watch::Sender<Revision>,
    /// Requests for a full compaction that are done; one compaction may serve several.
    compacted_fully: watch::Sender<u64>,
    pub(crate) sizes: Arc<Sizes>,
}

impl Maintenance {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            wanted: Mutex::default(),
            changed: Condvar::new(),
            swept: watch::Sender::new(Revision(-1)),
            compacted_fully: watch::Sender::new(0),
            sizes: Arc::default(),
        })
    }

    /// Wakes the maintenance thread, since there is something to flush.
    pub(crate) fn wake(&self) {
        self.wanted.lock().look = true;
        self.changed.notify_one();
    }

    /// Flushes everything written so far, so that the next start finds it before it replays the log.
    pub(crate) fn flush(&self) {
        let mut wanted = self.wanted.lock();
        (wanted.flush, wanted.look) = (true, true);
        self.changed.notify_one();
    }

    /// The compaction floor is at `floor` now.
    pub(crate) fn compacted(&self, floor: Revision) {
        let mut wanted = self.wanted.lock();
        if floor > wanted.floor {
            wanted.floor = floor;
            wanted.look = true;
            self.changed.notify_one();
        }
    }

    /// Ends the maintenance and compaction threads.
    pub(crate) fn stop(&self) {
        self.wanted.lock().stop = true;
        self.changed.notify_one();
    }

    /// Waits until everything below the floor `revision` is physically gone.
    pub(crate) async fn swept(&self, revision: Revision) {
        // The sender lives as long as `self`.
        drop(self.swept.subscribe().wait_for(|swept| *swept >= revision).await);
    }

    /// The floor below which everything is gone.
    pub(crate) fn swept_to(&self) -> Revision {
        *self.swept.borrow()
    }

    /// Asks for a full compaction, which frees the space of deleted and replaced rows. Returns a number for
    /// [`Self::made_room`].
    pub(crate) fn make_room(&self) -> u64 {
        let mut wanted = self.wanted.lock();
        wanted.full += 1;
        wanted.full
    }

    /// Waits until the compaction with this number is done.
    pub(crate) async fn made_room(&self, asked: u64) {
        drop(self.compacted_fully.subscribe().wait_for(|done| *done >= asked).await);
    }

    /// Waits for a reason to look; false when it is time to stop.
    fn wait(&self) -> bool {
        let mut wanted = self.wanted.lock();
        if !wanted.look && !wanted.stop {
            self.changed.wait_for(&mut wanted, INTERVAL);
        }
        wanted.look = false;
        !wanted.stop
    }
}

/// Runs until [`Maintenance::stop`].
pub(crate) fn run(
    maintenance: &Maintenance,
    stores: &Stores,
    node: &UnboundedSender<Vec<Event>>,
    (metrics, places): &(Arc<Metrics>, DiskPaths),
) -> Result<(), Fault> {
    let mut checkpointed: BTreeMap<GroupId, Index> = BTreeMap::new();
    // Measure before the first write, so that the quota holds for it, too.
    let engine = stores.engine();
    measure(maintenance, engine);
    metrics.disks.measure(places);
    while maintenance.wait() {
        let everything = std::mem::take(&mut maintenance.wanted.lock().flush);
        let begun = Instant::now();
        if everything {
            if_it_fits(engine.flush_all())?;
        }
        if_it_fits(engine.flush_sealed())?;
        metrics.disks.waited(begun.elapsed(), SLOW_FLUSH, || engine.root().display().to_string());
        let mut events = Vec::new();
        for (group, _) in stores.each() {
            if let Some(mark) = engine.persisted_mark(Space::of(group)?)? {
                let index = mark.position.index;
                if checkpointed.insert(group, index) != Some(index) {
                    events.push(Event::Checkpointed { group, index });
                }
            }
        }
        if !events.is_empty() {
            // The node thread is gone only while the process stops.
            drop(node.send(events));
        }
        sweep(maintenance, stores)?;
        measure(maintenance, engine);
        metrics.disks.measure(places);
    }
    Ok(())
}

/// A full disk stops no member: what does not fit is tried again, and waits in memory and in the log meanwhile.
fn if_it_fits<T: Default>(done: Result<T, Fault>) -> Result<T, Fault> {
    match done {
        Err(fault) if is_full(&fault) => Ok(T::default()),
        done => done,
    }
}

fn measure(maintenance: &Maintenance, engine: &LsmEngine) {
    let stats = engine.stats();
    maintenance.sizes.measured(stats.disk_bytes, stats.memtable_bytes);
}

/// When to repeat a full compaction for which the disk had no room. Whoever asked for it does not wait for that.
#[derive(Default)]
struct Again {
    /// The time of the last attempt, and the pause after it.
    failed: Option<(Instant, Duration)>,
}

impl Again {
    fn is_due(&self) -> bool {
        self.failed.is_some_and(|(at, pause)| at.elapsed() >= pause)
    }

    fn tried(&mut self, fitted: bool) {
        let pause = self.failed.map_or(AGAIN_AFTER, |(_, pause)| (pause * 2).min(AGAIN_AFTER_MAX));
        self.failed = (!fitted).then(|| (Instant::now(), pause));
    }
}

/// Compacts until [`Maintenance::stop`], on a thread of its own: a compaction takes seconds, and flushes must not wait
/// for it.
pub(crate) fn compact(maintenance: &Maintenance, engine: &LsmEngine) -> Result<(), Fault> {
    // Clients come first. If compaction falls behind, writers are slowed down, and leave the processor to it.
    let lower = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICENESS);
    if let Err(error) = lower {
        tracing::debug!(%error, "compaction runs at normal priority");
    }
    let mut again = Again::default();
    while !maintenance.wanted.lock().stop {
        let asked = maintenance.wanted.lock().full;
        let makes_room = asked > *maintenance.compacted_fully.borrow() || again.is_due();
        if makes_room {
            again.tried(if_it_fits(engine.compact_fully().map(|()| true))?);
        }
        let worked = if_it_fits(engine.compact())?;
        if makes_room {
            maintenance.compacted_fully.send_replace(asked);
            maintenance.wake();
        }
        if !worked {
            std::thread::sleep(COMPACTION_PAUSE);
        }
    }
    Ok(())
}

/// Removes what the floors allow. What is gone everywhere is below the lowest floor.
fn sweep(maintenance: &Maintenance, stores: &Stores) -> Result<(), Fault> {
    let mut lowest = None;
    for group in stores.groups(Reach::All) {
        let Some(floor) = sweep_one(maintenance, stores.engine(), &**stores.of(group)?)? else { return Ok(()) };
        lowest = Some(lowest.map_or(floor, |lowest: Revision| lowest.min(floor)));
    }
    maintenance.swept.send_replace(lowest.expect("there is a partition"));
    Ok(())
}

/// Returns the floor below which everything is gone now, or nothing if it has to go on later.
fn sweep_one(maintenance: &Maintenance, engine: &LsmEngine, store: &dyn Engine) -> Result<Option<Revision>, Fault> {
    loop {
        let floor = mvcc::state(&*store.view())?.compacted;
        let piece = mvcc::sweep(&*store.view(), SWEEP_EVENTS)?;
        if !piece.batch.rows.is_empty() {
            store.write(piece.batch)?;
        }
        if piece.done {
            return Ok(Some(floor));
        }
        if maintenance.wanted.lock().stop {
            return Ok(None);
        }
        if_it_fits(engine.flush_sealed())?;
        if engine.write_stall() == Pressure::Full {
            // Goes on when there is room on the disk.
            return Ok(None);
        }
    }
}
