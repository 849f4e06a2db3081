//! Reports on cross-partition transactions for operators: their participants, their progress, and what waits for them.
//!
//! A report covers only the participants that this node holds. The host merges the reports of several nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{GroupId, Instant, Revision};
use txn::{Footprint, Lookup, Outcome, Txn, TxnId, Work};

use super::Transactions;
use super::site::Site;
use crate::partitioned::oracle_driver::Write;
use crate::protocol::{Response, Ticket, TxnAtLeader, TxnPartView, TxnProgress, TxnQuery, TxnView, TxnWait};
use crate::turn::Turn;

/// The most transactions in one response.
const REPORTED_MAX: usize = 1000;
/// The most transactions that are listed as ahead of one, and as behind it. On a hot key each conflicts with
/// all others, so complete lists would grow quadratically.
const NEIGHBOURS_MAX: usize = 8;
/// A wait is reported once it has lasted this long.
const LONG_WAIT: Duration = Duration::from_secs(1);

impl Site {
    fn progress(&self, id: TxnId) -> TxnProgress {
        if let Some((_, record)) = self.known.open.get(&id) {
            return match record.position() {
                None => TxnProgress::Prepared(record.open_at().unwrap_or_default()),
                Some(position) if position.branch.is_some() => TxnProgress::Decided(position.revision),
                Some(position) if record.vote.is_some() => TxnProgress::Voted(position.revision),
                Some(position) => TxnProgress::Queued(position.revision),
            };
        }
        match self.known.outcome(id) {
            Some(Outcome::Committed { revision, .. }) => TxnProgress::Committed(revision),
            Some(Outcome::Aborted) => TxnProgress::Aborted,
            None if self.participant.is_named(id) => TxnProgress::Named,
            None if self.participant.queued().any(|txn| txn.id == id) => TxnProgress::Waiting,
            None => TxnProgress::Unknown,
        }
    }

    fn view(&self, group: GroupId, id: TxnId) -> TxnPartView {
        let at_leader = self.leads().then(|| {
            let steps = self.steps.get(&id).map_or_default(|(_, steps)| *steps);
            let waits_for = self.participant.in_the_way_of(id).into_iter().collect();
            let mut view = TxnAtLeader { steps, waits_for, ..TxnAtLeader::default() };
            for waiting in self.participant.waiting_for(id) {
                match waiting {
                    Some(txn) => view.waiting.push(txn.id),
                    None => view.waiting_writes += 1,
                }
            }
            let revision = |id: &TxnId| self.known.open.get(id)?.1.open_at();
            view.waits_for.sort_by_cached_key(|id| revision(id).unwrap_or(Revision(i64::MAX)));
            view.waits_for.truncate(NEIGHBOURS_MAX);
            view.waiting_omitted = view.waiting.len().saturating_sub(NEIGHBOURS_MAX);
            view.waiting.truncate(NEIGHBOURS_MAX);
            view
        });
        TxnPartView { group, progress: self.progress(id), at_leader }
    }

    /// A transaction of which this partition knows anything.
    fn find(&self, id: TxnId) -> Option<Txn> {
        self.known.txn(id).or_else(|| self.participant.queued().find(|txn| txn.id == id).cloned())
    }

    /// When its record was opened, or else when this leader received it. `None` once it has finished.
    fn since(&self, id: TxnId) -> Option<Instant> {
        let waits =
            || self.steps.get(&id).filter(|(_, steps)| steps.finished.is_none()).map(|(requested, _)| *requested);
        self.known.open.get(&id).map(|(since, _)| *since).or_else(waits)
    }

    /// The requests that wait for others, with the time since their arrival, and their keys.
    fn waits(&self, now: Instant, request_timeout: Duration) -> impl Iterator<Item = (Duration, &Footprint)> {
        let received = move |id: &TxnId| self.steps.get(id).map(|(received, _)| *received);
        let at_leader = self.participant.unadmitted().filter_map(move |work| match work {
            Work::Prepare(part) => Some((now.since(received(&part.txn.id)?), &part.footprint)),
            Work::Write(keys, Write::Client(write)) => Some(((now + request_timeout).since(write.deadline), keys)),
            Work::Write(_, Write::Internal(_) | Write::Prepare(_)) => None,
        });
        let in_queue = self.participant.blocked().iter().filter_map(move |id| {
            let (opened, record) = self.known.open.get(id)?;
            Some((now.since(received(id).unwrap_or(*opened)), record.footprint()?))
        });
        at_leader.chain(in_queue)
    }
}

impl Transactions {
    /// The longest current wait in the partitions that this node leads, if it is long.
    pub(crate) fn long_wait(&self, now: Instant, request_timeout: Duration) -> Option<TxnWait> {
        let led = self.sites.iter().filter(|(_, site)| site.leads());
        let waits = led.flat_map(|(group, site)| site.waits(now, request_timeout).map(move |wait| (*group, wait)));
        let (group, (duration, footprint)) = waits.max_by_key(|(_, (duration, _))| *duration)?;
        if duration < LONG_WAIT {
            return None;
        }
        Some(TxnWait { group, key: self.sites[&group].participant.contended_key(footprint), duration })
    }

    fn view(&self, turn: &Turn, id: TxnId) -> Option<TxnView> {
        let (now, site) = (turn.now, |group: &GroupId| self.held_site(turn, *group));
        let is_elsewhere = |txn: &&Txn| txn.participants().iter().all(|group| site(group).is_none());
        let course = self.coordinators.course(now, id);
        // Only the coordinator knows the revision of an early failure, perhaps before its own replicas have a record.
        let has_failed_early = course.is_some_and(|course| course.has_failed_early);
        let coordinated = || self.coordinators.find(id).filter(|txn| has_failed_early || is_elsewhere(txn)).cloned();
        let txn = self.held_sites(turn).find_map(|site| site.find(id)).or_else(coordinated)?;
        let parts = txn.participants().iter().filter_map(|group| Some(site(group)?.view(*group, id)));
        let parts = parts.collect();
        let since = self.held_sites(turn).filter_map(|site| site.since(id)).min();
        Some(TxnView { parts, age: since.map(|since| now.since(since)), course, txn })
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
