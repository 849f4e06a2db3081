//! Tracks how recent the local state is, and so whether a read may use it without contacting another node.
//!
//! Invariant: no more writes will appear in the requested keys at or below a revision that [`Freshness::plan`]
//! returns.
//!
//! Age needs no synchronized clocks. A read barrier delivers every write that was acknowledged before it was
//! *requested*, so the state is no older than that moment on this node's monotonic clock.
//!
//! A read barrier for some keys may pass open transactions. Their partitions are then complete at its revision only for
//! the keys that they cannot write, until they finish.
//!
//! Replicas come and go. A new one is not tracked, and so serves nothing, until a read barrier has shown it to be
//! complete. What a deleted one may have returned becomes a lower bound for reads from other holders.
//!
//! The targets of a split are new replicas too. Their barrier must be requested after [`Freshness::follow`].
//!
//! On a standby, a partition may be ahead of the import cursor. It counts as complete only up to the cursor, since a
//! later linearizable read must not return an older revision.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{Consistency, GroupId, Instant, Revision};
use mvcc::State;
use txn::{OpenWrites, Span};

use super::confirmations::Confirmations;
use super::level::{Recency, least_revision, refresh_interval};
use node::protocol::KnownGrants;
use node::revision_oracle::Frontier;

/// How often eventual reads of several partitions through holders request the current revision. Otherwise an idle
/// partition, whose holder does not learn of new revisions, would hold them back for ever.
const EVENTUAL_INTERVAL: Duration = Duration::from_secs(1);

/// How a read of local replicas is served.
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

/// The revision at which holders serve a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HolderPlan {
    /// The oracle's current one.
    Current,
    /// The oracle's current one, which holders confirm first, so that later reads can use it without a leader.
    Confirm,
    /// Any from `revision` on. For `refresh`, see [`Plan::Local`].
    AtLeast { revision: Revision, refresh: bool },
}

/// What is known of one partition on this node.
#[derive(Debug, Default)]
struct Partition {
    /// Nothing will appear at or below this revision.
    complete_to: Revision,
    /// Only these keys can still change at or below this revision.
    passed: Option<(Revision, Arc<OpenWrites>)>,
    /// The last write that this node has acknowledged. Reads may not show it yet.
    acknowledged: Revision,
    /// When the last completed read barrier was requested.
    confirmed: Option<Instant>,
    /// A revision that is no lower than the result of that barrier.
    confirmed_to: Revision,
    /// When the host was last told to refresh.
    refreshed: Option<Instant>,
}

impl Partition {
    /// The revision up to which these keys are complete, or all keys.
    fn readable_to(&self, keys: Option<&[Span]>) -> Revision {
        let passed = self.passed.as_ref().filter(|(_, open)| keys.is_some_and(|keys| !open.overlaps(keys)));
        passed.map_or(self.complete_to, |(revision, _)| self.complete_to.max(*revision))
    }

    /// Counts a barrier for all keys if the transactions that it has passed have finished.
    fn maybe_complete(&mut self) {
        let has_finished = |open: &OpenWrites| open.last_prepared() <= self.complete_to;
        let finished = self.passed.take_if(|(_, open)| has_finished(open) || planted(Defect::KeysCompleteAll));
        self.complete_to = finished.map_or(self.complete_to, |(revision, _)| self.complete_to.max(revision));
    }
}

/// How recent the state of each partition is, in the local replicas and at holders.
#[derive(Debug, Default)]
pub struct Freshness {
    /// The readable replicas.
    partitions: BTreeMap<GroupId, Partition>,
    /// The number of partitions in the cluster.
    partition_count: usize,
    /// The partitions that the last split has left, in ascending order. It is empty until [`Freshness::follow`].
    live: Vec<GroupId>,
    /// The last state of each replica, from which the frontier starts again.
    states: BTreeMap<GroupId, State>,
    /// It needs every revision, so it stays at 0 unless all partitions are readable.
    frontier: Frontier,
    /// See [`Freshness::newest`].
    newest: Revision,
    /// The last transaction over several partitions that this node has acknowledged.
    acknowledged_across: Revision,
    /// The counterpart of [`Partition::acknowledged`] for groups that are not tracked.
    acknowledged_elsewhere: BTreeMap<GroupId, Revision>,
    /// The cursor of group 0, while the cluster is a standby.
    import_cursor: Option<Revision>,
    /// How recent the holders of partitions are.
    pub(crate) holders: Confirmations,
    /// The grants that came with the newest revision of a read through holders.
    pub(crate) grants: KnownGrants,
}

