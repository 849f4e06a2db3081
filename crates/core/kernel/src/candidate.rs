//! Elections: requesting votes and granting them.
//!
//! Three rules keep a partially connected cluster from holding elections forever, and all three are needed. *Pre-vote*:
//! a replica raises its promise only after a quorum has indicated that it would vote for it. *Check-quorum*: a leader
//! that does not hear from a quorum steps down (`leader.rs`). *Stickiness*: a replica that heard from a leader within
//! the election timeout neither votes nor campaigns, unless that leader requests it (Raft thesis 4.2.3, 6.2, 9.6;
//! Howard and Abraham, "Raft does not guarantee liveness", 2020).
//!
//! A vote never depends on the voter's own view of the membership: a learner may have been promoted and not know it
//! yet.

use std::collections::{BTreeMap, BTreeSet};

use base::limits::{APPEND_BYTES_MAX, APPEND_ENTRIES_MAX};
use base::planted::{Defect, planted};
use base::{Ballot, Index, Instant, NodeId, ReplicaId};

use crate::entries::Entries;
use crate::entry::{Entry, Position};
use crate::membership::{Membership, Timeline};
use crate::message::{Body, Suffix};
use crate::policy::{Claim, Electorate, Grant, LogPlan, LogView, Vote};
use crate::quorum::has_quorum;
use crate::ready::Record;
use crate::replica::{Replica, RoleState};

/// A pre-vote in progress.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Poll {
    ballot: Ballot,
    granted: BTreeSet<ReplicaId>,
}

/// A candidacy in progress; its ballot is the replica's promise.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Candidacy {
    /// Requested by the leader, for a leadership transfer.
    forced: bool,
    /// The replicas that were asked.
    requested: BTreeSet<ReplicaId>,
    /// Votes of others.
    pub(crate) votes: BTreeMap<ReplicaId, Vote>,
}

impl Replica {
    /// Handles the expiry of the election timer.
    pub(crate) fn on_election_timeout(&mut self) {
        self.become_follower(self.promised, None);
        if self.may_campaign() {
            self.pre_campaign();
        }
    }

    /// Replaces the random part of the election timer, for a host that knows who should campaign first. The pre-vote
    /// begins `delay_heartbeats` heartbeat intervals after the other voters can be expected to grant it. A message from
    /// a leader resets the timer as usual.
    pub fn campaign_early(&mut self, now: Instant, delay_heartbeats: u32) {
        self.advance(now);
        if !matches!(self.role, RoleState::Follower | RoleState::PreCandidate(_)) {
            return;
        }
        let interval = self.config.heartbeat_interval;
        // Another voter may have received one more heartbeat, and is sticky for that much longer.
        let unstuck =
            self.last_contact.map_or(self.now, |last_contact| last_contact + self.config.election_timeout + interval);
        self.election_deadline = self.election_deadline.min(unstuck.max(self.now) + interval * delay_heartbeats);
    }

    /// Stops following the leader on `node`, whose process has stopped, as if the election timeout had passed. This
    /// replica then grants votes, and [campaigns early](Self::campaign_early) without waiting for the others. If the
    /// host is mistaken, they refuse the pre-vote. Returns whether the leader was on that node.
    pub fn forget_leader(&mut self, now: Instant, node: NodeId) -> bool {
        self.advance(now);
        let is_followed = !self.is_leader() && self.leader() == Some(node);
        if is_followed {
            self.become_follower(self.promised, None);
            if planted(Defect::RefusalForcesElection) {
                self.campaign(true);
            }
        }
        is_followed
    }

    /// One round above every ballot seen, including those in rejections; the node makes it unique. The pre-vote
    /// responses carried the promises of a quorum, which Zab calls discovery. In a leadership transfer, the old leader
    /// had a quorum's promises for its own ballot.
    fn choose_ballot(&self) -> Ballot {
        Ballot::new(self.promised.max(self.learnt).round + 1, self.config.node)
    }

    pub(crate) fn may_campaign(&self) -> bool {
        !self.lacks_state && self.is_electable()
    }

    /// Only voters campaign, and only with a disk that writes: a leader that cannot persist is of no use. A voter whose
    /// removal is in its log but not known to be committed still campaigns, without a vote of its own: those that
    /// stay may all lack entries that only it has (thesis 4.2.2).
    pub(crate) fn is_electable(&self) -> bool {
        self.removed.is_none() && !self.has_lost_entries && self.votes_in_own_log() && !self.is_disk_stalled()
    }

    fn votes_in_own_log(&self) -> bool {
        self.timeline.all().any(|membership| membership.is_voter(self.id()))
    }

