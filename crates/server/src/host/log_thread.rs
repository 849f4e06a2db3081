//! The log thread: writes what the node thread does not write itself, all waiting batches with one flush, and maintains
//! the segments, whichever thread writes.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use base::Fault;
use node::Event;
use tokio::sync::mpsc::UnboundedSender;

use crate::host::log::{Batch, Log, LogJob};
use crate::shared::disk_space::DiskSpace;

/// How long the log must be idle before its maintenance (segments, garbage) runs; it also runs between busy batches.
const IDLE: Duration = Duration::from_millis(50);
/// Flushes between two steps of maintenance on a busy log.
const UPKEEP_EVERY: u64 = 64;
/// How often batches that wait for room on the disk are tried again.
const FULL_PAUSE: Duration = Duration::from_millis(100);

/// Decides when the segments need maintenance.
struct SegmentSchedule {
    /// Flushes that maintenance has covered so far, and the time of its last step.
    kept_up: u64,
    stepped: Instant,
    /// Flushes at the last call of `look`.
    seen: u64,
    /// The last step left more to do.
    more: bool,
}

impl SegmentSchedule {
    /// Takes a step if one is due. Returns how long to wait before the next call; `None` if there is nothing left to
    /// do.
    fn look(&mut self, log: &Log) -> Result<Option<Duration>, Fault> {
        let flushes = log.flushes();
        let idle = flushes == std::mem::replace(&mut self.seen, flushes);
        let due = flushes - self.kept_up;
        // Work that was begun goes on at least this often, even if the log is never idle.
        let goes_on = self.more && (idle || self.stepped.elapsed() >= IDLE);
        if due < UPKEEP_EVERY && !goes_on && !(idle && due > 0) {
            return Ok((!idle).then_some(IDLE));
        }
        self.kept_up += due.min(UPKEEP_EVERY);
        self.stepped = Instant::now();
        // One step at a time, so that a write that comes meanwhile waits for no more than that.
        self.more = log.look_after()?;
        let behind = due >= 2 * UPKEEP_EVERY;
        Ok(Some(if idle || behind { Duration::ZERO } else { IDLE }))
    }
}

/// Runs until the jobs' sender is gone. Returns the fault that ended the log, if one did.
pub(crate) fn run(
    log: &Log,
    jobs: &Receiver<LogJob>,
    node: &UnboundedSender<Vec<Event>>,
    space: &DiskSpace,
) -> Result<(), Fault> {
    let mut schedule = SegmentSchedule { kept_up: 0, stepped: Instant::now(), seen: 0, more: false };
    let mut wait = Some(IDLE);
    loop {
        let first = match wait {
            Some(wait) => jobs.recv_timeout(wait),
            None if log.prepare_to_sleep(schedule.seen) => jobs.recv().map_err(|_| RecvTimeoutError::Disconnected),
            None => Err(RecvTimeoutError::Timeout),
        };
        let mut batches = Vec::new();
        match first {
            Ok(LogJob::Write(batch)) => batches.push(batch),
            Ok(LogJob::LookAfter) | Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
        // Group commit: whatever came while the last flush was running goes with this one.
        batches.extend(jobs.try_iter().filter_map(|job| match job {
            LogJob::Write(batch) => Some(batch),
            LogJob::LookAfter => None,
        }));
        while !batches.is_empty() {
            let rest = batches.split_off(fitting(log, &batches)?);
            if batches.is_empty() {
                // Messages that depend on these batches are held back; the node goes on with everything else.
                space.log_waits(true);
                log.give_back()?;
                batches = rest;
                match jobs.recv_timeout(FULL_PAUSE) {
                    Ok(LogJob::Write(batch)) => batches.push(batch),
                    Ok(LogJob::LookAfter) | Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return Ok(()),
                }
                continue;
            }
            space.log_waits(false);
            let synced = log.write(&batches)?;
            if node.send(vec![Event::Persisted(synced)]).is_err() {
                return Ok(());
            }
            batches = rest;
        }
        wait = schedule.look(log)?;
    }
}

/// How many of the batches can be written now: all, or on a full disk perhaps the first alone, or none.
fn fitting(log: &Log, batches: &[Batch]) -> Result<usize, Fault> {
    for count in [batches.len(), 1] {
        if log.has_room_for(&batches[..count])? {
            return Ok(count);
        }
    }
    Ok(0)
}
