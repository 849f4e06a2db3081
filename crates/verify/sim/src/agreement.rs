//! Checks the agreement between all replicas of a group.
//!
//! - A committed entry never changes, is durable on a quorum when a node first learns that it is committed, and is in
//!   the log of every later leader (invariants I3, I4, I5 and I10 of the kernel's model).
//! - A ballot has one leader (I1).
//! - Equal applied indexes mean equal states (I8).
//! - A leader expires leases only after a quorum has confirmed that it was the leader at their deadline.

use std::collections::{BTreeMap, BTreeSet};

use base::{Ballot, Index, Instant, LeaseId, NodeId, ReplicaId};
use kernel::{EntryKind, Mark};
use mvcc::StateHash;

use crate::confirmations::Confirmations;
use crate::ledger::{EntryKey, ShadowLog};
use crate::members::Memberships;

/// The global state of one group.
#[derive(Default)]
pub(crate) struct AgreementChecker {
    /// The index after which the log starts.
    base: Index,
    /// Decided entries after `base`, each with the ballot in which it was first known to be decided.
    decided: Vec<(EntryKey, Ballot)>,
    leaders: BTreeMap<Ballot, NodeId>,
    states: BTreeMap<Index, StateHash>,
    pub(crate) memberships: Memberships,
    pub(crate) confirmations: Confirmations,
    last_leader: Option<NodeId>,
}

impl AgreementChecker {
    /// For a group that is founded again with this state.
    pub(crate) fn starting_at(mark: &Mark) -> Self {
        let mut checker = Self { base: mark.position.index, ..Self::default() };
        checker.memberships.meet(&mark.membership);
        checker
    }

    /// The highest index that any node knows to be committed.
    pub(crate) fn decided(&self) -> Index {
        Index(self.base.0 + self.decided_count())
    }

    /// The number of decided entries.
    pub(crate) fn decided_count(&self) -> u64 {
        self.decided.len() as u64
    }

    /// Records that `node`, in `ballot`, considers `key` decided at `index`. `holds` reports which replicas hold it
    /// durably, and is consulted only for a new slot. Returns whether the slot is new.
    pub(crate) fn decide(
        &mut self,
        (node, ballot): (NodeId, Ballot),
        index: Index,
        key: &EntryKey,
        holds: impl Fn(ReplicaId) -> bool,
    ) -> Result<bool, String> {
        if index <= self.base {
            // A replica from before a recovery replays its log.
            return Ok(false);
        }
        if let Some((known, _)) = self.decided.get((index.0 - self.base.0 - 1) as usize) {
            return match known.same_value(key) {
                true => Ok(false),
                false => Err(format!("slot {index} holds {key:?} at {node}, but was decided as {known:?}")),
            };
        }
        if index != self.decided().next() {
            return Err(format!("{node} applies {index}, but only {} was decided before", self.decided()));
        }
        let is_change = key.kind == EntryKind::Config;
        if !self.memberships.may_decide(index, is_change, &holds) {
            let members = self.memberships.current().flat_map(|membership| membership.nodes.keys().copied());
            let held: BTreeSet<ReplicaId> = members.filter(|replica| holds(*replica)).collect();
            return Err(format!("{node} considers slot {index} decided, but it is durable only on {held:?}"));
        }
        self.memberships.decide(index, is_change);
        self.decided.push((*key, ballot));
        Ok(true)
    }

    /// `node` leads. Returns whether another node led before.
    pub(crate) fn leads(&mut self, node: NodeId, ballot: Ballot, log: &ShadowLog) -> Result<bool, String> {
        let first = *self.leaders.entry(ballot).or_insert(node);
        if first != node {
            return Err(format!("{node} and {first} both lead {ballot}"));
        }
        // A node may learn late that it won an old ballot. It can no longer decide anything, and its log need not
        // contain later decisions. The ballot of the decision matters here, not the entry's stamp, because an entry of
        // an old ballot may be decided in a later one.
        for ((key, decided), index) in
            self.decided.iter().zip(self.base.0 + 1..).skip((log.base().0 - self.base.0) as usize)
        {
            if *decided >= ballot {
                continue;
            }
            match log.get(Index(index)) {
                Some(held) if held.same_value(key) => {}
                held => {
                    return Err(format!("{node} leads {ballot} and lacks slot {index}, decided as {key:?}: {held:?}"));
                }
            }
        }
        Ok(self.last_leader.replace(node) != Some(node))
    }

