//! Keeps the snapshots of a repair from using the disk space without which the whole cluster would refuse writes.
//!
//! It counts their sizes, since the free space does not show the rows that are still in memory.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use base::GroupId;

/// How long a known size is trusted, since a group can shrink.
const NEEDED_LIFETIME: Duration = Duration::from_secs(600);

/// The disk space for snapshots that are received at the same time.
#[derive(Debug, Default)]
pub(crate) struct DownloadSpace {
    /// What was usable when the first of them began.
    usable: u64,
    /// What each has taken of that.
    taken: BTreeMap<GroupId, u64>,
    /// The least that each group is known to need. A snapshot does not begin again without that.
    needed: BTreeMap<GroupId, u64>,
    needed_since: Option<Instant>,
}

impl DownloadSpace {
    /// Starts counting, while no snapshot is being received.
    pub(crate) fn measured(&mut self, usable: u64, now: Instant) {
        self.usable = usable;
        self.taken.clear();
        if self.needed_since.is_none_or(|since| now - since >= NEEDED_LIFETIME) {
            self.needed.clear();
            self.needed_since = Some(now);
        }
    }

    /// Returns the space of a snapshot that was dropped.
    pub(crate) fn release(&mut self, group: GroupId) {
        self.taken.remove(&group);
    }

    /// Takes the space for a chunk, after which the snapshot has `disk_bytes`. Returns whether it fits. A snapshot
    /// that `is_copied` at its installation needs its size twice.
    pub(crate) fn take(&mut self, group: GroupId, disk_bytes: u64, is_copied: bool) -> bool {
        let copy = if is_copied { disk_bytes } else { 0 };
        let needed = self.needed.entry(group).or_default();
        if *needed > self.usable {
            return false;
        }
        self.taken.insert(group, disk_bytes);
        *needed = (*needed).max(disk_bytes + copy);
        self.taken.values().sum::<u64>() + copy <= self.usable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of chunks of 10 bytes that fit, of eight.
    fn chunks(space: &mut DownloadSpace, usable: u64, is_copied: bool) -> usize {
        space.measured(usable, Instant::now());
        (1..=8).take_while(|number| space.take(GroupId(1), 10 * number, is_copied)).count()
    }

    #[test]
    fn a_snapshot_that_did_not_fit_begins_again_only_with_more_space() {
        let mut space = DownloadSpace::default();
        assert_eq!([55, 55, 59, 65, 80].map(|usable| chunks(&mut space, usable, false)), [5, 0, 0, 6, 8]);
        assert_eq!([100, 100, 160].map(|usable| chunks(&mut space, usable, true)), [5, 0, 8]);
        space.measured(20, Instant::now() + NEEDED_LIFETIME);
        assert!(space.take(GroupId(1), 10, true), "the group may have shrunk");
    }

    #[test]
    fn one_of_two_snapshots_that_do_not_fit_together_gets_the_space_of_the_other() {
        let mut space = DownloadSpace::default();
        space.measured(100, Instant::now());
        assert!(space.take(GroupId(1), 35, true) && !space.take(GroupId(2), 35, true));
        space.release(GroupId(2));
        assert!(space.take(GroupId(1), 50, true));
    }
}
