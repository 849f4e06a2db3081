//! All groups of a node, and which of them a turn visits. A node may have hundreds, and most wait only for a timer.
//!
//! A group is *dirty* if its replica has received input since it was last served, and *awake* if turns visit it.
//!
//! Invariant: a group is awake while work may be due for it, or could become due without an event of its own. A dirty
//! group wakes, and falls asleep at the end of a turn that leaves it nothing to do. Group 0 is always awake.
//!
//! A turn walks the awake groups a dozen times, so they are kept as positions in a vector, which need no search. Groups
//! are always visited in ascending order.

use base::{ClusterVersion, Fault, GroupId, Index, Instant, NodeId};
use kernel::Replica;

use super::{Group, LogSizes};
use crate::config::GroupStart;

/// Bytes of log entries that all groups together keep in memory for followers that lag.
const RECENT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Bytes of log entries that a sleeping group keeps. Most of its followers are up to date; the others read from disk.
const ASLEEP_BYTES_MAX: usize = 64 * 1024;

/// The groups of a node. Every lookup returns an `Option`, because a message or a request may name any group.
#[derive(Debug)]
pub(crate) struct Groups {
    /// In ascending order.
    all: Vec<Group>,
    /// The ids of `all`, which are faster to search than the groups.
    ids: Vec<GroupId>,
    dirty: Positions,
    awake: Positions,
    /// No sleeping replica needs a tick before this time.
    asleep_until: Instant,
    supported: ClusterVersion,
}

impl Groups {
    /// Starts the replicas. All groups begin dirty and awake.
    pub(crate) fn start(starts: Vec<GroupStart>, log_retained_bytes: u64, now: Instant) -> Result<Self, Fault> {
        let mut groups = Self {
            all: Vec::new(),
            ids: Vec::new(),
            dirty: Positions::default(),
            awake: Positions::default(),
            asleep_until: now,
            supported: ClusterVersion::BASELINE,
        };
        groups.add(starts, log_retained_bytes, now)?;
        Ok(groups)
    }

    /// Starts the replicas of further groups, dirty and awake.
    pub(crate) fn add(&mut self, starts: Vec<GroupStart>, log_retained_bytes: u64, now: Instant) -> Result<(), Fault> {
        let retained_bytes = log_retained_bytes / (self.all.len() + starts.len()).max(1) as u64;
        for GroupStart { config, recovered } in starts {
            let id = config.group;
            let log_sizes = LogSizes::new(retained_bytes, recovered.base.index, &recovered.sizes);
            let replica = Replica::new(config, recovered, now)?;
            let applied = replica.mark_of_state().map_or(Index(0), |mark| mark.position.index);
            let mut group = Group::new(id, replica, applied, log_sizes);
            group.supported = self.supported;
            let Err(position) = self.ids.binary_search(&id) else { panic!("{id} is started twice") };
            self.all.insert(position, group);
            self.ids.insert(position, id);
            self.dirty.shift_insert(position);
            self.awake.shift_insert(position);
        }
        Ok(())
    }

    /// A cluster version that all nodes are known to support.
    pub(crate) const fn supported(&self) -> ClusterVersion {
        self.supported
    }

    /// Records that all nodes support a cluster version.
    pub(crate) fn raise_supported(&mut self, version: ClusterVersion) {
        if version > self.supported {
            self.supported = version;
            for group in &mut self.all {
                group.supported = version;
            }
        }
    }

    /// Takes a group out of the set. The caller must close it.
    pub(crate) fn remove(&mut self, id: GroupId) -> Option<Group> {
        assert!(id != GroupId::META, "every node keeps its replica of group 0");
        let position = self.position(id)?;
        self.dirty.shift_remove(position);
        self.awake.shift_remove(position);
        self.ids.remove(position);
        Some(self.all.remove(position))
    }

    fn position(&self, id: GroupId) -> Option<usize> {
        self.ids.binary_search(&id).ok()
    }

    pub(crate) fn get(&self, id: GroupId) -> Option<&Group> {
        self.position(id).map(|position| &self.all[position])
    }

    /// A caller that gives the replica input must also call [`Groups::mark_dirty`].
    pub(crate) fn get_mut(&mut self, id: GroupId) -> Option<&mut Group> {
        self.position(id).map(|position| &mut self.all[position])
    }

    /// Returns a group and marks it dirty.
    pub(crate) fn touch(&mut self, id: GroupId) -> Option<&mut Group> {
        let position = self.position(id)?;
        self.dirty.insert(position);
        Some(&mut self.all[position])
    }

    /// Marks a group dirty that the caller has just looked up.
    pub(crate) fn mark_dirty(&mut self, id: GroupId) {
        self.touch(id);
    }

    pub(crate) fn find_mut(&mut self, matches: impl Fn(&Group) -> bool) -> Option<&mut Group> {
        self.all.iter_mut().find(|group| matches(group))
    }

    /// The leader of a group, if this node has the group and knows its leader.
    pub(crate) fn leader(&self, id: GroupId) -> Option<NodeId> {
        self.get(id)?.replica.leader()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Group> {
        self.all.iter()
    }

    /// All groups except group 0.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = &Group> {
        self.iter().filter(|group| group.id != GroupId::META)
    }

