//! Tracks how recent the local state is, and so whether a read may use it without contacting another node.
//!
//! Invariant: no more writes will appear in the requested partitions at or below a revision that [`Freshness::plan`]
//! returns.
//!
//! Age needs no synchronized clocks. A read barrier delivers every write that was acknowledged before it was
//! *requested*, so the state is no older than that moment on this node's monotonic clock.

use std::collections::BTreeMap;
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, Instant, Revision};
use mvcc::State;

use super::Consistency;
use crate::revision_oracle::Frontier;

/// How a read is served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Plan {
    /// From the local state.
    Local {
        /// The revision to read at.
        revision: Revision,
        /// The host is to pass a read barrier in the background, so that later reads need not wait for one.
        refresh: bool,
    },
    /// The state lacks a revision that is probably on its way. The host may wait a moment, or pass a read barrier.
    Behind,
    /// After a read barrier.
    Barrier,
}

/// What is known of one partition on this node.
#[derive(Debug, Default)]
struct Partition {
    /// Nothing will appear at or below this revision.
    complete_to: Revision,
    /// The last write that this node has acknowledged. Reads may not show it yet.
    told: Revision,
    /// When the last completed read barrier was requested.
    confirmed: Option<Instant>,
    /// When the host was last told to refresh.
    refreshed: Option<Instant>,
}

/// How recent the state of each local partition is.
#[derive(Debug)]
pub struct Freshness {
    partitions: BTreeMap<GroupId, Partition>,
    /// Whether these are all partitions. The frontier needs every revision, so it stays at 0 otherwise.
    has_all: bool,
    frontier: Frontier,
    /// See [`Freshness::newest`].
    newest: Revision,
    /// The last transaction over several partitions that this node has acknowledged.
    told_across: Revision,
    /// The counterpart of [`Partition::told`] for groups that are not tracked.
    told_elsewhere: BTreeMap<GroupId, Revision>,
}

impl Freshness {
    /// For the groups that hold the clients' keys: group 0 alone, or those of several partitions.
    pub fn new(partitions: impl IntoIterator<Item = GroupId>) -> Self {
        let partitions = partitions.into_iter().map(|group| (group, Partition::default())).collect();
        let (frontier, newest, told_across, told_elsewhere) = Default::default();
        Self { partitions, has_all: true, frontier, newest, told_across, told_elsewhere }
    }

    /// For a node that holds these partitions, and lacks others.
    pub fn of_some(partitions: impl IntoIterator<Item = GroupId>) -> Self {
        Self { has_all: false, ..Self::new(partitions) }
    }

    /// The highest revision that was acknowledged to a client. On a node that lacks partitions, it includes the results
    /// of read barriers.
    #[must_use]
    pub const fn newest(&self) -> Revision {
        self.newest
    }

    /// How far all of several partitions are complete together.
    #[must_use]
    pub const fn frontier(&self) -> &Frontier {
        &self.frontier
    }

    /// A group has applied commands with these revisions, or a snapshot, and readers see `state` now.
    pub fn applied(&mut self, group: GroupId, revisions: &[Revision], state: &State) {
        self.raise(&[group], |partition| &mut partition.complete_to, state.revision);
        if group != GroupId::META && self.has_all {
            self.frontier.applied(group, revisions, state);
        }
    }

    /// A read barrier has shown these of several partitions to be complete at a revision.
    pub fn passed(&mut self, groups: &[GroupId], revision: Revision) {
        if !self.has_all {
            self.newest = self.newest.max(revision);
        }
        match self.has_all && groups.len() == self.partitions.len() && self.tracks(groups) {
            true => self.frontier.passed(revision),
            false => self.raise(groups, |partition| &mut partition.complete_to, revision),
        }
    }

    /// A read barrier of these groups that was requested at `asked_at` has been passed.
    pub fn confirmed(&mut self, groups: &[GroupId], asked_at: Instant) {
        self.raise(groups, |partition| &mut partition.confirmed, Some(asked_at));
    }

