//! The transactions that this node brings to their end.
//!
//! Invariant: a client is answered once. It hears "surely not done" only of what was decided so. A transaction that was
//! ended by others, because it was in the way of an older one, begins anew with the age that it had.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{GroupId, Instant, Revision};
use bytes::Bytes;
use mvcc::cross_partition::{Evaluation, judge};
use txn::coordinator::Effect;
use txn::{Answer, Coordinator, Outcome, Prepare, Txn, TxnId, Verdict, Vote};

use super::counts::TxnCounts;
use crate::protocol::{Response, Ticket, Transact, TxnCourse, Uncertainty};

/// For how long something may go unanswered before it is said again. Doubled each time.
const RESEND_TIMEOUT: Duration = Duration::from_millis(250);
const RESEND_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// The same when a partition has a new leader, which hears nothing before it knows all locks.
const TAKEOVER_RESEND_TIMEOUT: Duration = Duration::from_millis(50);
/// How long a client waits for the end of a transaction that is being ended because its time is up.
const ABORT_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time the leaders of the partitions look after it.
const FINISH_TIMEOUT: Duration = Duration::from_secs(10);
/// Transactions whose course is remembered.
pub(super) const COURSES_MAX: usize = 4096;

/// Whoever waits for the outcome.
#[derive(Debug)]
pub(super) struct Client {
    /// Nobody, if the node itself wants it done.
    pub(super) ticket: Option<Ticket>,
    pub(super) deadline: Instant,
    pub(super) transact: Transact,
    received: Instant,
    tries: u32,
    rounds: u32,
}

impl Client {
    pub(super) const fn new(ticket: Option<Ticket>, now: Instant, deadline: Instant, transact: Transact) -> Self {
        Self { ticket, deadline, transact, received: now, tries: 0, rounds: 0 }
    }

    fn course(&self, now: Instant) -> TxnCourse {
        TxnCourse { tries: self.tries, rounds: self.rounds, took: now.since(self.received) }
    }
}

#[derive(Debug)]
struct Running {
    coordinator: Coordinator,
    client: Option<Client>,
    /// Its time is up.
    is_ending: bool,
    since: Instant,
    resend_timeout: Duration,
    resend_at: Instant,
}

/// What the node has to do about a transaction.
#[derive(Debug)]
pub(super) enum Action {
    /// Send this.
    Send(txn::To, txn::Message),
    /// Answer the client.
    Reply(Option<Ticket>, Response),
    /// Begin it anew.
    Restart(Txn, Client),
}

/// By the names of the transactions.
#[derive(Debug, Default)]
pub(super) struct Coordinators {
    running: BTreeMap<TxnId, Running>,
    /// How clients were served, the last ones, and at which revision.
    courses: BTreeMap<TxnId, (TxnCourse, Option<Revision>)>,
    pub(super) counts: TxnCounts,
}

impl Coordinators {
    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    pub(super) fn has(&self, id: TxnId) -> bool {
        self.running.contains_key(&id)
    }

    /// What a client's transaction took, so far if it is not decided.
    pub(super) fn course(&self, now: Instant, id: TxnId) -> Option<TxnCourse> {
        let running = || self.running.get(&id)?.client.as_ref().map(|client| client.course(now));
        self.courses.get(&id).map(|(course, _)| *course).or_else(running)
    }

    /// The client's transaction that was committed at a revision.
    pub(super) fn committed_at(&self, revision: Revision) -> Option<TxnId> {
        self.courses.iter().find(|(_, (_, at))| *at == Some(revision)).map(|(id, _)| *id)
    }

    /// Begins a client's transaction.
    pub(super) fn begin(&mut self, now: Instant, txn: Txn, mut client: Client, actions: &mut Vec<Action>) {
        client.tries += 1;
        let parts = client.transact.parts.iter().map(|(group, part)| {
            let (footprint, operations) = (part.footprint.clone(), part.operations.clone());
            (*group, Prepare { txn: txn.clone(), footprint, operations })
        });
        let (parts, mut effects) = (parts.collect(), Vec::new());
        let coordinator = Coordinator::begin(txn, parts, &mut effects);
        self.run(now, coordinator, Some(client), effects, actions);
    }

    /// Ends somebody else's transaction, unless it is looked after here.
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

