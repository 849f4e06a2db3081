//! Chooses the nodes that keep serving when several links are broken.
//!
//! The *core* of a voter of group 0 is the largest set of mutually connected members that contains it and a majority of
//! the voters. Nodes report their broken links to the voters, and each voter reports the members that it reaches but
//! *excludes* from its core. `balance` moves group 0 to the voter with the largest core, and partitions into that core.
//!
//! Invariant: nothing is sent while all members are connected, and a report expires unless it is repeated.

use std::collections::{BTreeMap, BTreeSet};

use base::planted::{Defect, planted};
use base::{GroupId, Instant, NodeId};

use crate::protocol::PeerMessage;
use crate::turn::Turn;

/// Rounds of reports in an election timeout.
const ROUNDS_PER_TIMEOUT: u32 = 4;
/// A voter reports a new core only after it has computed it in this many rounds. Nodes notice a failed member at
/// different times, so it looks like broken links for a moment.
const STABLE_ROUNDS: u32 = 3;
/// The search for a core is exponential in the broken links. After this many steps, it returns the best one so far.
const SEARCH_STEPS_MAX: u32 = 2_000;

type Nodes = BTreeSet<NodeId>;

/// How good a leader of a group a node is, before the order of the group counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Merit {
    core: u64,
    reach: u64,
}

/// What a node knows about the links of the others.
#[derive(Debug, Default)]
pub(crate) struct Cores {
    /// Including this node's own last report.
    reports: BTreeMap<NodeId, Report>,
    /// The members that the last search excluded, and the number of rounds for which that has not changed.
    candidate: (Nodes, u32),
    next_round: Instant,
}

#[derive(Debug, Default)]
struct Report {
    unreached: Nodes,
    excluded: Nodes,
    at: Instant,
}

impl Cores {
    pub(crate) fn on_report(&mut self, now: Instant, from: NodeId, unreached: Vec<NodeId>, excluded: Vec<NodeId>) {
        let (unreached, excluded) = (unreached.into_iter().collect(), excluded.into_iter().collect());
        self.reports.insert(from, Report { unreached, excluded, at: now });
    }

    /// Whether any node, including this one, currently reports a member that is down or cut off.
    pub(super) fn has_broken_links(&self, turn: &Turn) -> bool {
        let mut current = self.reports.values().filter(|report| turn.now < report.at + turn.peers.silence_max);
        current.any(|report| !report.unreached.is_empty() || !report.excluded.is_empty())
    }

    pub(super) fn merit(&self, group: GroupId, meta_leader: Option<NodeId>, node: NodeId, reach: u64) -> Merit {
        let core = match meta_leader.filter(|_| reach > 0) {
            None => 0,
            Some(_) if group == GroupId::META => reach.saturating_sub(self.excluded_by(node).count() as u64),
            Some(leader) => u64::from(self.excluded_by(leader).all(|excluded| excluded != node)),
        };
        Merit { core, reach }
    }

    /// Whether a node reaches a majority of these voters. A transfer to any other would only cause an election.
    pub(super) fn is_electable(&self, node: NodeId, voters: &[NodeId]) -> bool {
        let report = self.reports.get(&node).filter(|_| !planted(Defect::SuccessorWithoutMajority));
        report.is_none_or(|it| 2 * voters.iter().filter(|voter| it.unreached.contains(voter)).count() < voters.len())
    }

    /// The members that a voter reaches, but that are not in its core.
    fn excluded_by(&self, voter: NodeId) -> impl Iterator<Item = NodeId> {
        let report = self.reports.get(&voter).filter(|_| !planted(Defect::LeadersIgnoreCore));
        report.into_iter().flat_map(|report| report.excluded.iter().copied())
    }

