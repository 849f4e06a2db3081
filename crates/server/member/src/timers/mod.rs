//! The timers that outlive a process: the ages of revisions, of the last scrub and of the last corruption check. They
//! are stored in the file `TIMERS` (decision 0059).
//!
//! Invariant: no age is overestimated. Ages grow with the monotonic clock of a running process, and the wall clock is
//! never read. A file that is outdated, damaged or missing only delays work.

mod revision_times;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use base::{Fault, Instant, Revision};
use parking_lot::Mutex;
use prost::Message as _;
use storage::disk::{SyncMode, read_file, replace_file};
use storage::{Disk, OsDisk};
use tracing::warn;

pub use revision_times::RevisionTimes;

/// The call for a member's [`Ages`].
pub const AGES: &str = "/sinew.v1.Members/Ages";

const FILE: &str = "TIMERS";
const FORMAT: &[u8] = b"sinew-timers 1\n";
const FILE_BYTES_MAX: usize = 1 << 20;
/// The time at which the timers are opened. It is far from zero, so that earlier times can be represented.
const OPENED: Instant = Instant(1 << 62);
/// A restart loses the time since the last save.
const SAVE_INTERVAL_MIN: Duration = Duration::from_millis(250);
const SAVE_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The timers of one data directory.
pub struct Timers {
    disk: OsDisk,
    incarnation: u64,
    /// Unlike [`crate::clock::now`], this omits suspensions, which are measured by a clock that can be wrong.
    opened: std::time::Instant,
    times: Mutex<Times>,
}

/// When things have happened, on the clock of [`Timers::now`].
#[derive(Debug)]
pub struct Times {
    /// When the timers began to count.
    pub(crate) created: Instant,
    /// When the last complete scrub began.
    pub(crate) scrubbed: Option<Instant>,
    /// When this member last finished a corruption check.
    pub(crate) compared: Option<Instant>,
    /// When revisions were reached.
    pub revisions: RevisionTimes,
}

/// [`Times`] as ages, which are meaningful to another process.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Ages {
    #[prost(uint64, tag = "1")]
    incarnation: u64,
    #[prost(uint64, tag = "2")]
    created_ms: u64,
    #[prost(uint64, optional, tag = "3")]
    scrubbed_ms: Option<u64>,
    #[prost(uint64, optional, tag = "4")]
    compared_ms: Option<u64>,
    #[prost(btree_map = "int64, uint64", tag = "5")]
    revisions_ms: BTreeMap<i64, u64>,
}

impl Timers {
    /// Continues the timers in a directory. Those of another incarnation, as before a recovery, are ignored: its
    /// revisions may be used again.
    pub fn open(directory: &Path, incarnation: u64) -> Self {
        let disk = OsDisk::new(directory, SyncMode::Durable);
        let stored = read(&disk).unwrap_or_else(|fault| {
            warn!(%fault, "cannot read the timers of periodic work; they start again, so history may be kept longer");
            None
        });
        let ages = stored.filter(|ages| ages.incarnation == incarnation).unwrap_or_default();
        Self { disk, incarnation, opened: std::time::Instant::now(), times: Mutex::new(ages.times(OPENED)) }
    }

    /// How often to save the timers, for work with this period.
    pub fn save_interval(period: Duration) -> Duration {
        (period / 10).clamp(SAVE_INTERVAL_MIN, SAVE_INTERVAL_MAX)
    }

    /// The current time.
    pub fn now(&self) -> Instant {
        OPENED + self.opened.elapsed()
    }

    /// Reads or changes the times, under a lock.
    pub fn with<T>(&self, access: impl FnOnce(&mut Times) -> T) -> T {
        access(&mut self.times.lock())
    }

    /// The current ages.
    pub fn ages(&self) -> Ages {
        self.with(|times| Ages::of(times, self.now(), self.incarnation))
    }

