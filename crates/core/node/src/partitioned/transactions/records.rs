//! The transaction records of one partition, as its state machine has reported them.
//!
//! Invariant: an open record is the state machine's own, shared and not copied. Of a closed record or a decision record
//! only a [`Summary`] is kept, whose size does not depend on the keys and values of the transaction.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{Instant, Revision};
use mvcc::{TxnRecords, TxnStep};
use txn::{Entry, IdMap, Lookup, Outcome, Record, Response, Status, Summary, Txn, TxnId};

/// The transactions that a partition has not forgotten.
#[derive(Debug, Default)]
pub(super) struct Records {
    /// The open records, each with the time at which it was first reported.
    pub(super) open: BTreeMap<TxnId, (Instant, Arc<Record>)>,
    /// The other transactions, each with the start of its retention.
    retained: IdMap<(Instant, Summary)>,
    pub(super) floor: Revision,
    /// The highest revision at which any of them began, including those that have been forgotten since.
    pub(super) last_begin: Revision,
    /// A reused buffer.
    buffer: Vec<u8>,
}

impl Records {
    pub(super) fn load(kept: TxnRecords, now: Instant) -> Self {
        let mut records = Self { floor: kept.floor, ..Self::default() };
        kept.records.into_iter().for_each(|record| records.on_record(now, &Arc::new(record)));
        kept.decisions.iter().for_each(|decision| records.on_decision(now, &decision.txn));
        records
    }

    /// Follows a step of the state machine.
    pub(super) fn follow(&mut self, now: Instant, step: &TxnStep) {
        self.floor = step.floor;
        for record in &step.advanced {
            self.on_record(now, record);
        }
        if let Some(record) = &step.record {
            self.on_record(now, record);
        } else if let Entry::Forget(ids) = &step.entry {
            ids.iter().for_each(|id| self.retained.remove(*id));
        } else if let (Some(txn), Some(Response::Promised { .. } | Response::Accepted(_))) =
            (step.entry.txn(), &step.response)
        {
            self.on_decision(now, txn);
        }
    }

    fn on_record(&mut self, now: Instant, record: &Arc<Record>) {
        let txn = &record.txn;
        self.last_begin = self.last_begin.max(txn.begin);
        if record.outcome().is_none() {
            // A decision record may have come first.
            self.retained.remove(txn.id);
            let since = self.open.get(&txn.id).map_or(now, |(since, _)| *since);
            self.open.insert(txn.id, (since, Arc::clone(record)));
        } else if self.open.remove(&txn.id).is_some() || matches!(self.status(txn.id), Status::Absent) {
            self.retained
                .insert(txn.id, (now, Summary::new(txn, record.outcome(), record.vote.is_some(), &mut self.buffer)));
        }
    }

    fn on_decision(&mut self, now: Instant, txn: &Txn) {
        self.last_begin = self.last_begin.max(txn.begin);
        if !self.open.contains_key(&txn.id) && self.retained.get(txn.id).is_none() {
            self.retained.insert(txn.id, (now, Summary::new(txn, None, false, &mut self.buffer)));
        }
    }

    /// A transaction that has a record or a decision record.
    pub(super) fn txn(&self, id: TxnId) -> Option<Txn> {
        let retained = || self.retained.get(id).map(|(_, summary)| summary.unpack(id).0);
        self.open.get(&id).map(|(_, record)| record.txn.clone()).or_else(retained)
    }

    /// The transaction that committed at a revision.
    pub(super) fn committed_at(&self, at: Revision) -> Option<TxnId> {
        let is_meant = Summary::committed_at(at);
        self.retained.iter().find(|(_, (_, summary))| is_meant(summary)).map(|(id, _)| id)
    }

    /// The number of transactions that are not open.
    pub(super) const fn retained(&self) -> usize {
        self.retained.len()
    }

    /// The transactions that were retained for `retention`, and the oldest ones beyond `count_max`. Their retention
    /// restarts, so they are returned again if they cannot be forgotten.
    pub(super) fn take_expired(
        &mut self,
        now: Instant,
        retention: Duration,
        count_max: usize,
    ) -> Vec<(Txn, Option<Outcome>)> {
        let mut retention = retention;
        if self.retained.len() > count_max {
            let mut ages: Vec<Duration> = self.retained.iter().map(|(_, (since, _))| now.since(*since)).collect();
            retention = retention.min(*ages.select_nth_unstable(count_max).1);
        }
        let mut expired = Vec::new();
        for (id, (since, summary)) in self.retained.iter_mut().filter(|(_, (since, _))| now >= *since + retention) {
            *since = now;
            expired.push(summary.unpack(id));
        }
        expired
    }
}