    /// A write to these groups at this revision was acknowledged to a client.
    pub fn told(&mut self, groups: &[GroupId], revision: Revision) {
        self.raise(groups, |partition| &mut partition.told, revision);
        self.newest = self.newest.max(revision);
        if groups.len() > 1 {
            self.told_across = self.told_across.max(revision);
        }
        for group in groups.iter().filter(|group| !self.partitions.contains_key(group)) {
            let told = self.told_elsewhere.entry(*group).or_default();
            *told = revision.max(*told);
        }
    }

    /// The highest revision passed to [`Self::told`] for one partition, or for several together, tracked or not.
    #[must_use]
    pub fn acknowledged(&self, groups: &[GroupId]) -> Revision {
        match groups {
            [only] => {
                let here = self.partitions.get(only).map(|known| &known.told);
                here.max(self.told_elsewhere.get(only)).copied().unwrap_or_default()
            }
            _ => self.told_across,
        }
    }

    /// The revision up to which the local replicas of these partitions are complete; 0 if one is not tracked.
    #[must_use]
    pub fn complete_to(&self, groups: &[GroupId]) -> Revision {
        let of = |group| self.partitions.get(group).map(|known| known.complete_to.max(self.frontier.complete_to()));
        groups.iter().map(of).min().flatten().unwrap_or_default()
    }

    /// How to serve a read of these partitions. `named` is the highest revision that the request asks for, or 0.
    pub fn plan(&mut self, now: Instant, groups: &[GroupId], level: Consistency, named: Revision) -> Plan {
        let least = match level {
            Consistency::Strong => return Plan::Barrier,
            _ if !self.tracks(groups) => return Plan::Barrier,
            Consistency::Bounded(age_max) if self.age(now, groups) >= age_max && !planted(Defect::AgeIgnored) => {
                return Plan::Barrier;
            }
            Consistency::Session(least) if !planted(Defect::SessionIgnored) => least,
            Consistency::Bounded(_) | Consistency::Session(_) | Consistency::Snapshot => Revision::default(),
            Consistency::Eventual => match groups {
                [only] => self.partitions[only].told,
                _ => self.told_across,
            },
        };
        let of = || groups.iter().map(|group| &self.partitions[group]);
        let lowest = of().map(|partition| partition.complete_to).min().unwrap_or_default();
        // Until the first read barrier after a start, one idle partition would make the store look as old as it is.
        if self.frontier.complete_to().0 == 0 && of().any(|partition| partition.complete_to > lowest) {
            return Plan::Barrier;
        }
        let revision = lowest.max(self.frontier.complete_to());
        if revision < least.max(named) {
            return Plan::Behind;
        }
        let refresh = matches!(level, Consistency::Bounded(age_max) if self.maybe_refresh(now, groups, age_max / 2));
        Plan::Local { revision, refresh }
    }

    /// Whether all these groups were passed to [`Freshness::new`]. Nothing is known about any other group.
    fn tracks(&self, groups: &[GroupId]) -> bool {
        groups.iter().all(|group| self.partitions.contains_key(group))
    }

    /// The time since the oldest of these partitions was confirmed.
    fn age(&self, now: Instant, groups: &[GroupId]) -> Duration {
        let confirmed = groups.iter().map(|group| self.partitions[group].confirmed);
        let oldest = if planted(Defect::OneConfirmsAll) { confirmed.max() } else { confirmed.min() };
        oldest.flatten().map_or(Duration::MAX, |at| now.since(at))
    }

    /// Notes a refresh if neither a read barrier nor a refresh was begun for `pause`.
    fn maybe_refresh(&mut self, now: Instant, groups: &[GroupId], pause: Duration) -> bool {
        let is_due = groups.iter().any(|group| {
            let Partition { confirmed, refreshed, .. } = self.partitions[group];
            confirmed.max(refreshed).is_none_or(|at| now.since(at) >= pause)
        });
        if is_due {
            self.raise(groups, |partition| &mut partition.refreshed, Some(now));
        }
        is_due
    }

