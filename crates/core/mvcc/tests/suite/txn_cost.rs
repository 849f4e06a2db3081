//! The steps of a cross-partition transaction read none of its rows, and the machine's table matches those rows.

use std::ops::Bound;
use std::sync::Arc;

use base::{Fault, GroupId, NodeId, Revision};
use bytes::Bytes;
use mvcc::{Command, Engine as _, Machine, MemEngine, Scan, TxnRecords, TxnStep, View, txn_records};
use txn::{Attempt, CommitProtocol, Entry, Response, Txn, TxnId};

use crate::group::Group;
use crate::store::put;
use crate::transaction::{ORDERED, committed, entry, part_of, prepare_as};

/// A view that fails the test if a row about transactions is read.
struct WithoutRecords(Box<dyn View>);

impl View for WithoutRecords {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        assert!(!key.starts_with(b"t") && key != b"mtxn", "row {} is read", key.escape_ascii());
        self.0.get(key)
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        self.0.scan(from, to)
    }
}

/// The commands that prepare, decide, finish, veto and forget one transaction.
fn commands() -> [Command; 5] {
    let groups = [GroupId(1), GroupId(2)];
    let id = TxnId { node: NodeId(1), number: 7 };
    let txn = Txn::new(id, Revision(5), groups, CommitProtocol::TwoPhase, &groups).unwrap();
    [
        prepare_as(ORDERED, &txn, 10, &part_of(&put("a", "1"))),
        entry(Entry::Accept(txn.clone(), Attempt::FIRST, committed(10), false)),
        entry(Entry::Finish(txn.clone(), committed(10))),
        entry(Entry::Veto(txn)),
        entry(Entry::Forget(vec![id])),
    ]
}

/// Applies a batch, compares the machine with a restarted one, and returns its last step.
fn check(store: &mut Group, batch: &[Command], may_read: bool) -> TxnStep {
    let view = if may_read { store.view() } else { Box::new(WithoutRecords(store.view())) };
    let mut apply = store.machine.begin(view).unwrap();
    batch.iter().for_each(|command| drop(apply.execute(command, false).unwrap()));
    let step = apply.take_txn_steps().pop().unwrap();
    store.engine.write(apply.finish(Bytes::from_static(b"mark")).0).unwrap();
    assert_eq!(Machine::open(&store.engine).as_ref(), Ok(&store.machine));
    step
}

#[test]
fn a_transaction_runs_and_is_forgotten_without_reading_its_rows() {
    let [prepare, accept, finish, _, forget] = commands();
    let log = [prepare, accept, forget.clone(), finish, forget];
    for batch_size in 1..=log.len() {
        let mut store = Group::latest(&Arc::new(MemEngine::new()), 1);
        log.chunks(batch_size).for_each(|batch| drop(check(&mut store, batch, false)));
        assert_eq!(store.machine.state().keys, 1);
        assert_eq!(txn_records(&*store.view()), Ok(TxnRecords { floor: Revision(5), ..TxnRecords::default() }));
    }
}

#[test]
fn the_vote_of_a_finished_transaction_is_read_from_its_row() {
    let [prepare, _, finish, veto, forget] = commands();
    let mut store = Group::latest(&Arc::new(MemEngine::new()), 1);
    let vote = check(&mut store, &[prepare], false).advanced[0].vote.clone().unwrap();
    check(&mut store, &[finish], false);
    assert_eq!(check(&mut store, std::slice::from_ref(&veto), true).response, Some(Response::Prepared(vote)));
    assert_eq!(check(&mut store, &[forget, veto], false).response, Some(Response::Refused { is_late: true }));
}
