//! The transactions that this node coordinates.
//!
//! Invariant: a client gets one response, and "not applied" only if that was the decision. A transaction that was
//! aborted by a leader or a recovery restarts with its original age.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{GroupId, Instant, Revision};
use bytes::Bytes;
use mvcc::cross_partition::Evaluation;
use txn::coordinator::{Effect, commit_revision};
use txn::{Coordinator, Footprint, Isolation, Outcome, Prepare, Txn, TxnId, Verdict, Vote, VoteKind};

use super::counts::TxnCounts;
use super::stalls;
use crate::protocol::{Response, Ticket, Transact, TxnCourse, Uncertainty};

/// How long a message waits for its response before it is resent. It doubles each time.
const RESEND_TIMEOUT: Duration = Duration::from_millis(250);
const RESEND_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// With more transactions than this, a late response is more likely to be queued than lost. The first timeout is then
/// twice the usual duration of a round, or each resend would add to the overload.
const BUSY_TRANSACTIONS: usize = 256;
/// The number of rounds over which that duration is averaged.
const AVERAGED_ROUNDS: u32 = 64;
/// The resend timeout after a leader change. A new leader ignores messages until its epoch start is applied.
const TAKEOVER_RESEND_TIMEOUT: Duration = Duration::from_millis(50);
/// How long a client waits past its deadline for the outcome of the abort.
const ABORT_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time without a client, the transaction is left to the partition leaders.
const FINISH_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of transactions whose timings are kept.
pub(super) const COURSES_MAX: usize = 4096;

/// Who receives the outcome of a transaction.
#[derive(Clone, Copy, Debug)]
pub(super) enum Requester {
    /// Nobody: the node itself ends leases.
    Node,
    Client(Ticket),
}

/// The client that waits for the outcome.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) requester: Requester,
    /// When the transaction is ended if it is still undecided.
    pub(super) deadline: Instant,
    /// When its outcome is reported as unknown.
    unknown_at: Instant,
    pub(super) transact: Transact,
    received: Instant,
    tries: u32,
    rounds: u32,
    /// A leader may lack the space for it, so it does not restart.
    is_declined: bool,
}

impl Client {
    pub(super) fn new(requester: Requester, now: Instant, deadline: Instant, transact: Transact) -> Self {
        Self {
            requester,
            deadline,
            unknown_at: deadline + ABORT_TIMEOUT,
            transact,
            received: now,
            tries: 0,
            rounds: 0,
            is_declined: false,
        }
    }

    fn course(&self, now: Instant) -> TxnCourse {
        TxnCourse { tries: self.tries, rounds: self.rounds, took: now.since(self.received), has_failed_early: false }
    }
}

#[derive(Debug)]
struct Running {
    coordinator: Coordinator,
    client: Option<Client>,
    /// Its deadline has passed.
    is_ending: bool,
    since: Instant,
    /// When it first sent the messages whose responses it waits for.
    round_began: Instant,
    resend_timeout: Duration,
    resend_at: Instant,
}

/// What the node has to do about a transaction.
#[derive(Debug)]
pub(super) enum Action {
    /// Send this.
    Send(txn::To, txn::Message),
    /// Respond to the client.
    Reply(Requester, Response),
    /// Restart the transaction.
    Restart(Txn, Client),
    /// These partitions have refused a joint end of leases.
    Stalled(Vec<GroupId>),
}

/// The running coordinators, by transaction id.
#[derive(Debug, Default)]
pub(super) struct Coordinators {
    running: BTreeMap<TxnId, Box<Running>>,
    /// The most recent client transactions, with their timings and commit revisions.
    courses: BTreeMap<TxnId, (Txn, TxnCourse, Option<Revision>)>,
    /// A moving average of the time that a round of messages has taken.
    round_time: Duration,
    pub(super) counts: TxnCounts,
}