impl Freshness {
    /// For the groups that hold the clients' keys: group 0 alone, or those of several partitions.
    pub fn new(partitions: impl IntoIterator<Item = GroupId>) -> Self {
        let partitions: Vec<GroupId> = partitions.into_iter().collect();
        Self::holding(partitions.len(), partitions)
    }

    /// For a node that starts with readable replicas of these partitions, out of `partition_count`.
    pub fn holding(partition_count: usize, readable: impl IntoIterator<Item = GroupId>) -> Self {
        let partitions = readable.into_iter().map(|group| (group, Partition::default())).collect();
        Self { partitions, partition_count, ..Self::default() }
    }

    /// Makes a new replica readable. `revision` is the result of a read barrier of its partition that was requested
    /// after the replica was created.
    pub fn add(&mut self, partition: GroupId, revision: Revision) {
        let applied = self.states.get(&partition).map_or(revision, |state| self.visible(state).revision);
        let acknowledged = self.acknowledged(&[partition]);
        self.partitions
            .insert(partition, Partition { complete_to: revision.max(applied), acknowledged, ..Partition::default() });
        self.newest = self.newest.max(revision);
        if self.has_all() {
            for (group, state) in self.states.iter().filter(|(group, _)| self.partitions.contains_key(group)) {
                self.frontier.applied(*group, &[], &self.visible(state));
            }
        }
    }

    /// Forgets the replica of a partition, if there is one. No view of it may be opened from now on.
    pub fn remove(&mut self, partition: GroupId) {
        self.states.remove(&partition);
        let readable: Vec<GroupId> = self.readable().collect();
        if self.has_all() && readable.contains(&partition) {
            self.acknowledged_across = self.acknowledged_across.max(self.complete_to(&readable));
            let reached = std::mem::take(&mut self.frontier).complete_to();
            self.raise(&readable, |partition| &mut partition.complete_to, reached);
        }
        if let Some(removed) = self.partitions.remove(&partition) {
            self.acknowledge(&[partition], removed.acknowledged.max(removed.complete_to));
            // It may have been read together with any of the others.
            self.partitions
                .values_mut()
                .for_each(|other| other.acknowledged = other.acknowledged.max(other.complete_to));
        }
    }

    /// Splits have left these partitions, in ascending order. Forgets the others; what they may have returned becomes
    /// a lower bound for reads of the new ones.
    pub fn follow(&mut self, live: &[GroupId]) {
        let is_retired = |group: &GroupId| live.binary_search(group).is_err();
        for partition in self.readable().filter(is_retired).collect::<Vec<_>>() {
            self.remove(partition);
        }
        self.partition_count = live.len();
        self.live = live.to_vec();
        self.holders.retain(live);
        let returned = self
            .acknowledged_elsewhere
            .extract_if(.., |group, _| is_retired(group))
            .map(|(_, acknowledged)| acknowledged)
            .max();
        // With one partition, a read of all keys had this bound.
        self.acknowledged_across = self.acknowledged_across.max(returned.unwrap_or_default());
        for partition in live.iter().filter(|partition| !self.partitions.contains_key(partition)) {
            let acknowledged = self.acknowledged_elsewhere.entry(*partition).or_default();
            *acknowledged = returned.unwrap_or_default().max(*acknowledged);
        }
    }

    /// The partitions whose local replicas may be read, in ascending order.
    pub fn readable(&self) -> impl Iterator<Item = GroupId> {
        self.partitions.keys().copied()
    }

    /// Whether every partition is readable.
    #[must_use]
    pub fn has_all(&self) -> bool {
        self.partitions.len() == self.partition_count
    }

