//! The last revision that the oracle has granted to each partition.
//!
//! The allocator keeps this table, and each reading node has a copy that the responses to its reads update. A replica
//! that has applied the last grant of its partition can be read without contacting that partition's leader.
//!
//! Invariant: an entry may be too high, which costs a request to a leader, but is never too low for the current epoch.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{GroupId, Revision};

use crate::protocol::LISTED_MAX;

/// Stands for every partition, in a grant whose request named none.
pub(super) const UNNAMED: GroupId = GroupId::META;

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Grants {
    last: BTreeMap<GroupId, Revision>,
    /// The highest of those revisions.
    newest: Revision,
}

impl Grants {
    pub(super) fn record(&mut self, group: GroupId, revision: Revision) {
        let last = self.last.entry(group).or_default();
        *last = revision.max(*last);
        self.newest = self.newest.max(revision);
        if self.last.len() > LISTED_MAX {
            self.last = BTreeMap::from([(UNNAMED, self.newest)]);
        }
    }

    pub(super) const fn newest(&self) -> Revision {
        self.newest
    }

    /// The entries that a copy lacks whose newest revision is `since`.
    pub(super) fn above(&self, since: Revision) -> Vec<(GroupId, Revision)> {
        if since >= self.newest {
            return Vec::new();
        }
        self.last.iter().filter(|(_, last)| **last > since).map(|(group, last)| (*group, *last)).collect()
    }

    /// The highest revision that a partition may have been granted.
    pub(super) fn last_of(&self, group: GroupId) -> Revision {
        let unnamed = self.last.get(&UNNAMED).filter(|_| !planted(Defect::UnnamedGrantIgnored));
        self.last.get(&group).max(unnamed).copied().unwrap_or_default()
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