    /// Adds what another member has reported about revisions. The time in transit does not count.
    pub(crate) fn adopt_revisions(&self, ages: &Ages) {
        self.with(|times| times.revisions.add(ages.samples(self.now())));
    }

    /// Replaces the file. This blocks.
    pub fn save(&self) -> Result<(), Fault> {
        replace_file(&self.disk, "", FILE, &encode(&self.ages()))
    }
}

impl Ages {
    fn of(times: &Times, now: Instant, incarnation: u64) -> Self {
        let age_ms = |time: Instant| now.0.saturating_sub(time.0) / 1000;
        let samples = times.revisions.samples().iter();
        Self {
            incarnation,
            created_ms: age_ms(times.created),
            scrubbed_ms: times.scrubbed.map(age_ms),
            compared_ms: times.compared.map(age_ms),
            revisions_ms: samples.map(|(time, revision)| (revision.0, age_ms(*time))).collect(),
        }
    }

    fn times(&self, now: Instant) -> Times {
        let time = |age_ms: u64| now - Duration::from_millis(age_ms);
        let mut revisions = RevisionTimes::default();
        revisions.add(self.samples(now));
        Times {
            created: time(self.created_ms),
            scrubbed: self.scrubbed_ms.map(time),
            compared: self.compared_ms.map(time),
            revisions,
        }
    }

    fn samples(&self, now: Instant) -> impl Iterator<Item = (Instant, Revision)> {
        let ages = self.revisions_ms.iter();
        ages.map(move |(revision, age_ms)| (now - Duration::from_millis(*age_ms), Revision(*revision)))
    }
}

fn read(disk: &dyn Disk) -> Result<Option<Ages>, Fault> {
    if !disk.exists(FILE)? {
        return Ok(None);
    }
    let damaged = || Fault::corrupt(disk.describe(FILE), "wrong format or checksum");
    decode(&read_file(disk, FILE, FILE_BYTES_MAX)?).map(Some).ok_or_else(damaged)
}

fn encode(ages: &Ages) -> Vec<u8> {
    let mut contents = FORMAT.to_vec();
    contents.extend(ages.encode_to_vec());
    let crc = crc32c::crc32c(&contents);
    contents.extend(crc.to_le_bytes());
    contents
}

fn decode(contents: &[u8]) -> Option<Ages> {
    let (body, crc) = contents.split_last_chunk::<4>()?;
    if crc32c::crc32c(body) != u32::from_le_bytes(*crc) {
        return None;
    }
    Ages::decode(body.strip_prefix(FORMAT)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> Ages {
        let revisions_ms = [(5, 6)].into();
        Ages { incarnation: 1, created_ms: 9, scrubbed_ms: Some(3), compared_ms: Some(4), revisions_ms }
    }

    #[test]
    fn golden_bytes_and_every_damaged_byte_is_refused() {
        let contents = encode(&example());
        assert_eq!(
            contents,
            b"sinew-timers 1\n\x08\x01\x10\x09\x18\x03\x20\x04\x2a\x04\x08\x05\x10\x06\x7d\xa3\xd1\x3b"
        );
        assert_eq!(decode(&contents), Some(example()));
        for at in 0..contents.len() {
            let mut damaged = contents.clone();
            damaged[at] ^= 1;
            assert_eq!(decode(&damaged), None, "byte {at}");
            assert_eq!(decode(&contents[..at]), None, "cut at {at}");
        }
    }

    #[test]
    fn timers_continue_where_they_were_saved_unless_the_file_is_foreign_or_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let check = |contents: &[u8], incarnation| {
            std::fs::write(directory.path().join(FILE), contents).unwrap();
            Timers::open(directory.path(), incarnation).with(|times| Ages::of(times, OPENED, incarnation))
        };
        assert_eq!(check(&encode(&example()), 1), example());
        assert_eq!(check(&encode(&example()), 0), Ages::default());
        assert_eq!(check(b"damaged", 0), Ages::default());
    }
}
