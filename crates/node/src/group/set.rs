//! All groups of a node, and which of them a turn visits. A node may have hundreds, and most wait only for a timer.
//!
//! A group is *dirty* if its replica has received input since it was last served, and *awake* if turns visit it.
//!
//! Invariant: a group is awake while work may be due for it, or could become due without an event of its own. A dirty
//! group wakes, and falls asleep at the end of a turn that leaves it nothing to do. Group 0 is always awake.

use std::collections::{BTreeMap, BTreeSet};

use base::{ClusterVersion, Fault, GroupId, Instant, NodeId};
use kernel::Replica;

use super::Group;
use crate::config::GroupStart;

/// Bytes of log entries that all groups together keep in memory for followers that lag.
const RECENT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Bytes of log entries that a sleeping group keeps. Most of its followers are up to date; the others read from disk.
const ASLEEP_BYTES_MAX: usize = 64 * 1024;

/// The groups of a node. Every lookup returns an `Option`, because a message or a request may name any group.
#[derive(Debug)]
pub(crate) struct Groups {
    all: BTreeMap<GroupId, Group>,
    dirty: BTreeSet<GroupId>,
    awake: BTreeSet<GroupId>,
    /// No sleeping replica needs a tick before this time.
    asleep_until: Instant,
}

impl Groups {
    /// Starts the replicas. All groups begin dirty and awake.
    pub(crate) fn start(starts: Vec<GroupStart>, log_retained_bytes: u64, now: Instant) -> Result<Self, Fault> {
        let mut groups =
            Self { all: BTreeMap::new(), dirty: BTreeSet::new(), awake: BTreeSet::new(), asleep_until: now };
        groups.add(starts, log_retained_bytes, now)?;
        Ok(groups)
    }

    /// Starts the replicas of further groups, dirty and awake.
    pub(crate) fn add(&mut self, starts: Vec<GroupStart>, log_retained_bytes: u64, now: Instant) -> Result<(), Fault> {
        let retained_bytes = log_retained_bytes / (self.all.len() + starts.len()).max(1) as u64;
        for GroupStart { config, recovered } in starts {
            let (id, applied) = (config.group, recovered.mark.position.index);
            let group = Group::new(id, Replica::new(config, recovered, now)?, applied, retained_bytes);
            assert!(self.all.insert(id, group).is_none(), "{id} is started twice");
            self.dirty.insert(id);
            self.awake.insert(id);
        }
        Ok(())
    }

    /// Takes a group out of the set. The caller must close it.
    pub(crate) fn remove(&mut self, id: GroupId) -> Option<Group> {
        self.dirty.remove(&id);
        self.awake.remove(&id);
        self.all.remove(&id)
    }

    pub(crate) fn get(&self, id: GroupId) -> Option<&Group> {
        self.all.get(&id)
    }

    /// A caller that gives the replica input must also call [`Groups::mark_dirty`].
    pub(crate) fn get_mut(&mut self, id: GroupId) -> Option<&mut Group> {
        self.all.get_mut(&id)
    }

    /// Returns a group and marks it dirty.
    pub(crate) fn touch(&mut self, id: GroupId) -> Option<&mut Group> {
        let group = self.all.get_mut(&id)?;
        self.dirty.insert(id);
        Some(group)
    }

    /// Marks a group dirty that the caller has just looked up.
    pub(crate) fn mark_dirty(&mut self, id: GroupId) {
        self.dirty.insert(id);
    }

    pub(crate) fn find_mut(&mut self, matches: impl Fn(&Group) -> bool) -> Option<&mut Group> {
        self.all.values_mut().find(|group| matches(group))
    }

    /// The leader of a group, if this node has the group and knows its leader.
    pub(crate) fn leader(&self, id: GroupId) -> Option<NodeId> {
        self.get(id)?.replica.leader()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Group> {
        self.all.values()
    }

    /// All groups except group 0.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = &Group> {
        self.iter().filter(|group| group.id != GroupId::META)
    }

    pub(crate) fn awake(&self) -> impl Iterator<Item = &Group> {
        self.awake.iter().filter_map(|id| self.get(*id))
    }

    /// Visits all groups. Those for which `update` returns true become dirty.
    pub(crate) fn update_all(&mut self, mut update: impl FnMut(&mut Group) -> bool) {
        self.dirty.extend(self.all.values_mut().filter_map(|group| update(group).then_some(group.id)));
    }

    /// Visits the awake groups. Those for which `update` returns true become dirty.
    pub(crate) fn update_awake(&mut self, mut update: impl FnMut(&mut Group) -> bool) {
        for id in &self.awake {
            if self.all.get_mut(id).is_some_and(&mut update) {
                self.dirty.insert(*id);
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

    pub(crate) const fn dirty(&self) -> &BTreeSet<GroupId> {
        &self.dirty
    }

    pub(crate) fn wake_dirty(&mut self) {
        self.awake.extend(&self.dirty);
    }

    /// Wakes the dirty groups and returns them to be served.
    pub(crate) fn take_dirty(&mut self) -> BTreeSet<GroupId> {
        self.wake_dirty();
        std::mem::take(&mut self.dirty)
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
        let asleep = self.iter().filter(|group| !self.awake.contains(&group.id));
        self.asleep_until = asleep.map(|group| group.replica.next_deadline()).min().unwrap_or(Instant(u64::MAX));
    }

    /// When the next replica needs a tick, or the next round of writes or reads is due.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let asleep = (self.awake.len() < self.all.len()).then_some(self.asleep_until);
        self.awake().map(Group::next_deadline).chain(asleep).min()
    }

    /// Puts the groups to sleep that have nothing left to do, at the end of a turn.
    pub(crate) fn sleep_if_idle(&mut self, version_max: ClusterVersion) {
        let share = RECENT_BYTES_MAX / self.awake.len().max(1);
        self.awake.retain(|id| {
            let Some(group) = self.all.get_mut(id) else { return false };
            let stays = *id == GroupId::META || group.is_busy(version_max);
            group.replica.keep_recent(if stays { share } else { share.min(ASLEEP_BYTES_MAX) });
            if !stays {
                self.asleep_until = group.replica.next_deadline().min(self.asleep_until);
            }
            stays
        });
    }

    /// Panics if an invariant of the set or of a group is violated.
    pub(crate) fn check(&self, version_max: ClusterVersion) {
        for (id, group) in &self.all {
            group.check();
            let may_sleep = *id != GroupId::META
                && !group.is_busy(version_max)
                && group.replica.next_deadline() >= self.asleep_until;
            assert!(may_sleep || self.awake.contains(id) || self.dirty.contains(id), "{id} is asleep but has work");
        }
    }
}
