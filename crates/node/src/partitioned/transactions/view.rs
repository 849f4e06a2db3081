//! Reports on cross-partition transactions for operators: their participants, their progress, and what waits for them.
//!
//! A report covers only the participants that this node holds. The host merges the reports of several nodes.

use std::collections::BTreeSet;

use base::{GroupId, Instant, Revision};
use txn::{Outcome, Progress, Record, Txn, TxnId};

use super::Transactions;
use super::site::Site;
use crate::protocol::{Response, Ticket, TxnAtLeader, TxnPartView, TxnProgress, TxnQuery, TxnView};
use crate::turn::Turn;

/// The most transactions in one response.
const REPORTED_MAX: usize = 1000;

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
        let waits =
            || self.steps.get(&id).filter(|(_, steps)| steps.finished.is_none()).map(|(requested, _)| *requested);
        self.open.get(&id).copied().or_else(waits)
    }

    fn committed_at(&self, revision: Revision) -> Option<TxnId> {
        let is_meant = |record: &&Record| matches!(progress(record), TxnProgress::Committed(at) if at == revision);
        self.known.records.values().find(is_meant).map(|record| record.txn.id)
    }
}

impl Transactions {
    fn view(&self, turn: &Turn, id: TxnId) -> Option<TxnView> {
        let (now, site) = (turn.now, |group: &GroupId| self.held_site(turn, *group));
        let is_elsewhere = |txn: &&Txn| txn.participants().iter().all(|group| site(group).is_none());
        let coordinated = || self.coordinators.find(id).filter(is_elsewhere);
        let txn = self.held_sites(turn).find_map(|site| site.find(id)).or_else(coordinated)?.clone();
        let parts = txn.participants().iter().filter_map(|group| Some(site(group)?.view(*group, id)));
        let parts = parts.collect();
        let since = self.held_sites(turn).filter_map(|site| site.since(id)).min();
        Some(TxnView {
            parts,
            age: since.map(|since| now.since(since)),
            course: self.coordinators.course(now, id),
            txn,
        })
    }

    fn select(&self, turn: &Turn, query: TxnQuery) -> BTreeSet<TxnId> {
        match query {
            TxnQuery::Open => {
                let queued = |site: &Site| site.participant.queued().map(|txn| txn.id).collect::<Vec<_>>();
                self.held_sites(turn).flat_map(|site| site.open.keys().copied().chain(queued(site))).collect()
            }
            TxnQuery::Named(id) => BTreeSet::from([id]),
            TxnQuery::CommittedAt(revision) => {
                let known_here = || self.held_sites(turn).find_map(|site| site.committed_at(revision));
                self.coordinators.committed_at(revision).or_else(known_here).into_iter().collect()
            }
        }
    }

    /// Responds with the transactions that match a query.
    pub(crate) fn report(&self, turn: &mut Turn, ticket: Ticket, query: TxnQuery) {
        let views =
            self.select(turn, query).into_iter().take(REPORTED_MAX).filter_map(|id| self.view(turn, id)).collect();
        turn.reply(ticket, Response::Transactions(views));
    }

    /// Ends a transaction in place of its coordinator. Responds with [`Response::Done`] as soon as that has started, or
    /// with an empty list if this node does not know the id.
    pub(crate) fn end(&mut self, turn: &mut Turn, ticket: Ticket, id: TxnId) {
        let Some(view) = self.view(turn, id) else { return turn.reply(ticket, Response::Transactions(Vec::new())) };
        let (by, mut actions) = (self.new_id(), Vec::new());
        self.coordinators.recover(turn.now, &view.txn, by, &mut actions);
        self.run_actions(turn, actions);
        turn.reply(ticket, Response::Done);
    }
}
