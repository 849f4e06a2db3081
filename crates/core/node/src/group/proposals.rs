//! The commands of local clients that have a position in the log and wait to be committed, whether this node or the
//! leader proposed them.
//!
//! A proposal is identified by (index, origin), which is unique because the origin ballot belongs to one leadership.
//! When the slot is applied, it holds either that proposal (applied) or another one (certainly not applied).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use base::{Ballot, Index, Instant};

use crate::protocol::Ticket;

/// What became of the proposals that waited for a slot.
#[derive(Debug, Default)]
pub(crate) struct Settled {
    /// The proposal that holds the slot.
    pub(crate) winner: Option<Ticket>,
    /// Proposals of earlier leaderships that lost it.
    pub(crate) losers: Vec<Ticket>,
}

#[derive(Debug, Default)]
pub(crate) struct Proposals {
    by_index: BTreeMap<(Index, Ballot), Ticket>,
    /// In order of deadline: the timeout is the same for all.
    deadlines: VecDeque<(Instant, Index, Ballot)>,
}

impl Proposals {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_index.is_empty()
    }

    /// False if another command has that index and origin already.
    pub(crate) fn add(&mut self, index: Index, origin: Ballot, ticket: Ticket, deadline: Instant) -> bool {
        let Entry::Vacant(entry) = self.by_index.entry((index, origin)) else { return false };
        entry.insert(ticket);
        self.deadlines.push_back((deadline, index, origin));
        true
    }

    /// The slot is committed and holds an entry of `origin`.
    pub(crate) fn settle(&mut self, index: Index, origin: Ballot) -> Settled {
        let mut settled = Settled::default();
        let slot = (index, Ballot::ZERO)..(index.next(), Ballot::ZERO);
        for ((_, proposed_in), ticket) in self.by_index.extract_if(slot, |_, _| true) {
            if proposed_in == origin {
                settled.winner = Some(ticket);
            } else {
                settled.losers.push(ticket);
            }
        }
        settled
    }

    /// Everything committed up to `index` by other means (a snapshot): the outcomes are not known here.
    pub(crate) fn drain_through(&mut self, index: Index) -> Vec<Ticket> {
        let later = self.by_index.split_off(&(index.next(), Ballot::ZERO));
        let done = std::mem::replace(&mut self.by_index, later);
        done.into_values().collect()
    }

    /// All proposals that still wait.
    pub(crate) fn into_tickets(self) -> impl Iterator<Item = Ticket> {
        self.by_index.into_values()
    }

    /// Proposals that waited too long; they may still be committed later.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<Ticket> {
        let mut expired = Vec::new();
        while let Some(&(deadline, index, origin)) = self.deadlines.front() {
            if deadline > now && self.by_index.contains_key(&(index, origin)) {
                break;
            }
            self.deadlines.pop_front();
            expired.extend(self.by_index.remove(&(index, origin)));
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use base::NodeId;

    use super::*;

    const A: Ballot = Ballot::new(1, NodeId(1));
    const B: Ballot = Ballot::new(2, NodeId(1));

    #[test]
    fn only_the_proposal_of_the_deciding_ballot_wins_its_slot() {
        let mut proposals = Proposals::default();
        proposals.add(Index(5), A, Ticket(1), Instant(10));
        proposals.add(Index(5), B, Ticket(2), Instant(20));
        let settled = proposals.settle(Index(5), B);
        assert_eq!((settled.winner, settled.losers), (Some(Ticket(2)), vec![Ticket(1)]));
        assert!(proposals.settle(Index(5), A).winner.is_none(), "a slot settles once");
    }

    #[test]
    fn a_slot_takes_one_proposal_per_ballot() {
        let mut proposals = Proposals::default();
        assert!(proposals.add(Index(5), A, Ticket(1), Instant(10)));
        assert!(!proposals.add(Index(5), A, Ticket(2), Instant(10)));
        assert!(proposals.add(Index(5), B, Ticket(3), Instant(10)));
    }

    #[test]
    fn only_pending_proposals_expire() {
        let mut proposals = Proposals::default();
        for index in 1..=3 {
            proposals.add(Index(index), A, Ticket(index), Instant(index * 10));
        }
        proposals.settle(Index(1), A);
        assert_eq!(proposals.expire(Instant(9)), vec![]);
        assert_eq!(proposals.expire(Instant(25)), vec![Ticket(2)]);
        assert_eq!(proposals.drain_through(Index(3)), vec![Ticket(3)]);
        assert_eq!(proposals.expire(Instant(99)), vec![]);
    }
}
