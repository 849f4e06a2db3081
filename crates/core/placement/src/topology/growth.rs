//! The growth of a cluster: a queue of splits, of which one is attempted at a time, or a single merge.
//!
//! The planner starts an attempt, which creates the rows of its targets. The copier ends it with
//! [`Topology::switched`] or [`Topology::aborted`]. Both are changes of the topology, so exactly one takes effect.
//!
//! Invariant: neither the number of an attempt nor the number of a group is ever used twice.

use std::ops::Range;

use base::limits::SPLIT_FAILURES_MAX;
use base::{GroupId, Index, NodeId};

use super::{Replacement, Replica, Row, Topology};
use crate::partition::PartitionId;
use crate::split::{Division, PartitionSplit};

/// The longest reason for an abort that is stored.
const REASON_BYTES_MAX: usize = 512;

/// A request for other partitions that has not been fulfilled yet.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Growth {
    /// The number of partitions at the end.
    pub goal: u16,
    /// The partitions that have yet to be split, beginning with the source of the current or next attempt. For a merge,
    /// its two sources in key order.
    pub pending: Vec<PartitionId>,
    /// The number of partitions that have been split.
    pub finished: u16,
    /// The number of targets of each split; 1 for a merge.
    pub targets_per_split: u16,
    /// How each split divides its keys.
    pub division: Division,
    /// The attempt in progress.
    pub attempt: Option<Attempt>,
    /// The attempts that have failed since the last success.
    pub failures: u32,
    /// Why the last attempt was aborted; empty if it succeeded or there was none.
    pub last_error: String,
}

/// One attempt to split a partition, or to merge two.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Attempt {
    /// Its number. The first attempt of a cluster has number 1.
    pub number: u64,
    /// The split that takes effect if it succeeds. That of a merge has the lower source, and one target.
    pub split: PartitionSplit,
}

impl Growth {
    /// A growth to `goal` partitions that splits each of `sources` into `targets_per_split`.
    #[must_use]
    pub const fn new(goal: u16, sources: Vec<PartitionId>, targets_per_split: u16, division: Division) -> Self {
        let last_error = String::new();
        Self {
            goal,
            pending: sources,
            finished: 0,
            targets_per_split,
            division,
            attempt: None,
            failures: 0,
            last_error,
        }
    }

    /// The merge of two neighbouring ranges, which leaves `goal` partitions.
    #[must_use]
    pub fn merge(goal: u16, sources: [PartitionId; 2]) -> Self {
        Self::new(goal, sources.to_vec(), 1, Division::Bounds(Vec::new()))
    }

    /// Whether it is a merge.
    #[must_use]
    pub const fn is_merge(&self) -> bool {
        self.targets_per_split == 1
    }

    /// The sources of the current or next attempt.
    #[must_use]
    pub fn sources(&self) -> &[PartitionId] {
        &self.pending[..self.pending.len().min(1 + usize::from(self.is_merge()))]
    }

    /// Whether it has failed too often, and waits for the operator to resume or cancel it.
    #[must_use]
    pub const fn is_stopped(&self) -> bool {
        self.failures >= SPLIT_FAILURES_MAX
    }
}

impl Topology {
    /// The attempt in progress.
    #[must_use]
    pub fn attempt(&self) -> Option<&Attempt> {
        self.growth.as_ref()?.attempt.as_ref()
    }

    /// The number of attempts that were switched or aborted.
    #[must_use]
    pub fn ended_attempts(&self) -> u64 {
        self.attempts.saturating_sub(self.attempt().is_some().into())
    }

    /// Whether the attempt with this number is known to have ended. It was switched if its source is retired.
    #[must_use]
    pub fn is_over(&self, attempt: u64) -> bool {
        attempt <= self.attempts && self.attempt().is_none_or(|current| current.number != attempt)
    }

    /// What the attempt in progress replaces.
    #[must_use]
    pub fn attempted(&self) -> Option<Replacement> {
        let (sources, targets) = (self.growth.as_ref()?.sources(), &self.attempt()?.split.targets);
        Some(Replacement { sources: sources.to_vec(), targets: targets.clone() })
    }

    /// The first membership of a group that a split has created, until a later one is reported. Each of these members
    /// founds its replica, with an empty log and this membership at index 0. That may happen after the switch.
    #[must_use]
    pub fn founders(&self, group: GroupId) -> Option<&[Replica]> {
        let row = self.rows.get(&group).filter(|row| row.index() == Index(0) && self.is_created_by_split(group))?;
        Some(row.members())
    }

