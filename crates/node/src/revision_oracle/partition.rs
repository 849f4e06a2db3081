//! One partition on this node: commands that wait for their revisions, and requests for the end of the log.
//!
//! Invariant: the commands of a partition have ascending revisions in its log. So its leader
//! - requests revisions only after its epoch start is applied, because until then its first entries may still be
//!   replaced by those of a deposed leader;
//! - uses a response only in the ballot of the request;
//! - uses responses in the order of their requests, and requests again if the oracle has served those in another order;
//! - gives each command a revision of its own: one entry can be lost and the next one survive.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use base::planted::{Defect, planted};
use base::{Ballot, GroupId, Index, NodeId, Revision};
use kernel::ReadId;
use txn::Block;

use super::confirmation::Confirmations;
use super::{Action, End, Leadership};

/// A request for the end of the log that contains every write up to some revision.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Settle {
    pub(super) from: NodeId,
    pub(super) number: u64,
    /// The last request for revisions that was in flight when this one arrived. Up to there, their revisions may be
    /// below the one to settle.
    after: Option<u64>,
}

impl End {
    /// The end of a leader's log: `last` is what it has appended, `commit` its commit index.
    #[must_use]
    pub fn of_log(ballot: Ballot, last: Index, commit: Index) -> Self {
        Self { ballot, index: if planted(Defect::SettleAtCommit) { commit } else { last } }
    }
}

/// The revisions that a response has for one partition.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Share {
    /// The revisions of the whole request follow this one.
    pub(super) start: Revision,
    /// Those of the partition's commands follow this one.
    pub(super) before: Revision,
}

/// The commands of one request.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Requested<W> {
    number: u64,
    commands: Vec<W>,
    blocks: Vec<(Placed, W)>,
    /// The response, while an earlier request lacks its own.
    share: Option<Share>,
    /// The start of the preceding request, if the two were in flight together.
    floor: Option<Revision>,
}

/// The position of a batch's prepare in a request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Placed {
    pub(super) block: Block,
    /// The number of revisions before it in the whole request.
    pub(super) offset: u64,
    pub(super) is_padded: bool,
}

impl<W> Requested<W> {
    const fn new(number: u64, commands: Vec<W>) -> Self {
        Self { number, commands, blocks: Vec::new(), share: None, floor: None }
    }