    /// Sends a round of reports, if it is due. `members` has each member, and whether it responds to this node.
    pub(super) fn tick(&mut self, turn: &mut Turn, voters: &Nodes, members: &[(NodeId, bool)]) {
        let (now, me, timeout) = (turn.now, turn.config.id, turn.peers.silence_max);
        self.next_round = now + timeout / ROUNDS_PER_TIMEOUT;
        self.reports.retain(|_, report| now < report.at + timeout);
        let with = |wanted: bool| members.iter().filter(move |(_, responds)| *responds == wanted).map(|it| it.0);
        let (reached, unreached): (Nodes, Nodes) = (with(true).collect(), with(false).collect());
        let found = if voters.contains(&me) { self.search(me, voters, &reached) } else { Nodes::new() };
        let rounds = if found == self.candidate.0 { self.candidate.1.saturating_add(1) } else { 1 };
        self.candidate = (found, rounds);

        let last = self.reports.remove(&me).unwrap_or_default();
        let excluded = if rounds >= STABLE_ROUNDS { &self.candidate.0 } else { &last.excluded };
        // The first report after a healing is empty.
        let is_for_all = !excluded.is_empty() || !last.excluded.is_empty();
        let mut recipients = Nodes::new();
        if !unreached.is_empty() || !last.unreached.is_empty() {
            // Among three voters, a leader and its successor are a majority, so that leader needs no report.
            let large = turn.groups.partitions().filter(|group| group.replica.membership().voters.len() > 3);
            recipients.extend(voters.iter().copied().chain(large.filter_map(|group| group.replica.leader())));
        }
        for node in reached.iter().filter(|it| **it != me && (is_for_all || recipients.contains(it))) {
            let (unreached, excluded) = (unreached.iter().copied().collect(), excluded.iter().copied().collect());
            turn.send(*node, PeerMessage::Links { unreached, excluded });
        }
        self.reports.insert(me, Report { unreached, excluded: excluded.clone(), at: now });
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        now >= self.next_round
    }

    /// The members that the voter `me` excludes. If broken links leave it no core, those are all others.
    pub(super) fn search(&self, me: NodeId, voters: &Nodes, reached: &Nodes) -> Nodes {
        let others = self.reports.iter().filter(|(node, _)| **node != me && reached.contains(node));
        let broken = others.flat_map(|(node, report)| report.unreached.iter().map(move |other| (*node, *other)));
        let broken = broken.filter(|(node, other)| other != node && *other != me && reached.contains(other));
        let voters_min = voters.len() / 2 + 1;
        let voters = voters & reached;
        let out = excluded(&broken.collect::<Vec<_>>(), &voters, voters_min);
        let has_majority = voters.difference(&out).count() >= voters_min || planted(Defect::CoreWithoutMajority);
        if has_majority || out.is_empty() { out } else { reached - &Nodes::from([me]) }
    }
}

/// The fewest nodes without which no link is broken and at least `voters_min` of the voters remain. If there is no such
/// set, all ends of broken links.
fn excluded(broken: &[(NodeId, NodeId)], voters: &Nodes, voters_min: usize) -> Nodes {
    let mut best: Nodes = broken.iter().flat_map(|(one, other)| [*one, *other]).collect();
    let (mut open, mut steps) = (vec![Nodes::new()], 0..SEARCH_STEPS_MAX);
    while let Some(out) = open.pop().filter(|_| steps.next().is_some()) {
        if out.len() >= best.len() || voters.difference(&out).count() < voters_min {
            continue;
        }
        let mut partners = BTreeMap::<NodeId, Nodes>::new();
        for (one, other) in broken.iter().filter(|(one, other)| !out.contains(one) && !out.contains(other)) {
            partners.entry(*one).or_default().insert(*other);
            partners.entry(*other).or_default().insert(*one);
        }
        match partners.into_iter().max_by_key(|(_, partners)| partners.len()) {
            // Either the node with the most broken links is excluded, which is tried first, or all their other ends.
            Some((node, partners)) => open.extend([&out | &partners, &out | &Nodes::from([node])]),
            None => best = out,
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(set: u64) -> Nodes {
        (0..64).filter(|node| set >> node & 1 == 1).map(NodeId).collect()
    }

    #[test]
    fn the_core_is_a_largest_one_for_all_broken_links_between_five_nodes() {
        let links: Vec<_> = (0..5).flat_map(|one| (0..one).map(move |other| (NodeId(one), NodeId(other)))).collect();
        let voters = nodes(0b111);
        for set in 0..1 << links.len() {
            let broken: Vec<_> = nodes(set).iter().map(|link| links[link.0 as usize]).collect();
            let is_valid = |out: &Nodes| {
                broken.iter().all(|(one, other)| out.contains(one) || out.contains(other))
                    && voters.difference(out).count() >= 2
            };
            let Some(fewest) = (0..32).map(nodes).filter(is_valid).map(|out| out.len()).min() else { continue };
            let found = excluded(&broken, &voters, 2);
            assert!(is_valid(&found) && found.len() == fewest, "{found:?} for {broken:?}");
        }
    }

    #[test]
    fn the_search_ends_in_the_largest_cluster() {
        let pairs: Vec<_> = (0..50).map(|pair| (NodeId(2 * pair), NodeId(2 * pair + 1))).collect();
        assert_eq!(excluded(&pairs, &nodes(0b10101), 2).len(), 50);
        let halves: Vec<_> = (0..40).flat_map(|one| (40..99).map(move |other| (NodeId(one), NodeId(other)))).collect();
        assert_eq!(excluded(&halves, &Nodes::from([NodeId(50)]), 1), nodes((1 << 40) - 1));
    }
}