    /// The highest revision that was acknowledged to a client. On a node that lacks partitions, it includes the results
    /// of read barriers.
    #[must_use]
    pub const fn newest(&self) -> Revision {
        self.newest
    }

    /// The highest revision that was acknowledged, or at which all partitions are complete.
    #[must_use]
    pub fn known_revision(&self) -> Revision {
        self.newest.max(self.frontier.complete_to())
    }

    /// How far all of several partitions are complete together.
    #[must_use]
    pub const fn frontier(&self) -> &Frontier {
        &self.frontier
    }

    /// A group has applied commands with these revisions, or a snapshot, and readers see `state` now. This includes
    /// replicas that are not readable yet, and groups that keys are not routed to.
    pub fn applied(&mut self, group: GroupId, revisions: &[Revision], state: &State) {
        let visible = self.visible(state);
        if let Some(partition) = self.partitions.get_mut(&group) {
            partition.complete_to = partition.complete_to.max(visible.revision);
            partition.maybe_complete();
        }
        if group == GroupId::META {
            return;
        }
        self.states.insert(group, *state);
        if planted(Defect::NewReplicaServes) && !self.tracks(&[group]) {
            self.add(group, self.newest);
        }
        if self.has_all() && self.tracks(&[group]) {
            self.frontier.applied(group, revisions, &visible);
            if self.import_cursor.is_some() {
                self.pass_imported();
            }
        }
    }

    /// Group 0 of a standby with several partitions has reached this cursor, or has finished the import.
    pub fn imported(&mut self, cursor: Option<Revision>) {
        self.import_cursor = cursor;
        self.newest = self.newest.max(cursor.unwrap_or_default());
        for (group, state) in self.states.clone() {
            let visible = self.visible(&state);
            self.raise(&[group], |partition| &mut partition.complete_to, visible.revision);
            if self.has_all() {
                self.frontier.applied(group, &[], &visible);
            }
        }
        if self.has_all() {
            self.pass_imported();
        }
    }

    /// Advances the frontier of a standby. Every partition applies every batch, so the slowest one decides.
    fn pass_imported(&mut self) {
        let slowest = self.partitions.values().map(|partition| partition.complete_to).min();
        self.frontier.passed(slowest.unwrap_or_default());
    }

    /// The state of a partition, without the revisions above the import cursor.
    fn visible(&self, state: &State) -> State {
        State { revision: self.capped(state.revision), ..*state }
    }

    fn capped(&self, revision: Revision) -> Revision {
        self.import_cursor.map_or(revision, |cursor| cursor.min(revision))
    }

    /// A read barrier has shown these of several partitions to be complete at a revision.
    pub fn passed(&mut self, groups: &[GroupId], revision: Revision) {
        if !self.has_all() {
            self.newest = self.newest.max(revision);
        }
        match self.has_all() && groups.len() == self.partitions.len() && self.tracks(groups) {
            true => self.frontier.passed(revision),
            false => self.raise(groups, |partition| &mut partition.complete_to, revision),
        }
    }

    /// Like [`Self::passed`], for a barrier that has passed open transactions; see [`node::Response::KeysReadyAt`].
    pub fn passed_keys(&mut self, groups: &[GroupId], revision: Revision, open: &[(GroupId, Arc<OpenWrites>)]) {
        for group in groups {
            let Some(partition) = self.partitions.get_mut(group) else { continue };
            match open.iter().find(|(with_open, _)| with_open == group) {
                None => partition.complete_to = partition.complete_to.max(revision),
                Some(_) if partition.passed.as_ref().is_some_and(|(known, _)| *known > revision) => {}
                Some((_, writes)) => partition.passed = Some((revision, Arc::clone(writes))),
            }
            partition.maybe_complete();
        }
        self.record_returned(groups, revision);
    }

    /// A read returns a revision that is not complete for all keys. Eventual reads of the others must not fall behind.
    fn record_returned(&mut self, groups: &[GroupId], revision: Revision) {
        match groups.len() == self.partition_count {
            _ if planted(Defect::PassedRevisionForgotten) => {}
            true => self.acknowledge(groups, revision),
            false => groups.chunks(1).for_each(|group| self.acknowledge(group, revision)),
        }
    }

