//! The compaction thread: it compacts the engine and frees disk space, in turns. Each step can take seconds, so flushes
//! are left to the thread of [`maintenance`](super::maintenance).

use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Fault;
use mvcc::Space;
use storage::{Effort, LsmEngine, Pressure, Reclamation};

use crate::host::maintenance::{Maintenance, ignore_disk_full};
use crate::host::throttle::Worker;

/// Niceness of the thread.
const NICENESS: i32 = 5;
/// Flushes and requests wake the thread, but scans and free disk space can also make work due. It checks for that at
/// intervals that double between these bounds while it finds none.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The pause after damage was met, which a scrub must locate before compactions can avoid it.
const DAMAGE_PAUSE: Duration = Duration::from_millis(500);
/// The pause between two routine searches for garbage.
const RECLAMATION_INTERVAL: Duration = Duration::from_secs(3);

/// Runs until [`Maintenance::stop`].
pub(crate) fn run(maintenance: &Arc<Maintenance>, engine: &Arc<LsmEngine>) -> Result<(), Fault> {
    let (paced, compacted) = (Arc::clone(maintenance), Arc::clone(engine));
    storage::pace_compactions(move |bytes| {
        paced.throttle.pace(Worker::Compaction, bytes, || paced.is_urgent() || compacted.is_compaction_behind());
    });
    // Clients come first. If compaction falls behind, writers are slowed down, and leave the processor to it.
    if let Err(error) = platform::system().set_thread_niceness(NICENESS) {
        tracing::debug!(%error, "compaction runs at normal priority");
    }
    let mut reclaimer = Reclaimer { maintenance, engine, running: None, requested: 0, ended_at: Instant::now() };
    let mut interval = POLL_INTERVAL_MIN;
    while !maintenance.is_stopped() {
        match step(&mut reclaimer) {
            Ok(true) => interval = POLL_INTERVAL_MIN,
            Ok(false) => {
                let is_woken = maintenance.wait_for_compaction(interval);
                interval = if is_woken { POLL_INTERVAL_MIN } else { POLL_INTERVAL_MAX.min(2 * interval) };
            }
            Err(fault) if engine.is_damage(&fault) => {
                maintenance.scrubs.suspect();
                maintenance.pause(DAMAGE_PAUSE);
            }
            Err(fault) => return Err(fault),
        }
    }
    Ok(())
}

/// Takes one step of each kind of work. Returns whether there may be more to do.
fn step(reclaimer: &mut Reclaimer<'_>) -> Result<bool, Fault> {
    let Reclaimer { maintenance, engine, .. } = *reclaimer;
    if let Some(group) = maintenance.next_discard() {
        match engine.discard_keys(Space::of(group)?) {
            Ok(false) => {}
            // The sweep deletes what is left.
            Err(fault) if !engine.is_damage(&fault) => return Err(fault),
            Ok(true) | Err(_) => maintenance.discarded(group),
        }
    }
    let has_compacted = ignore_disk_full(engine.compact())?;
    // Writers wait for compactions, and for nothing else.
    let is_behind = has_compacted && engine.write_stall() > Pressure::None;
    let has_reclaimed = !is_behind && !maintenance.is_stopped() && reclaimer.step()?;
    Ok(has_compacted || has_reclaimed)
}

/// Runs one reclamation after the other.
struct Reclaimer<'a> {
    maintenance: &'a Maintenance,
    engine: &'a LsmEngine,
    running: Option<Reclamation>,
    /// The number of the last request that a reclamation was begun for.
    requested: u64,
    ended_at: Instant,
}

impl Reclaimer<'_> {
    /// Returns whether there may be more to do. A reclamation also ends if the disk is too full for it: nobody should
    /// wait for that, and the next routine one tries again.
    fn step(&mut self) -> Result<bool, Fault> {
        let done = self.maintenance.reclaimed_to();
        let effort = if self.requested == done
            && let Some((requested, effort)) = self.maintenance.take_reclamation()
        {
            self.requested = requested;
            Some(effort)
        } else if self.running.is_some() {
            None
        } else if self.ended_at.elapsed() >= RECLAMATION_INTERVAL {
            Some(Effort::Routine)
        } else {
            return Ok(false);
        };
        if let Some(effort) = effort {
            self.running = ignore_disk_full(self.engine.begin_reclamation(effort).map(Some))?;
        }
        let has_more = self.running.as_mut().map(|running| ignore_disk_full(self.engine.reclaim(running)));
        let has_more = has_more.transpose()? == Some(true);
        let requested_one = self.running.filter(|_| has_more && self.requested > done);
        self.maintenance.set_reclamation_bytes_left(requested_one.map_or(0, Reclamation::bytes_left));
        if has_more {
            return Ok(true);
        }
        (self.running, self.ended_at) = (None, Instant::now());
        self.maintenance.reclaimed(self.requested);
        Ok(false)
    }
}
