//! Drives one transaction to completion, as its coordinator or as recovery for a failed one.
//!
//! Invariant: an outcome either follows from the votes of all participants, or was accepted by a quorum of the decision
//! records in one attempt, or is the abort of a three-phase coordinator that has proposed nothing to them, or follows
//! from one [`VoteKind::Abort`]. So any node may end any transaction at any time, concurrently with its coordinator and
//! with other nodes, and all reach the same outcome. Timeouts decide only when recovery runs.
//!
//! ```text
//!  coordinator   prepare everywhere ─ all votes ─────────────────────────────► decided ─► finish everywhere ─► over
//!                                     └ accept, where decision records are ──────┘ ▲
//!  recovery      without them: veto everywhere ────────────────────────────────────┤
//!                else: promise at a quorum ─ accept there what was accepted, or an abort
//! ```
//!
//! The coordinator's state is volatile. Everything durable is in the logs of the groups.

mod planted;

use std::collections::{BTreeMap, BTreeSet};

use base::planted::{Defect, planted};
use base::{GroupId, Revision};
use bytes::Bytes;

use crate::entry::{Entry, Message, Prepare, Response, To};
use crate::record::{Attempt, Outcome, Vote, VoteKind};
use crate::transaction::{CommitProtocol, Txn, TxnId};

/// Chooses the branch for [`Store::write`](crate::Store::write) from the votes of all participants, or `None` to abort.
/// It must depend only on the votes, since recovery may evaluate it again.
pub type BranchRule = fn(&BTreeMap<GroupId, Vote>) -> Option<Bytes>;

/// The result for the client.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Verdict {
    /// Committed, or certainly not applied.
    Decided(Outcome),
    /// The transaction may have ended and been forgotten.
    Unknown,
}

/// An action for the host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Send this message.
    Send(To, Message),
    /// Respond to the client. After a commit, this waits until all votes are complete.
    Decided(Verdict),
    /// All participants have finished: the transaction may be forgotten.
    Over,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Phase {
    /// Collects votes.
    Preparing(BTreeMap<GroupId, Prepare>),
    /// Collects votes, and prevents participants that have not voted from preparing.
    Vetoing,
    /// Paxos phase 1: learns what was accepted.
    Promising { attempt: Attempt, accepted: BTreeMap<GroupId, Option<(Attempt, Outcome)>>, is_late: bool },
    /// Paxos phase 2: gets an outcome accepted.
    Accepting { attempt: Attempt, outcome: Outcome, accepted: BTreeSet<GroupId>, is_late: bool },
    /// Preempted by this higher attempt.
    Outbid(Attempt),
    /// Sends the outcome to the participants that have not finished, or queries them if the outcome is unknown.
    Finishing { outcome: Option<Outcome>, open: BTreeSet<GroupId> },
}

/// The state machine that drives one transaction on one node.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Coordinator {
    txn: Txn,
    /// Identifies this node's attempts to decide.
    by: TxnId,
    votes: BTreeMap<GroupId, Vote>,
    phase: Phase,
    /// It has committed, and its client waits for [incomplete](VoteKind::Incomplete) votes.
    awaits_pairs: bool,
}

impl Coordinator {
    /// Begins a transaction: one part for each participant.
    ///
    /// # Panics
    /// If a participant has no part.
    pub fn begin(txn: Txn, parts: BTreeMap<GroupId, Prepare>, effects: &mut Vec<Effect>) -> Self {
        assert!(parts.keys().eq(txn.participants()), "{}: the parts are not those of the participants", txn.id);
        let by = txn.id;
        Self::with(txn, by, Phase::Preparing(parts), effects)
    }

    /// Starts recovery of another coordinator's transaction. `by` must never have been used before.
    pub fn recover(txn: Txn, by: TxnId, effects: &mut Vec<Effect>) -> Self {
        let phase = Phase::Outbid(Attempt::FIRST);
        let mut coordinator = Self { txn, by, votes: BTreeMap::new(), phase, awaits_pairs: false };
        coordinator.end(effects);
        coordinator
    }