    /// A read barrier of these groups that was requested at `requested_at` has been passed.
    pub fn confirmed(&mut self, groups: &[GroupId], requested_at: Instant) {
        self.raise(groups, |partition| &mut partition.confirmed, Some(requested_at));
        let revision = self.readable_to(groups, Some(&[]));
        self.raise(groups, |partition| &mut partition.confirmed_to, revision);
    }

    /// A write to these groups at this revision was acknowledged to a client. They may have been retired since.
    pub fn acknowledge(&mut self, groups: &[GroupId], revision: Revision) {
        let revision = self.capped(revision);
        self.newest = self.newest.max(revision);
        if groups.len() > 1 {
            self.acknowledged_across = self.acknowledged_across.max(revision);
        }
        for &group in groups {
            self.raise_acknowledged(group, revision);
            for successor in self.possible_successors(group) {
                self.raise_acknowledged(successor, revision);
            }
        }
    }

    /// The partitions that may have taken over the keys of a retired one: those that were created after it.
    fn possible_successors(&self, group: GroupId) -> Vec<GroupId> {
        // Group 0 is local, so `follow` has passed on all of its keys' revisions that this node can acknowledge.
        if group == GroupId::META || planted(Defect::RetiredBoundLost) {
            return Vec::new();
        }
        match self.live.binary_search(&group) {
            Ok(_) => Vec::new(),
            Err(first) => self.live[first..].to_vec(),
        }
    }

    fn raise_acknowledged(&mut self, group: GroupId, revision: Revision) {
        let acknowledged = match self.partitions.get_mut(&group) {
            Some(partition) => &mut partition.acknowledged,
            None => self.acknowledged_elsewhere.entry(group).or_default(),
        };
        *acknowledged = revision.max(*acknowledged);
    }

    /// The highest revision passed to [`Self::acknowledge`] for each of these partitions, tracked or not. If they are
    /// several, it is at least that of any call for several together.
    #[must_use]
    pub fn acknowledged(&self, groups: &[GroupId]) -> Revision {
        let of = |group| {
            let here = self.partitions.get(group).map(|known| &known.acknowledged);
            here.max(self.acknowledged_elsewhere.get(group)).copied().unwrap_or_default()
        };
        let of_each = groups.iter().map(of).min().unwrap_or_default();
        if groups.len() == 1 { of_each } else { of_each.max(self.acknowledged_across) }
    }

    /// The revision up to which the local replicas of these partitions are complete; 0 if one is not tracked.
    #[must_use]
    pub fn complete_to(&self, groups: &[GroupId]) -> Revision {
        self.readable_to(groups, None)
    }

    /// Like [`Self::complete_to`], but only for `keys` if they are given.
    #[must_use]
    pub fn readable_to(&self, groups: &[GroupId], keys: Option<&[Span]>) -> Revision {
        let frontier = self.frontier.complete_to();
        let of = |group| self.partitions.get(group).map(|known| known.readable_to(keys).max(frontier));
        groups.iter().map(of).min().flatten().unwrap_or_default()
    }

    /// How to serve a read of these partitions, or of some of their keys. `named` is the highest revision that the
    /// request asks for, or 0.
    pub fn plan(
        &mut self,
        now: Instant,
        groups: &[GroupId],
        keys: Option<&[Span]>,
        level: Consistency,
        named: Revision,
    ) -> Plan {
        if !self.tracks(groups) {
            return Plan::Barrier;
        }
        let confirmed_within = |age_max| self.confirmed_within(now, groups, age_max);
        let Some(least) = least_revision(level, self.acknowledged(groups), confirmed_within) else {
            return Plan::Barrier;
        };
        let of = || groups.iter().map(|group| &self.partitions[group]);
        let lowest = of().map(|partition| partition.readable_to(keys)).min().unwrap_or_default();
        // Until the first read barrier after a start, one idle partition would make the store look as old as it is.
        if self.frontier.complete_to().0 == 0 && of().any(|partition| partition.readable_to(keys) > lowest) {
            return Plan::Barrier;
        }
        let revision = lowest.max(self.frontier.complete_to());
        if revision < least.max(named) {
            // A barrier passes the transactions that do not write the keys, however long they stay open.
            let can_pass = keys.is_some() && groups.iter().all(|group| self.applied_to(*group) >= least.max(named));
            return if can_pass { Plan::Barrier } else { Plan::Behind };
        }
        if of().any(|partition| partition.passed.is_some() && partition.complete_to < revision) {
            self.record_returned(groups, revision);
        }
        let refresh = refresh_interval(level).is_some_and(|interval| self.maybe_refresh(now, groups, interval));
        Plan::Local { revision, refresh }
    }