    /// Whether to campaign in place of a candidate whose pre-vote this replica had to refuse. A learner is asked only
    /// by a candidate whose newer `membership` promotes it. If the entries that the candidate lacks are no longer in
    /// memory here, the group may have no other way to a quorum. The votes then bring the promotion.
    fn may_replace(&self, candidate: ReplicaId, membership: Index) -> bool {
        let is_promoted = !self.votes_in_own_log() && membership > self.timeline.effective().index;
        let is_idle = !self.is_sticky(candidate) && !matches!(self.role, RoleState::Candidate(_));
        if self.lacks_state {
            return is_idle && (self.lacks_membership() || self.is_electable());
        }
        is_promoted && is_idle && self.config.protocol.elects_laggards() && !self.is_disk_stalled()
    }

    /// Starts a pre-vote.
    pub(crate) fn pre_campaign(&mut self) {
        let ballot = self.choose_ballot();
        let last = self.log.last_position();
        let (accepted, commit, membership) = (self.accepted, self.commit, self.timeline.effective().index);
        let voters = self.other_voters();
        for to in voters {
            self.send(to, ballot, Body::PreVote { last, accepted, commit, membership });
        }
        self.role = RoleState::PreCandidate(Poll { ballot, granted: BTreeSet::from([self.id()]) });
        self.maybe_campaign();
    }

    fn maybe_campaign(&mut self) {
        let RoleState::PreCandidate(poll) = &self.role else { return };
        if has_quorum(self.timeline.effective(), |replica| poll.granted.contains(&replica)) {
            let granted = poll.granted.clone();
            self.campaign(false);
            if planted(Defect::PreVotesCount) {
                self.count_pre_votes(granted);
            }
        }
    }

    /// Starts an election. The requests are sent only once the promise is durable. Otherwise a restarted replica could
    /// reuse the ballot with another log while old votes are still in flight.
    fn campaign(&mut self, forced: bool) {
        let ballot = self.choose_ballot();
        self.become_follower(ballot, None);
        self.voted_for = Some(self.id());
        self.role = RoleState::Candidate(Candidacy { forced, requested: BTreeSet::new(), votes: BTreeMap::new() });
        let voters = self.other_voters();
        self.solicit(voters);
    }

    /// Requests votes from the voters that were not asked yet.
    fn solicit(&mut self, voters: Vec<ReplicaId>) {
        let RoleState::Candidate(candidacy) = &mut self.role else { return };
        let forced = candidacy.forced;
        let fresh: Vec<ReplicaId> = voters.into_iter().filter(|voter| candidacy.requested.insert(*voter)).collect();
        let last = self.log.last_position();
        let (accepted, commit, membership) = (self.accepted, self.commit, self.timeline.effective().index);
        for to in fresh {
            let body = Body::Elect { last, accepted, commit, forced, membership };
            if planted(Defect::BallotReused) {
                self.send(to, self.promised, body);
            } else {
                self.send_when_durable(to, self.promised, body);
            }
        }
    }

    fn other_voters(&self) -> Vec<ReplicaId> {
        self.timeline.effective().all_voters().filter(|voter| *voter != self.id()).collect()
    }

    /// Responds to a pre-vote, without changing any state.
    pub(crate) fn on_pre_vote(&mut self, from: ReplicaId, ballot: Ballot, claim: &Claim, membership: Index) {
        self.contacts.remember(from, ballot.node);
        if self.notify_if_removed(from, ballot, membership) {
            return;
        }
        let willing = self.config.protocol.grant(&self.view(), claim) != Grant::Refuse;
        let granted = ballot > self.promised && !self.is_sticky(from) && willing;
        let promised = self.promised;
        self.send_promise(from, ballot, Body::PreVoteReply { granted, promised });
        if !willing && self.may_replace(from, membership) {
            self.replace(from, ballot);
        }
    }

    /// Campaigns in place of a candidate. Without a membership it requests one, and waits for the next attempt.
    fn replace(&mut self, candidate: ReplicaId, ballot: Ballot) {
        if self.lacks_membership() {
            return self.send(candidate, ballot, Body::FetchMark { base: self.log.base() });
        }
        self.become_follower(self.promised, None);
        self.pre_campaign();
    }

    /// Counts a pre-vote.
    pub(crate) fn on_pre_vote_reply(&mut self, from: ReplicaId, ballot: Ballot, granted: bool, promised: Ballot) {
        self.learnt = self.learnt.max(promised);
        let RoleState::PreCandidate(poll) = &mut self.role else { return };
        if granted && ballot == poll.ballot {
            poll.granted.insert(from);
            self.maybe_campaign();
        }
    }

