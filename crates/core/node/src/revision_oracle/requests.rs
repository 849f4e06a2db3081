//! A node's requests to the oracle, from their start until their revisions are used.
//!
//! Invariant: a response is used only if no later leader of group 0 had been elected when the request began. Either the
//! leader confirms that before it responds, or the requester does while the request travels, which saves a round trip:
//!
//! ```text
//!   requester ──Request─────────► leader ──Unconfirmed: revisions, ballot, voters──► requester
//!             ──Probe───────────► voters ──Promise: ballot─────────────────────────►
//! ```
//!
//! A later leader needs the vote of some member of each quorum of those voters. So if a quorum reports the leader's
//! ballot after the request began, there was none yet. Revisions that are never confirmed stay unused.

use base::planted::{Defect, planted};
use base::{Ballot, GroupId, NodeId, Revision};

use super::partition::Share;
use super::reads::Round;
use super::{ALLOCATION_MAX, Action, Message, RevisionOracle, To};
use crate::protocol::{Allocation, Confirmer, NAMES_MAX, Name, NewGrants, UNNAMED, Voters};

/// A request that has no confirmed response yet.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct InFlight {
    /// The first revisions, which no command gets. Every copy requests them, even if their read has timed out.
    skipped: u32,
    /// The number of revisions for each partition. It is 0 for one that only names transactions, or flushes.
    pub(super) shares: Vec<(GroupId, u64)>,
    names: Vec<Name>,
    /// The first promise that each node has reported for this request, in the order of the nodes.
    promises: Vec<(NodeId, Ballot)>,
    response: Option<(Ballot, Voters, Allocation)>,
}

impl InFlight {
    fn record_promise(&mut self, from: NodeId, ballot: Ballot) {
        if let Err(index) = self.promises.binary_search_by_key(&from, |(node, _)| *node) {
            self.promises.insert(index, (from, ballot));
        }
    }

    /// Whether the promises make a quorum together with the leader of `ballot`, whose response counts as its own.
    fn confirms(&self, ballot: Ballot, voters: &Voters) -> bool {
        let counts = |promised: Ballot| promised == ballot || planted(Defect::PromiseOfAnyBallot);
        let has_promised = |voter| self.promises.iter().any(|(node, promised)| *node == voter && counts(*promised));
        voters.has_quorum(|voter| voter == ballot.node || has_promised(voter)) || planted(Defect::ClockWithoutProof)
    }
}

impl<W, R> RevisionOracle<W, R> {
    /// Sends one request for all waiting commands and reads. Returns the number of commands.
    pub fn request_revisions(&mut self, actions: &mut Vec<Action<W, R>>) -> usize {
        self.request(!self.holds_commands(), actions)
    }

    /// Sends one request for all waiting reads. Commands continue to wait.
    pub fn request_current(&mut self, actions: &mut Vec<Action<W, R>>) {
        self.request(false, actions);
    }

    fn request(&mut self, has_commands: bool, actions: &mut Vec<Action<W, R>>) -> usize {
        let number = self.next_number;
        let skipped = self.waiting.iter().map(|read| read.skipped).max().unwrap_or(0);
        let mut count = u64::from(skipped);
        let mut shares = Vec::new();
        let mut names = Vec::new();
        for group in &self.busy {
            let partition = self.partitions.get_mut(group).expect("a partition of this node");
            if has_commands
                && let Some((share, named)) = partition.request(number, ALLOCATION_MAX - count, NAMES_MAX - names.len())
            {
                shares.push((*group, share));
                names.extend_from_slice(named);
                count += share;
            }
        }
        let reads = std::mem::take(&mut self.waiting);
        let commands = usize::try_from(count - u64::from(skipped)).unwrap_or(usize::MAX);
        let carried = commands + names.len();
        if shares.is_empty() && reads.is_empty() {
            return 0;
        }
        assert!(count <= ALLOCATION_MAX, "the allocator would ignore a request for {count} revisions");
        self.next_number += 1;
        self.in_flight.insert(number, InFlight { skipped, shares, names, promises: Vec::new(), response: None });
        if !reads.is_empty() {
            let round = Round::new(reads);
            if planted(Defect::ReadInParallel) {
                round.settle(number, actions);
            }
            self.rounds.insert(number, round);
        }
        // Silent voters are probed too, because their promises show when they are back.
        if self.confirmer == Confirmer::Requester {
            actions.push(Action::Send(To::Voters, Message::Probe { number }));
        }
        let confirmer = if self.are_voters_silent { Confirmer::Leader } else { self.confirmer };
        self.send_request(number, confirmer, actions);
        carried
    }

    fn send_request(&self, number: u64, confirmer: Confirmer, actions: &mut Vec<Action<W, R>>) {
        let InFlight { skipped, shares, names, .. } = &self.in_flight[&number];
        let shares: Vec<_> = shares.iter().copied().filter(|(_, count)| *count > 0).collect();
        let names = names.clone();
        let since = self.rounds.contains_key(&number).then_some(self.known.grants.newest());
        // Skipped revisions must count for all partitions, so that the replicas of a lost group serve no later read.
        let request = if *skipped > 0 {
            let count = u64::from(*skipped) + shares.iter().map(|(_, count)| count).sum::<u64>();
            if names.is_empty() {
                Message::Allocate { number, count }
            } else {
                Message::Request { number, shares: vec![(UNNAMED, count)], since: None, confirmer, names }
            }
        } else if self.confirmer == Confirmer::Leader && names.is_empty() {
            Message::AllocateFor { number, shares, since }
        } else {
            Message::Request { number, shares, since, confirmer, names }
        };
        actions.push(Action::Send(To::Leader(GroupId::META), request));
    }

