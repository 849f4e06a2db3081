//! Reports on cross-partition transactions for operators: their participants, their progress, and what waits for them.
//!
//! A report covers only the participants that this node holds. The host merges the reports of several nodes.

use std::collections::BTreeSet;

use base::{GroupId, Instant, Revision};
use txn::{Lookup, Outcome, Txn, TxnId};

use super::Transactions;
use super::site::Site;
use crate::protocol::{Response, Ticket, TxnAtLeader, TxnPartView, TxnProgress, TxnQuery, TxnView};
use crate::turn::Turn;

/// The most transactions in one response.
const REPORTED_MAX: usize = 1000;

impl Site {
    fn progress(&self, id: TxnId) -> TxnProgress {
        if let Some((_, record)) = self.known.open.get(&id) {
            return TxnProgress::Prepared(record.vote.as_ref().map_or(Revision::default(), |vote| vote.revision));
        }
        match self.known.outcome(id) {
            Some(Outcome::Committed { revision, .. }) => TxnProgress::Committed(revision),
            Some(Outcome::Aborted) => TxnProgress::Aborted,
            None => TxnProgress::Unknown,
        }
    }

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
        TxnPartView { group, progress: self.progress(id), at_leader }
    }

    /// A transaction of which this partition knows anything.
    fn find(&self, id: TxnId) -> Option<Txn> {
        self.known.txn(id).or_else(|| self.participant.queued().find(|txn| txn.id == id).cloned())
    }

    /// When it was open first: since it has locks, or since it waits for them.
    fn since(&self, id: TxnId) -> Option<Instant> {
        let waits =
            || self.steps.get(&id).filter(|(_, steps)| steps.finished.is_none()).map(|(requested, _)| *requested);
        self.known.open.get(&id).map(|(since, _)| *since).or_else(waits)
    }
}

impl Transactions {
    fn view(&self, turn: &Turn, id: TxnId) -> Option<TxnView> {
        let (now, site) = (turn.now, |group: &GroupId| self.held_site(turn, *group));
        let is_elsewhere = |txn: &&Txn| txn.participants().iter().all(|group| site(group).is_none());
        let coordinated = || self.coordinators.find(id).filter(is_elsewhere).cloned();
        let txn = self.held_sites(turn).find_map(|site| site.find(id)).or_else(coordinated)?;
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
                self.held_sites(turn).flat_map(|site| site.known.open.keys().copied().chain(queued(site))).collect()
            }
            TxnQuery::Named(id) => BTreeSet::from([id]),
            TxnQuery::CommittedAt(revision) => {
                let known_here = || self.held_sites(turn).find_map(|site| site.known.committed_at(revision));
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
