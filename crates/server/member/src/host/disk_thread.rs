//! Monitors the disks: their free space, the reserve file, the usage by replicas, and whether the data directory still
//! exists.
//!
//! This runs on its own thread so that a hung disk blocks nothing else.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Fault;
use storage::{DataDir, DirWatch, FreeSpace, LsmEngine, ReserveFile};
use tracing::{debug, info, warn};

use crate::host::log::Log;
use crate::host::log_care::LogCare;
use crate::host::maintenance::Maintenance;
use crate::host::usage::UsageMeter;
use crate::shared::disk_space::{DiskSpace, SpaceLevel, fits_reserve, low_bytes, reserve_bytes, space_level};

/// The interval between checks of the disks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The polling interval when free space is near the threshold: a fast writer uses it up within a second.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Free space below this multiple of the threshold counts as near it.
const NEAR_THRESHOLD_FACTOR: u64 = 4;

/// The monitor of a member's disks.
pub(crate) struct DiskThread {
    /// The data directory and the engine's directory, which may be on different disks. The log reports a full disk
    /// itself.
    paths: [PathBuf; 2],
    log_path: PathBuf,
    dir_watch: DirWatch,
    reserve: ReserveFile,
    log: Arc<Log>,
    engine: Arc<LsmEngine>,
    space: Arc<DiskSpace>,
    /// Set if the file system cannot reserve space.
    has_no_reserve: bool,
}

impl DiskThread {
    pub(crate) fn new(
        data: &DataDir,
        log: Arc<Log>,
        engine: Arc<LsmEngine>,
        space: Arc<DiskSpace>,
    ) -> Result<Self, Fault> {
        Ok(Self {
            paths: [data.path().to_owned(), data.engine()],
            log_path: data.path().join("wal"),
            dir_watch: DirWatch::of(data)?,
            reserve: ReserveFile::of(data.path()),
            log,
            engine,
            space,
            has_no_reserve: false,
        })
    }

    /// Runs until the member stops, or until its data directory is gone.
    pub(crate) fn run(
        mut self,
        mut usage: UsageMeter,
        mut log: LogCare,
        maintenance: &Maintenance,
    ) -> Result<(), Fault> {
        while !maintenance.is_stopped() {
            self.dir_watch.verify()?;
            let until = Instant::now() + self.check_space()?;
            log.poll()?;
            usage.poll(&self.log_path);
            maintenance.pause(until.saturating_duration_since(Instant::now()));
        }
        Ok(())
    }

    /// Measures free space and logs changes. Returns how long to wait for the next measurement.
    fn check_space(&mut self) -> Result<Duration, Fault> {
        let before = self.space.space_level();
        let reserved = if self.has_no_reserve { u64::MAX } else { self.reserve.bytes() };
        let (mut now, mut pause) = (SpaceLevel::Ample, POLL_INTERVAL);
        let mut fullest = None;
        for path in &self.paths {
            let space = match FreeSpace::at(path) {
                Ok(Some(space)) => space,
                Ok(None) => continue,
                Err(fault) => {
                    debug!(%fault, "cannot measure free disk space");
                    continue;
                }
            };
            if *path == self.paths[1] {
                self.space.measured_engine(space);
            }
            let found = space_level(before, space, reserved);
            if found >= now {
                (now, fullest) = (found, Some((path, space)));
            }
            if space.free_bytes < NEAR_THRESHOLD_FACTOR * low_bytes(space.total_bytes) {
                pause = FAST_POLL_INTERVAL;
            }
        }
        if !self.log.can_grow()? && now == SpaceLevel::Ample {
            // The log may be on a separate disk.
            let space = FreeSpace::at(&self.log_path).ok().flatten();
            (now, fullest) = (SpaceLevel::Low, space.map(|space| (&self.log_path, space)).or(fullest));
        }
        self.space.measured(now);
        if let Some((path, space)) = fullest {
            report(before, now, path, space);
            self.adjust_reserve(now, space);
        }
        self.release_last_reserve()?;
        self.log.shrink_if(now > SpaceLevel::Ample)?;
        Ok(pause)
    }

    /// Releases the rest of the reserve when the log or the engine is blocked: enough for the log to elect a leader and
    /// record a few deletes, and for the engine to flush them.
    fn release_last_reserve(&self) -> Result<(), Fault> {
        if self.engine.waits_for_space()
            && let Err(fault) = self.reserve.release_for_engine()
        {
            debug!(%fault, "cannot resize the reserve file");
        }
        // Another program may have used the engine's portion.
        if let Some(needed_bytes) = self.engine.take_space_request()
            && let Err(fault) = self.reserve.release_for_deletions(needed_bytes)
        {
            debug!(%fault, "cannot resize the reserve file");
        }
        if self.space.log_has_space() {
            return Ok(());
        }
        match self.reserve.release_for_log() {
            Ok(true) if self.log.has_space_for(&[])? => {
                info!("the log ran out of disk space; released the rest of the reserve for it")
            }
            Ok(_) => {}
            Err(fault) => debug!(%fault, "cannot resize the reserve file"),
        }
        Ok(())
    }

    /// Releases the reserve when space is nearly exhausted, and allocates it again when there is enough.
    fn adjust_reserve(&mut self, now: SpaceLevel, space: FreeSpace) {
        let wanted = reserve_bytes(space.total_bytes);
        let changed = match now {
            SpaceLevel::Short if !self.has_no_reserve => self.reserve.keep_last(wanted),
            SpaceLevel::Ample if !self.has_no_reserve && self.reserve.bytes() < wanted && fits_reserve(space) => {
                self.reserve.take(wanted).map(|taken| self.has_no_reserve = !taken)
            }
            _ => Ok(()),
        };
        if let Err(fault) = changed {
            debug!(%fault, "cannot resize the reserve file");
        }
    }
}

fn report(before: SpaceLevel, now: SpaceLevel, path: &std::path::Path, space: FreeSpace) {
    let (path, free_mib) = (path.display(), space.free_bytes >> 20);
    let needed_mib = low_bytes(space.total_bytes) >> 20;
    match (before, now) {
        (SpaceLevel::Ample, SpaceLevel::Low | SpaceLevel::Short) => warn!(
            place = %path, free_mib, needed_mib,
            "no space left for more data on the disk: writes that need space are rejected until space is available; \
             free space on this disk or enlarge it, or delete keys and compact history"
        ),
        (SpaceLevel::Low, SpaceLevel::Short) => {
            warn!(place = %path, free_mib, "the disk is full: releasing the reserved space")
        }
        (SpaceLevel::Low | SpaceLevel::Short, SpaceLevel::Ample) => {
            info!(place = %path, free_mib, "disk space is available again")
        }
        _ => {}
    }
}