    /// Ensures that all participants finish a decided transaction, so that it can be forgotten. The outcome may be
    /// unknown if this group kept only a decision record.
    pub fn finish(txn: Txn, by: TxnId, outcome: Option<Outcome>, effects: &mut Vec<Effect>) -> Self {
        let open = txn.participants().iter().copied().collect();
        Self::with(txn, by, Phase::Finishing { outcome, open }, effects)
    }

    fn with(txn: Txn, by: TxnId, phase: Phase, effects: &mut Vec<Effect>) -> Self {
        let coordinator = Self { txn, by, votes: BTreeMap::new(), phase, awaits_pairs: false };
        coordinator.send(effects);
        coordinator
    }

    /// The transaction.
    #[must_use]
    pub const fn txn(&self) -> &Txn {
        &self.txn
    }

    /// The votes so far. Together with the outcome, they make up the response to the client.
    #[must_use]
    pub const fn votes(&self) -> &BTreeMap<GroupId, Vote> {
        &self.votes
    }

    /// Forces a decision if there is none yet, because the client has stopped waiting.
    pub fn end(&mut self, effects: &mut Vec<Effect>) {
        let above = match &self.phase {
            // Only this coordinator can propose a commit, and it has not, so every recovery aborts too. The records are
            // closed even if a quorum of the acceptors is lost.
            Phase::Preparing(_) if self.txn.protocol() == CommitProtocol::ThreePhase => {
                return self.decided(Outcome::Aborted, false, effects);
            }
            Phase::Preparing(_) => Attempt::FIRST,
            Phase::Outbid(promised) => *promised,
            Phase::Finishing { outcome: None, .. } => Attempt::FIRST,
            Phase::Vetoing
            | Phase::Promising { .. }
            | Phase::Accepting { .. }
            | Phase::Finishing { outcome: Some(_), .. } => return,
        };
        // Round 1 is reserved for `Attempt::SECOND`.
        let attempt = Attempt { round: above.round.max(Attempt::SECOND.round).saturating_add(1), by: self.by };
        assert!(attempt > Attempt::SECOND, "{}: recovery uses the reserved attempt {attempt:?}", self.txn.id);
        self.phase = if planted(Defect::LoneAbort) {
            planted::lone_abort(&self.txn)
        } else if self.txn.acceptors().is_empty() {
            Phase::Vetoing
        } else if planted(Defect::BlindRecovery) {
            planted::blind_recovery(attempt)
        } else {
            Phase::Promising { attempt, accepted: BTreeMap::new(), is_late: false }
        };
        self.send(effects);
    }

    /// A group to which it has sent a message no longer exists. A group is removed only after it has been without any
    /// record while it refused all prepares. So if it is a participant, the transaction has either finished everywhere,
    /// where an abort changes nothing, or can never commit. Any other group is an acceptor, and counts as lost.
    pub fn on_removed(&mut self, group: GroupId, effects: &mut Vec<Effect>) {
        match self.phase {
            _ if !self.txn.participants().contains(&group) => {}
            Phase::Finishing { .. } => self.receive(group, Response::Closed(None), |_| None, effects),
            _ => self.decided(Outcome::Aborted, true, effects),
        }
    }

    /// Resends the requests that have no response. A preempted coordinator starts a new attempt; differing backoffs let
    /// one of several succeed. A coordinator that could not learn the outcome decides it.
    pub fn repeat(&mut self, effects: &mut Vec<Effect>) {
        let ordered = self.votes.values().find(|vote| vote.kind != VoteKind::Locking);
        match (&self.phase, ordered) {
            (Phase::Outbid(_) | Phase::Finishing { outcome: None, .. }, _) => self.end(effects),
            // The oracle issues a revision only when all participants name the transaction, and a voter no longer does.
            (Phase::Preparing(parts), Some(vote)) if !planted(Defect::NoReminder) => {
                for &group in parts.keys().filter(|group| !self.votes.contains_key(group)) {
                    let reminder = Message::Remind(group, self.txn.clone(), vote.revision);
                    effects.push(Effect::Send(To::Leader(group), reminder));
                }
            }
            _ => self.send(effects),
        }
    }

