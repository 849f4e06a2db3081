//! Monitors the disks: their free space, the reserve file, and whether the data directory still exists.
//!
//! A thread of its own, because a disk that hangs must hold up nobody else.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Fault;
use storage::{DataDir, DirWatch, FreeSpace, LsmEngine, ReserveFile};
use tokio::sync::watch;
use tracing::{debug, info, warn};

use crate::host::log::Log;
use crate::shared::disk_space::{DiskSpace, Room, fits_reserve, low_bytes, reserve_bytes, room};

/// How often the disks are looked at.
const LOOK: Duration = Duration::from_millis(500);
/// The polling interval when free space is near the threshold: a fast writer uses it up within a second.
const CLOSE_LOOK: Duration = Duration::from_millis(50);
/// Free space below this multiple of the threshold counts as near it.
const CLOSE: u64 = 4;

/// The monitor of a member's disks.
pub(crate) struct DiskThread {
    /// Directories that may lie on different disks: the data directory and the engine's. The log reports a full disk
    /// itself.
    places: [PathBuf; 2],
    log_place: PathBuf,
    dir_watch: DirWatch,
    reserve: ReserveFile,
    log: Arc<Log>,
    engine: Arc<LsmEngine>,
    space: Arc<DiskSpace>,
    /// The system cannot reserve space.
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
            places: [data.path().to_owned(), data.engine()],
            log_place: data.path().join("wal"),
            dir_watch: DirWatch::of(data)?,
            reserve: ReserveFile::of(data.path()),
            log,
            engine,
            space,
            has_no_reserve: false,
        })
    }

    /// Runs until the member stops, or until its data directory is gone.
    pub(crate) fn run(mut self, stop: &watch::Receiver<bool>) -> Result<(), Fault> {
        while !*stop.borrow() {
            self.dir_watch.verify()?;
            let until = Instant::now() + self.look()?;
            while !*stop.borrow() && Instant::now() < until {
                std::thread::sleep(CLOSE_LOOK);
            }
        }
        Ok(())
    }

    /// Measures free space and logs changes. Returns how long to wait for the next measurement.
    fn look(&mut self) -> Result<Duration, Fault> {
        let before = self.space.room();
        let reserved = if self.has_no_reserve { u64::MAX } else { self.reserve.bytes() };
        let (mut now, mut pause) = (Room::Ample, LOOK);
        let mut fullest = None;
        for place in &self.places {
            let space = match FreeSpace::at(place) {
                Ok(Some(space)) => space,
                Ok(None) => continue,
                Err(fault) => {
                    debug!(%fault, "the room on the disk is unknown");
                    continue;
                }
            };
            let found = room(before, space, reserved);
            if found >= now {
                (now, fullest) = (found, Some((place, space)));
            }
            if space.free_bytes < CLOSE * low_bytes(space.total_bytes) {
                pause = CLOSE_LOOK;
            }
        }
        if !self.log.can_grow()? && now == Room::Ample {
            // The log may lie on a disk of its own.
            let space = FreeSpace::at(&self.log_place).ok().flatten();
            (now, fullest) = (Room::Low, space.map(|space| (&self.log_place, space)).or(fullest));
        }
        if now > Room::Ample {
            self.log.trim()?;
        }
        self.space.measured(now);
        if let Some((place, space)) = fullest {
            report(before, now, place, space);
            self.adjust_reserve(now, space);
        }
        self.give_the_last()?;
        Ok(pause)
    }

    /// Releases the rest of the reserve when the log or the engine is blocked: enough for the log to elect a leader and
    /// record a few deletes, and for the engine to flush them.
    fn give_the_last(&self) -> Result<(), Fault> {
        if self.engine.waits_for_room()
            && let Err(fault) = self.reserve.make_room_for_engine()
        {
            debug!(%fault, "the reserve stays as it is");
        }
        if self.space.can_promise() {
            return Ok(());
        }
        match self.reserve.make_room_for_log() {
            Ok(true) if self.log.has_room_for(&[])? => {
                info!("the log had no room left and got the last of the reserve")
            }
            Ok(_) => {}
            Err(fault) => debug!(%fault, "the reserve stays as it is"),
        }
        Ok(())
    }

    /// Gives the reserve up when there is hardly any room, and takes it again when there is enough.
    fn adjust_reserve(&mut self, now: Room, space: FreeSpace) {
        let wanted = reserve_bytes(space.total_bytes);
        let changed = match now {
            Room::Short if !self.has_no_reserve => self.reserve.keep_last(wanted),
            Room::Ample if !self.has_no_reserve && self.reserve.bytes() < wanted && fits_reserve(space) => {
                self.reserve.take(wanted).map(|taken| self.has_no_reserve = !taken)
            }
            _ => Ok(()),
        };
        if let Err(fault) = changed {
            debug!(%fault, "the reserve stays as it is");
        }
    }
}

fn report(before: Room, now: Room, place: &std::path::Path, space: FreeSpace) {
    let (place, free_mib) = (place.display(), space.free_bytes >> 20);
    let needed_mib = low_bytes(space.total_bytes) >> 20;
    match (before, now) {
        (Room::Ample, Room::Low | Room::Short) => warn!(
            %place, free_mib, needed_mib,
            "no space left for more data on the disk: writes that need space are refused until there is room again; \
             free space on this disk or enlarge it, or delete keys and compact history"
        ),
        (Room::Low, Room::Short) => warn!(%place, free_mib, "the disk is full: the reserve is given up"),
        (Room::Low | Room::Short, Room::Ample) => info!(%place, free_mib, "the disk has room again"),
        _ => {}
    }
}
