//! Renewals, queries and expiries on the leader, in rounds that each wait for one leadership confirmation.
//!
//! Invariant: every renewal, query and expiry rests on a leadership confirmation that was requested *after* it, in the
//! leadership whose timers it uses, and on all earlier entries being applied here. One confirmation serves everything
//! that waits when it is requested, and at most one is in progress. A leader that was paused or partitioned gets no
//! confirmation, so it expires and renews nothing. A request from a follower that is a quorum with the leader is its
//! own confirmation, and needs no round.

use std::collections::VecDeque;
use std::time::Duration;

use base::limits::{LEASE_BATCH_MAX, LEASE_BATCHES_MAX, LEASE_REQUESTS_MAX};
use base::planted::{Defect, planted};
use base::{Ballot, Index, Instant, LeaseId, Threshold};
use bytes::Bytes;
use kernel::ReadId;
use mvcc::{Command, LeaseCheckpoint, LeaseExpire, LeaseInstance};

use super::LeaseRequest;
use super::timers::{LeaseTimers, Renewal};
use crate::protocol::{LeaseReply, LeaseRequestKind};

/// A confirmation of leadership in progress.
#[derive(Debug)]
struct Round {
    read: ReadId,
    started: Instant,
    requests: Vec<LeaseRequest>,
    /// Confirmed, once this is applied.
    at: Option<Index>,
}

/// Proves for one request that this node was still the leader after the request began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Confirmation {
    pub(crate) ballot: Ballot,
    /// The request is served once this is applied.
    pub(crate) at: Index,
}

/// The result of a round.
#[derive(Debug, Default)]
pub(crate) struct FinishedRound {
    pub(crate) replies: Vec<(LeaseRequest, LeaseReply)>,
    /// Requests about lease copies, which may be served now.
    pub(crate) about_copies: Vec<LeaseRequest>,
    /// Leases whose end is to be proposed, by entry.
    pub(crate) expired: Vec<Vec<LeaseInstance>>,
}

/// The leases of group 0 on this node.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    pub(super) timers: LeaseTimers,
    /// The leadership of this node that the timers run for.
    ballot: Option<Ballot>,
    arrived: Vec<LeaseRequest>,
    /// Requests for which no leader is known; retried regularly.
    parked: Vec<LeaseRequest>,
    round: Option<Round>,
    /// Requests that came with a [`Confirmation`], each with its index.
    confirmed: VecDeque<(Index, LeaseRequest)>,
    /// Requests about leases that an unapplied entry concerns; retried when more is applied.
    held: Vec<LeaseRequest>,
    /// Entries that end leases, proposed here and not applied.
    ending: VecDeque<(Index, Vec<LeaseInstance>)>,
    /// The last entry with checkpoints, if it is not applied.
    writing: Option<Index>,
    /// After a proposal that was refused: when to try again.
    retry_at: Instant,
    /// Group 0 rejects expiries until a split has moved its keys, or is aborted. The timers keep running.
    is_sealed: bool,
    /// Another cluster takes over the leases. It starts their TTLs once, so a renewal here would promise too much.
    is_fenced: bool,
}

/// Pause before a refused proposal is tried again.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

impl Leases {
    /// Replaces the table with that of the state machine.
    pub(crate) fn load(&mut self, now: Instant, leases: Vec<mvcc::Lease>) {
        self.lead(now, None);
        self.timers.load(now, leases);
    }

    /// Changes made by apply. They come before [`Self::applied`] for the same entries.
    pub(crate) fn change(&mut self, now: Instant, changes: Vec<mvcc::LeaseChange>) {
        for change in changes {
            self.timers.change(now, change);
        }
        self.timers.check();
    }

    /// Pauses the timers during an import or a fence, or resumes them with full TTLs.
    pub(crate) fn set_paused(&mut self, now: Instant, is_importing: bool, is_fenced: bool) {
        self.is_fenced = is_fenced;
        self.timers.set_paused(is_importing || is_fenced, now);
    }

    pub(crate) const fn set_sealed(&mut self, is_sealed: bool) {
        self.is_sealed = is_sealed;
    }

    /// Whether leases have expired, and can be ended.
    fn has_due(&self) -> bool {
        self.timers.has_due() && !self.is_sealed && !self.is_fenced
    }

    /// The state machine moved on.
    pub(crate) fn applied(&mut self, index: Index) {
        while let Some((_, leases)) = self.ending.pop_front_if(|(at, _)| *at <= index) {
            self.timers.settle(&leases);
        }
        self.writing = self.writing.filter(|at| *at > index);
        self.arrived.append(&mut self.held);
    }

    /// This node leads in `ballot` with its epoch start applied, or it does not lead.
    pub(crate) fn lead(&mut self, now: Instant, ballot: Option<Ballot>) {
        if self.ballot == ballot {
            return;
        }
        if self.ballot.take().is_some() {
            self.timers.demote(now);
            self.ending.clear();
            self.writing = None;
            self.arrived.append(&mut self.held);
            self.arrived.extend(self.confirmed.drain(..).map(|(_, request)| request));
            self.arrived.extend(self.round.take().into_iter().flat_map(|round| round.requests));
        }
        if ballot.is_some() {
            self.timers.promote(now);
            self.ballot = ballot;
        }
    }