    /// Whether a read through holders should get the current revision if a leader responds, although it needs none.
    pub(crate) fn prefers_confirmation(&self, now: Instant, partitions: &[GroupId], recency: Recency) -> bool {
        let is_eventual_of_several = recency.level == Some(Consistency::Eventual) && partitions.len() > 1;
        // Serializable revisions must not decrease from one partition to the next while there is a leader.
        recency.is_serializable()
            || is_eventual_of_several && self.holders.within(now, partitions, EVENTUAL_INTERVAL).is_none()
    }

    /// How to serve a read of these partitions, at least one of which is remote.
    pub(crate) fn plan_at_holders(&mut self, now: Instant, partitions: &[GroupId], recency: Recency) -> HolderPlan {
        let ((level, named), acknowledged) = (recency.minimum(), self.acknowledged(partitions));
        let confirmed_within = |age_max| self.holders.within(now, partitions, age_max);
        let Some(least) = least_revision(level, acknowledged, confirmed_within) else {
            return if refresh_interval(level).is_some() { HolderPlan::Confirm } else { HolderPlan::Current };
        };
        // Until this member has learnt a revision after its start, one idle partition would make the store look as old
        // as that partition is.
        let knows_revision = acknowledged.max(self.frontier.complete_to()).0 != 0;
        if partitions.len() > 1 && !knows_revision && confirmed_within(Duration::MAX).is_none() {
            return HolderPlan::Confirm;
        }
        // Holders lag by different amounts, but the revisions that this member returns must not decrease.
        let returned = acknowledged.max(self.holders.visible());
        let refresh =
            refresh_interval(level).is_some_and(|interval| self.holders.maybe_refresh(now, partitions, interval));
        HolderPlan::AtLeast { revision: least.max(named).max(returned), refresh }
    }

    /// A revision that includes every write acknowledged `age_max` ago, if each of these tracked partitions was
    /// confirmed since then.
    fn confirmed_within(&self, now: Instant, groups: &[GroupId], age_max: Duration) -> Option<Revision> {
        if self.age(now, groups) >= age_max && !planted(Defect::AgeIgnored) {
            return None;
        }
        let confirmed_to = groups.iter().map(|group| self.partitions[group].confirmed_to).min();
        Some(confirmed_to.filter(|_| !planted(Defect::KeysConfirmAll)).unwrap_or_default())
    }

    /// A revision up to which a tracked partition lacks only the writes of open transactions.
    fn applied_to(&self, group: GroupId) -> Revision {
        let newest = self.states.get(&group).map_or_default(|state| self.capped(state.newest()));
        newest.max(self.frontier.reached()).max(self.partitions[&group].readable_to(Some(&[])))
    }

