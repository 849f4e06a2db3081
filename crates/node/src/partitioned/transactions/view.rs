//! Transactions over several partitions, for operators: who takes part, how far each is, and who waits for it.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{GroupId, Instant, Revision};
use txn::{Outcome, Progress, Record, Txn, TxnId};

use super::Transactions;
use super::coordinators::Due;
use super::site::Site;
use crate::node::Node;
use crate::protocol::effect::{Effect, Response};
use crate::protocol::event::Ticket;

/// Transactions told at a time.
const TOLD_MAX: usize = 1000;

/// How far a transaction is in one partition, as this node has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnProgress {
    /// It has not prepared, or it is forgotten.
    Unknown,
    /// It holds its locks since this revision.
    Prepared(Revision),
    /// It is done, at this revision.
    Committed(Revision),
    /// Nothing was done.
    Aborted,
}

/// What somebody wants to know of transactions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnQuery {
    /// All that are open, or wait for their first locks.
    Open,
    /// The one of this name, also if it was over a moment ago.
    Named(TxnId),
    /// The same, by the revision at which it was committed.
    CommittedAt(Revision),
}

/// A transaction over several partitions, as this node has it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnView {
    /// Which.
    pub txn: Txn,
    /// Since when it is open; nothing if it is over here.
    pub age: Option<Duration>,
    /// How far it is in each partition.
    pub parts: Vec<TxnPartView>,
    /// What its client had to wait for, if that is or was here.
    pub course: Option<TxnCourse>,
}

/// A transaction in one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnPartView {
    /// The partition's group.
    pub group: GroupId,
    /// How far it is.
    pub progress: TxnProgress,
    /// What only the partition's leader knows.
    pub at_leader: Option<TxnAtLeader>,
}

/// What the leader of a partition knows of a transaction.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TxnAtLeader {
    /// Transactions whose locks it waits for.
    pub waits_for: Vec<TxnId>,
    /// Transactions that wait for its locks.
    pub waiting: Vec<TxnId>,
    /// Requests of this partition alone that do.
    pub waiting_writes: usize,
    /// When it took its steps.
    pub steps: TxnSteps,
}

/// When a transaction took its steps in a partition, since its leader heard of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TxnSteps {
    /// It had all its locks.
    pub locked: Option<Duration>,
    /// It had its revision.
    pub stamped: Option<Duration>,
    /// It was in the log, and applied: the partition has voted.
    pub prepared: Option<Duration>,
    /// Its end was applied, and its locks were free.
    pub finished: Option<Duration>,
}

/// What a client had to wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TxnCourse {
    /// How often it began: once, and again whenever it had to give way to an older request.
    pub tries: u32,
    /// Rounds of messages to partitions before the decision.
    pub rounds: u32,
    /// From the request to the decision.
    pub took: Duration,
}

fn progress(record: &Record) -> TxnProgress {
    match &record.progress {
        Progress::Open { .. } => {
            TxnProgress::Prepared(record.vote.as_ref().map_or(Revision::default(), |vote| vote.revision))
        }
        Progress::Closed(Outcome::Committed { revision, .. }) => TxnProgress::Committed(*revision),
        Progress::Closed(Outcome::Aborted) => TxnProgress::Aborted,
    }
}

impl Site {
    fn view(&self, group: GroupId, id: TxnId) -> TxnPartView {
        let at_leader = self.leads().then(|| {
            let steps = self.steps.get(&id).map(|(_, steps)| *steps).unwrap_or_default();
            let waits_for = self.participant.in_the_way_of(id).into_iter().collect();
            let mut view = TxnAtLeader { steps, waits_for, ..TxnAtLeader::default() };
            for waiting in self.participant.waiting_for(id) {
                match waiting {
                    Some(txn) => view.waiting.push(txn.id),
                    None => view.waiting_writes += 1,
                }
            }
            view
        });
        let record = self.known.records.get(&id);
        TxnPartView { group, progress: record.map_or(TxnProgress::Unknown, progress), at_leader }
    }

    /// A transaction of which this partition knows anything.
    fn find(&self, id: TxnId) -> Option<&Txn> {
        let record = self.known.records.get(&id).map(|record| &record.txn);
        let decision = || self.known.decisions.get(&id).map(|decision| &decision.txn);
        record.or_else(decision).or_else(|| self.participant.queued().find(|txn| txn.id == id))
    }

    /// When it was open first: since it has locks, or since it waits for them.
    fn since(&self, id: TxnId) -> Option<Instant> {
        let waits = || self.steps.get(&id).filter(|(_, steps)| steps.finished.is_none()).map(|(asked, _)| *asked);
        self.open.get(&id).copied().or_else(waits)
    }

    fn committed_at(&self, revision: Revision) -> Option<TxnId> {
        let is_meant = |record: &&Record| matches!(progress(record), TxnProgress::Committed(at) if at == revision);
        self.known.records.values().find(is_meant).map(|record| record.txn.id)
    }
}

impl Transactions {
    fn view(&self, now: Instant, id: TxnId) -> Option<TxnView> {
        let txn = self.sites.values().find_map(|site| site.find(id))?.clone();
        let parts = txn.participants().iter().filter_map(|group| Some(self.sites.get(group)?.view(*group, id)));
        let parts = parts.collect();
        let since = self.sites.values().filter_map(|site| site.since(id)).min();
        Some(TxnView {
            parts,
            age: since.map(|since| now.since(since)),
            course: self.coordinators.course(now, id),
            txn,
        })
    }

    fn asked_for(&self, query: TxnQuery) -> BTreeSet<TxnId> {
        match query {
            TxnQuery::Open => {
                let queued = |site: &Site| site.participant.queued().map(|txn| txn.id).collect::<Vec<_>>();
                self.sites.values().flat_map(|site| site.open.keys().copied().chain(queued(site))).collect()
            }
            TxnQuery::Named(id) => BTreeSet::from([id]),
            TxnQuery::CommittedAt(revision) => {
                let known_here = || self.sites.values().find_map(|site| site.committed_at(revision));
                self.coordinators.committed_at(revision).or_else(known_here).into_iter().collect()
            }
        }
    }
}

impl Node {
    /// Tells of transactions.
    pub(crate) fn tell_transactions(&mut self, now: Instant, ticket: Ticket, query: TxnQuery) {
        let views = self.transactions.as_ref().map_or_else(Vec::new, |transactions| {
            let ids = transactions.asked_for(query).into_iter().take(TOLD_MAX);
            ids.filter_map(|id| transactions.view(now, id)).collect()
        });
        self.effects.push(Effect::Reply(ticket, Response::Transactions(views)));
    }

    /// Ends a transaction in place of its coordinator. Answers with [`Response::Done`] as soon as that has begun, or
    /// with no transaction if this node knows of none with that name.
    pub(crate) fn end_transaction(&mut self, now: Instant, ticket: Ticket, id: TxnId) {
        let found = self.transactions.as_mut().and_then(|transactions| {
            let txn = transactions.view(now, id)?.txn;
            let (by, mut due): (_, Vec<Due>) = (transactions.new_id(), Vec::new());
            transactions.coordinators.recover(now, &txn, by, &mut due);
            transactions.take(now, due, &mut self.effects);
            Some(Response::Done)
        });
        self.effects.push(Effect::Reply(ticket, found.unwrap_or_else(|| Response::Transactions(Vec::new()))));
    }
}