impl Coordinators {
    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// The transactions for which a client waits.
    pub(super) fn undecided(&self) -> impl Iterator<Item = &Client> {
        self.running.values().rev().filter_map(|running| running.client.as_ref())
    }

    pub(super) fn has(&self, id: TxnId) -> bool {
        self.running.contains_key(&id)
    }

    /// A transaction that this node coordinates, or recently decided for a client.
    pub(super) fn find(&self, id: TxnId) -> Option<&Txn> {
        let decided = || self.courses.get(&id).map(|(txn, ..)| txn);
        self.running.get(&id).map(|running| running.coordinator.txn()).or_else(decided)
    }

    /// What a client's transaction took, so far if it is not decided.
    pub(super) fn course(&self, now: Instant, id: TxnId) -> Option<TxnCourse> {
        let running = || self.running.get(&id)?.client.as_ref().map(|client| client.course(now));
        self.courses.get(&id).map(|(_, course, _)| *course).or_else(running)
    }

    /// The client's transaction that committed, or failed early, at a revision.
    pub(super) fn committed_at(&self, revision: Revision) -> Option<TxnId> {
        self.courses.iter().find(|(_, (.., at))| *at == Some(revision)).map(|(id, _)| *id)
    }

    /// Begins a client's transaction.
    pub(super) fn begin(&mut self, now: Instant, txn: Txn, mut client: Client, actions: &mut Vec<Action>) {
        client.tries += 1;
        let isolation = Isolation::Ordered { fails_early: client.transact.fails_early };
        let parts = client.transact.parts.iter().map(|(group, part)| {
            let footprint = match client.requester {
                // The state machine lists the keys of the leases that end.
                Requester::Node => Footprint::default(),
                Requester::Client(_) => part.footprint.clone(),
            };
            (*group, Prepare { txn: txn.clone(), footprint, operations: part.operations.clone(), isolation })
        });
        let (parts, mut effects) = (parts.collect(), Vec::new());
        let coordinator = Coordinator::begin(txn, parts, &mut effects);
        self.run(now, coordinator, Some(client), effects, actions);
    }

    /// Ends a transaction in place of its coordinator, or tells the local coordinator to end it.
    pub(super) fn recover(&mut self, now: Instant, txn: &Txn, by: TxnId, actions: &mut Vec<Action>) {
        if let Some(running) = self.running.get_mut(&txn.id) {
            let mut effects = Vec::new();
            running.coordinator.end(&mut effects);
            return self.collect(now, txn.id, effects, actions);
        }
        self.counts.recovered += 1;
        let mut effects = Vec::new();
        let coordinator = Coordinator::recover(txn.clone(), by, &mut effects);
        self.run(now, coordinator, None, effects, actions);
    }

    /// Ensures that all participants learn the outcome of a transaction.
    pub(super) fn finish(
        &mut self,
        now: Instant,
        txn: &Txn,
        by: TxnId,
        outcome: Option<Outcome>,
        actions: &mut Vec<Action>,
    ) {
        if !self.has(txn.id) {
            let mut effects = Vec::new();
            let coordinator = Coordinator::finish(txn.clone(), by, outcome, &mut effects);
            self.run(now, coordinator, None, effects, actions);
        }
    }

    fn run(
        &mut self,
        now: Instant,
        coordinator: Coordinator,
        client: Option<Client>,
        effects: Vec<Effect>,
        actions: &mut Vec<Action>,
    ) {
        let id = coordinator.txn().id;
        let resend_timeout = self.first_timeout();
        let resend_at = now + resend_timeout;
        let running =
            Running { coordinator, client, is_ending: false, since: now, round_began: now, resend_timeout, resend_at };
        self.running.insert(id, Box::new(running));
        self.collect(now, id, effects, actions);
    }

    /// How long the messages of a new round wait for their responses.
    fn first_timeout(&self) -> Duration {
        if self.running.len() > BUSY_TRANSACTIONS {
            (self.round_time * 2).clamp(RESEND_TIMEOUT, RESEND_TIMEOUT_MAX)
        } else {
            RESEND_TIMEOUT
        }
    }

