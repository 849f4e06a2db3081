//! The log thread: writes the batches that the node thread hands over, with group commit, and maintains the log's
//! segments regardless of which thread writes.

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
const FLUSHES_PER_MAINTENANCE: u64 = 64;
/// The retry interval for batches that wait for disk space.
const DISK_FULL_BACKOFF: Duration = Duration::from_millis(100);

/// Decides when the segments need maintenance.
struct SegmentSchedule {
    /// Flushes that maintenance has covered so far, and the time of its last step.
    kept_up: u64,
    stepped: Instant,
    /// The number of flushes at the last call of `poll`.
    seen: u64,
    /// The last step left more to do.
    more: bool,
}

impl SegmentSchedule {
    /// Takes a step if one is due. Returns how long to wait before the next call; `None` if there is nothing left to
    /// do.
    fn poll(&mut self, log: &Log) -> Result<Option<Duration>, Fault> {
        let flushes = log.flushes();
        let idle = flushes == std::mem::replace(&mut self.seen, flushes);
        let due = flushes - self.kept_up;
        // Unfinished maintenance continues at least this often, even if the log is never idle.
        let resumes = self.more && (idle || self.stepped.elapsed() >= IDLE);
        if due < FLUSHES_PER_MAINTENANCE && !resumes && !(idle && due > 0) {
            return Ok((!idle).then_some(IDLE));
        }
        self.kept_up += due.min(FLUSHES_PER_MAINTENANCE);
        self.stepped = Instant::now();
        // One step at a time, so that a write that comes meanwhile waits for no more than that.
        self.more = log.maintain()? || (idle && log.sync_to_free_segments()?);
        let behind = due >= 2 * FLUSHES_PER_MAINTENANCE;
        Ok(Some(if idle || behind { Duration::ZERO } else { IDLE }))
    }
}

/// Runs until the jobs' sender is gone, and seals the log. Returns the fault that ended the log, if one did.
pub(crate) fn run(
    log: &Log,
    jobs: &Receiver<LogJob>,
    node: &UnboundedSender<Vec<Event>>,
    space: &DiskSpace,
) -> Result<(), Fault> {
    write_until_stopped(log, jobs, node, space)?;
    log.seal()
}

fn write_until_stopped(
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
            Ok(LogJob::Maintain) | Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
        // Group commit: whatever came while the last flush was running goes with this one.
        batches.extend(jobs.try_iter().filter_map(|job| match job {
            LogJob::Write(batch) => Some(batch),
            LogJob::Maintain => None,
        }));
        while !batches.is_empty() {
            let rest = batches.split_off(fitting(log, &batches)?);
            if batches.is_empty() {
                // Messages that depend on these batches are held back; the node continues with everything else.
                space.log_waits(true);
                log.reclaim_segments()?;
                batches = rest;
                match jobs.recv_timeout(DISK_FULL_BACKOFF) {
                    Ok(LogJob::Write(batch)) => batches.push(batch),
                    Ok(LogJob::Maintain) | Err(RecvTimeoutError::Timeout) => {}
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
        wait = schedule.poll(log)?;
    }
}

/// How many of the batches can be written now: all, or on a full disk perhaps the first alone, or none.
fn fitting(log: &Log, batches: &[Batch]) -> Result<usize, Fault> {
    for count in [batches.len(), 1] {
        if log.has_space_for(&batches[..count])? {
            return Ok(count);
        }
    }
    Ok(0)
}
