//! On a partition's leader, the prepares that wait for the one revision that their transaction has in all partitions.
//!
//! ```text
//!   leader of partition 1 ──Request: names it──►┐                   ┌──Ordered: revision──► append, or veto
//!                                               ├ leader of group 0 ┤
//!   leader of partition 2 ──Request: names it──►┘                   └──Ordered: revision──► append, or veto
//! ```
//!
//! Invariant: a revision is used only if it is above the confirmed response to a request that named the prepare in this
//! leadership. It is then as recent as one in that response, whoever has sent it and whenever it arrives.
//!
//! Nothing waits for a named transaction, because another participant may never name it. To learn that no revision up
//! to the current one is still on its way, the leader *flushes*: it makes another request, whose response follows
//! those revisions on the same connection. `partition` refuses any that arrive later.

use std::collections::{BTreeMap, BTreeSet};

use base::planted::{Defect, planted};
use base::{GroupId, Revision};
use txn::TxnId;

use super::{Action, RevisionOracle};
use crate::protocol::Name;

impl<W, R> RevisionOracle<W, R> {
    /// Like [`RevisionOracle::write`], for a prepare that gets the same revision in all participants. If the
    /// transaction already waits in this partition, it is named again, and the duplicate is returned.
    pub fn write_named(&mut self, name: Name, command: W) -> Option<W> {
        self.busy.insert(name.group);
        self.partitions.get_mut(&name.group).expect("a partition of this node").named.insert(name, command)
    }

    /// Names a transaction in the next request, since the oracle may have dropped it. Returns false if it does not wait
    /// for its revision.
    pub fn name_again(&mut self, group: GroupId, id: TxnId) -> bool {
        self.partitions.get_mut(&group).is_some_and(|partition| partition.named.repeat(id))
    }

    /// Another participant has the revision of a transaction, which is vetoed if it has none here after one more
    /// request. Returns false if it does not wait for its revision, or is expected already.
    pub fn expect_revision(&mut self, group: GroupId, id: TxnId) -> bool {
        self.partitions.get_mut(&group).is_some_and(|partition| partition.named.expect(id, self.next_number))
    }

    /// On the leader of group 0, drops the names that have been waiting for other participants since the previous call.
    pub fn age_names(&mut self) {
        self.allocator.age_names();
    }
}

/// The state of the first request that names a prepare and is not abandoned.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Naming {
    Unsent,
    /// It has this number.
    InFlight(u64),
    /// Its response has this current revision.
    Confirmed(Revision),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Prepare<W> {
    name: Name,
    command: W,
    naming: Naming,
    /// The first revision that has arrived. Repeated names may cause more.
    revision: Option<Revision>,
    /// The revision must precede the response to any request from this number on.
    expected_by: Option<u64>,
}

/// The unfinished flushes. Each is identified by the number of the first request that can finish it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Flushes {
    oldest: u64,
    newest: u64,
}

/// The prepares of one partition.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Named<W> {
    prepares: BTreeMap<TxnId, Prepare<W>>,
    /// How many of them are not [`Naming::Unsent`].
    sent: usize,
    /// Those that the next request names.
    due: BTreeSet<TxnId>,
    /// Those that have a revision.
    ordered: BTreeSet<(Revision, TxnId)>,
    /// Those that have [`Prepare::expected_by`].
    expected: BTreeSet<(u64, TxnId)>,
    flushes: Option<Flushes>,
}

