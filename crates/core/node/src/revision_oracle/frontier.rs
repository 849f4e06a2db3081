//! The revision up to which all partitions are complete on this node, found without contacting a leader.
//!
//! The oracle gives each revision to one command. So once a command has been applied for every revision up to some
//! point, only an open transaction can still write at or below it, even in a partition that has been idle for days. An
//! unused revision, as after a leader change, leaves a gap that only a read barrier can pass.

use std::collections::BTreeMap;

use base::{GroupId, Revision, Threshold};
use mvcc::State;

/// Tracks the revision up to which all local partitions are complete.
#[derive(Debug, Default)]
pub struct Frontier {
    /// Every revision up to this one is applied, or will never be used.
    reached: i64,
    /// The highest revision that any partition has seen.
    highest: i64,
    /// Consecutive applied revisions behind the first gap: the last one of each run, by its first.
    runs: BTreeMap<i64, i64>,
    /// The partitions with an open transaction, and the revision before it.
    open: BTreeMap<GroupId, Revision>,
}

impl Frontier {
    /// A partition has applied commands with these revisions, or a snapshot, and is in `state` now.
    pub fn applied(&mut self, group: GroupId, revisions: &[Revision], state: &State) {
        for run in revisions.chunk_by(|before, next| before.0 + 1 == next.0) {
            let (first, last) = (run[0].0, run[run.len() - 1].0);
            match self.runs.range_mut(..first).next_back().filter(|(_, end)| **end + 1 == first) {
                Some((_, end)) => *end = last,
                None => drop(self.runs.insert(first, last)),
            }
        }
        self.highest = self.highest.max(state.newest().0).max(state.compacted.0);
        match state.ahead {
            0 => self.open.remove(&group),
            _ => self.open.insert(group, state.revision),
        };
        self.advance();
    }

    /// All partitions are known to be complete at this revision, for example by a read barrier.
    pub fn passed(&mut self, revision: Revision) {
        self.reached = self.reached.max(revision.0);
        self.advance();
    }

    /// Nothing will appear at or below this revision in any partition; 0 if no such revision is known.
    #[must_use]
    pub fn complete_to(&self) -> Revision {
        self.open.values().copied().fold(Revision(self.reached), Revision::min)
    }

    /// Only open transactions can still write at or below this revision.
    #[must_use]
    pub const fn reached(&self) -> Revision {
        Revision(self.reached)
    }

    /// The first revision that is missing although a later one is applied.
    #[must_use]
    pub fn gap(&self) -> Option<Revision> {
        (self.reached < self.highest).then(|| Revision(self.reached + 1))
    }

    fn advance(&mut self) {
        while let Some(run) = self.runs.first_entry().filter(|run| *run.key() - 1 <= self.reached) {
            self.reached = self.reached.max(run.remove());
        }
        while Threshold::FrontierRuns.is_exceeded_by(self.runs.len()) {
            self.runs.pop_last();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies revisions, of which the last `ahead` lie at or behind an open transaction.
    fn check(frontier: &mut Frontier, group: u64, revisions: &[i64], ahead: u8, expected: (i64, Option<i64>)) {
        let revision = Revision(revisions.last().map_or(1, |last| last - i64::from(ahead)));
        let revisions: Vec<_> = revisions.iter().copied().map(Revision).collect();
        frontier.applied(GroupId(group), &revisions, &State { revision, ahead: ahead.into(), ..State::FRESH });
        assert_eq!((frontier.complete_to().0, frontier.gap().map(|gap| gap.0)), expected);
    }

    #[test]
    fn it_stops_at_a_missing_revision_and_before_an_open_transaction() {
        let frontier = &mut Frontier::default();
        check(frontier, 1, &[2], 0, (0, Some(1)));
        frontier.passed(Revision(1));
        check(frontier, 1, &[3, 5, 6], 0, (3, Some(4)));
        check(frontier, 3, &[7], 0, (3, Some(4)));
        check(frontier, 2, &[4], 0, (7, None));
        check(frontier, 2, &[8], 1, (7, None));
        check(frontier, 1, &[9], 0, (7, None));
        check(frontier, 2, &[], 0, (9, None));
        check(frontier, 1, &[65_538, 65_539], 0, (9, Some(10)));
        frontier.passed(Revision(65_538));
        check(frontier, 1, &[], 0, (65_539, None));
    }

    #[test]
    fn revisions_beyond_the_memory_limit_become_a_gap() {
        let frontier = &mut Frontier::default();
        let every_other = |first| (first..10_000).step_by(2).collect::<Vec<_>>();
        check(frontier, 1, &every_other(2), 0, (0, Some(1)));
        check(frontier, 2, &every_other(1), 0, (8193, Some(8194)));
    }
}
