//! Ordered transactions in the sources. They queue behind each other, and their outcomes arrive in any order.
//!
//! Invariant: a transaction commits only if the stored votes allow it, and then enters the history at its own revision.
//! `crate::txn` checks those votes, and the commit protocols.

use std::collections::BTreeMap;

use base::{GroupId, NodeId, Revision};
use bytes::Bytes;
use mvcc::cross_partition;
use mvcc::{Command, Compare, CompareResult, CompareTarget, Op, Span, SplitState};
use txn::{CommitProtocol, Entry, Isolation, Outcome, Prepare, Record, Txn, TxnId, VoteKind};

use super::Situation;
use super::clients::Cluster;
use super::store::fault;

/// The second participant of a transaction in one source. It may abort the transaction, and is not modelled otherwise.
const OTHER_PARTITION: GroupId = GroupId(99);

/// A step of a transaction. The open ones are numbered from the oldest.
#[derive(Clone, Copy, Debug)]
pub(super) enum TxnRequest {
    /// It puts the key. In a merge, one that puts a key of the upper source also puts the previous key.
    Put(usize),
    /// The same, if the key is unchanged. It cannot vote before the transactions that are queued for that key.
    Swap(usize),
    /// The first participant learns the outcome.
    Commit(usize),
    Abort(usize),
    /// The second one does.
    Finish(usize),
}

/// A transaction that has prepared.
#[derive(Clone, Hash)]
pub(super) struct Open {
    txn: Txn,
    /// The keys whose sources have yet to learn the outcome.
    keys: Vec<usize>,
    outcome: Option<Outcome>,
    has_record: bool,
}

impl Cluster {
    /// Whether a transaction may still write a key in a group. Reads of the key then wait, and writes are rejected.
    pub(super) fn is_queued(&self, group: GroupId, key: usize) -> bool {
        group == self.sources[key % 2] && self.open.iter().any(|open| open.keys.contains(&key))
    }

    /// The transactions that can begin for a key.
    pub(super) fn txn_starts(&self, key: usize) -> Vec<TxnRequest> {
        match self.sources[key % 2] {
            GroupId::META => Vec::new(),
            source if self.is_queued(source, key) => vec![TxnRequest::Put(key), TxnRequest::Swap(key)],
            _ => vec![TxnRequest::Put(key)],
        }
    }

    /// The next steps of the open transactions.
    pub(super) fn txn_ends(&self) -> Vec<TxnRequest> {
        let mut requests = Vec::new();
        for (nth, open) in self.open.iter().enumerate() {
            if open.outcome.is_some() {
                requests.push(TxnRequest::Finish(nth));
                continue;
            }
            requests.push(TxnRequest::Abort(nth));
            requests.extend(self.commit_of(&open.txn).map(|_| TxnRequest::Commit(nth)));
        }
        requests
    }

    pub(super) fn take_txn_request(&mut self, request: TxnRequest) -> Result<(), String> {
        match request {
            TxnRequest::Put(key) => self.begin(key, Vec::new()),
            TxnRequest::Swap(key) => self.begin(key, vec![self.is_unchanged(key)]),
            TxnRequest::Commit(nth) => self.finish(nth, self.commit_of(&self.open[nth].txn)),
            TxnRequest::Abort(nth) => self.finish(nth, Some(Outcome::Aborted)),
            TxnRequest::Finish(nth) => self.finish(nth, self.open[nth].outcome.clone()),
        }
    }