    /// Grants or rejects a vote. A rejection does not raise the promise.
    pub(crate) fn on_elect(&mut self, from: ReplicaId, ballot: Ballot, claim: &Claim, forced: bool, membership: Index) {
        self.contacts.remember(from, ballot.node);
        if self.notify_if_removed(from, ballot, membership) {
            return;
        }
        // A repeated request gets the same response; the vote is granted once per incarnation and ballot.
        let repeated = ballot == self.promised && self.voted_for == Some(from) && self.leader.is_none();
        let open = repeated || (ballot > self.promised && (forced || !self.is_sticky(from)));
        let grant = if open { self.config.protocol.grant(&self.view(), claim) } else { Grant::Refuse };
        let (granted, suffix_from) = match grant {
            Grant::Refuse => (false, Index(0)),
            Grant::Give { suffix_from } => (true, suffix_from.unwrap_or(self.log.last().next())),
        };
        let entries = if granted { self.log_part(suffix_from) } else { Entries::default() };
        let suffix = Suffix { from: suffix_from, entries }.into();
        if granted && ballot > self.promised {
            self.become_follower(ballot, None);
            self.voted_for = Some(from);
        }
        let (promised, accepted, commit) = (self.promised, self.accepted, self.commit);
        let last = self.log.last_position();
        let body = Body::ElectReply { granted, promised, accepted, commit, last, suffix };
        match granted {
            true if planted(Defect::EarlyVote) => self.send(from, ballot, body),
            true => self.send_when_durable(from, ballot, body),
            false => self.send_promise(from, ballot, body),
        }
    }

    /// As much of the log as fits a message.
    fn log_part(&self, from: Index) -> Entries {
        self.log.slice(from, APPEND_BYTES_MAX, APPEND_ENTRIES_MAX)
    }

    /// Counts a vote for the current candidacy, and only for that.
    pub(crate) fn on_elect_reply(&mut self, from: ReplicaId, ballot: Ballot, vote: Option<Vote>, promised: Ballot) {
        self.learnt = self.learnt.max(promised);
        let me = LogView { log: &self.log, accepted: self.accepted, commit: self.commit };
        let RoleState::Candidate(candidacy) = &mut self.role else { return };
        let Some(vote) = vote.filter(|_| ballot == self.promised) else { return };
        let defer_to = self.config.protocol.defers_to(&me, &vote) && !self.deferred_to.contains(&from);
        let last = vote.last;
        // A repeated vote must not discard what was fetched since.
        candidacy.votes.entry(from).or_insert(vote);
        if defer_to { self.hand_candidacy_to(from, last) } else { self.complete_vote(from) }
    }

    /// Counts a vote that is complete, asks for the rest of one that is not.
    fn complete_vote(&mut self, from: ReplicaId) {
        let RoleState::Candidate(candidacy) = &self.role else { return };
        let Some(vote) = candidacy.votes.get(&from) else { return };
        if vote.is_complete() || planted(Defect::VoteBeyondRange) {
            return self.maybe_win();
        }
        let body = Body::FetchLog { from: vote.next() };
        self.send(from, self.promised, body);
    }

    /// Handles a candidate's request for more of this log, which has not changed since the vote. If it was compacted
    /// since, or this is another incarnation, there is no response and the candidate must campaign again.
    pub(crate) fn on_fetch_log(&mut self, from: ReplicaId, ballot: Ballot, first: Index) {
        let voted = ballot == self.promised && self.voted_for == Some(from) && self.leader.is_none();
        if !voted || first < self.log.cached_from() {
            // Without state, this replica has ignored the candidate's request to lead.
            if voted && self.lacks_state && self.may_replace(from, Index(0)) && !planted(Defect::UnservedFetchIgnored) {
                self.replace(from, ballot);
            }
            return;
        }
        // The candidate is alive and has work to do: to campaign against it now would only make it start over.
        self.reset_election_timer();
        let entries = self.log_part(first);
        self.send(from, ballot, Body::FetchLogReply { from: first, entries });
    }