impl<W> Named<W> {
    pub(super) const fn new() -> Self {
        Self {
            prepares: BTreeMap::new(),
            sent: 0,
            due: BTreeSet::new(),
            ordered: BTreeSet::new(),
            expected: BTreeSet::new(),
            flushes: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.prepares.is_empty()
    }

    /// Whether a prepare may yet use a revision that has already been issued.
    pub(super) const fn has_sent(&self) -> bool {
        self.sent > 0
    }

    fn insert(&mut self, name: Name, command: W) -> Option<W> {
        if self.prepares.contains_key(&name.id) {
            self.repeat(name.id);
            return Some(command);
        }
        let prepare = Prepare { name, command, naming: Naming::Unsent, revision: None, expected_by: None };
        self.prepares.insert(name.id, prepare);
        self.due.insert(name.id);
        None
    }

    fn repeat(&mut self, id: TxnId) -> bool {
        let waits = self.prepares.get(&id).is_some_and(|prepare| prepare.revision.is_none());
        if waits {
            self.due.insert(id);
        }
        waits
    }

    fn expect(&mut self, id: TxnId, next_number: u64) -> bool {
        let Some(prepare) = self.prepares.get_mut(&id) else { return false };
        if prepare.revision.is_some() || prepare.expected_by.is_some() {
            return false;
        }
        prepare.expected_by = Some(next_number);
        self.expected.insert((next_number, id));
        self.start_flush(next_number);
        true
    }

    pub(super) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Returns at most `count_max` names for request `number`.
    pub(super) fn request(&mut self, number: u64, count_max: usize) -> Vec<Name> {
        let mut names = Vec::new();
        while names.len() < count_max
            && let Some(id) = self.due.pop_first()
        {
            let prepare = self.prepares.get_mut(&id).expect("a due prepare is listed");
            if prepare.naming == Naming::Unsent {
                prepare.naming = Naming::InFlight(number);
                self.sent += 1;
            }
            names.push(prepare.name);
        }
        names
    }

    /// The request with these names has a confirmed response, whose revisions follow `start`.
    pub(super) fn on_response(&mut self, number: u64, names: &[Name], start: Revision) {
        for name in names {
            if let Some(prepare) = self.prepares.get_mut(&name.id)
                && prepare.naming == Naming::InFlight(number)
            {
                prepare.naming = Naming::Confirmed(start);
            }
        }
    }

    /// The requests in flight are abandoned. Confirmed names are repeated too, since the oracle may have a new leader.
    pub(super) fn abandon_requests(&mut self) {
        for (id, prepare) in &mut self.prepares {
            if matches!(prepare.naming, Naming::InFlight(_)) {
                prepare.naming = Naming::Unsent;
                self.sent -= 1;
            }
            if prepare.revision.is_none() {
                self.due.insert(*id);
            }
        }
    }

    pub(super) fn on_ordered(&mut self, id: TxnId, revision: Revision) {
        if let Some(prepare) = self.prepares.get_mut(&id).filter(|prepare| prepare.revision.is_none()) {
            prepare.revision = Some(revision);
            self.due.remove(&id);
            self.ordered.insert((revision, id));
        }
    }

    /// The lowest revision that has arrived.
    pub(super) fn first_revision(&self) -> Option<Revision> {
        self.ordered.first().map(|(revision, _)| *revision)
    }

    /// Removes the prepare with that revision, unless its request is still in flight. Also returns whether the revision
    /// is recent enough.
    pub(super) fn take_first(&mut self) -> Option<(W, bool)> {
        let &(revision, id) = self.ordered.first()?;
        let is_recent = match self.prepares[&id].naming {
            _ if planted(Defect::OrderUnconfirmed) => true,
            // The response to a future request cannot be below a revision that exists already.
            Naming::Unsent => false,
            Naming::InFlight(_) => return None,
            Naming::Confirmed(start) => revision > start,
        };
        Some((self.remove(id), is_recent))
    }

    pub(super) fn start_flush(&mut self, next_number: u64) {
        let oldest = self.flushes.map_or(next_number, |flushes| flushes.oldest);
        self.flushes = Some(Flushes { oldest, newest: next_number });
    }

    /// The lowest number of a request that finishes all flushes, if there are any.
    pub(super) fn newest_flush(&self) -> Option<u64> {
        self.flushes.map(|flushes| flushes.newest)
    }

    /// Whether the flush that started with this number is finished, or no longer needed.
    pub(super) fn is_flushed(&self, number: u64) -> bool {
        !self.has_sent() || self.flushes.is_none_or(|flushes| number < flushes.oldest)
    }

    /// Finishes the flushes up to request `number`, and vetoes the prepares whose revisions should have preceded its
    /// response. Returns whether there was such a flush.
    pub(super) fn finish_flushes<R>(&mut self, group: GroupId, number: u64, actions: &mut Vec<Action<W, R>>) -> bool {
        let Some(Flushes { newest, .. }) = self.flushes.filter(|flushes| flushes.oldest <= number) else {
            return false;
        };
        self.flushes = (number < newest).then_some(Flushes { oldest: number + 1, newest });
        while let Some(&(_, id)) = self.expected.first().filter(|(expected_by, _)| *expected_by <= number) {
            actions.push(Action::Veto(group, self.remove(id)));
        }
        true
    }

    /// Removes and returns the prepares that match.
    pub(super) fn take_where(&mut self, matches: &mut impl FnMut(&W) -> bool) -> Vec<W> {
        let matching = self.prepares.iter().filter(|(_, prepare)| matches(&prepare.command));
        let ids: Vec<TxnId> = matching.map(|(id, _)| *id).collect();
        ids.into_iter().map(|id| self.remove(id)).collect()
    }

    fn remove(&mut self, id: TxnId) -> W {
        let prepare = self.prepares.remove(&id).expect("the caller has found the prepare");
        self.sent -= usize::from(prepare.naming != Naming::Unsent);
        self.due.remove(&id);
        if let Some(revision) = prepare.revision {
            self.ordered.remove(&(revision, id));
        }
        if let Some(number) = prepare.expected_by {
            self.expected.remove(&(number, id));
        }
        if self.prepares.is_empty() {
            self.flushes = None;
        }
        prepare.command
    }
}

#[cfg(test)]
mod tests {
    use base::{Ballot, Index, NodeId};