    /// Prepares a transaction that puts `keys`, each in another source.
    pub(super) fn prepare(&mut self, command: &Command, mut keys: Vec<usize>, has_record: bool) -> Result<(), String> {
        let source_of = |span: &Span, _| {
            let contained = keys.iter().filter(|key| span.contains(&self.names[**key]));
            contained.map(|key| self.sources[key % 2]).collect()
        };
        let parts = cross_partition::split(command, &source_of);
        let groups: Vec<_> = parts.keys().copied().chain([OTHER_PARTITION]).take(2).collect();
        let id = TxnId { node: NodeId(1), number: self.revision.0.unsigned_abs() };
        let txn = Txn::new(id, self.revision, groups.clone(), CommitProtocol::Parallel, &groups).map_err(fault)?;
        // The oracle issues one revision for each participant, and all of them prepare at the last.
        let revision = Revision(self.revision.0 + 2);
        let isolation = Isolation::Ordered { fails_early: cross_partition::fails_early(command) };
        for (source, part) in parts {
            let prepare =
                Prepare { txn: txn.clone(), footprint: part.footprint(), operations: part.encode(), isolation };
            self.revision = Revision(revision.0 - 1);
            self.apply(source, Command::Transaction(Entry::Prepare(prepare)))?;
            let record = self.record_in(source, &txn).ok_or("P4: a prepare leaves no record")?;
            if record.outcome().is_some() {
                self.covered.add_if(!has_record, Situation::PrepareRefused);
                keys.retain(|key| self.sources[key % 2] != source);
            }
        }
        if !keys.is_empty() {
            self.open.push(Open { txn, keys, outcome: None, has_record });
        }
        Ok(())
    }

    fn begin(&mut self, key: usize, compares: Vec<Compare>) -> Result<(), String> {
        let is_in_both = self.sources[key % 2] != self.sources[0];
        let keys = if is_in_both { vec![key - 1, key] } else { vec![key] };
        let success = keys.iter().map(|key| Op::Put(self.put(*key))).collect();
        self.prepare(&Command::Txn(mvcc::Txn { compares, success, failure: Vec::new() }), keys, false)
    }

    fn is_unchanged(&self, key: usize) -> Compare {
        let modified = match self.history[key].last_key_value() {
            Some((revision, true)) => *revision,
            Some((_, false)) | None => Revision(0),
        };
        let target = CompareTarget::ModRevision(modified);
        Compare { key: self.names[key].clone(), range_end: Bytes::new(), result: CompareResult::Equal, target }
    }

    fn record_in(&self, source: GroupId, txn: &Txn) -> Option<Record> {
        let stored = mvcc::txn_records(&*self.store(source).view()).expect("the machine has written the rows");
        stored.records.into_iter().find(|record| record.txn == *txn)
    }

    /// The commit, if all sources of the transaction have voted for it.
    fn commit_of(&self, txn: &Txn) -> Option<Outcome> {
        let mut votes = BTreeMap::new();
        for source in txn.participants().iter().filter(|group| **group != OTHER_PARTITION) {
            votes.insert(*source, self.record_in(*source, txn)?.vote?);
        }
        let revision = txn::coordinator::commit_revision(&votes)?;
        Some(Outcome::Committed { revision, branch: cross_partition::decide(votes.values())? })
    }

    /// Applies the outcome in the next source of a transaction.
    fn finish(&mut self, nth: usize, outcome: Option<Outcome>) -> Result<(), String> {
        let outcome = outcome.expect("the step was offered");
        let Open { txn, mut keys, has_record, .. } = self.open.remove(nth);
        let key = keys.remove(0);
        let source = self.sources[key % 2];
        let is_sealed = matches!(self.store(source).state().split, SplitState::Sealed(..));
        if let Outcome::Committed { revision, .. } = outcome {
            self.history[key].insert(revision, true);
            if has_record {
                self.commits.on_applied(key, revision)?;
            }
            self.covered.add_if(is_sealed, Situation::CommitAfterSeal);
            self.covered.add_if(!keys.is_empty(), Situation::CommitInBothSources);
        }
        let finish = Command::Transaction(Entry::Finish(txn.clone(), outcome.clone()));
        let (_, _, steps) = self.store_mut(source).execute(&finish)?;
        for released in steps.iter().flat_map(|step| &step.advanced).filter(|record| record.txn != txn) {
            let is_refused = released.vote.as_ref().is_some_and(|vote| vote.kind == VoteKind::Abort);
            let has_written = matches!(released.outcome(), Some(Outcome::Committed { .. }));
            // After the abort of its predecessor, only the seal can refuse a swap.
            self.covered.add_if(is_sealed && is_refused && outcome == Outcome::Aborted, Situation::RefusedInQueue);
            self.covered.add_if(is_sealed && has_written, Situation::ReleasedAfterSeal);
        }
        if !keys.is_empty() {
            self.open.insert(nth, Open { txn, keys, outcome: Some(outcome), has_record });
        }
        Ok(())
    }
}