    /// Accepts a request, or returns false if too many are waiting.
    pub(crate) fn arrive(&mut self, request: LeaseRequest, confirmation: Option<Confirmation>) -> bool {
        if self.arrived.len() + self.confirmed.len() + self.held.len() + self.parked.len() >= LEASE_REQUESTS_MAX {
            return false;
        }
        match confirmation {
            Some(Confirmation { ballot, at }) if self.ballot == Some(ballot) => self.confirmed.push_back((at, request)),
            Some(_) | None => self.arrived.push(request),
        }
        true
    }

    /// Requeues requests that were accepted earlier, for the current leader.
    pub(crate) fn resume(&mut self, requests: Vec<LeaseRequest>) {
        self.arrived.extend(requests);
    }

    /// Keeps a request until parked requests are retried.
    pub(crate) fn park(&mut self, request: LeaseRequest) {
        self.parked.push(request);
    }

    /// Keeps a request until this leader has applied more entries.
    pub(crate) fn hold(&mut self, request: LeaseRequest) {
        self.held.push(request);
    }

    /// Retries all parked requests.
    pub(crate) fn unpark(&mut self) {
        self.arrived.append(&mut self.parked);
    }

    /// Whether this node's timers run.
    pub(crate) fn leads(&self) -> bool {
        self.ballot.is_some()
    }

    /// Takes the requests that wait for a leader.
    pub(crate) fn take_arrived(&mut self) -> Vec<LeaseRequest> {
        std::mem::take(&mut self.arrived)
    }

    /// Takes the requests that need no round. They must be served before the table changes.
    pub(crate) fn take_immediate(&mut self) -> Vec<LeaseRequest> {
        let is_open = |lease| self.timers.instance(lease).is_some();
        self.arrived.extract_if(.., |request| !request.kind.needs_confirmation(|| is_open(request.lease))).collect()
    }

    /// Whether all requests that wait for a leader are for copies.
    pub(crate) fn wants_only_copies(&self) -> bool {
        self.arrived.iter().all(|request| request.kind.wanted_copy().is_some())
    }

    pub(crate) fn has_arrived(&self) -> bool {
        !self.arrived.is_empty()
    }

    /// Whether any request waits for a response.
    pub(crate) fn has_waiters(&self) -> bool {
        let kept = self.has_arrived() || !self.confirmed.is_empty() || !self.held.is_empty() || !self.parked.is_empty();
        kept || self.round.as_ref().is_some_and(|round| !round.requests.is_empty())
    }

    /// Whether anything waits for more entries to be applied.
    pub(crate) fn waits_for_apply(&self) -> bool {
        self.round.is_some()
            || !self.confirmed.is_empty()
            || !self.held.is_empty()
            || !self.ending.is_empty()
            || self.writing.is_some()
    }