    use super::super::{Allocator, Leadership, Message, SKIPPED, WINDOW};
    use super::*;
    use crate::protocol::NAMES_MAX;

    const NODE: NodeId = NodeId(1);
    const GROUPS: [GroupId; 2] = [GroupId(1), GroupId(2)];

    type Oracle = RevisionOracle<u64, ()>;

    const fn id(number: u64) -> TxnId {
        TxnId { node: NODE, number }
    }

    /// A node that leads all groups, and has the prepares of this many transactions in both partitions.
    fn with_transactions(count: u64) -> Oracle {
        let ballot = Ballot::new(1, NODE);
        let mut oracle = Oracle::new(Allocator::new(Revision(0), WINDOW), GROUPS, 0);
        oracle.decided(Index(1), ballot, None);
        oracle.lead(GroupId::META, Some(Leadership { ballot, is_active: true }));
        for group in GROUPS {
            oracle.lead(group, Some(Leadership { ballot, is_active: true }));
            for number in 0..count {
                assert_eq!(oracle.write_named(Name { group, id: id(number), participants: 2 }, number), None);
            }
        }
        oracle
    }

    /// Makes requests and delivers the messages that are not lost, until nothing happens. Returns the other actions.
    fn check(oracle: &mut Oracle, is_lost: impl Fn(&Message) -> bool) -> Vec<Action<u64, ()>> {
        let mut outcomes = Vec::new();
        let mut actions = Vec::new();
        loop {
            while oracle.wants_revisions() {
                oracle.request_revisions(&mut actions);
            }
            oracle.advance(&mut actions);
            if actions.is_empty() {
                return outcomes;
            }
            for action in std::mem::take(&mut actions) {
                match action {
                    Action::Send(_, message) if is_lost(&message) => {}
                    Action::Send(_, message) => oracle.receive(NODE, message, true, &mut actions),
                    outcome => outcomes.push(outcome),
                }
            }
        }
    }

    #[test]
    fn a_lost_revision_is_vetoed_only_where_it_is_expected() {
        let oracle = &mut with_transactions(1);
        assert_eq!(check(oracle, |message| matches!(message, Message::Ordered { .. })), []);
        assert!(oracle.expect_revision(GROUPS[0], id(0)));
        assert_eq!(check(oracle, |_| false), [Action::Veto(GROUPS[0], 0)]);
    }

    #[test]
    fn repeated_names_replace_a_revision_that_all_participants_have_lost() {
        let oracle = &mut with_transactions(1);
        check(oracle, |message| matches!(message, Message::Ordered { .. }));
        assert!(oracle.name_again(GROUPS[0], id(0)));
        assert_eq!(oracle.write_named(Name { group: GROUPS[1], id: id(0), participants: 2 }, 7), Some(7));
        assert_eq!(check(oracle, |_| false), GROUPS.map(|group| Action::Append(group, Revision(4), 0)));
        assert!(oracle.is_idle());
    }

    #[test]
    fn an_abandoned_request_is_repeated_with_its_names_beside_skipped_revisions() {
        let oracle = &mut with_transactions(1);
        check(oracle, |_| true);
        oracle.abandon_requests();
        oracle.skip(());
        let revision = Revision(i64::from(SKIPPED) + 2);
        assert_eq!(check(oracle, |_| false)[..2], GROUPS.map(|group| Action::Append(group, revision, 0)));
    }

    #[test]
    fn many_transactions_are_spread_over_messages_within_the_limit() {
        let oracle = &mut with_transactions(NAMES_MAX as u64 + 1);
        let outcomes = check(oracle, |message| match message {
            Message::Request { names, .. } => names.len() > NAMES_MAX,
            Message::Ordered { orders } => orders.len() > NAMES_MAX,
            _ => false,
        });
        assert_eq!(outcomes.iter().filter(|it| matches!(it, Action::Append(..))).count(), 2 * (NAMES_MAX + 1));
    }
}