    /// Raises a field of each of these groups that holds keys.
    fn raise<T: Ord + Copy>(&mut self, groups: &[GroupId], field: impl Fn(&mut Partition) -> &mut T, to: T) {
        for group in groups {
            if let Some(known) = self.partitions.get_mut(group).map(&field) {
                *known = to.max(*known);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &[GroupId] = &[GroupId(1)];
    const TWO: &[GroupId] = &[GroupId(2)];
    const BOTH: &[GroupId] = &[GroupId(1), GroupId(2)];
    const SECOND: Consistency = Consistency::Bounded(Duration::from_secs(1));

    fn at(ms: u64) -> Instant {
        Instant(ms * 1000)
    }

    fn local(revision: i64, refresh: bool) -> Plan {
        Plan::Local { revision: Revision(revision), refresh }
    }

    fn apply(freshness: &mut Freshness, group: u64, revision: i64) {
        let revision = Revision(revision);
        freshness.applied(GroupId(group), &[revision], &State { revision, ..State::FRESH });
    }

    /// Two partitions, complete at revision 5.
    fn started() -> Freshness {
        let mut freshness = Freshness::new(BOTH.iter().copied());
        freshness.passed(BOTH, Revision(5));
        freshness
    }

    fn check(freshness: &mut Freshness, ms: u64, groups: &[GroupId], level: Consistency, expected: Plan) {
        assert_eq!(freshness.plan(at(ms), groups, level, Revision(0)), expected, "{level:?} at {ms} ms");
    }

    #[test]
    fn a_session_waits_for_its_revision_also_where_an_idle_partition_has_it_from_others() {
        let (freshness, session) = (&mut started(), Consistency::Session(Revision(7)));
        apply(freshness, 1, 7);
        check(freshness, 0, ONE, session, local(7, false));
        check(freshness, 0, TWO, session, Plan::Behind);
        check(freshness, 0, BOTH, Consistency::Eventual, local(5, false));
        assert_eq!(freshness.plan(at(0), BOTH, Consistency::Snapshot, Revision(6)), Plan::Behind);
        apply(freshness, 2, 6);
        check(freshness, 0, TWO, session, local(7, false));
        check(freshness, 0, TWO, Consistency::Strong, Plan::Barrier);
    }

    #[test]
    fn age_counts_from_the_oldest_question_and_half_of_the_bound_starts_one_refresh() {
        let freshness = &mut started();
        check(freshness, 0, ONE, SECOND, Plan::Barrier);
        freshness.confirmed(ONE, at(100));
        check(freshness, 599, ONE, SECOND, local(5, false));
        check(freshness, 599, BOTH, SECOND, Plan::Barrier);
        check(freshness, 600, ONE, SECOND, local(5, true));
        check(freshness, 1099, ONE, SECOND, local(5, false));
        check(freshness, 1100, ONE, SECOND, Plan::Barrier);
        freshness.confirmed(BOTH, at(1100));
        freshness.confirmed(BOTH, at(600));
        check(freshness, 2000, BOTH, SECOND, local(5, true));
        check(freshness, 1100, BOTH, Consistency::Bounded(Duration::ZERO), Plan::Barrier);
    }

    #[test]
    fn an_eventual_read_misses_no_transaction_that_this_node_has_acknowledged() {
        let freshness = &mut started();
        freshness.told(BOTH, Revision(7));
        for groups in [ONE, BOTH] {
            check(freshness, 0, groups, Consistency::Eventual, Plan::Behind);
            check(freshness, 0, groups, Consistency::Session(Revision(5)), local(5, false));
        }
        freshness.passed(ONE, Revision(7));
        check(freshness, 0, ONE, Consistency::Eventual, local(7, false));
        check(freshness, 0, BOTH, Consistency::Eventual, Plan::Behind);
    }

    #[test]
    fn an_untracked_group_needs_a_barrier_and_proves_nothing_about_others() {
        let (freshness, groups) = (&mut started(), &[GroupId(1), GroupId(3)]);
        freshness.passed(groups, Revision(9));
        for level in [SECOND, Consistency::Session(Revision(1)), Consistency::Snapshot, Consistency::Eventual] {
            check(freshness, 0, groups, level, Plan::Barrier);
        }
        check(freshness, 0, TWO, Consistency::Eventual, local(5, false));
    }

    #[test]
    fn after_a_start_an_idle_partition_does_not_make_the_store_old() {
        let freshness = &mut Freshness::new(BOTH.iter().copied());
        apply(freshness, 1, 900);
        apply(freshness, 2, 3);
        check(freshness, 0, BOTH, Consistency::Eventual, Plan::Barrier);
        check(freshness, 0, TWO, Consistency::Eventual, local(3, false));
    }
}