impl Lookup for Records {
    fn status(&self, id: TxnId) -> Status<'_> {
        if let Some((_, record)) = self.open.get(&id) {
            return Status::Open(record);
        }
        match self.retained.get(id) {
            Some((_, summary)) if summary.has_outcome() => Status::Closed { has_voted: summary.has_voted() },
            _ => Status::Absent,
        }
    }

    fn outcome(&self, id: TxnId) -> Option<Outcome> {
        self.retained.get(id)?.1.unpack(id).1
    }

    fn forgotten_to(&self) -> Revision {
        self.floor
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use base::{GroupId, NodeId};
    use txn::{Attempt, CommitProtocol, Progress, Vote};

    use super::*;

    fn numbered(number: u64) -> Txn {
        let id = TxnId { node: NodeId(u64::MAX - number % 3), number };
        Txn::new(id, Revision(1 << 32), [GroupId(1), GroupId(2)], CommitProtocol::TwoPhase, &[]).unwrap()
    }

    fn step(entry: Entry) -> TxnStep {
        TxnStep {
            entry,
            response: None,
            record: None,
            advanced: mvcc::Advanced::new(),
            with_reads: BTreeMap::new(),
            is_paused: false,
            examined: 0,
            floor: Revision(0),
        }
    }

    fn second(number: u64) -> Instant {
        Instant(number * 1_000_000)
    }

    /// Commits a transaction with a large vote, at the second of its number.
    fn commit(records: &mut Records, number: u64) {
        let (txn, revision) = (numbered(number), Revision(1 << 33));
        let outcome = Outcome::Committed { revision, branch: vec![0].into() };
        let vote = Some(Vote { revision, evaluation: vec![0; 1000].into(), kind: txn::VoteKind::Complete });
        let record = Record { txn: txn.clone(), vote, progress: Progress::Closed(outcome.clone()) };
        records
            .follow(second(number), &TxnStep { record: Some(Arc::new(record)), ..step(Entry::Finish(txn, outcome)) });
    }

    fn expired(records: &mut Records, now_s: u64, count_max: usize) -> Vec<u64> {
        let expired = records.take_expired(second(now_s), Duration::from_secs(30), count_max);
        let mut numbers: Vec<u64> = expired.iter().map(|(txn, _)| txn.id.number).collect();
        numbers.sort_unstable();
        numbers
    }

    #[test]
    fn a_finished_transaction_takes_at_most_50_bytes() {
        let mut records = Records::default();
        let used = allocation_counter::measure(|| (0..10_000).for_each(|number| commit(&mut records, number)));
        assert_eq!(records.retained(), 10_000);
        assert!(used.bytes_current <= 50 * 10_000, "{used:?}");
    }

    #[test]
    fn the_oldest_records_expire_by_age_or_by_count() {
        let mut records = Records::default();
        (1..=6).for_each(|number| commit(&mut records, number));
        assert_eq!(expired(&mut records, 10, 6), [0; 0]);
        assert_eq!(expired(&mut records, 10, 4), [1, 2]);
        records.follow(second(10), &step(Entry::Forget(vec![numbered(1).id])));
        assert_eq!(expired(&mut records, 34, 6), [3, 4]);
        assert_eq!(expired(&mut records, 40, 6), [2, 5, 6], "the second one was not forgotten");
    }

    #[test]
    fn a_decision_record_is_retained_but_is_not_an_outcome() {
        let (mut records, txn) = (Records::default(), numbered(1));
        let accept = step(Entry::Accept(txn.clone(), Attempt::FIRST, Outcome::Aborted, false));
        records.follow(second(0), &TxnStep { response: Some(Response::Accepted(Attempt::FIRST)), ..accept });
        assert_matches!(records.status(txn.id), Status::Absent);
        assert_eq!(expired(&mut records, 30, 1), [1]);
        commit(&mut records, 1);
        assert_matches!(records.status(txn.id), Status::Closed { has_voted: true });
    }
}
