//! Chooses the groups from which a recovery takes the keys, if partitions were split or were being split.
//!
//! The surviving replicas may be at different steps of a split: a target may lack its copy although group 0 has
//! switched, and a source may be retired although group 0 has not.
//!
//! Invariant: each key is taken from exactly one group, either a source or one of its targets, or is reported missing.

use std::collections::BTreeMap;

use base::{GroupId, Revision};
use mvcc::State;
use placement::{PartitionId, PartitionSplit};

/// What the survivors know.
pub(super) struct Survey<'a> {
    pub(super) finished: &'a [PartitionSplit],
    /// The split that was in progress. It may have been switched or aborted since.
    pub(super) attempt: Option<&'a PartitionSplit>,
    /// The state of the most advanced replica of each group that has one.
    pub(super) states: &'a BTreeMap<GroupId, State>,
}

/// The groups that together cover some partitions.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Selection {
    /// The groups that provide keys.
    pub(super) taken: Vec<GroupId>,
    /// Those of them that a split had replaced, so that they lack all later writes.
    pub(super) replaced: Vec<GroupId>,
    /// The partitions whose keys no replica has.
    pub(super) missing: Vec<GroupId>,
}

impl Survey<'_> {
    /// Covers these partitions.
    pub(super) fn select(&self, partitions: impl IntoIterator<Item = PartitionId>) -> Selection {
        let mut all = Selection::default();
        for Selection { taken, replaced, missing } in partitions.into_iter().map(|partition| self.cover(partition)) {
            all.taken.extend(taken);
            all.replaced.extend(replaced);
            all.missing.extend(missing);
        }
        [&mut all.taken, &mut all.replaced, &mut all.missing].into_iter().for_each(|groups| groups.sort_unstable());
        all
    }

    fn cover(&self, partition: PartitionId) -> Selection {
        let (group, own) = (partition.group(), self.revision_of(partition));
        let itself = match own {
            Some(_) => Selection { taken: vec![group], ..Selection::default() },
            None => Selection { missing: vec![group], ..Selection::default() },
        };
        let Some(split) = self.splits().find(|split| split.source == partition) else { return itself };
        let targets = self.select(split.targets.iter().copied());
        let newest = targets.taken.iter().map(|target| self.states[target].newest()).max();
        match (self.finished.contains(split), own) {
            (true, Some(_)) if !targets.missing.is_empty() => Selection { replaced: vec![group], ..itself },
            (true, _) => targets,
            // After an abort the source is newer, and after a switch the targets are.
            (false, Some(_)) if targets.missing.is_empty() && newest > own => targets,
            (false, None) if !targets.taken.is_empty() => targets,
            (false, _) => itself,
        }
    }

    /// The newest revision of a partition, if its replica has its keys.
    fn revision_of(&self, partition: PartitionId) -> Option<Revision> {
        let state = self.states.get(&partition.group())?;
        let is_target = self.splits().any(|split| split.targets.contains(&partition));
        (!(state.is_retired() || is_target && state.is_unopened())).then(|| state.newest())
    }

    fn splits(&self) -> impl Iterator<Item = &PartitionSplit> {
        self.finished.iter().chain(self.attempt)
    }
}

#[cfg(test)]
mod tests {
    use mvcc::SplitState;
    use placement::Division;

    use super::*;

    const UNOPENED: Option<State> = Some(State::FRESH);
    const RETIRED: Option<State> = Some(State { split: SplitState::Retired, ..State::FRESH });

    const fn at(revision: i64) -> Option<State> {
        Some(State { revision: Revision(revision), ..State::FRESH })
    }

    /// Partition 1 is split into 2 and 3. Expects the groups that are taken, replaced and missing.
    #[track_caller]
    fn check(is_finished: bool, states: [Option<State>; 3], expected: [&[u64]; 3]) {
        let targets = vec![PartitionId(2), PartitionId(3)];
        let split = [PartitionSplit { source: PartitionId(1), targets, division: Division::Hash(Vec::new()) }];
        let states = (1..).zip(states).filter_map(|(group, state)| Some((GroupId(group), state?))).collect();
        let (finished, attempt) = if is_finished { (&split[..], None) } else { (&[][..], split.first()) };
        let [taken, replaced, missing] = expected.map(|groups| groups.iter().copied().map(GroupId).collect());
        let selected = Survey { finished, attempt, states: &states }.select([PartitionId(1)]);
        assert_eq!(selected, Selection { taken, replaced, missing });
    }

    #[test]
    fn after_a_switch_the_source_stands_in_only_for_incomplete_targets() {
        check(true, [RETIRED, at(5), at(6)], [&[2, 3], &[], &[]]);
        check(true, [at(9), at(5), at(6)], [&[2, 3], &[], &[]]);
        check(true, [at(5), at(7), UNOPENED], [&[1], &[1], &[]]);
        check(true, [RETIRED, at(7), UNOPENED], [&[2], &[], &[3]]);
        check(true, [None, None, None], [&[], &[], &[2, 3]]);
    }

    #[test]
    fn during_an_attempt_the_newer_complete_side_is_taken() {
        check(false, [at(5), UNOPENED, None], [&[1], &[], &[]]);
        check(false, [at(5), at(5), at(5)], [&[1], &[], &[]]);
        check(false, [at(8), at(5), at(5)], [&[1], &[], &[]]);
        check(false, [at(5), at(5), at(8)], [&[2, 3], &[], &[]]);
        check(false, [at(5), UNOPENED, at(8)], [&[1], &[], &[]]);
        check(false, [RETIRED, at(5), UNOPENED], [&[2], &[], &[3]]);
        check(false, [None, UNOPENED, UNOPENED], [&[], &[], &[1]]);
    }
}
