//! Which groups a turn looks at. A node may have hundreds, and most of them wait for nothing but the time.
//!
//! Invariant: a group is awake while something may be due for it in a turn, or could become due without an event of its
//! own. Whatever touches a group wakes it; it falls asleep at the end of a turn that leaves nothing to do. Group 0 is
//! always awake.

use std::collections::BTreeSet;

use base::{ClusterVersion, GroupId, Instant};
use kernel::Role;

use crate::group::Group;
use crate::node::Node;

/// Bytes of log entries that all groups together keep in memory for followers that lag.
const RECENT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The same for one that sleeps: most of its followers have everything. One that lags is fed from the disk.
const ASLEEP_BYTES_MAX: usize = 64 * 1024;

#[derive(Debug)]
pub(crate) struct Awake {
    pub(crate) groups: BTreeSet<GroupId>,
    /// No replica of the others has to hear the time before this.
    pub(crate) asleep_until: Instant,
}

impl Awake {
    /// Everybody is awake.
    pub(crate) fn new(groups: BTreeSet<GroupId>, now: Instant) -> Self {
        Self { groups, asleep_until: now }
    }
}

impl Group {
    /// Whether a turn may have something to do here. `highest` is the level that this node understands.
    fn is_busy(&self, highest: ClusterVersion) -> bool {
        let is_electing = !matches!(self.replica.role(), Role::Leader | Role::Follower);
        let wants_level = self.level < highest && self.leading().is_some();
        is_electing
            || wants_level
            || self.replica.is_writing()
            || self.replica.has_ready()
            || self.applied < self.handed
            || !self.is_decided()
            || !self.write_pace.is_at_rest()
            || !self.read_pace.is_at_rest()
            || !self.proposals.is_empty()
            || self.has_waiters()
    }
}

impl Node {
    /// Whoever was touched since the last time is awake.
    pub(crate) fn wake_touched(&mut self) {
        self.awake.groups.extend(&self.dirty);
    }

    /// The groups that a turn looks at.
    pub(crate) fn awake(&self) -> impl Iterator<Item = (GroupId, &Group)> + Clone {
        self.awake.groups.iter().filter_map(|id| Some((*id, self.groups.get(id)?)))
    }

    /// Ends a turn for the groups that have nothing left to do.
    pub(crate) fn fall_asleep(&mut self) {
        let (groups, highest) = (&mut self.groups, self.config.level);
        let until = &mut self.awake.asleep_until;
        let share = RECENT_BYTES_MAX / self.awake.groups.len().max(1);
        self.awake.groups.retain(|id| {
            let group = groups.get_mut(id).expect("a group of this node");
            let stays = *id == GroupId::META || group.is_busy(highest);
            group.replica.keep_recent(if stays { share } else { share.min(ASLEEP_BYTES_MAX) });
            if !stays {
                *until = group.replica.next_deadline().min(*until);
            }
            stays
        });
    }

    /// Nobody sleeps who has something to do.
    pub(crate) fn check_sleep(&self) {
        for (id, group) in &self.groups {
            let may_sleep =
                !group.is_busy(self.config.level) && group.replica.next_deadline() >= self.awake.asleep_until;
            assert!(may_sleep || self.awake.groups.contains(id) || self.dirty.contains(id), "{id} has overslept");
        }
    }
}
