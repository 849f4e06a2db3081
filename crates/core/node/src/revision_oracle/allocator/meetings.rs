//! The transactions that their participants have named to the oracle, until they get their revisions.
//!
//! Invariant: a transaction is complete only when all its participants have named it, so one that needs a lost
//! partition enters no log. Any name may be dropped, because it is repeated while its coordinator waits.

use std::collections::{BTreeMap, VecDeque};

use base::planted::{Defect, planted};
use base::{GroupId, NodeId};
use txn::{PARTICIPANTS_MAX, TxnId};

use crate::protocol::Name;

/// The most names in each generation, and in the complete transactions.
const NAMES_KEPT_MAX: usize = 1 << 16;

/// The node that has last named a transaction for each partition.
type Leaders = BTreeMap<GroupId, NodeId>;

/// A transaction that waits only for its revisions: one for each participant.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Complete {
    /// The name that has completed it.
    pub(super) last: Name,
    pub(super) leaders: Leaders,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Meetings {
    /// The incomplete transactions that were named since the last [`Meetings::age`].
    recent: BTreeMap<TxnId, Leaders>,
    recent_names: usize,
    /// Those of the generation before.
    old: BTreeMap<TxnId, Leaders>,
    complete: VecDeque<Complete>,
    complete_names: usize,
}

impl Meetings {
    pub(super) fn record(&mut self, from: NodeId, name: Name) {
        if name.participants > PARTICIPANTS_MAX as u64 || self.complete_names >= NAMES_KEPT_MAX {
            return;
        }
        let recent = self.recent.remove(&name.id);
        self.recent_names -= recent.as_ref().map_or(0, Leaders::len);
        let mut leaders = recent.or_else(|| self.old.remove(&name.id)).unwrap_or_default();
        leaders.insert(name.group, from);
        if leaders.len() as u64 >= name.participants || planted(Defect::OrderedWithoutAll) {
            self.complete_names += leaders.len();
            return self.complete.push_back(Complete { last: name, leaders });
        }
        if self.recent_names + leaders.len() > NAMES_KEPT_MAX {
            self.age();
        }
        self.recent_names += leaders.len();
        self.recent.insert(name.id, leaders);
    }

    /// Drops the incomplete transactions that were not named since the previous call.
    pub(super) fn age(&mut self) {
        self.old = std::mem::take(&mut self.recent);
        self.recent_names = 0;
    }

    /// The number of revisions that the complete transactions need.
    pub(super) const fn revisions_needed(&self) -> u64 {
        self.complete_names as u64
    }

    /// Removes the oldest complete transaction, if it needs at most `available` revisions.
    pub(super) fn take_complete(&mut self, available: i64) -> Option<Complete> {
        let available = usize::try_from(available).ok()?;
        let complete = self.complete.pop_front_if(|complete| complete.leaders.len() <= available)?;
        self.complete_names -= complete.leaders.len();
        Some(complete)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Names a transaction of two partitions. Returns whether that completes it.
    fn check(meetings: &mut Meetings, number: u64, group: u64) -> bool {
        let id = TxnId { node: NodeId(1), number };
        meetings.record(NodeId(group), Name { group: GroupId(group), id, participants: 2 });
        meetings.take_complete(2).is_some()
    }

    #[test]
    fn a_name_is_dropped_after_two_generations_unless_it_is_repeated() {
        let meetings = &mut Meetings::default();
        assert!(!check(meetings, 1, 1));
        assert!(!check(meetings, 2, 1));
        meetings.age();
        assert!(!check(meetings, 2, 1));
        meetings.age();
        assert!(!check(meetings, 1, 2));
        assert!(check(meetings, 2, 2));
    }

    #[test]
    fn a_flood_of_incomplete_names_drops_the_oldest() {
        let meetings = &mut Meetings::default();
        let last = 2 * NAMES_KEPT_MAX as u64;
        for number in 0..=last {
            check(meetings, number, 1);
        }
        assert!(!check(meetings, 0, 2));
        assert!(check(meetings, last - 1, 2));
    }
}
