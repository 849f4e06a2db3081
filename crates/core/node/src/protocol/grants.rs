//! The last revision that the oracle has granted to each partition.
//!
//! The allocator keeps this table, and each reading node has a copy that the responses to its reads update. A replica
//! that has applied the last grant of its partition can be read without contacting that partition's leader, and a watch
//! can pass a partition that has had no grant since its last change.
//!
//! Invariant: an entry may be too high, which costs a request to a leader, but is never too low for the current epoch.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{GroupId, Index, Revision};

use super::CallGrants;
use super::oracle_message::LISTED_MAX;

/// Stands for every partition, in a grant whose request named none.
pub(crate) const UNNAMED: GroupId = GroupId::META;

/// The last revision of each partition.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Grants {
    last: BTreeMap<GroupId, Revision>,
    /// The highest of those revisions.
    newest: Revision,
}

impl Grants {
    pub(crate) fn record(&mut self, group: GroupId, revision: Revision) {
        let last = self.last.entry(group).or_default();
        *last = revision.max(*last);
        self.newest = self.newest.max(revision);
        if self.last.len() > LISTED_MAX {
            self.last = BTreeMap::from([(UNNAMED, self.newest)]);
        }
    }

    pub(crate) const fn newest(&self) -> Revision {
        self.newest
    }

    /// The entries that a copy lacks whose newest revision is `since`.
    pub(crate) fn above(&self, since: Revision) -> Vec<(GroupId, Revision)> {
        if since >= self.newest {
            return Vec::new();
        }
        self.last.iter().filter(|(_, last)| **last > since).map(|(group, last)| (*group, *last)).collect()
    }

    /// The highest revision that a partition may have been granted.
    #[must_use]
    pub fn last_of(&self, group: GroupId) -> Revision {
        let unnamed = self.last.get(&UNNAMED).filter(|_| !planted(Defect::UnnamedGrantIgnored));
        self.last.get(&group).max(unnamed).copied().unwrap_or_default()
    }
}

/// What the oracle has reported to one node.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct KnownGrants {
    pub(crate) grants: Grants,
    /// The newest epoch.
    epoch: Index,
    /// The first revision that was reported in that epoch. Earlier epochs have issued none above it.
    since: Revision,
    through: Revision,
}

impl KnownGrants {
    /// Adds a response of the oracle: its epoch, its current revision, and the grants that this copy lacked.
    pub fn record(&mut self, epoch: Index, revision: Revision, last: Vec<(GroupId, Revision)>) {
        if epoch > self.epoch {
            (self.epoch, self.since) = (epoch, revision);
        }
        self.through = self.through.max(revision);
        last.into_iter().for_each(|(group, revision)| self.grants.record(group, revision));
    }

    /// The newest epoch and the grants of these partitions, for a holder that is to read them at `revision`. `None` if
    /// the oracle has not reported its grants up to there.
    #[must_use]
    pub fn for_holder(&self, partitions: &[GroupId], revision: Revision) -> Option<(Index, Grants)> {
        if self.epoch == Index(0) || (self.through < revision && !planted(Defect::OldGrantsInCall)) {
            return None;
        }
        let mut grants = Grants::default();
        for partition in partitions {
            grants.record(*partition, self.grants.last_of(*partition).min(revision));
        }
        Some((self.epoch, grants))
    }

    /// Replaces this copy, unless `other` is an older one.
    pub fn update(&mut self, other: Self) {
        if other.through >= self.through {
            *self = other;
        }
    }

    /// [`Self::for_holder`] for a call.
    #[must_use]
    pub fn for_call(&self, partitions: &[GroupId], revision: Revision) -> Option<CallGrants> {
        let (epoch, grants) = self.for_holder(partitions, revision)?;
        Some(CallGrants { revision, epoch, last: grants.last.into_iter().collect() })
    }

    /// The newest revision up to which all grants are known.
    #[must_use]
    pub const fn through(&self) -> Revision {
        self.through
    }

    /// Returns for each of these partitions, which are in ascending order, a revision after which no command for its
    /// keys has got one, up to [`Self::through`]. Any other partition may have taken over keys in a split.
    pub fn idle_since(&self, partitions: &[GroupId]) -> impl Fn(GroupId) -> Revision {
        let is_unknown = |group| partitions.binary_search(group).is_err() && !planted(Defect::IdleDespiteSuccessor);
        let unknown = self.grants.last.iter().filter(|(group, _)| is_unknown(group)).map(|(_, last)| *last);
        let since = if planted(Defect::IdleSinceEarlierEpoch) { Revision(0) } else { self.since };
        let of_all = unknown.fold(since, Revision::max);
        move |partition| self.grants.last_of(partition).max(of_all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_that_outgrows_a_message_counts_its_newest_revision_for_all() {
        let mut grants = Grants::default();
        (1..=LISTED_MAX as u64).for_each(|group| grants.record(GroupId(group), Revision(5)));
        grants.record(GroupId(2), Revision(7));
        assert_eq!(grants.above(Revision(5)), [(GroupId(2), Revision(7))]);
        grants.record(GroupId(u64::MAX), Revision(6));
        assert_eq!(grants.above(Revision(0)), [(UNNAMED, Revision(7))]);
        assert_eq!(grants.last_of(GroupId(1)), Revision(7));
    }
}