    /// Whether all these groups are readable. Nothing is known about any other group.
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
        assert_eq!(freshness.plan(at(ms), groups, None, level, Revision(0)), expected, "{level:?} at {ms} ms");
    }

    #[test]
    fn a_session_waits_for_its_revision_also_where_an_idle_partition_has_it_from_others() {
        let (freshness, session) = (&mut started(), Consistency::Session(Revision(7)));
        apply(freshness, 1, 7);
        check(freshness, 0, ONE, session, local(7, false));
        check(freshness, 0, TWO, session, Plan::Behind);
        check(freshness, 0, BOTH, Consistency::Eventual, local(5, false));
        assert_eq!(freshness.plan(at(0), BOTH, None, Consistency::Snapshot, Revision(6)), Plan::Behind);
        apply(freshness, 2, 6);
        check(freshness, 0, TWO, session, local(7, false));
        check(freshness, 0, TWO, Consistency::Strong, Plan::Barrier);
    }

    #[test]
    fn age_counts_from_the_oldest_barrier_request_and_half_of_the_bound_starts_one_refresh() {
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
        freshness.acknowledge(BOTH, Revision(7));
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
    fn a_removed_replica_leaves_lower_bounds_for_reads_from_other_holders() {
        let freshness = &mut started();
        apply(freshness, 1, 6);
        apply(freshness, 2, 9);
        freshness.remove(GroupId(2));
        assert_eq!([TWO, BOTH].map(|groups| freshness.acknowledged(groups).0), [9, 6]);
        assert_eq!((freshness.frontier().gap(), freshness.newest()), (None, Revision(9)));
        check(freshness, 0, ONE, Consistency::Eventual, local(6, false));
        check(freshness, 0, TWO, Consistency::Eventual, Plan::Barrier);
    }

    #[test]
    fn a_new_replica_is_readable_only_after_a_barrier_of_its_own() {
        let freshness = &mut started();
        freshness.remove(GroupId(2));
        apply(freshness, 2, 3);
        freshness.passed(BOTH, Revision(7));
        assert_eq!((freshness.readable().count(), freshness.complete_to(TWO)), (1, Revision(0)));

        freshness.acknowledge(TWO, Revision(9));
        freshness.add(GroupId(2), Revision(8));
        check(freshness, 0, TWO, Consistency::Session(Revision(8)), local(8, false));
        check(freshness, 0, TWO, Consistency::Eventual, Plan::Behind);
        check(freshness, 0, TWO, SECOND, Plan::Barrier);
    }

    #[test]
    fn the_frontier_starts_again_with_the_last_partition_and_knows_open_transactions() {
        let freshness = &mut Freshness::holding(2, [GroupId(1)]);
        freshness.applied(GroupId(1), &[Revision(8)], &State { revision: Revision(7), ahead: 1, ..State::FRESH });
        freshness.add(GroupId(2), Revision(7));
        assert_eq!(freshness.frontier().gap(), Some(Revision(1)));
        freshness.passed(BOTH, Revision(7));
        apply(freshness, 2, 8);
        assert_eq!(freshness.frontier().complete_to(), Revision(7));
    }

    #[test]
    fn a_partition_of_a_standby_is_read_only_up_to_the_import_cursor() {
        let freshness = &mut Freshness::new(BOTH.iter().copied());
        let import = |freshness: &mut Freshness, group, revision| {
            freshness.applied(GroupId(group), &[], &State { revision: Revision(revision), ..State::FRESH });
        };
        freshness.imported(Some(Revision(5)));
        import(freshness, 1, 9);
        import(freshness, 2, 5);
        freshness.acknowledge(ONE, Revision(9));
        check(freshness, 0, ONE, Consistency::Eventual, local(5, false));
        assert_eq!((freshness.newest(), freshness.frontier().gap()), (Revision(5), None));

        freshness.imported(Some(Revision(9)));
        check(freshness, 0, ONE, Consistency::Eventual, local(9, false));
        check(freshness, 0, BOTH, Consistency::Session(Revision(9)), Plan::Behind);
        import(freshness, 2, 9);
        check(freshness, 0, BOTH, Consistency::Eventual, local(9, false));

        freshness.imported(None);
        apply(freshness, 2, 10);
        check(freshness, 0, BOTH, Consistency::Eventual, local(10, false));
    }

    #[test]
    fn after_a_start_an_idle_partition_does_not_make_reads_stale() {
        let freshness = &mut Freshness::new(BOTH.iter().copied());
        apply(freshness, 1, 900);
        apply(freshness, 2, 3);
        check(freshness, 0, BOTH, Consistency::Eventual, Plan::Barrier);
        check(freshness, 0, TWO, Consistency::Eventual, local(3, false));
    }
}