    fn send(&self, effects: &mut Vec<Effect>) {
        let txn = || self.txn.clone();
        let mut to_all = |groups: &mut dyn Iterator<Item = GroupId>, entry: &dyn Fn(GroupId) -> Entry| {
            effects.extend(groups.map(|group| Effect::Send(To::Leader(group), Message::Propose(group, entry(group)))));
        };
        let participants = &mut self.txn.participants().iter().copied().filter(|group| !self.votes.contains_key(group));
        let acceptors = self.txn.acceptors().iter().copied();
        match &self.phase {
            Phase::Preparing(parts) => to_all(participants, &|group| Entry::Prepare(parts[&group].clone())),
            Phase::Vetoing => to_all(participants, &|_| Entry::Veto(txn())),
            Phase::Promising { attempt, accepted, .. } => {
                let silent = &mut acceptors.filter(|group| !accepted.contains_key(group));
                to_all(silent, &|_| Entry::Promise(txn(), *attempt))
            }
            Phase::Accepting { attempt, outcome, accepted, is_late } => {
                let silent = &mut acceptors.filter(|group| !accepted.contains(group));
                to_all(silent, &|_| Entry::Accept(txn(), *attempt, outcome.clone(), *is_late))
            }
            Phase::Outbid(_) => {}
            Phase::Finishing { outcome: Some(outcome), open } => {
                to_all(&mut open.iter().copied(), &|_| Entry::Finish(txn(), outcome.clone()))
            }
            Phase::Finishing { outcome: None, open } => {
                effects
                    .extend(open.iter().map(|group| Effect::Send(To::Leader(*group), Message::Inquire(*group, txn()))));
            }
        }
    }

    /// Handles a response from a group.
    pub fn receive(
        &mut self,
        group: GroupId,
        response: Response,
        choose_branch: BranchRule,
        effects: &mut Vec<Effect>,
    ) {
        let txn = &self.txn;
        let kind = self.votes.get(&group).map(|vote| vote.kind);
        match (&mut self.phase, response) {
            (_, Response::Prepared(vote)) if kind == Some(VoteKind::Incomplete) => {
                self.votes.insert(group, vote);
                self.maybe_report_commit(effects);
            }
            // A delayed copy may be incomplete.
            (_, Response::Prepared(_)) if kind == Some(VoteKind::Complete) => {}
            (Phase::Preparing(_) | Phase::Vetoing, Response::Prepared(vote)) if vote.kind == VoteKind::Abort => {
                self.votes.insert(group, vote);
                self.decided(Outcome::Aborted, false, effects);
            }
            (Phase::Preparing(_) | Phase::Vetoing, Response::Prepared(vote)) => {
                self.votes.insert(group, vote);
                // With two revisions, a missing vote may wait for a record that waits for this transaction elsewhere.
                if self.votes.len() == txn.participants().len() || commit_revision(&self.votes).is_none() {
                    self.on_votes(outcome(&self.votes, choose_branch), false, effects);
                }
            }
            (Phase::Preparing(_) | Phase::Vetoing, Response::Refused { is_late }) => {
                self.on_votes(Outcome::Aborted, is_late, effects);
            }
            (
                Phase::Promising { attempt, accepted, is_late },
                Response::Promised { attempt: promised, accepted: before, is_late: may_be_over },
            ) if promised == *attempt => {
                accepted.insert(group, before);
                *is_late |= may_be_over;
                if accepted.len() >= txn.quorum() {
                    let last = accepted.values().flatten().max_by_key(|(attempt, _)| *attempt);
                    let outcome = last.map_or(Outcome::Aborted, |(_, outcome)| outcome.clone());
                    self.phase =
                        Phase::Accepting { attempt: *attempt, outcome, accepted: BTreeSet::new(), is_late: *is_late };
                    self.send(effects);
                }
            }
            (Phase::Accepting { attempt, outcome, accepted, is_late }, Response::Accepted(of)) if of == *attempt => {
                accepted.insert(group);
                if accepted.len() >= txn.quorum() {
                    let (outcome, is_late) = (outcome.clone(), *is_late);
                    self.decided(outcome, is_late, effects);
                }
            }
            (
                Phase::Promising { attempt, .. } | Phase::Accepting { attempt, .. },
                Response::Outbid { attempt: of, promised },
            ) if of == *attempt => self.phase = Phase::Outbid(promised),
            // The complete vote is lost. A veto returns it, and changes nothing.
            (_, Response::Closed(Some(Outcome::Committed { .. })))
                if self.awaits_pairs && kind == Some(VoteKind::Incomplete) =>
            {
                effects.push(Effect::Send(To::Leader(group), Message::Propose(group, Entry::Veto(txn.clone()))));
            }
            (Phase::Finishing { outcome, open }, Response::Closed(ended)) => {
                open.remove(&group);
                let learns = outcome.is_none() && ended.is_some();
                *outcome = outcome.take().or(ended);
                if open.is_empty() || planted(Defect::ForgottenEarly) {
                    if std::mem::take(&mut self.awaits_pairs) {
                        effects.push(Effect::Decided(Verdict::Unknown));
                    }
                    effects.push(Effect::Over);
                } else if learns {
                    self.send(effects);
                }
            }
            // A stale response, or one for an earlier phase.
            _ => {}
        }
    }