    /// When the timers need their next tick.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let retry = (self.ballot.is_some() && self.has_due()).then_some(self.retry_at);
        self.timers.next_tick().into_iter().chain(retry).min()
    }

    /// Finds expired leases.
    pub(crate) fn tick(&mut self, now: Instant) {
        self.timers.tick(now);
    }

    /// Whether a leadership confirmation should be requested.
    pub(crate) fn wants_round(&self, now: Instant) -> bool {
        let may_end = self.has_due() && self.ending.len() < LEASE_BATCHES_MAX && now >= self.retry_at;
        self.ballot.is_some() && self.round.is_none() && (self.has_arrived() || may_end)
    }

    /// Starts a round with the confirmation that was just requested.
    pub(crate) fn start_round(&mut self, now: Instant, read: ReadId) {
        assert!(self.leads(), "a lease round starts without leadership");
        assert!(self.round.is_none(), "two lease confirmations are in progress");
        self.round = Some(Round { read, started: now, requests: self.take_arrived(), at: None });
    }

    /// Takes the result of a confirmation. Returns false if it is not the round's.
    pub(crate) fn confirmed(&mut self, read: ReadId, at: Option<Index>) -> bool {
        if self.round.as_ref().is_none_or(|round| round.read != read) {
            return false;
        }
        match (at, &mut self.round) {
            (Some(at), Some(round)) => round.at = Some(at),
            _ => self.arrived.extend(self.round.take().into_iter().flat_map(|round| round.requests)),
        }
        true
    }

    /// Serves the requests whose confirmation is applied, and ends the round if its own is: the responses, and the
    /// commands to propose now.
    pub(crate) fn finish_round(&mut self, now: Instant, applied: Index) -> FinishedRound {
        let mut finished = FinishedRound::default();
        while let Some((_, request)) = self.confirmed.pop_front_if(|(at, _)| *at <= applied) {
            self.serve(now, request, &mut finished);
        }
        let done = self.round.take_if(|round| round.at.is_some_and(|at| at <= applied));
        let Some(round) = done.filter(|_| self.ballot.is_some()) else { return finished };
        for request in round.requests {
            self.serve(now, request, &mut finished);
        }
        let until = if planted(Defect::OldConfirmation) { now } else { round.started };
        // After the renewals: what they saved is not due any more.
        let leases_max = Threshold::LeasesPerExpiry.get();
        let batches_max = if self.has_due() { LEASE_BATCHES_MAX } else { 0 };
        finished.expired = (self.ending.len()..batches_max)
            .map(|_| self.timers.take_due(until, leases_max))
            .take_while(|batch| !batch.is_empty())
            .collect();
        self.timers.check();
        Threshold::LeasesPerExpiry.record(finished.expired.len() > 1);
        finished
    }

    fn serve(&mut self, now: Instant, request: LeaseRequest, finished: &mut FinishedRound) {
        match request.kind {
            LeaseRequestKind::TimeToLive => finished.replies.push((request, self.time_to_live(now, request.lease))),
            LeaseRequestKind::KeepAlive if self.is_fenced => self.held.push(request),
            LeaseRequestKind::KeepAlive => match self.timers.renew(now, request.lease) {
                Renewal::Renewed(times) => finished.replies.push((request, LeaseReply::Times(times))),
                Renewal::NotFound => finished.replies.push((request, LeaseReply::NotFound)),
                Renewal::Wait => self.held.push(request),
            },
            LeaseRequestKind::EnsureCopy { .. }
            | LeaseRequestKind::SubmitCopy { .. }
            | LeaseRequestKind::WaitUntilEnded
            | LeaseRequestKind::WaitUntilDeleted => finished.about_copies.push(request),
        }
    }

    /// The response to a query for a lease's remaining time.
    pub(crate) fn time_to_live(&self, now: Instant, lease: LeaseId) -> LeaseReply {
        self.timers.times(now, lease).map_or(LeaseReply::NotFound, LeaseReply::Times)
    }

    /// The instance number of a lease, unless it has ended.
    pub(crate) fn instance(&self, lease: LeaseId) -> Option<u64> {
        self.timers.instance(lease)
    }

    /// The end of these leases is in the log, or could not be proposed.
    pub(crate) fn expiry_proposed(&mut self, now: Instant, leases: Vec<LeaseInstance>, index: Option<Index>) {
        match index {
            Some(index) => self.ending.push_back((index, leases)),
            None => {
                self.timers.settle(&leases);
                self.retry_at = now + RETRY_BACKOFF;
            }
        }
    }

    /// The checkpoints to propose now.
    pub(crate) fn take_checkpoints(&mut self, now: Instant) -> Vec<(LeaseInstance, i64)> {
        if self.writing.is_some() || now < self.retry_at || !self.timers.wants_checkpoints(now) {
            return Vec::new();
        }
        self.timers.take_checkpoints(now, LEASE_BATCH_MAX)
    }

    /// The checkpoints are in the log at `index`, or could not be proposed. Then they are tried again later, and the
    /// renewals that wait for them start over.
    pub(crate) fn checkpoints_proposed(&mut self, now: Instant, leases: &[(LeaseInstance, i64)], index: Option<Index>) {
        assert!(self.writing.is_none(), "checkpoints are proposed while those at {:?} are unapplied", self.writing);
        self.writing = index;
        if index.is_none() {
            self.timers.not_written(leases);
            self.retry_at = now + RETRY_BACKOFF;
            self.arrived.append(&mut self.held);
        }
    }

    /// Removes and returns the requests whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<LeaseRequest> {
        let mut expired = Vec::new();
        while let Some((_, request)) = self.confirmed.pop_front_if(|(_, request)| request.deadline <= now) {
            expired.push(request);
        }
        let requests = self.round.as_mut().map(|round| &mut round.requests);
        for requests in [&mut self.arrived, &mut self.held, &mut self.parked].into_iter().chain(requests) {
            expired.extend(requests.extract_if(.., |request| request.deadline <= now));
        }
        expired
    }

    /// When a lease expires by this node's timer.
    pub(crate) fn deadline(&self, lease: LeaseId) -> Option<Instant> {
        self.timers.deadline_of(lease)
    }

    /// Checks the invariants; panics with what is broken.
    pub(crate) fn check(&self) {
        self.timers.check();
        assert!(self.leads() || !self.waits_for_apply(), "a lease round or proposal outlived its leadership");
    }
}

/// The command that records these checkpoints.
pub(crate) fn checkpoint(leases: &[(LeaseInstance, i64)]) -> Bytes {
    Command::LeaseCheckpoint(LeaseCheckpoint { leases: leases.to_vec() }).encode()
}

/// The command that ends these leases.
pub(crate) fn expiry(leases: &[LeaseInstance]) -> Bytes {
    Command::LeaseExpire(LeaseExpire { leases: leases.to_vec() }).encode()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "a lease round starts without leadership")]
    fn a_follower_starts_no_round() {
        Leases::default().start_round(Instant(0), ReadId(1));
    }

    #[test]
    #[should_panic(expected = "are unapplied")]
    fn only_one_entry_with_checkpoints_is_unapplied() {
        let mut leases = Leases::default();
        leases.checkpoints_proposed(Instant(0), &[], Some(Index(5)));
        leases.checkpoints_proposed(Instant(0), &[], Some(Index(6)));
    }
}