    /// Sees to it that all participants hear of the end of a transaction.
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
        let (id, resend_at) = (coordinator.txn().id, now + RESEND_TIMEOUT);
        let running =
            Running { coordinator, client, is_ending: false, since: now, resend_timeout: RESEND_TIMEOUT, resend_at };
        self.running.insert(id, running);
        self.collect(now, id, effects, actions);
    }

    /// A group has answered.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        group: GroupId,
        id: TxnId,
        answer: Answer,
        actions: &mut Vec<Action>,
    ) {
        let Some(running) = self.running.get_mut(&id) else { return };
        let mut effects = Vec::new();
        running.coordinator.receive(group, answer, choose_branches, &mut effects);
        self.collect(now, id, effects, actions);
    }

    /// Says again what may be lost.
    pub(super) fn resend(&mut self, now: Instant, is_lost: bool, actions: &mut Vec<Action>) {
        let is_due = |running: &Running| is_lost || running.resend_at <= now;
        let ids: Vec<_> = self.running.iter().filter(|(_, running)| is_due(running)).map(|(id, _)| *id).collect();
        for id in ids {
            let running = self.running.get_mut(&id).expect("listed above");
            running.resend_timeout =
                if is_lost { TAKEOVER_RESEND_TIMEOUT } else { (running.resend_timeout * 2).min(RESEND_TIMEOUT_MAX) };
            // Of several who try to decide one transaction, one has to be faster.
            running.resend_at = now + running.resend_timeout + Duration::from_millis(id.number % 64);
            let mut effects = Vec::new();
            running.coordinator.repeat(&mut effects);
            self.collect(now, id, effects, actions);
        }
    }

    /// Ends transactions whose time is up, and answers clients who would wait for too long.
    pub(super) fn expire(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let mut ending = Vec::new();
        self.running.retain(|id, running| {
            let deadline = running.client.as_ref().map(|client| client.deadline);
            if deadline.is_some_and(|deadline| deadline <= now) && !running.is_ending {
                running.is_ending = true;
                ending.push(*id);
            }
            if deadline.is_some_and(|deadline| deadline + ABORT_TIMEOUT <= now)
                && let Some(client) = running.client.take()
            {
                self.counts.unknown += 1;
                actions.push(Action::Reply(client.ticket, Response::Unknown(Uncertainty::Timeout)));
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
                    let running = self.running.get_mut(&id).expect("it has decided");
                    running.since = now;
                    if let Some(client) = running.client.take() {
                        let revision = match &verdict {
                            Verdict::Decided(Outcome::Committed { revision, .. }) => Some(*revision),
                            _ => None,
                        };
                        self.courses.insert(id, (client.course(now), revision));
                        if self.courses.len() > COURSES_MAX {
                            self.courses.pop_first();
                        }
                        let next = decided(now, &running.coordinator, client, verdict);
                        self.counts.count(&next);
                        actions.push(next);
                    }
                }
                Effect::Over => drop(self.running.remove(&id)),
            }
        }
    }
}

/// What becomes of the client.
fn decided(now: Instant, coordinator: &Coordinator, client: Client, verdict: Verdict) -> Action {
    let votes = coordinator.votes();
    let evaluations = || votes.values().map(|vote| vote.evaluation.clone()).collect();
    let have_all_voted = votes.len() == coordinator.txn().participants().len();
    let response = match verdict {
        Verdict::Decided(Outcome::Committed { revision, .. }) if have_all_voted => {
            Response::Committed { revision, evaluations: evaluations() }
        }
        Verdict::Decided(Outcome::Aborted) if have_all_voted && choose_branches(votes).is_none() => {
            Response::Aborted { evaluations: evaluations() }
        }
        Verdict::Decided(Outcome::Aborted) if now < client.deadline => {
            return Action::Restart(coordinator.txn().clone(), client);
        }
        Verdict::Decided(Outcome::Aborted) => Response::TimedOut,
        // It was committed by others, who know what was found, or is forgotten.
        Verdict::Decided(Outcome::Committed { .. }) | Verdict::Unknown => Response::Unknown(Uncertainty::LeaderFailed),
    };
    Action::Reply(client.ticket, response)
}

/// Which lists of operations run; nothing if the transaction cannot.
fn choose_branches(votes: &BTreeMap<GroupId, Vote>) -> Option<Bytes> {
    let evaluations = votes.values().map(|vote| Evaluation::decode(vote.evaluation.clone()));
    let evaluations: Vec<_> = evaluations.collect::<Result<_, _>>().ok()?;
    judge(&evaluations).ok().map(|chosen| chosen.encode())
}
