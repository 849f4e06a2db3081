//! One partition on this node: commands that wait for their revisions, and requests for the end of the log.
//!
//! Invariant: the commands of a partition have ascending revisions in its log. So its leader
//! - requests revisions only after its epoch start is applied, because until then its first entries may still be
//!   replaced by those of a deposed leader;
//! - uses a response only in the ballot of the request;
//! - uses responses in the order of their requests, and requests again if the oracle has served those in another order;
//! - merges the revisions of named transactions with those responses, and vetoes one that arrives too late;
//! - gives each command a revision of its own: one entry can be lost and the next one survive.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use base::planted::{Defect, planted};
use base::{Ballot, GroupId, Index, NodeId, Revision};
use kernel::ReadId;

use super::confirmation::Confirmations;
use super::named::Named;
use super::{Action, End, Leadership, Name};

/// A request for the end of the log that contains every write up to some revision.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Settle {
    pub(super) from: NodeId,
    pub(super) number: u64,
    /// The last request for revisions that was in flight when this one arrived. Up to there, their revisions may be
    /// below the one to settle.
    after: Option<u64>,
    /// The flush that it has started, because the same holds for the transactions that were named by then.
    flush: Option<u64>,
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
    names: Vec<Name>,
    /// The start of the response, even if that is not confirmed yet.
    start: Option<Revision>,
    /// The confirmed response, until it is its turn.
    share: Option<Share>,
}

