//! One partition on this node: its locks, and its transaction records as applied here.
//!
//! Invariant: the records equal those of the partition's state machine, as far as the host has reported them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::{Fault, GroupId, Instant, Revision};
use bytes::Bytes;
use mvcc::{TxnRecords, TxnStep};
use txn::{Data, Entry, Memory, Outcome, Participant, Progress, Record, Role, Store, Txn, TxnId};

use super::coordinators::COURSES_MAX;
use super::unapplied::Unapplied;
use crate::partitioned::oracle_driver::Write;
use crate::protocol::TxnSteps;

/// The transaction state of one partition.
#[derive(Debug)]
pub(super) struct Site {
    pub(super) participant: Participant<Write>,
    pub(super) known: Records,
    pub(super) role: Role,
    pub(super) unapplied: Unapplied,
    /// Since when transactions are open here.
    pub(super) open: BTreeMap<TxnId, Instant>,
    /// When the coordinator of each unfinished transaction last sent this leader a prepare.
    pub(super) requested: BTreeMap<TxnId, Instant>,
    /// Since when older requests wait for them.
    pub(super) blocking: BTreeMap<TxnId, Instant>,
    /// When a transaction took its steps here, while this node led the partition.
    pub(super) steps: BTreeMap<TxnId, (Instant, TxnSteps)>,
    /// The transactions that finished or were decided here, in that order.
    pub(super) over: VecDeque<(Instant, TxnId)>,
}

impl Site {
    pub(super) fn new(group: GroupId, now: Instant) -> Self {
        Self::load(group, TxnRecords::default(), now)
    }

    pub(super) fn load(group: GroupId, kept: TxnRecords, now: Instant) -> Self {
        let known = Records {
            records: kept.records.into_iter().map(|record| (record.txn.id, record)).collect(),
            decisions: kept.decisions.into_iter().map(|decision| (decision.txn.id, decision)).collect(),
            floor: kept.floor,
            data: Applied,
        };
        let is_open = |record: &&Record| matches!(record.progress, Progress::Open { .. });
        let open = || known.records.values().filter(is_open);
        let over = known.records.values().filter(|record| !is_open(record)).map(|record| record.txn.id);
        let over = over.chain(known.decisions.keys().copied()).map(|id| (now, id)).collect();
        Self {
            participant: Participant::new(group, open().cloned()),
            role: Role::Follower,
            unapplied: Unapplied::default(),
            open: open().map(|record| (record.txn.id, now)).collect(),
            requested: BTreeMap::new(),
            blocking: BTreeMap::new(),
            steps: BTreeMap::new(),
            over,
            known,
        }
    }

    /// Whether this node leads the partition, and knows all its locks.
    pub(super) fn leads(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// The highest revision at which a transaction with a record or a decision here began.
    pub(super) fn last_begin(&self) -> Revision {
        let recorded = self.known.records.values().map(|record| record.txn.begin);
        recorded.chain(self.known.decisions.values().map(|decision| decision.txn.begin)).max().unwrap_or_default()
    }

    /// The transactions that finished at least `age` ago and still have records. Each is returned again after `age`.
    pub(super) fn take_old(&mut self, now: Instant, age: Duration) -> Vec<(Txn, Option<Outcome>)> {
        let mut old = Vec::new();
        while let Some((_, id)) = self.over.pop_front_if(|(since, _)| now >= *since + age) {
            if let Some(known) = self.ended(id) {
                old.push(known);
                self.over.push_back((now, id));
            }
        }
        old
    }

    /// This node is to prepare a transaction here.
    pub(super) fn begin(&mut self, now: Instant, id: TxnId) {
        self.requested.insert(id, now);
        self.steps.entry(id).or_insert_with(|| (now, TxnSteps::default()));
        // One that is never prepared anywhere is never forgotten either.
        if self.steps.len() > COURSES_MAX {
            self.steps.pop_first();
        }
    }

    /// A transaction has taken a step here.
    pub(super) fn step(&mut self, now: Instant, id: TxnId, step: impl FnOnce(&mut TxnSteps) -> &mut Option<Duration>) {
        if let Some((requested, steps)) = self.steps.get_mut(&id) {
            step(steps).get_or_insert(now.since(*requested));
        }
    }

    fn follow(&mut self, step: &TxnStep) -> Result<(), Fault> {
        if let Entry::Forget(forgotten) = &step.entry {
            for id in forgotten {
                self.steps.remove(id);
            }
        }
        match (&step.entry, step.entry.txn()) {
            (Entry::Prepare(_) | Entry::Finish(..) | Entry::Veto(_), Some(txn)) => {
                self.known.set_record(txn.id, step.record.clone());
            }
            // These need nothing but what is here.
            _ => drop(txn::apply(&mut self.known, &step.entry, Revision::default())?),
        }
        Ok(())
    }

    /// A transaction that is not forgotten here, and how it ended, if that is known.
    fn ended(&self, id: TxnId) -> Option<(Txn, Option<Outcome>)> {
        match self.known.records.get(&id) {
            Some(Record { txn, progress: Progress::Closed(outcome), .. }) => Some((txn.clone(), Some(outcome.clone()))),
            Some(_) => None,
            None => self.known.decisions.get(&id).map(|decision| (decision.txn.clone(), None)),
        }
    }

    /// Whether the transaction has finished in this partition, or is forgotten.
    pub(super) fn is_finished(&self, id: TxnId, begin: Revision) -> bool {
        match self.known.records.get(&id) {
            Some(record) => matches!(record.progress, Progress::Closed(_)),
            None => begin <= self.known.floor,
        }
    }

    /// The state machine has taken a step.
    pub(super) fn applied(&mut self, step: &TxnStep, now: Instant) -> Result<(), Fault> {
        self.follow(step)?;
        let Some(txn) = step.entry.txn() else { return Ok(()) };
        match step.record.as_ref().map(|record| &record.progress) {
            Some(Progress::Open { .. }) => {
                self.open.entry(txn.id).or_insert(now);
                self.step(now, txn.id, |steps| &mut steps.prepared);
            }
            Some(Progress::Closed(_)) => {
                self.step(now, txn.id, |steps| &mut steps.finished);
                self.open.remove(&txn.id);
                self.requested.remove(&txn.id);
                self.blocking.remove(&txn.id);
                self.over.push_back((now, txn.id));
            }
            None if matches!(step.entry, Entry::Promise(..) | Entry::Accept(..)) => self.over.push_back((now, txn.id)),
            None => {}
        }
        Ok(())
    }
}

/// What the state machine keeps about transactions.
pub(super) type Records = Memory<Applied>;

/// The data are in the state machine.
#[derive(Debug, Default)]
pub(super) struct Applied;

impl Data for Applied {
    fn evaluate(&self, _: &Bytes) -> Result<Bytes, Fault> {
        unreachable!("only the state machine evaluates operations")
    }

    fn write(&mut self, _: &Bytes, _: &Bytes, _: Revision) -> Result<(), Fault> {
        unreachable!("only the state machine writes data")
    }
}