    fn lacks_pairs(&self) -> bool {
        self.votes.values().any(|vote| vote.kind == VoteKind::Incomplete)
    }

    fn maybe_report_commit(&mut self, effects: &mut Vec<Effect>) {
        if self.awaits_pairs
            && !self.lacks_pairs()
            && let Phase::Finishing { outcome: Some(outcome), .. } = &self.phase
        {
            self.awaits_pairs = false;
            effects.push(Effect::Decided(Verdict::Decided(outcome.clone())));
        }
    }

    /// Handles the outcome that the votes imply. Without decision records, it is the decision.
    fn on_votes(&mut self, outcome: Outcome, is_late: bool, effects: &mut Vec<Effect>) {
        let has_all_votes = self.votes.len() == self.txn.participants().len();
        assert!(has_all_votes || outcome == Outcome::Aborted, "{} commits without all votes", self.txn.id);
        if self.txn.acceptors().is_empty() {
            return self.decided(outcome, is_late, effects);
        }
        self.phase = Phase::Accepting { attempt: Attempt::FIRST, outcome, accepted: BTreeSet::new(), is_late: false };
        self.send(effects);
    }

    /// `is_late` means that state of the transaction may have been forgotten. In that case it has already ended, and
    /// this decision changes and proves nothing.
    fn decided(&mut self, outcome: Outcome, is_late: bool, effects: &mut Vec<Effect>) {
        assert!(!matches!(self.phase, Phase::Finishing { .. }), "{} is decided twice", self.txn.id);
        if is_late {
            effects.push(Effect::Decided(Verdict::Unknown));
        } else if outcome != Outcome::Aborted && self.by == self.txn.id && self.lacks_pairs() {
            self.awaits_pairs = true;
        } else {
            effects.push(Effect::Decided(Verdict::Decided(outcome.clone())));
        }
        let open = self.txn.participants().iter().copied().collect();
        self.phase = Phase::Finishing { outcome: Some(outcome), open };
        self.send(effects);
    }
}

/// The outcome that the votes of all participants imply.
fn outcome(votes: &BTreeMap<GroupId, Vote>, choose_branch: BranchRule) -> Outcome {
    let Some(revision) = commit_revision(votes) else { return Outcome::Aborted };
    choose_branch(votes).map_or(Outcome::Aborted, |branch| Outcome::Committed { revision, branch })
}

/// The revision at which all these votes are valid, if they permit a commit. The participants of an ordered transaction
/// can get different revisions if a message of the oracle is lost.
#[must_use]
pub fn commit_revision(votes: &BTreeMap<GroupId, Vote>) -> Option<Revision> {
    let revision = votes.values().map(|vote| vote.revision).max()?;
    let is_valid = |vote: &Vote| match vote.kind {
        VoteKind::Locking => true,
        VoteKind::Complete | VoteKind::Incomplete => vote.revision == revision || planted(Defect::RevisionsMayDiffer),
        VoteKind::Abort => false,
    };
    votes.values().all(is_valid).then_some(revision)
}