    /// Handles a group's response.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        group: GroupId,
        id: TxnId,
        response: txn::Response,
        actions: &mut Vec<Action>,
    ) {
        let timeout = self.first_timeout();
        let Some(running) = self.running.get_mut(&id) else { return };
        let mut effects = Vec::new();
        running.coordinator.receive(group, response, choose_branches, &mut effects);
        if effects.iter().any(|effect| matches!(effect, Effect::Send(..))) {
            let took = now.since(running.round_began).min(RESEND_TIMEOUT_MAX);
            self.round_time = (self.round_time * (AVERAGED_ROUNDS - 1) + took) / AVERAGED_ROUNDS;
            running.round_began = now;
            running.resend_timeout = timeout;
            running.resend_at = now + timeout;
        }
        self.collect(now, id, effects, actions);
    }

    /// A message of a transaction was for a group that has been removed.
    pub(super) fn on_removed(&mut self, now: Instant, group: GroupId, id: TxnId, actions: &mut Vec<Action>) {
        let Some(running) = self.running.get_mut(&id) else { return };
        let mut effects = Vec::new();
        running.coordinator.on_removed(group, &mut effects);
        self.collect(now, id, effects, actions);
    }

    /// Ends a transaction for which a leader may lack space.
    pub(super) fn on_declined(&mut self, now: Instant, id: TxnId, actions: &mut Vec<Action>) {
        let Some(running) = self.running.get_mut(&id) else { return };
        let Some(client) = &mut running.client else { return };
        client.is_declined = true;
        let mut effects = Vec::new();
        running.coordinator.end(&mut effects);
        self.collect(now, id, effects, actions);
    }

    /// Resends overdue messages, or all if `is_lost`.
    pub(super) fn resend(&mut self, now: Instant, is_lost: bool, actions: &mut Vec<Action>) {
        let is_due = |running: &Running| is_lost || running.resend_at <= now;
        let ids: Vec<_> = self.running.iter().filter(|(_, running)| is_due(running)).map(|(id, _)| *id).collect();
        for id in ids {
            let running = self.running.get_mut(&id).expect("listed above");
            running.resend_timeout =
                if is_lost { TAKEOVER_RESEND_TIMEOUT } else { (running.resend_timeout * 2).min(RESEND_TIMEOUT_MAX) };
            // Jitter, so that one of several competing coordinators wins.
            running.resend_at = now + running.resend_timeout + Duration::from_millis(id.number % 64);
            let mut effects = Vec::new();
            running.coordinator.repeat(&mut effects);
            self.collect(now, id, effects, actions);
        }
    }

    /// Ends the transactions whose deadline has passed, and responds to clients that would wait too long.
    pub(super) fn expire(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let mut ending = Vec::new();
        self.running.retain(|id, running| {
            let deadline = running.client.as_ref().map(|client| client.deadline);
            if deadline.is_some_and(|deadline| deadline <= now) && !running.is_ending {
                running.is_ending = true;
                ending.push(*id);
            }
            if let Some(client) = running.client.take_if(|client| client.unknown_at <= now) {
                let reply = Action::Reply(client.requester, Response::Unknown(Uncertainty::Timeout));
                self.counts.count(running.coordinator.txn(), &reply);
                actions.push(reply);
            }
            running.client.is_some() || now < running.since + FINISH_TIMEOUT
        });
        for id in ending {
            let mut effects = Vec::new();
            if let Some(running) = self.running.get_mut(&id) {
                running.coordinator.end(&mut effects);
            }
            self.collect(now, id, effects, actions);
        }
    }

    fn collect(&mut self, now: Instant, id: TxnId, effects: Vec<Effect>, actions: &mut Vec<Action>) {
        let has_round = effects.iter().any(|effect| matches!(effect, Effect::Send(..)));
        self.counts.rounds += u64::from(has_round);
        // What is sent after the decision is no round that the client waits for.
        if has_round
            && !effects.iter().any(|effect| matches!(effect, Effect::Decided(_)))
            && let Some(client) = self.running.get_mut(&id).and_then(|running| running.client.as_mut())
        {
            client.rounds += 1;
        }
        for effect in effects {
            match effect {
                Effect::Send(to, message) => actions.push(Action::Send(to, message)),
                Effect::Decided(verdict) => {
                    let running = self.running.get_mut(&id).expect("a coordinator decides before it is removed");
                    running.since = now;
                    if let Some(client) = running.client.take() {
                        let failed_at = early_failure(running.coordinator.votes());
                        let course = TxnCourse { has_failed_early: failed_at.is_some(), ..client.course(now) };
                        let revision = match &verdict {
                            Verdict::Decided(Outcome::Committed { revision, .. }) => Some(*revision),
                            _ => failed_at,
                        };
                        self.courses.insert(id, (running.coordinator.txn().clone(), course, revision));
                        if self.courses.len() > COURSES_MAX {
                            self.courses.pop_first();
                        }
                        if matches!(client.requester, Requester::Node) && client.transact.parts.len() > 1 {
                            actions.push(Action::Stalled(stalls::refusing(running.coordinator.votes())));
                        }
                        let next = decided(now, &running.coordinator, client, verdict);
                        self.counts.count(running.coordinator.txn(), &next);
                        actions.push(next);
                    }
                }
                Effect::Over => drop(self.running.remove(&id)),
            }
        }
    }
}