    /// The next part of a vote.
    pub(crate) fn on_fetch_log_reply(&mut self, from: ReplicaId, ballot: Ballot, first: Index, entries: &Entries) {
        let RoleState::Candidate(candidacy) = &mut self.role else { return };
        let Some(vote) = candidacy.votes.get_mut(&from) else { return };
        if ballot != self.promised || entries.is_empty() || first != vote.next() {
            return;
        }
        vote.suffix.extend_from_slice(entries);
        // Notify the voters whose votes are complete that the candidacy continues.
        let waiting: Vec<_> = candidacy.votes.iter().filter(|(_, vote)| vote.is_complete()).collect();
        let waiting: Vec<_> = waiting.into_iter().map(|(voter, vote)| (*voter, vote.next())).collect();
        for (voter, past) in waiting.into_iter().filter(|(voter, _)| *voter != from) {
            self.send(voter, self.promised, Body::FetchLog { from: past });
        }
        self.reset_election_timer();
        self.complete_vote(from);
    }

    /// Handles a leadership transfer: campaigns at once if this log ends at `last`.
    pub(crate) fn on_timeout_now(&mut self, from: ReplicaId, ballot: Ballot, last: Position) {
        let sent_by_leader = self.leader == Some(from) || (self.leader.is_none() && self.voted_for == Some(from));
        let mine = self.log.last_position();
        let lags = self.config.protocol.elects_laggards() && mine.index < last.index;
        let holds = ballot == self.promised && (last == mine || lags);
        if sent_by_leader && holds && !self.is_leader() && self.may_campaign() {
            self.campaign(true);
        }
    }

    /// Whether a leader was heard from too recently to vote for anyone else. A restart forgets this, which is safe
    /// because no lease depends on it.
    fn is_sticky(&self, candidate: ReplicaId) -> bool {
        if self.is_leader() {
            return true;
        }
        let last_contact =
            self.last_contact.is_some_and(|last_contact| self.now.since(last_contact) < self.config.election_timeout);
        last_contact && self.leader != Some(candidate)
    }

    /// Becomes leader if the votes suffice. The replica's own vote counts once its promise is durable.
    pub(crate) fn maybe_win(&mut self) {
        let RoleState::Candidate(candidacy) = &self.role else { return };
        if self.durable.promised() != self.promised {
            return;
        }
        let own = self.id();
        let mut votes: BTreeMap<ReplicaId, &Vote> =
            candidacy.votes.iter().map(|(voter, vote)| (*voter, vote)).collect();
        votes.retain(|_, vote| vote.is_complete() || planted(Defect::VoteBeyondRange));
        let mut missing = BTreeSet::new();
        loop {
            let plan = self.config.protocol.build_log(&self.view(), &votes, self.promised);
            let electorate = match self.config.protocol.electorate() {
                Electorate::Latest => vec![self.timeline.effective().clone()],
                Electorate::AllUncommitted => self.memberships_after(&plan),
            };
            let voted = |replica: ReplicaId| replica == own || votes.contains_key(&replica);
            let Some(unwilling) = electorate.iter().find(|membership| !has_quorum(membership, voted)) else {
                // A learner that campaigns may lead only once a vote has brought its promotion.
                if !self.votes_in_own_log() && !electorate.iter().any(|membership| membership.is_voter(own)) {
                    break;
                }
                return match plan.fetch_from {
                    Some((better, _)) if self.deferred_to.contains(&better) => self.fetch_history(better),
                    Some((better, last)) => self.hand_candidacy_to(better, last),
                    None => self.lead_with(plan),
                };
            };
            missing.extend(electorate.iter().flat_map(Membership::all_voters).filter(|voter| *voter != own));
            // A vote may have brought a membership that was never committed, whose members may never respond. Without
            // that vote there may still be a quorum, and ignoring a vote is always safe.
            let bringer = plan.adopt.iter().find(|entry| entry.index == unwilling.index);
            let before = votes.len();
            votes.retain(|_, vote| bringer.is_none_or(|brought| !vote.at(brought.index).is_some_and(|e| e == brought)));
            if votes.len() == before {
                break;
            }
        }
        self.solicit(missing.into_iter().collect());
    }

    /// Fetches the log of a better voter that was asked to lead and did not.
    fn fetch_history(&mut self, better: ReplicaId) {
        let first = self.commit.next();
        let RoleState::Candidate(candidacy) = &mut self.role else { return };
        let Some(vote) = candidacy.votes.get_mut(&better) else { return };
        (vote.suffix_from, vote.suffix) = (first, Vec::new());
        self.complete_vote(better);
    }