    pub(crate) fn awake(&self) -> impl Iterator<Item = &Group> {
        self.awake.iter().map(|position| &self.all[position])
    }

    /// Visits all groups. Those for which `update` returns true become dirty.
    pub(crate) fn update_all(&mut self, mut update: impl FnMut(&mut Group) -> bool) {
        for (position, group) in self.all.iter_mut().enumerate() {
            if update(group) {
                self.dirty.insert(position);
            }
        }
    }

    /// Visits the awake groups. Those for which `update` returns true become dirty.
    pub(crate) fn update_awake(&mut self, mut update: impl FnMut(&mut Group) -> bool) {
        for position in self.awake.iter() {
            if update(&mut self.all[position]) {
                self.dirty.insert(position);
            }
        }
    }

    /// Visits the awake groups without marking any dirty.
    pub(crate) fn for_each_awake(&mut self, mut visit: impl FnMut(&mut Group)) {
        self.update_awake(|group| {
            visit(group);
            false
        });
    }

    pub(crate) const fn has_dirty(&self) -> bool {
        !self.dirty.0.is_empty()
    }

    pub(crate) fn wake_dirty(&mut self) {
        self.dirty.iter().for_each(|position| self.awake.insert(position));
    }

    /// Wakes the dirty groups and returns them to be served.
    pub(crate) fn take_dirty(&mut self) -> Vec<GroupId> {
        self.wake_dirty();
        self.dirty.0.drain(..).map(|position| self.ids[position]).collect()
    }

    /// Ticks each replica whose deadline has passed, and then calls `after_tick` for it.
    pub(crate) fn tick(&mut self, now: Instant, mut after_tick: impl FnMut(&mut Group)) {
        let tick = |group: &mut Group| {
            if group.replica.next_deadline() > now {
                return false;
            }
            group.replica.tick(now);
            after_tick(group);
            group.replica.has_ready()
        };
        if now < self.asleep_until {
            return self.update_awake(tick);
        }
        self.update_all(tick);
        let asleep = self.iter().enumerate().filter(|(position, _)| !self.awake.contains(*position));
        self.asleep_until = asleep.map(|(_, group)| group.replica.next_deadline()).min().unwrap_or(Instant(u64::MAX));
    }

    /// When the next replica needs a tick, or the next round of writes or reads is due.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let asleep = (self.awake.0.len() < self.all.len()).then_some(self.asleep_until);
        self.awake().map(Group::next_deadline).chain(asleep).min()
    }

    /// Puts the groups to sleep that have nothing left to do, at the end of a turn.
    pub(crate) fn sleep_if_idle(&mut self, version_max: ClusterVersion) {
        let share = RECENT_BYTES_MAX / self.awake.0.len().max(1);
        self.awake.0.retain(|position| {
            let group = &mut self.all[*position];
            let stays = group.id == GroupId::META || group.is_busy(version_max);
            group.replica.keep_recent(if stays { share } else { share.min(ASLEEP_BYTES_MAX) });
            if !stays {
                self.asleep_until = group.replica.next_deadline().min(self.asleep_until);
            }
            stays
        });
    }

    /// Panics if an invariant of the set or of a group is violated.
    pub(crate) fn check(&self, version_max: ClusterVersion) {
        for (position, (id, group)) in self.ids.iter().zip(&self.all).enumerate() {
            assert_eq!(*id, group.id, "the group at position {position}");
            group.check();
            let may_sleep = *id != GroupId::META
                && !group.is_busy(version_max)
                && group.replica.next_deadline() >= self.asleep_until;
            let is_visited = self.awake.contains(position) || self.dirty.contains(position);
            assert!(may_sleep || is_visited, "{id} is asleep but has work");
        }
    }
}

/// A set of positions in the vector of groups, in ascending order.
#[derive(Debug, Default)]
struct Positions(Vec<usize>);

impl Positions {
    fn iter(&self) -> impl Iterator<Item = usize> {
        self.0.iter().copied()
    }

    fn contains(&self, position: usize) -> bool {
        self.0.binary_search(&position).is_ok()
    }

    fn insert(&mut self, position: usize) {
        if let Err(at) = self.0.binary_search(&position) {
            self.0.insert(at, position);
        }
    }

    /// Adds a group that was inserted into the vector.
    fn shift_insert(&mut self, inserted: usize) {
        self.0.iter_mut().for_each(|position| *position += usize::from(*position >= inserted));
        self.insert(inserted);
    }

    /// Drops a group that was removed from the vector.
    fn shift_remove(&mut self, removed: usize) {
        self.0.retain(|position| *position != removed);
        self.0.iter_mut().for_each(|position| *position -= usize::from(*position > removed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_follow_their_groups_when_others_are_added_and_removed() {
        let mut positions = Positions::default();
        [4, 0, 2, 2].into_iter().for_each(|position| positions.insert(position));
        positions.shift_insert(2);
        assert_eq!(positions.0, [0, 2, 3, 5]);
        positions.shift_remove(1);
        assert_eq!(positions.0, [0, 1, 2, 4]);
        positions.shift_remove(2);
        assert_eq!(positions.0, [0, 1, 3]);
    }
}