    /// The appends in order.
    fn appends<R>(self, group: GroupId, Share { start, before }: Share) -> impl Iterator<Item = Action<W, R>> {
        let commands = self.commands.into_iter().zip(1..).map(move |(command, nth)| {
            // With revision 0, the state machine counts on from the one before.
            let is_omitted = planted(Defect::OneRevisionPerRound) && nth > 1;
            Action::Append(group, Revision(if is_omitted { 0 } else { before.0.saturating_add(nth) }), command)
        });
        commands.chain(self.blocks.into_iter().map(move |(placed, command)| {
            let append = if placed.is_padded { Action::AppendPadded } else { Action::Append };
            append(group, Revision(start.0.saturating_add_unsigned(placed.offset + 1)), command)
        }))
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Partition<W> {
    leads: Option<Leadership>,
    waiting: VecDeque<W>,
    /// The waiting prepares of batches.
    blocks: Vec<(Block, W)>,
    /// The requests in flight, oldest first.
    requested: VecDeque<Requested<W>>,
    requests: Confirmations<Settle>,
    /// Confirmed requests that wait for the requests for revisions that were in flight.
    confirmed: Vec<Settle>,
    /// How far this replica is: last index applied, and the highest origin up to there.
    applied: End,
    /// This replica has applied every command that will ever have a revision up to this one.
    applied_to: Revision,
    /// The last epoch of grants in which this replica has reached an end that a leader reported.
    settled_in: Option<Index>,
}

impl<W> Partition<W> {
    pub(super) fn new() -> Self {
        Self {
            leads: None,
            waiting: VecDeque::new(),
            blocks: Vec::new(),
            requested: VecDeque::new(),
            requests: Confirmations::default(),
            confirmed: Vec::new(),
            applied: End { ballot: Ballot::ZERO, index: Index(0) },
            applied_to: Revision(0),
            settled_in: None,
        }
    }

    /// This node leads the partition, or does not. Returns the commands that it has not appended, if its leadership is
    /// another one now.
    pub(super) fn lead(&mut self, leads: Option<Leadership>) -> Vec<W> {
        let continues = leads.is_some_and(|leads| self.leads.is_some_and(|before| before.ballot == leads.ballot));
        self.leads = leads;
        if continues {
            return Vec::new();
        }
        self.requests = Confirmations::default();
        self.confirmed.clear();
        if planted(Defect::RevisionsKept) {
            return Vec::new();
        }
        self.abandon_requests();
        self.waiting.drain(..).chain(self.blocks.drain(..).map(|(_, command)| command)).collect()
    }

    pub(super) fn write(&mut self, command: W) {
        self.waiting.push_back(command);
    }

    pub(super) fn write_block(&mut self, block: Block, command: W) {
        self.blocks.push((block, command));
    }

    /// Whether commands wait for which revisions can be requested now.
    pub(super) fn wants_revisions(&self) -> bool {
        let is_active = |leads: Leadership| leads.is_active || planted(Defect::RequestBeforeEpochStart);
        self.leads.is_some_and(is_active) && !(self.waiting.is_empty() && self.blocks.is_empty())
    }

    /// Moves at most `count_max` commands into a request, and returns their number.
    pub(super) fn request_revisions(&mut self, number: u64, count_max: u64) -> u64 {
        if !self.wants_revisions() || self.waiting.is_empty() || count_max == 0 {
            return 0;
        }
        let count = usize::try_from(count_max).unwrap_or(usize::MAX).min(self.waiting.len());
        let commands = self.waiting.drain(..count).collect();
        self.requested.push_back(Requested::new(number, commands));
        count as u64
    }

    /// The blocks whose prepares may join the request that is being built. They must not overtake other commands.
    pub(super) fn due_blocks(&self) -> impl Iterator<Item = Block> {
        let due = if self.wants_revisions() && self.waiting.is_empty() { &self.blocks[..] } else { &[] };
        due.iter().map(|(block, _)| *block)
    }

    /// Moves one of those prepares into the request.
    pub(super) fn request_block(&mut self, number: u64, placed: Placed) {
        let index = self.blocks.iter().position(|(block, _)| *block == placed.block).expect("listed by `due_blocks`");
        let begun = self.requested.pop_back_if(|requested| requested.number == number);
        let mut requested = begun.unwrap_or_else(|| Requested::new(number, Vec::new()));
        requested.blocks.push((placed, self.blocks.remove(index).1));
        self.requested.push_back(requested);
    }

    /// Takes a response, and appends the commands whose turn it is. The response is ignored if its request was
    /// abandoned, belongs to another ballot, or has one already.
    pub(super) fn on_response<R>(
        &mut self,
        group: GroupId,
        number: u64,
        share: Share,
        actions: &mut Vec<Action<W, R>>,
    ) {
        let Ok(index) = self.requested.binary_search_by_key(&number, |requested| requested.number) else { return };
        self.requested[index].share.get_or_insert(share);
        while let Some(&Requested { share: Some(share), floor, .. }) = self.requested.front() {
            // The revisions of a request are consecutive, so their starts order them.
            if Some(share.start) <= floor && !planted(Defect::DescendingResponseUsed) {
                return self.abandon_requests();
            }
            let oldest = self.requested.pop_front().expect("the loop has found it");
            actions.extend(oldest.appends(group, share));
            if let Some(next) = self.requested.front_mut() {
                next.floor = Some(share.start);
            }
        }
    }

    /// Abandons the requests in flight. Their commands go into the next one, in the same order.
    pub(super) fn abandon_requests(&mut self) {
        while let Some(requested) = self.requested.pop_back() {
            for command in requested.commands.into_iter().rev() {
                self.waiting.push_front(command);
            }
            self.blocks.extend(requested.blocks.into_iter().map(|(placed, command)| (placed.block, command)));
        }
    }

    /// Removes and returns the commands that match, wherever they wait.
    pub(super) fn take_where(&mut self, matches: &mut impl FnMut(&W) -> bool) -> Vec<W> {
        let mut taken: Vec<W> = Vec::new();
        for command in std::mem::take(&mut self.waiting) {
            if matches(&command) { taken.push(command) } else { self.waiting.push_back(command) }
        }
        for requested in &mut self.requested {
            taken.extend(requested.commands.extract_if(.., |command| matches(command)));
            taken.extend(requested.blocks.extract_if(.., |(_, command)| matches(command)).map(|(_, command)| command));
        }
        taken.extend(self.blocks.extract_if(.., |(_, command)| matches(command)).map(|(_, command)| command));
        taken
    }

    /// The numbers of the oldest and the newest request in flight.
    pub(super) fn requests_in_flight(&self) -> Option<RangeInclusive<u64>> {
        Some(self.requested.front()?.number..=self.requested.back()?.number)
    }

    /// Whether no command is in here.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.blocks.is_empty() && self.requested.is_empty()
    }

    /// Whether neither a command nor a request is pending.
    pub(super) fn is_at_rest(&self) -> bool {
        self.is_empty() && self.requests.is_empty() && self.confirmed.is_empty()
    }

    fn is_active(&self) -> bool {
        self.leads.is_some_and(|leads| leads.is_active)
    }

    /// Accepts a request for the end of the log.
    pub(super) fn settle(&mut self, from: NodeId, number: u64, confirms: bool) {
        if self.leads.is_none() {
            return;
        }
        let awaited =
            if planted(Defect::SettleAfterOldestRequest) { self.requested.front() } else { self.requested.back() };
        let after =
            if planted(Defect::SettleIgnoresRequests) { None } else { awaited.map(|requested| requested.number) };
        let request = Settle { from, number, after };
        if confirms || planted(Defect::SettleWithoutProof) {
            self.confirmed.push(request);
        } else {
            self.requests.arrive(request);
        }
    }

    pub(super) fn wants_confirmation(&self) -> bool {
        self.is_active() && self.requests.is_due()
    }

    pub(super) fn confirming(&mut self, id: ReadId) {
        self.requests.on_requested(id);
    }

    pub(super) fn confirmed(&mut self, id: ReadId, is_leader: bool) {
        self.confirmed.extend(self.requests.confirmed(id, is_leader));
    }

    /// The requests to serve now with the end of the log.
    pub(super) fn settled(&mut self) -> Vec<Settle> {
        if !self.is_active() {
            return Vec::new();
        }
        let oldest = self.requested.front().map(|requested| requested.number);
        self.confirmed.extract_if(.., |request| oldest.is_none() || request.after < oldest).collect()
    }

    /// The state machine moved on; `origin` is the highest up to `index`.
    pub(super) fn applied(&mut self, index: Index, origin: Ballot) {
        self.applied = End { ballot: origin.max(self.applied.ballot), index: index.max(self.applied.index) };
    }

    /// The state machine has applied a command with this revision. Revisions ascend, so no lower one can follow.
    pub(super) fn applied_revision(&mut self, revision: Revision) {
        self.applied_to = self.applied_to.max(revision);
    }

    /// This replica has reached the end of the log for a revision that the oracle reported in `epoch`.
    pub(super) fn record_settled(&mut self, epoch: Index, revision: Revision) {
        self.settled_in = self.settled_in.max(Some(epoch));
        self.applied_revision(revision);
    }

    /// Whether this replica has applied all that precedes an epoch, and the grants of that epoch up to `last`.
    pub(super) fn has_grants(&self, epoch: Index, last: Revision) -> bool {
        let is_settled = self.settled_in.is_some_and(|known| known >= epoch || planted(Defect::EarlierEpochTrusted));
        is_settled && self.applied_to >= last
    }

    /// Whether this replica has applied everything that the leader of `end` had in its log. Once an entry of a later
    /// leader is applied, none of an earlier one has effect.
    pub(super) fn has_reached(&self, end: End) -> bool {
        self.applied.index >= end.index || self.applied.ballot > end.ballot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);

    /// Sends requests 1 to 3 with one command each, and responds to them with these starts. Returns the appended
    /// commands with their revisions, and the commands that wait for another request.
    fn check(responses: [(u64, i64); 3]) -> (Vec<(u64, i64)>, Vec<u64>) {
        let mut partition = Partition::new();
        partition.lead(Some(Leadership { ballot: Ballot::ZERO, is_active: true }));
        for number in 1..=3 {
            partition.write(number);
            assert_eq!(partition.request_revisions(number, 10), 1);
        }
        let mut actions: Vec<Action<u64, ()>> = Vec::new();
        for (number, start) in responses {
            let share = Share { start: Revision(start), before: Revision(start) };
            partition.on_response(GROUP, number, share, &mut actions);
        }
        let appended = actions.into_iter().map(|action| match action {
            Action::Append(GROUP, revision, command) => (command, revision.0),
            other => panic!("{other:?}"),
        });
        (appended.collect(), partition.waiting.into())
    }

    #[test]
    fn responses_are_used_in_the_order_of_their_requests() {
        assert_eq!(check([(3, 30), (1, 10), (2, 20)]), (vec![(1, 11), (2, 21), (3, 31)], vec![]));
    }

    #[test]
    fn a_descending_response_abandons_its_request_and_all_later_ones() {
        assert_eq!(check([(2, 10), (1, 20), (3, 30)]), (vec![(1, 21)], vec![2, 3]));
    }
}