    /// The membership at the commit index and all later ones in the log that `plan` produces, omitting those before the
    /// last one that ends a joint phase. That entry was proposed only after the joint one was committed, so a majority
    /// of the new voters holds everything committed since and, by in-order acceptance, everything before. Without this
    /// exception, a new voter that missed the end could need the votes of removed replicas.
    fn memberships_after(&self, plan: &LogPlan) -> Vec<Membership> {
        let handed = self.timeline.mark().position.index;
        let kept_to = plan.adopt.first().map_or(plan.keep_to, |first| plan.keep_to.min(first.index.prev()));
        let kept = self.log.iter_from(handed.next()).take_while(|entry| entry.index <= kept_to);
        let timeline = Timeline::new(self.timeline.mark().clone(), kept.chain(&plan.adopt));
        let current = timeline.at(self.commit).clone();
        let later = timeline.all().filter(|membership| membership.index > self.commit).cloned();
        let mut all: Vec<Membership> = std::iter::once(current).chain(later).collect();
        let ends_joint = |pair: &[Membership]| pair[0].is_joint() && !pair[1].is_joint();
        if let Some(joint) = all.windows(2).rposition(ends_joint) {
            all.drain(..=joint);
        }
        all
    }

    /// Asks a voter with a better log to campaign at once.
    fn hand_candidacy_to(&mut self, better: ReplicaId, last: Position) {
        self.deferred_to.insert(better);
        self.become_follower(self.promised, None);
        self.send(better, self.promised, Body::TimeoutNow { last });
    }

    /// Applies `plan` to the log, and becomes leader.
    pub(crate) fn lead_with(&mut self, plan: LogPlan) {
        let ballot = self.promised;
        if let Some(accepted) = plan.accepted {
            self.accept_in(accepted);
        }
        if plan.keep_to < self.log.last() {
            self.cut_log(plan.keep_to.next());
        }
        let restamp_from = plan.restamp_from.unwrap_or(Index(u64::MAX));
        let adopted_from = plan.adopt.first().map_or(Index(u64::MAX), |first| first.index);
        let kept: Vec<Entry> =
            self.log.iter_from(restamp_from).take_while(|entry| entry.index < adopted_from).cloned().collect();
        let restamped =
            |entry: Entry| Entry { stamp: if entry.index >= restamp_from { ballot } else { entry.stamp }, ..entry };
        let entries: Entries = kept.into_iter().chain(plan.adopt).map(restamped).collect();
        self.write_entries(entries);
        // Restamped entries must be resent to every follower.
        let resume_from = plan.restamp_from.unwrap_or(Index(u64::MAX)).min(self.log.last().next());
        self.become_leader(resume_from);
    }

    /// Truncates the log at `from`.
    pub(crate) fn cut_log(&mut self, from: Index) {
        assert!(from > self.commit, "truncation from {from} is not above commit {}", self.commit);
        self.record(Record::Truncate { from });
        self.log.truncate(from);
        self.durable.rewritten(from);
        self.timeline.rebuild(self.log.iter_from(self.timeline.mark().position.index.next()));
    }

    /// Writes entries at their indexes: past the end they are appended, before it they replace what is there.
    pub(crate) fn write_entries(&mut self, entries: Entries) {
        let Some(first) = entries.first().map(|entry| entry.index) else { return };
        self.record(Record::Append(entries.clone()));
        let last = self.log.last();
        if first > last {
            entries.iter().for_each(|entry| _ = self.timeline.append(entry));
            return self.log.append(entries);
        }
        let mut fresh = entries;
        let replacing = fresh.iter().take_while(|entry| entry.index <= last).count();
        fresh[..replacing].iter().for_each(|entry| self.log.overwrite(entry.clone()));
        fresh.skip_front(replacing);
        self.log.append(fresh);
        self.durable.rewritten(first);
        self.timeline.rebuild(self.log.iter_from(self.timeline.mark().position.index.next()));
    }

    /// Notifies a replica that it was removed, according to a committed membership no older than its own. It may have
    /// the entry that removes it without knowing that it is committed, and would otherwise campaign forever.
    fn notify_if_removed(&mut self, from: ReplicaId, ballot: Ballot, membership: Index) -> bool {
        let committed = self.timeline.at(self.commit);
        let index = committed.index;
        let removed = index >= membership && !committed.contains(from) && !self.lacks_state;
        if removed {
            self.send(from, ballot, Body::Removed { index });
        }
        removed
    }

    /// Handles a peer's notice that this replica was removed. It is accepted only against an older membership.
    pub(crate) fn on_removed(&mut self, index: Index) {
        if index > self.timeline.at(self.commit).index {
            self.become_removed(index);
        }
    }

    /// From now on this replica is silent; its host may destroy it.
    pub(crate) fn become_removed(&mut self, index: Index) {
        self.become_follower(self.promised, None);
        self.removed = Some(index);
    }

    /// Node of the replica's own ballots.
    pub(crate) const fn node(&self) -> NodeId {
        self.config.node
    }
}
