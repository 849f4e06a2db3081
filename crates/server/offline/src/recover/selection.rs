//! Chooses the groups from which a recovery takes the keys, if partitions were split or merged, or were about to be.
//!
//! The surviving replicas may be at different steps of a split: a target may lack its copy although group 0 has
//! switched, and a source may be retired although group 0 has not.
//!
//! Invariant: each key is taken from exactly one group, either a source or one of its targets, or is reported missing.

use std::collections::BTreeMap;

use base::GroupId;
use mvcc::State;
use placement::{PartitionId, Replacement};

/// What the survivors know.
pub(super) struct Survey<'a> {
    /// The partitions that the cluster was founded with. Any other began as a target.
    pub(super) founded: &'a [PartitionId],
    /// The splits and merges whose sources may still exist, oldest first.
    pub(super) finished: &'a [Replacement],
    /// The one that was in progress. It may have been switched or aborted since.
    pub(super) attempt: Option<&'a Replacement>,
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

/// A selection, and the partitions whose keys it covers.
type Cover = (Vec<PartitionId>, Selection);

impl Selection {
    fn joined(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut all = Self::default();
        for Self { taken, replaced, missing } in parts {
            all.taken.extend(taken);
            all.replaced.extend(replaced);
            all.missing.extend(missing);
        }
        [&mut all.taken, &mut all.replaced, &mut all.missing].into_iter().for_each(|groups| groups.sort_unstable());
        all
    }
}

impl Survey<'_> {
    /// Covers the live partitions, by going back through the splits and merges that have led to them.
    pub(super) fn select(&self, live: impl IntoIterator<Item = PartitionId>) -> Selection {
        let mut covers: Vec<Cover> = live.into_iter().map(|it| (vec![it], self.themselves(&[it]))).collect();
        if let Some(Replacement { sources, targets }) = self.attempt {
            covers.retain(|(partitions, _)| !sources.contains(&partitions[0]));
            let (old, new) = (self.themselves(sources), self.themselves(targets));
            let newest = |selection: &Selection| selection.taken.iter().map(|it| self.states[it].newest()).max();
            // After an abort the sources are newer, and after a switch the targets are.
            let takes_targets = match old.missing.is_empty() {
                true => new.missing.is_empty() && newest(&new) > newest(&old),
                false => !new.taken.is_empty(),
            };
            covers.push((sources.clone(), if takes_targets { new } else { old }));
        }
        for Replacement { sources, targets } in self.finished.iter().rev() {
            let is_within = |(partitions, _): &Cover| partitions.iter().all(|it| targets.contains(it));
            // A target may have been removed since, or merged with a neighbour whose keys its source never had.
            if covers.iter().filter(|it| is_within(it)).map(|(partitions, _)| partitions.len()).sum::<usize>()
                < targets.len()
            {
                continue;
            }
            let new = Selection::joined(covers.extract_if(.., |it| is_within(it)).map(|(_, selection)| selection));
            let old = self.themselves(sources);
            let stands_in = !new.missing.is_empty() && old.missing.is_empty();
            covers.push((
                sources.clone(),
                if stands_in { Selection { replaced: old.taken.clone(), ..old } } else { new },
            ));
        }
        Selection::joined(covers.into_iter().map(|(_, selection)| selection))
    }

    /// The selection that takes these partitions from their own replicas.
    fn themselves(&self, partitions: &[PartitionId]) -> Selection {
        let has_keys = |partition: &PartitionId| {
            let is_target = !self.founded.contains(partition);
            self.states.get(&partition.group()).is_some_and(|it| !(it.is_retired() || is_target && it.is_unopened()))
        };
        let groups = |has: bool| partitions.iter().filter(|it| has_keys(it) == has).map(|it| it.group()).collect();
        Selection { taken: groups(true), replaced: Vec::new(), missing: groups(false) }
    }
}

#[cfg(test)]
mod tests {
    use base::Revision;
    use mvcc::SplitState;

    use super::*;

    const UNOPENED: Option<State> = Some(State::FRESH);
    const RETIRED: Option<State> = Some(State { split: SplitState::Retired, ..State::FRESH });

    const fn at(revision: i64) -> Option<State> {
        Some(State { revision: Revision(revision), ..State::FRESH })
    }

    /// Partition 1 is split into 2 and 3. Expects the groups that are taken, replaced and missing.
    #[track_caller]
    fn check(is_finished: bool, states: [Option<State>; 3], expected: [&[u64]; 3]) {
        check_replacement((&[1], &[2, 3]), is_finished, states, expected);
    }

    #[track_caller]
    fn check_replacement(
        groups: (&[u16], &[u16]),
        is_finished: bool,
        states: [Option<State>; 3],
        expected: [&[u64]; 3],
    ) {
        let [sources, targets] = [groups.0, groups.1].map(|it| it.iter().copied().map(PartitionId).collect::<Vec<_>>());
        let live = if is_finished { targets.clone() } else { sources.clone() };
        let split = [Replacement { sources: sources.clone(), targets }];
        let states = (1..).zip(states).filter_map(|(group, state)| Some((GroupId(group), state?))).collect();
        let (finished, attempt) = if is_finished { (&split[..], None) } else { (&[][..], split.first()) };
        let [taken, replaced, missing] = expected.map(|groups| groups.iter().copied().map(GroupId).collect());
        let selected = Survey { founded: &sources, finished, attempt, states: &states }.select(live);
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
    fn a_merged_partition_is_taken_whole_or_from_both_sources() {
        let check = |is_finished, states, expected| check_replacement((&[1, 2], &[3]), is_finished, states, expected);
        check(true, [at(5), at(6), at(6)], [&[3], &[], &[]]);
        check(true, [at(5), at(6), UNOPENED], [&[1, 2], &[1, 2], &[]]);
        check(true, [at(5), RETIRED, None], [&[], &[], &[3]]);
        check(false, [at(5), at(7), at(6)], [&[1, 2], &[], &[]]);
        check(false, [at(5), at(6), at(7)], [&[3], &[], &[]]);
        check(false, [at(5), RETIRED, at(5)], [&[3], &[], &[]]);
        check(false, [at(5), None, UNOPENED], [&[1], &[], &[2]]);
    }

    #[test]
    fn a_source_does_not_stand_in_for_a_target_whose_neighbour_was_merged_with_other_keys() {
        let replacement = |sources: &[u16], targets: &[u16]| Replacement {
            sources: sources.iter().copied().map(PartitionId).collect(),
            targets: targets.iter().copied().map(PartitionId).collect(),
        };
        let finished = [replacement(&[1], &[3, 4]), replacement(&[4, 2], &[5])];
        let states = [(GroupId(1), at(5).unwrap()), (GroupId(5), at(9).unwrap())].into();
        let survey = Survey { founded: &[1, 2].map(PartitionId), finished: &finished, attempt: None, states: &states };
        let selected = survey.select([3, 5].map(PartitionId));
        assert_eq!(selected, Selection { taken: vec![GroupId(5)], replaced: vec![], missing: vec![GroupId(3)] });
    }

    #[test]
    fn a_target_that_was_never_filled_is_missing_even_after_its_source_is_removed() {
        let states = [(GroupId(2), State::FRESH)].into();
        let survey = Survey { founded: &[PartitionId(1)], finished: &[], attempt: None, states: &states };
        assert_eq!(survey.select([PartitionId(2)]).missing, [GroupId(2)]);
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
