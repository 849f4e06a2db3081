//! Where the partitions are, as one member knows it: their holders, and hints about their leaders.
//!
//! Invariant: a hint only orders the holders. Any holder can serve any call, so a wrong hint costs time and nothing
//! else.

use std::collections::{BTreeMap, BTreeSet};

use base::planted::{Defect, planted};
use base::{Ballot, GroupId, NodeId};
use node::Node;
use placement::Table;

use super::envelope::HolderError;

/// The members that have a replica of each partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Holders {
    /// Each of these members holds every partition.
    All(Vec<NodeId>),
    /// The holders of each partition. A member may hold none.
    Table(Table),
}

impl Holders {
    /// The holders of a partition.
    #[must_use]
    pub fn of(&self, partition: GroupId) -> &[NodeId] {
        match self {
            Self::All(members) => members,
            Self::Table(table) => table.holders(partition),
        }
    }
}

/// A member that leads or has led a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leader {
    /// The member.
    pub node: NodeId,
    /// The ballot in which it leads.
    pub ballot: Ballot,
}

/// The leader with the highest ballot that this member knows of.
#[derive(Clone, Copy, Debug)]
struct Hint {
    leader: Leader,
    /// The local replica has since lost contact with its leader.
    is_lost: bool,
    /// A call has since failed in a way that concerns this partition.
    has_failed: bool,
}

impl Hint {
    const fn new(leader: Leader) -> Self {
        Self { leader, is_lost: false, has_failed: false }
    }
}

/// What one member knows about the location of the partitions.
#[derive(Debug)]
pub struct Locator {
    me: NodeId,
    holders: Holders,
    /// The partitions whose local replicas may be read; `None` for all of which this member is a holder.
    readable: Option<BTreeSet<GroupId>>,
    hints: BTreeMap<GroupId, Hint>,
    /// The leader that each local replica follows or is.
    observed: BTreeMap<GroupId, NodeId>,
    /// The members whose last call got no reply or found no leader, in the order of those calls.
    failed: Vec<NodeId>,
    /// The members that have not responded to the local node for an election timeout.
    unresponsive: BTreeSet<NodeId>,
}

