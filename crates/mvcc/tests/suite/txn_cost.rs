//! The steps of a cross-partition transaction read none of its rows, and the machine's table matches those rows.

use std::assert_matches;
use std::ops::Bound;
use std::sync::Arc;

use base::{Fault, GroupId, NodeId, Revision};
use bytes::Bytes;
use mvcc::cross_partition::{choose_branches, split};
use mvcc::{Command, Engine as _, Machine, MemEngine, Scan, TxnRecords, View, txn_records};
use txn::{Attempt, CommitProtocol, Entry, Outcome, Prepare, Response, Txn, TxnId};

use crate::group::{Group, stamped};
use crate::store::put;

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
    let (group, id) = (GroupId(1), TxnId { node: NodeId(1), number: 7 });
    let part = split(&put("a", "1"), &|_, _| vec![group]).remove(&group).unwrap();
    let txn = Txn::new(id, Revision(5), [group], CommitProtocol::TwoPhase, &[group]).unwrap();
    let prepare = Prepare {
        txn: txn.clone(),
        footprint: part.footprint(),
        operations: part.encode(),
        isolation: txn::Isolation::Locking,
    };
    let outcome = Outcome::Committed { revision: Revision(10), branch: choose_branches([]).unwrap().encode() };
    let command = |entry| Command::Transaction(Box::new(entry));
    [
        stamped(10, command(Entry::Prepare(prepare))),
        command(Entry::Accept(txn.clone(), Attempt::FIRST, outcome.clone(), false)),
        command(Entry::Finish(txn.clone(), outcome)),
        command(Entry::Veto(txn)),
        command(Entry::Forget(vec![id])),
    ]
}

/// Applies a batch, compares the machine with a restarted one, and returns the last response.
fn check(store: &mut Group, batch: &[Command], may_read: bool) -> Option<Response> {
    let view = if may_read { store.view() } else { Box::new(WithoutRecords(store.view())) };
    let mut apply = store.machine.begin(view).unwrap();
    batch.iter().for_each(|command| drop(apply.execute(command, false).unwrap()));
    let response = apply.take_txn_steps().pop().unwrap().response;
    store.engine.write(apply.finish(Bytes::from_static(b"mark")).0).unwrap();
    assert_eq!(Machine::open(&store.engine).as_ref(), Ok(&store.machine));
    response
}

#[test]
fn a_transaction_runs_and_is_forgotten_without_reading_its_rows() {
    let [prepare, accept, finish, _, forget] = commands();
    let log = [prepare, accept, forget.clone(), finish, forget];
    for batch_size in 1..=log.len() {
        let mut store = Group::open(&Arc::new(MemEngine::new()), 1);
        log.chunks(batch_size).for_each(|batch| drop(check(&mut store, batch, false)));
        assert_eq!(store.machine.state().keys, 1);
        assert_eq!(txn_records(&*store.view()), Ok(TxnRecords { floor: Revision(5), ..TxnRecords::default() }));
    }
}

#[test]
fn the_vote_of_a_finished_transaction_is_read_from_its_row() {
    let [prepare, _, finish, veto, forget] = commands();
    let mut store = Group::open(&Arc::new(MemEngine::new()), 1);
    let vote = check(&mut store, &[prepare], false);
    assert_matches!(vote, Some(Response::Prepared(_)));
    check(&mut store, &[finish], false);
    assert_eq!(check(&mut store, std::slice::from_ref(&veto), true), vote);
    assert_eq!(check(&mut store, &[forget, veto], false), Some(Response::Refused { is_late: true }));
}