impl<W> Requested<W> {
    /// The appends in order. The revisions of the commands follow `before`.
    fn appends<R>(self, group: GroupId, before: Revision) -> impl Iterator<Item = Action<W, R>> {
        self.commands.into_iter().zip(1..).map(move |(command, nth)| {
            // With revision 0, the state machine counts on from the one before.
            let is_omitted = planted(Defect::OneRevisionPerRound) && nth > 1;
            Action::Append(group, Revision(if is_omitted { 0 } else { before.0.saturating_add(nth) }), command)
        })
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Partition<W> {
    leads: Option<Leadership>,
    waiting: VecDeque<W>,
    /// The requests in flight, oldest first.
    requested: VecDeque<Requested<W>>,
    pub(super) named: Named<W>,
    /// No revision up to this one may be appended any more. It is cleared when only future requests can bring
    /// revisions, since those are higher anyway.
    floor: Option<Revision>,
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
            requested: VecDeque::new(),
            named: Named::new(),
            floor: None,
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
        let named = if planted(Defect::NamesKept) { Vec::new() } else { self.named.take_where(&mut |_| true) };
        self.waiting.drain(..).chain(named).collect()
    }

    pub(super) fn write(&mut self, command: W) {
        self.waiting.push_back(command);
    }

    /// Whether something waits for a request that can be made now.
    pub(super) fn wants_revisions(&self) -> bool {
        let is_active = |leads: Leadership| leads.is_active || planted(Defect::RequestBeforeEpochStart);
        self.leads.is_some_and(is_active) && (!self.waiting.is_empty() || self.named.has_due() || self.wants_flush())
    }

    fn wants_flush(&self) -> bool {
        self.named.newest_flush() > self.requested.back().map(|requested| requested.number)
    }

    /// Joins a request, if it is needed, with at most `count_max` commands and `names_max` names. Returns the number of
    /// commands, and the names.
    pub(super) fn request(&mut self, number: u64, count_max: u64, names_max: usize) -> Option<(u64, &[Name])> {
        if !self.wants_revisions() {
            return None;
        }
        let count = usize::try_from(count_max).unwrap_or(usize::MAX).min(self.waiting.len());
        let names = self.named.request(number, names_max);
        if count == 0 && names.is_empty() && !self.wants_flush() {
            return None;
        }
        let commands = self.waiting.drain(..count).collect();
        self.requested.push_back(Requested { number, commands, names, start: None, share: None });
        self.requested.back().map(|requested| (count as u64, &requested.names[..]))
    }

    /// A response waits for its promises. Transactions with higher revisions must not overtake it.
    pub(super) fn on_unconfirmed(&mut self, number: u64, start: Revision) {
        if let Ok(index) = self.requested.binary_search_by_key(&number, |requested| requested.number) {
            self.requested[index].start = Some(start);
        }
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
        let requested = &mut self.requested[index];
        let start = requested.share.get_or_insert(share).start;
        requested.start = Some(start);
        self.named.on_response(number, &requested.names, start);
        self.append_ready(group, actions);
    }

    /// Appends commands and named prepares in the order of their revisions, until one lacks its confirmation. A request
    /// without any response delays no prepare, because the oracle sends its revisions in ascending order.
    pub(super) fn append_ready<R>(&mut self, group: GroupId, actions: &mut Vec<Action<W, R>>) {
        loop {
            if let Some(revision) = self.named.first_revision()
                && self.requested.iter().find_map(|requested| requested.start).is_none_or(|start| revision <= start)
            {
                let Some((prepare, is_recent)) = self.named.take_first() else { break };
                if is_recent && (Some(revision) > self.floor || planted(Defect::DescendingOrderUsed)) {
                    self.floor = Some(revision);
                    actions.push(Action::Append(group, revision, prepare));
                } else {
                    actions.push(Action::Veto(group, prepare));
                }
            } else if let Some(share) = self.requested.front().and_then(|oldest| oldest.share) {
                self.use_oldest_response(group, share, actions);
            } else {
                break;
            }
        }
        if self.requested.is_empty() && !self.named.has_sent() {
            self.floor = None;
        }
    }

    fn use_oldest_response<R>(&mut self, group: GroupId, share: Share, actions: &mut Vec<Action<W, R>>) {
        if !self.requested[0].commands.is_empty() {
            // The revisions of a request are consecutive, so the first stands for all.
            let first = Some(Revision(share.start.0.saturating_add(1)));
            if first <= self.floor && !planted(Defect::DescendingResponseUsed) {
                self.requeue_commands();
                // Without their responses, the named transactions would have to be vetoed.
                return self.requested.retain(|requested| !requested.names.is_empty());
            }
            self.floor = first;
        }
        let oldest = self.requested.pop_front().expect("the caller has found it");
        if self.named.finish_flushes(group, oldest.number, actions) {
            self.floor = self.floor.max(Some(share.start));
        }
        actions.extend(oldest.appends(group, share.before));
    }

    /// Abandons the requests in flight. Their commands and names go into the next one.
    pub(super) fn abandon_requests(&mut self) {
        self.requeue_commands();
        self.requested.clear();
        self.named.abandon_requests();
    }

    /// Moves the commands of all requests back to the waiting ones, in the same order.
    fn requeue_commands(&mut self) {
        for requested in self.requested.iter_mut().rev() {
            for command in requested.commands.drain(..).rev() {
                self.waiting.push_front(command);
            }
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
        }
        taken.extend(self.named.take_where(matches));
        taken
    }

    /// The numbers of the oldest and the newest request in flight.
    pub(super) fn requests_in_flight(&self) -> Option<RangeInclusive<u64>> {
        Some(self.requested.front()?.number..=self.requested.back()?.number)
    }

    /// Whether no command is in here.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.requested.is_empty() && self.named.is_empty()
    }

    /// Whether neither a command nor a request is pending.
    pub(super) fn is_at_rest(&self) -> bool {
        self.is_empty() && self.requests.is_empty() && self.confirmed.is_empty()
    }

    fn is_active(&self) -> bool {
        self.leads.is_some_and(|leads| leads.is_active)
    }

    /// Accepts a request for the end of the log. `next_number` is that of this node's next request to the oracle.
    pub(super) fn settle(&mut self, from: NodeId, number: u64, confirms: bool, next_number: u64) {
        if self.leads.is_none() {
            return;
        }
        let awaited =
            if planted(Defect::SettleAfterOldestRequest) { self.requested.front() } else { self.requested.back() };
        let after =
            if planted(Defect::SettleIgnoresRequests) { None } else { awaited.map(|requested| requested.number) };
        let must_flush = self.named.has_sent() && !planted(Defect::SettleIgnoresNames);
        if must_flush {
            self.named.start_flush(next_number);
        }
        let request = Settle { from, number, after, flush: must_flush.then_some(next_number) };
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
        let is_due = |request: &mut Settle| {
            let has_responses = oldest.is_none() || request.after < oldest;
            has_responses && request.flush.is_none_or(|flush| self.named.is_flushed(flush))
        };
        self.confirmed.extract_if(.., is_due).collect()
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
            assert_eq!(partition.request(number, 10, 0), Some((1, &[][..])));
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