/// The response to the client, or a restart.
fn decided(now: Instant, coordinator: &Coordinator, client: Client, verdict: Verdict) -> Action {
    let votes = coordinator.votes();
    let evaluations = || votes.values().map(|vote| vote.evaluation.clone()).collect();
    if let Some(vote) = votes.values().find(|vote| vote.kind == VoteKind::Abort) {
        let evaluations = vec![vote.evaluation.clone()];
        let response = match early_failure(votes) {
            Some(revision) => Response::Committed { revision, evaluations },
            None => Response::Aborted { evaluations },
        };
        return Action::Reply(client.requester, response);
    }
    let have_all_voted = votes.len() == coordinator.txn().participants().len() && commit_revision(votes).is_some();
    let response = match verdict {
        Verdict::Decided(Outcome::Committed { revision, .. }) if have_all_voted => {
            Response::Committed { revision, evaluations: evaluations() }
        }
        Verdict::Decided(Outcome::Aborted) if have_all_voted && choose_branches(votes).is_none() => {
            Response::Aborted { evaluations: evaluations() }
        }
        Verdict::Decided(Outcome::Aborted) if client.is_declined => {
            Response::Aborted { evaluations: vec![Evaluation::no_space().encode()] }
        }
        Verdict::Decided(Outcome::Aborted) if now < client.deadline => {
            return Action::Restart(coordinator.txn().clone(), client);
        }
        Verdict::Decided(Outcome::Aborted) => Response::TimedOut,
        // Another node committed it and has the evaluations, or its record was deleted.
        Verdict::Decided(Outcome::Committed { .. }) | Verdict::Unknown => Response::Unknown(Uncertainty::LeaderFailed),
    };
    Action::Reply(client.requester, response)
}

/// The revision at which a compare is false, if that has ended a transaction whose failure branch is empty.
fn early_failure(votes: &BTreeMap<GroupId, Vote>) -> Option<Revision> {
    let vote = votes.values().find(|vote| vote.kind == VoteKind::Abort)?;
    mvcc::cross_partition::decide(std::iter::once(vote)).map(|_| vote.revision)
}

/// Which lists of operations run; nothing if the transaction cannot.
fn choose_branches(votes: &BTreeMap<GroupId, Vote>) -> Option<Bytes> {
    mvcc::cross_partition::decide(votes.values())
}