    /// Starts an attempt for the next pending split, without changing the version. `holders` has the voters of each
    /// target, the preferred leader first. Returns `None` and changes nothing if no split is pending, an attempt is in
    /// progress, or the group numbers are exhausted.
    ///
    /// # Panics
    /// If `holders` does not have at least one node for each target.
    pub fn start_attempt(&mut self, holders: &[Vec<NodeId>]) -> Option<&Attempt> {
        let growth = self.growth.as_ref().filter(|growth| growth.attempt.is_none())?;
        assert_eq!(holders.len(), usize::from(growth.targets_per_split), "each target needs its holders");
        let (source, numbers) = (*growth.pending.first()?, self.next_numbers(growth.targets_per_split)?);
        // The rules of the first split apply to all later ones.
        let division = if growth.finished == 0 { growth.division.clone() } else { Division::Hash(Vec::new()) };
        let targets: Vec<PartitionId> = numbers.clone().map(PartitionId).collect();
        for (target, nodes) in targets.iter().zip(holders) {
            let voters = nodes.iter().map(|node| Replica { id: self.new_replica(*node), node: *node, is_voter: true });
            let row = Row::new(Index(0), voters.collect());
            let replaced = self.rows.insert(target.group(), row);
            assert!(replaced.is_none(), "the number of partition {target} is used twice");
        }
        let first = if self.created.is_empty() { numbers.start } else { self.created.start };
        (self.created, self.attempts) = (first..numbers.end, self.attempts + 1);
        let attempt = Attempt { number: self.attempts, split: PartitionSplit { source, targets, division } };
        Some(self.growth.as_mut()?.attempt.insert(attempt))
    }

    /// The next topology, in which the targets of this attempt have replaced its sources. `None` if it is not the
    /// attempt in progress.
    #[must_use]
    pub fn switched(&self, attempt: u64) -> Option<Self> {
        let (mut next, replacement) = (self.next(), self.attempted()?);
        let growth = next.growth.as_mut()?;
        let Attempt { split, .. } = growth.attempt.take().filter(|current| current.number == attempt)?;
        growth.pending.retain(|source| !replacement.sources.contains(source));
        (growth.finished, growth.failures) = (growth.finished.saturating_add(1), 0);
        growth.last_error.clear();
        next.growth.take_if(|growth| growth.pending.is_empty());
        next.replace(replacement, split);
        Some(next)
    }

    /// The next topology, in which this attempt has failed and its targets have no rows. `None` if it is not the
    /// attempt in progress.
    #[must_use]
    pub fn aborted(&self, attempt: u64, reason: &str) -> Option<Self> {
        self.attempt().filter(|current| current.number == attempt)?;
        let mut next = self.next();
        next.abort_attempt(reason);
        Some(next)
    }

    /// Aborts the attempt in progress, if there is one, without changing the version.
    pub(crate) fn abort_attempt(&mut self, reason: &str) {
        let Some(growth) = &mut self.growth else { return };
        let Some(attempt) = growth.attempt.take() else { return };
        growth.failures = growth.failures.saturating_add(1);
        let fitting = reason.char_indices().take_while(|(at, letter)| at + letter.len_utf8() <= REASON_BYTES_MAX);
        growth.last_error = fitting.map(|(_, letter)| letter).collect();
        for target in attempt.split.targets {
            self.rows.remove(&target.group());
        }
    }

    /// The rows of the targets of the attempt in progress.
    pub(crate) fn target_rows(&self) -> impl Iterator<Item = &Row> {
        let targets = self.attempt().into_iter().flat_map(|attempt| &attempt.split.targets);
        targets.filter_map(|target| self.rows.get(&target.group()))
    }

    /// The numbers of the next `count` groups; `None` if there are not enough left.
    pub(crate) fn next_numbers(&self, count: u16) -> Option<Range<u16>> {
        let last_row = u16::try_from(self.rows.keys().next_back().map_or(0, |group| group.0)).ok()?;
        let first = self.created.end.max(last_row.checked_add(1)?);
        Some(first..first.checked_add(count)?)
    }

    /// Groups above the last created one count too, because a newer topology may have created them.
    pub(super) fn is_created_by_split(&self, group: GroupId) -> bool {
        !self.created.is_empty() && group.0 >= u64::from(self.created.start)
    }
}