    /// Resends what a request still waits for, to the oracle or to the leaders of its partitions. The responses to
    /// earlier copies stay valid. The oracle's leader confirms this copy itself, since it may reach other voters.
    pub fn resend(&mut self, number: u64, actions: &mut Vec<Action<W, R>>) {
        if let Some(request) = self.in_flight.get(&number) {
            if planted(Defect::OverdueRequestAbandoned) {
                return self.abandon_requests();
            }
            if self.are_voters_silent || request.response.is_none() {
                return self.send_request(number, Confirmer::Leader, actions);
            }
            // The later requests wait for the same voters.
            self.are_voters_silent = true;
            for (number, _) in self.in_flight.range(number..) {
                self.send_request(*number, Confirmer::Leader, actions);
            }
        } else if let Some(round) = self.rounds.get(&number) {
            round.settle(number, actions);
        }
    }

    /// Abandons the requests to the oracle, so that nothing waits for their responses. Their commands and reads go into
    /// the next request.
    pub fn abandon_requests(&mut self) {
        for number in std::mem::take(&mut self.in_flight).into_keys() {
            self.waiting.extend(self.rounds.remove(&number).into_iter().flat_map(|round| round.reads));
        }
        for partition in self.partitions.values_mut() {
            partition.abandon_requests();
        }
    }

    /// Starts all requests again, because their responses may be lost.
    pub fn restart_requests(&mut self, actions: &mut Vec<Action<W, R>>) {
        self.abandon_requests();
        for (number, round) in &self.rounds {
            round.settle(*number, actions);
        }
    }

    /// Whether a request waits for the oracle.
    #[must_use]
    pub fn is_in_flight(&self, number: u64) -> bool {
        self.in_flight.contains_key(&number)
    }

    /// Whether a request waits for the oracle or for its partitions.
    pub(crate) fn is_pending(&self, number: u64) -> bool {
        self.is_in_flight(number) || self.rounds.contains_key(&number)
    }

    /// The number that the next request gets. Numbers are consecutive.
    #[must_use]
    pub const fn next_number(&self) -> u64 {
        self.next_number
    }

    pub(super) fn on_unconfirmed(
        &mut self,
        number: u64,
        response: (Ballot, Voters, Allocation),
        actions: &mut Vec<Action<W, R>>,
    ) {
        let Some(request) = self.in_flight.get_mut(&number) else { return };
        let (.., allocation) = request.response.get_or_insert(response);
        for (group, _) in &request.shares {
            if let Some(partition) = self.partitions.get_mut(group) {
                partition.on_unconfirmed(number, allocation.before);
            }
        }
        self.maybe_use_response(number, actions);
    }

    pub(super) fn on_promise(&mut self, from: NodeId, number: u64, ballot: Ballot, actions: &mut Vec<Action<W, R>>) {
        let number = if planted(Defect::PromiseOfEarlierRequest) { self.next_number - 1 } else { number };
        let Some(request) = self.in_flight.get_mut(&number) else { return };
        request.record_promise(from, ballot);
        if self.are_voters_silent && request.confirms(ballot, &self.voters) {
            self.are_voters_silent = false;
        }
        self.maybe_use_response(number, actions);
    }

    fn maybe_use_response(&mut self, number: u64, actions: &mut Vec<Action<W, R>>) {
        let request = &self.in_flight[&number];
        let Some((ballot, voters, allocation)) = &request.response else { return };
        let voters = if planted(Defect::VotersOfRequester) { &self.voters } else { voters };
        if request.confirms(*ballot, voters) {
            self.on_confirmed(number, allocation.clone(), actions);
        }
    }

    /// The leader of `ballot` has confirmed a copy of a request. Its response to the first copy is preferred, because
    /// the revisions of later requests and of named transactions may lie between the two.
    pub(super) fn on_confirmed_in(
        &mut self,
        number: u64,
        ballot: Ballot,
        allocation: Allocation,
        actions: &mut Vec<Action<W, R>>,
    ) {
        let Some(request) = self.in_flight.get_mut(&number) else { return };
        let first = request.response.take_if(|(of_first, ..)| *of_first == ballot);
        self.on_confirmed(number, first.map_or(allocation, |(.., first)| first), actions);
    }

    /// Uses the first confirmed response to a request.
    pub(super) fn on_confirmed(&mut self, number: u64, allocation: Allocation, actions: &mut Vec<Action<W, R>>) {
        // The grants for a request from before a restart would leave a gap in the table.
        let Some(request) = self.in_flight.remove(&number) else { return };
        let start = allocation.before;
        let mut before = Revision(start.0.saturating_add(request.skipped.into()));
        if let Some(round) = self.rounds.get_mut(&number) {
            if let Some(NewGrants { epoch, last }) = allocation.grants {
                round.epoch = Some(epoch);
                self.known.record(epoch, start, last);
            }
            round.revision = Some(before);
            round.follow(&mut self.partitions, &self.known.grants);
            if !planted(Defect::ReadInParallel) {
                round.settle(number, actions);
            }
        }
        for (group, count) in request.shares {
            // The revisions of a partition that was removed meanwhile stay unused.
            if let Some(partition) = self.partitions.get_mut(&group) {
                partition.on_response(group, number, Share { start, before }, actions);
            }
            before.0 = before.0.saturating_add_unsigned(count);
        }
    }
}