    /// Checks that `leader` may propose to expire a lease with the deadline `until`, on its own clock.
    pub(crate) fn ends_lease(
        &self,
        leader: (ReplicaId, Ballot),
        lease: LeaseId,
        until: Option<Instant>,
    ) -> Result<(), String> {
        let (replica, ballot) = leader;
        let Some(until) = until else {
            return Err(format!("{replica}, leader of {ballot}, expires the unknown lease {lease}"));
        };
        // The leader used the membership in effect when the responses arrived, which may have changed since.
        match self.memberships.all().any(|membership| self.confirmations.led_at(leader, until, membership)) {
            true => Ok(()),
            false => Err(format!(
                "{replica}, leader of {ballot}, expires {lease} without a quorum's confirmation after its deadline"
            )),
        }
    }

    /// `node` has applied everything up to `index`. Returns whether there was something to compare with.
    pub(crate) fn applied(&mut self, node: NodeId, index: Index, state: StateHash) -> Result<bool, String> {
        match self.states.insert(index, state) {
            None => Ok(false),
            Some(known) if known == state => Ok(true),
            Some(known) => Err(format!("{node} has state {state:?} at {index}, but another node had {known:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kernel::{Entry, EntryKind};

    use super::*;

    fn key(payload: &'static str) -> EntryKey {
        let ballot = Ballot::new(1, NodeId(1));
        let payload = Bytes::from_static(payload.as_bytes());
        EntryKey::of(&Entry { index: Index(1), stamp: ballot, origin: ballot, kind: EntryKind::Command, payload })
    }

    fn of_three() -> AgreementChecker {
        let mut checker = AgreementChecker::default();
        checker.memberships.meet(&crate::machine::membership(3));
        checker
    }

    #[test]
    fn a_changed_slot_a_hole_and_a_missing_quorum_are_found() {
        let mut checker = of_three();
        let one = (NodeId(1), Ballot::new(1, NodeId(1)));
        let two = (NodeId(2), one.1);
        let first = |number: u64| move |replica: ReplicaId| replica.0 <= number;
        assert!(checker.decide(one, Index(1), &key("a"), first(1)).is_err(), "one disk is not a quorum");
        assert_eq!(checker.decide(one, Index(1), &key("a"), first(2)), Ok(true));
        assert_eq!(checker.decide(two, Index(1), &key("a"), first(0)), Ok(false));
        assert!(checker.decide(two, Index(1), &key("b"), first(3)).is_err());
        assert!(checker.decide(one, Index(3), &key("c"), first(3)).is_err());
    }

    #[test]
    fn two_leaders_and_a_leader_without_a_decided_slot_are_found() {
        let mut checker = of_three();
        let ballot = Ballot::new(5, NodeId(1));
        let empty = ShadowLog::default();
        assert_eq!(checker.leads(NodeId(1), ballot, &empty), Ok(true));
        assert!(checker.leads(NodeId(2), ballot, &empty).is_err());
        assert_eq!(checker.decide((NodeId(1), ballot), Index(1), &key("a"), |_| true), Ok(true));
        assert!(checker.leads(NodeId(1), Ballot::new(6, NodeId(1)), &empty).is_err());
        // The entry's stamp is of ballot 1, and it was decided in ballot 5.
        let late = Ballot::new(4, NodeId(3));
        assert!(checker.leads(NodeId(3), late, &empty).is_ok(), "elected in an old ballot, which decides nothing");
    }

    #[test]
    fn different_states_at_one_index_are_found() {
        let mut checker = AgreementChecker::default();
        let state = |hash| StateHash {
            hash,
            revision: base::Revision(5),
            current: base::Revision(5),
            compacted: base::Revision(-1),
        };
        assert_eq!(checker.applied(NodeId(1), Index(9), state(1)), Ok(false));
        assert_eq!(checker.applied(NodeId(2), Index(9), state(1)), Ok(true));
        assert!(checker.applied(NodeId(3), Index(9), state(2)).is_err());
    }
}