impl Locator {
    /// A member that holds everything and knows no other, until [`Self::update`] is called.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        let (hints, observed, failed, unresponsive) = Default::default();
        Self { me, holders: Holders::All(vec![me]), readable: None, hints, observed, failed, unresponsive }
    }

    pub(crate) const fn me(&self) -> NodeId {
        self.me
    }

    /// Sets the holders.
    pub fn update(&mut self, holders: Holders) {
        if let Holders::Table(table) = &holders {
            let exists = |group: &GroupId| {
                *group == GroupId::META || !table.is_retired(*group) || !table.holders(*group).is_empty()
            };
            self.hints.retain(|group, _| exists(group));
            self.observed.retain(|group, _| exists(group));
        }
        self.holders = holders;
    }

    /// Sets the partitions whose local replicas may be read; see
    /// [`Freshness::readable`](crate::consistency::Freshness::readable).
    pub fn set_readable(&mut self, partitions: impl IntoIterator<Item = GroupId>) {
        self.readable = Some(partitions.into_iter().collect());
    }

    /// Whether the table lists this member as a holder of a partition, even if its replica is not readable yet.
    fn is_listed(&self, partition: GroupId) -> bool {
        match &self.holders {
            // This includes a member that has just been removed from the list.
            Holders::All(_) => true,
            Holders::Table(table) => table.holders(partition).contains(&self.me),
        }
    }

    /// Takes over the leaders that a node knows, also of partitions that it lacks, and the unresponsive members.
    pub fn follow(&mut self, node: &Node) {
        for (group, leader) in node.leaders() {
            self.observe(group, leader, node.replica(group).map_or(Ballot::ZERO, kernel::Replica::ballot));
        }
        for (partition, ballot) in node.leader_hints() {
            self.raise_hint(partition, Leader { node: ballot.node, ballot });
        }
        self.set_unresponsive(node.unresponsive().clone());
    }

    /// Records the leader that the local replica of a partition knows, and the replica's ballot.
    pub fn observe(&mut self, partition: GroupId, leader: Option<NodeId>, ballot: Ballot) {
        let Some(node) = leader else {
            // The hint may be newer than the leader that was lost.
            let lost = self.observed.remove(&partition);
            if let Some(hint) = self.hints.get_mut(&partition).filter(|hint| Some(hint.leader.node) == lost) {
                hint.is_lost = true;
            }
            return;
        };
        self.observed.insert(partition, node);
        if self.hints.get(&partition).is_none_or(|hint| hint.leader.ballot <= ballot) {
            self.hints.insert(partition, Hint::new(Leader { node, ballot }));
        }
    }

    /// Records a leader that another member has reported. The highest ballot wins.
    pub fn learn(&mut self, partition: GroupId, leader: Leader) {
        if self.raise_hint(partition, leader) == leader {
            self.failed.retain(|node| *node != leader.node);
            self.hints.entry(partition).and_modify(|hint| hint.has_failed = false);
        }
    }

    /// Records a leader unless one with a higher ballot is known, and returns the one that counts.
    pub(crate) fn raise_hint(&mut self, partition: GroupId, leader: Leader) -> Leader {
        let hint = self.hints.entry(partition).or_insert(Hint::new(leader));
        if hint.leader.ballot < leader.ballot {
            *hint = Hint::new(leader);
        }
        hint.leader
    }

    /// A member that responds again is no longer blamed for the calls that failed meanwhile.
    pub(crate) fn set_unresponsive(&mut self, members: BTreeSet<NodeId>) {
        self.failed.retain(|node| members.contains(node) || !self.unresponsive.contains(node));
        self.unresponsive = members;
    }

    /// Whether a member is unresponsive while a responsive one leads one of these partitions. Without such a leader, a
    /// call has no better chance elsewhere.
    pub(super) fn is_replaced(&self, member: NodeId, partitions: &[GroupId]) -> bool {
        let has_leader = |partition: &GroupId| {
            self.hints
                .get(partition)
                .is_some_and(|hint| !hint.is_lost && !self.unresponsive.contains(&hint.leader.node))
        };
        self.unresponsive.contains(&member) && partitions.iter().any(has_leader)
    }

    /// Whether at least half of the holders of some partition are unresponsive, while other partitions may serve.
    #[must_use]
    pub fn has_unavailable_partition(&self) -> bool {
        let Holders::Table(table) = &self.holders else { return false };
        let is_unavailable = |holders: &[NodeId]| {
            2 * holders.iter().filter(|holder| self.unresponsive.contains(holder)).count() >= holders.len()
        };
        !self.unresponsive.is_empty() && table.partitions().any(|partition| is_unavailable(table.holders(partition)))
    }

    /// Whether the local replica of group 0, or of one of these partitions, has no responsive leader.
    pub(super) fn lacks_leader(&self, partitions: &[GroupId]) -> bool {
        let mut groups = partitions.iter().chain([&GroupId::META]);
        groups.any(|group| self.observed.get(group).is_none_or(|leader| self.unresponsive.contains(leader)))
    }

    pub(super) fn on_call_served(&mut self, holder: NodeId) {
        self.failed.retain(|node| *node != holder);
    }

    /// A call got no reply, or found no leader. The holder stays first in the partitions that it leads and that the
    /// failure does not concern, because their other holders depend on it, and may be cut off from it.
    pub(super) fn on_call_failed(&mut self, holder: NodeId, concerns: impl Fn(GroupId) -> bool) {
        self.failed.retain(|node| *node != holder);
        self.failed.push(holder);
        for (partition, hint) in &mut self.hints {
            let is_concerned = concerns(*partition) || planted(Defect::RefusalDemotesLeader);
            hint.has_failed |= hint.leader.node == holder && is_concerned;
        }
    }

    /// Whether this member serves a partition: it is listed as a holder, and its replica is readable.
    #[must_use]
    pub fn holds(&self, partition: GroupId) -> bool {
        match &self.readable {
            Some(readable) if planted(Defect::NewReplicaServes) => readable.contains(&partition),
            Some(readable) => readable.contains(&partition) && self.is_listed(partition),
            None => self.is_listed(partition),
        }
    }

    /// Whether this member no longer serves one of these groups, which may include group 0. A replica stops being
    /// served before it is deleted, so this explains any failure of a request that had chosen it.
    #[must_use]
    pub fn has_lost_any(&self, groups: &[GroupId]) -> bool {
        groups.iter().any(|group| *group != GroupId::META && !self.holds(*group))
    }

    /// The error with which to reply to a call that has failed: [`HolderError::NotHere`] if it was not executed and one
    /// of its partitions has left this member meanwhile, so that the caller tries another holder.
    #[must_use]
    pub fn reply_error(&self, partitions: &[GroupId], error: HolderError) -> HolderError {
        let is_unknown = matches!(error, HolderError::Unknown(_));
        if !is_unknown && self.has_lost_any(partitions) { HolderError::NotHere } else { error }
    }

    /// Whether a partition has been split, so that no holder will serve it again.
    #[must_use]
    pub fn is_retired(&self, partition: GroupId) -> bool {
        matches!(&self.holders, Holders::Table(table) if table.is_retired(partition))
    }

    /// Whether each partition has holders of its own.
    #[must_use]
    pub const fn has_table(&self) -> bool {
        matches!(self.holders, Holders::Table(_))
    }

    /// Whether requests for a partition go to another member. Group 0 is never remote, so neither is the data of a
    /// cluster with one partition.
    #[must_use]
    pub fn is_remote(&self, partition: GroupId) -> bool {
        partition != GroupId::META && !self.holds(partition)
    }

    /// The members that can serve a partition, best first. This member is the only one if the partition is not remote.
    /// Otherwise the last known leader is first. A lost leader, or a member whose last call has failed, comes after
    /// the others: it may accept a write and never reply, which makes the outcome unknown. Those members take turns,
    /// because any of them may be cut off from the leader. Among equals, those in the leader zones come first.
    #[must_use]
    pub fn candidates(&self, partition: GroupId) -> Vec<NodeId> {
        if !self.is_remote(partition) {
            return vec![self.me];
        }
        let mut candidates = self.holders.of(partition).to_vec();
        candidates.retain(|node| *node != self.me);
        let hint = self.hints.get(&partition);
        let is_outlying = |node| matches!(&self.holders, Holders::Table(table) if table.is_outlying(node));
        candidates.sort_by_key(|node| {
            let rank = match hint.filter(|hint| hint.leader.node == *node) {
                _ if self.unresponsive.contains(node) => usize::MAX,
                Some(Hint { is_lost: false, has_failed: false, .. }) => 0,
                _ if let Some(position) = self.failed.iter().position(|failed| failed == node) => 3 + position,
                Some(Hint { is_lost: false, .. }) => 0,
                Some(Hint { is_lost: true, .. }) => 2,
                None => 1,
            };
            // Each member starts behind itself, so that not all choose the same follower.
            (rank, is_outlying(*node), node.0.wrapping_sub(self.me.0))
        });
        candidates
    }

    /// The hints that a reply about these partitions carries.
    #[must_use]
    pub fn leaders(&self, partitions: &[GroupId]) -> Vec<(GroupId, Leader)> {
        let known = |partition: &GroupId| {
            self.hints.get(partition).filter(|hint| !hint.is_lost).map(|hint| (*partition, hint.leader))
        };
        partitions.iter().filter_map(known).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: GroupId = GroupId(1);

    fn member_two(holders: Holders) -> Locator {
        let mut locator = Locator::new(NodeId(2));
        locator.update(holders);
        locator
    }

    fn leader(node: u64, round: u64) -> Leader {
        Leader { node: NodeId(node), ballot: Ballot::new(round, NodeId(node)) }
    }

    fn observe(locator: &mut Locator, leader: Leader) {
        locator.observe(PARTITION, Some(leader.node), leader.ballot);
    }

    #[track_caller]
    fn check(locator: &Locator, expected: &[u64]) {
        let candidates: Vec<u64> = locator.candidates(PARTITION).iter().map(|node| node.0).collect();
        assert_eq!(candidates, expected);
    }

    #[test]
    fn a_held_partition_is_local_whichever_member_leads_it() {
        let locator = &mut member_two(Holders::All((1..=4).map(NodeId).collect()));
        for led_by in [Some(1), None, Some(2)] {
            locator.observe(PARTITION, led_by.map(NodeId), Ballot::ZERO);
            assert!(!locator.is_remote(PARTITION) && !locator.is_remote(GroupId::META), "{led_by:?}");
            check(locator, &[2]);
        }
    }

    #[test]
    fn a_member_without_a_replica_is_never_a_candidate() {
        let table = BTreeMap::from([(PARTITION, vec![NodeId(1), NodeId(3)]), (GroupId(2), vec![NodeId(2)])]);
        let mut locator = member_two(Holders::Table(Table::from_iter(table)));
        assert!(locator.is_remote(PARTITION) && !locator.is_remote(GroupId(2)));
        check(&locator, &[3, 1]);
        locator.learn(PARTITION, leader(1, 1));
        check(&locator, &[1, 3]);
        locator.learn(PARTITION, leader(2, 2));
        check(&locator, &[3, 1]);
        assert_eq!(locator.candidates(GroupId(3)), []);
    }

    #[test]
    fn a_holder_outside_the_leader_zones_is_last_unless_it_leads() {
        let table = Table::from_iter([(PARTITION, [1, 3, 4].map(NodeId).to_vec())]);
        let mut topology = placement::Topology::of_table((1..=4).map(NodeId), &table, placement::Factor::Three);
        topology.leader_zones.insert("near".to_owned());
        topology.nodes.get_mut(&NodeId(1)).unwrap().zone = "near".to_owned();
        let locator = &mut member_two(Holders::Table(topology.table().unwrap()));
        check(locator, &[1, 3, 4]);
        locator.learn(PARTITION, leader(4, 1));
        check(locator, &[4, 1, 3]);
    }

    #[test]
    fn a_member_serves_a_partition_only_while_it_is_listed_and_readable() {
        let table = |holders: [u64; 2]| Holders::Table(Table::from_iter([(PARTITION, holders.map(NodeId).to_vec())]));
        let locator = &mut member_two(table([1, 2]));
        locator.set_readable([]);
        check(locator, &[1]);
        locator.set_readable([PARTITION]);
        check(locator, &[2]);
        locator.update(table([1, 3]));
        check(locator, &[3, 1]);
        let unknown = HolderError::Unknown(String::new());
        assert_eq!(locator.reply_error(&[PARTITION], HolderError::Fault(String::new())), HolderError::NotHere);
        assert_eq!(locator.reply_error(&[PARTITION], unknown.clone()), unknown);
    }

    #[test]
    fn a_silent_holder_is_last_until_it_replies_or_is_reported_to_lead() {
        let table = Table::from_iter([(PARTITION, vec![NodeId(1), NodeId(3)])]);
        let locator = &mut member_two(Holders::Table(table));
        locator.learn(PARTITION, leader(1, 2));
        locator.on_call_failed(NodeId(1), |_| true);
        locator.learn(PARTITION, leader(1, 1));
        check(locator, &[3, 1]);
        locator.learn(PARTITION, leader(1, 2));
        check(locator, &[1, 3]);
        locator.on_call_failed(NodeId(1), |_| true);
        locator.on_call_served(NodeId(1));
        check(locator, &[1, 3]);
    }

    #[test]
    fn a_holder_that_responds_again_is_not_blamed_for_earlier_calls() {
        let table = Table::from_iter([(PARTITION, vec![NodeId(1), NodeId(3)])]);
        let locator = &mut member_two(Holders::Table(table));
        locator.learn(PARTITION, leader(1, 1));
        locator.on_call_failed(NodeId(1), |_| true);
        for (unresponsive, expected) in [(&[][..], [3, 1]), (&[1], [3, 1]), (&[], [1, 3])] {
            locator.set_unresponsive(unresponsive.iter().copied().map(NodeId).collect());
            check(locator, &expected);
        }
    }

    #[test]
    fn an_unresponsive_holder_is_last_and_is_replaced_only_by_a_responsive_leader() {
        let table = Table::from_iter([(PARTITION, vec![NodeId(1), NodeId(3)])]);
        let locator = &mut member_two(Holders::Table(table));
        locator.learn(PARTITION, leader(1, 1));
        locator.set_unresponsive([NodeId(1)].into());
        check(locator, &[3, 1]);
        assert!(!locator.is_replaced(NodeId(1), &[PARTITION]));
        locator.raise_hint(PARTITION, leader(3, 2));
        assert!(locator.is_replaced(NodeId(1), &[PARTITION]));
        for unresponsive in [&[1, 3][..], &[]] {
            locator.set_unresponsive(unresponsive.iter().copied().map(NodeId).collect());
            assert!(!locator.is_replaced(NodeId(1), &[PARTITION]), "{unresponsive:?}");
        }
    }

    #[test]
    fn a_partition_is_unavailable_without_a_responsive_majority() {
        let table = Table::from_iter([(PARTITION, [1, 2, 3].map(NodeId).to_vec())]);
        let locator = &mut member_two(Holders::Table(table));
        for (unresponsive, expected) in [(&[][..], false), (&[1, 4], false), (&[1, 3], true)] {
            locator.set_unresponsive(unresponsive.iter().copied().map(NodeId).collect());
            assert_eq!(locator.has_unavailable_partition(), expected, "{unresponsive:?}");
        }
    }

    #[test]
    fn the_highest_ballot_is_first_and_a_lost_leader_is_last() {
        let table = Table::from_iter([(PARTITION, [1, 3, 4].map(NodeId).to_vec())]);
        let locator = &mut member_two(Holders::Table(table));
        check(locator, &[3, 4, 1]);
        observe(locator, leader(1, 1));
        check(locator, &[1, 3, 4]);
        observe(locator, leader(3, 2));
        locator.learn(PARTITION, leader(4, 1));
        check(locator, &[3, 4, 1]);
        locator.observe(PARTITION, None, Ballot::ZERO);
        locator.learn(PARTITION, leader(3, 2));
        check(locator, &[4, 1, 3]);
        assert_eq!(locator.leaders(&[PARTITION]), []);
        locator.learn(PARTITION, leader(4, 3));
        observe(locator, leader(3, 2));
        locator.observe(PARTITION, None, Ballot::ZERO);
        check(locator, &[4, 3, 1]);
        assert_eq!(locator.leaders(&[PARTITION]), [(PARTITION, leader(4, 3))]);
    }
}
