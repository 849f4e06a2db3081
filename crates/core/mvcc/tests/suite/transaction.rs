//! The log entries of cross-partition transactions, as coordinators and leaders build them.

use base::{GroupId, NodeId, Revision};
use mvcc::Command;
use mvcc::cross_partition::{Evaluation, Part, choose_branches, split};
use txn::{CommitProtocol, Entry, Footprint, Isolation, Outcome, Prepare, Record, Txn, TxnId};

use crate::group::{Group, stamped};

pub(crate) const ORDERED: Isolation = Isolation::Ordered { fails_early: false };

pub(crate) fn entry(entry: Entry) -> Command {
    Command::Transaction(entry)
}

/// The part that does all of a command in one partition.
pub(crate) fn part_of(command: &Command) -> Part {
    split(command, &|_, _| vec![GroupId(1)]).into_values().next().unwrap()
}

/// A transaction of partitions 1 and 2.
pub(crate) fn numbered(number: i64) -> Txn {
    let groups = [GroupId(1), GroupId(2)];
    let id = TxnId { node: NodeId(1), number: number as u64 };
    Txn::new(id, Revision(1), groups, CommitProtocol::Parallel, &groups).unwrap()
}

/// An ordered transaction of partitions 1 and 2, and the entry that prepares it at `revision`.
pub(crate) fn prepare(revision: i64, part: &Part) -> (Txn, Command) {
    let txn = numbered(revision);
    let command = prepare_as(ORDERED, &txn, revision, part);
    (txn, command)
}

pub(crate) fn prepare_as(isolation: Isolation, txn: &Txn, revision: i64, part: &Part) -> Command {
    let mut prepare = Prepare { txn: txn.clone(), footprint: part.footprint(), operations: part.encode(), isolation };
    if prepare.is_ordered() && !part.ends().is_empty() {
        // The state machine lists the keys of the leases.
        prepare.footprint = Footprint::default();
    }
    stamped(revision, entry(Entry::Prepare(prepare)))
}

pub(crate) fn record_of(store: &Group, txn: &Txn) -> Record {
    let records = mvcc::txn_records(&*store.view()).unwrap().records;
    records.into_iter().find(|record| record.txn == *txn).expect("it has prepared")
}

pub(crate) fn evaluation_of(store: &Group, txn: &Txn) -> Evaluation {
    Evaluation::decode(record_of(store, txn).vote.expect("it has voted").evaluation).unwrap()
}

/// The evaluation that a leader sends for a vote of the last batch.
pub(crate) fn sent_evaluation_of(store: &Group, txn: &Txn) -> Evaluation {
    let with_reads = store.steps.iter().find_map(|step| step.with_reads.get(&txn.id));
    with_reads.map_or_else(|| evaluation_of(store, txn), |bytes| Evaluation::decode(bytes.clone()).unwrap())
}

/// The outcome that follows from the store's vote, if the other participant agrees.
pub(crate) fn decide(store: &Group, txn: &Txn) -> Outcome {
    let revision = record_of(store, txn).vote.expect("it has voted").revision;
    match choose_branches([&evaluation_of(store, txn)]) {
        Ok(chosen) => Outcome::Committed { revision, branch: chosen.encode() },
        Err(_) => Outcome::Aborted,
    }
}

/// The outcome that runs the success branch.
pub(crate) fn committed(revision: i64) -> Outcome {
    Outcome::Committed { revision: Revision(revision), branch: choose_branches([]).unwrap().encode() }
}

pub(crate) fn finish(txn: Txn, outcome: Outcome) -> Command {
    entry(Entry::Finish(txn, outcome))
}
