//! The steps of cross-partition transactions read and write few rows, and the machine's table matches those rows.

use std::ops::Bound;
use std::sync::Arc;

use base::{ClusterVersion, Fault, GroupId, NodeId, Prng, Revision};
use bytes::Bytes;
use mvcc::{Command, Engine as _, Machine, MemEngine, Scan, TxnRecords, TxnStep, View, txn_records};
use txn::{Attempt, CommitProtocol, Entry, Response, Txn, TxnId};

use crate::group::Group;
use crate::store::put;
use crate::transaction::{ORDERED, committed, entry, finish, numbered, part_of, prepare, prepare_as};

/// A view that fails the test if a row about transactions is read, other than a page that is about to be rewritten.
struct WithoutRecords(Box<dyn View>);

impl View for WithoutRecords {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        assert!(
            (!key.starts_with(b"t") || key.starts_with(b"tp")) && key != b"mtxn",
            "row {} is read",
            key.escape_ascii()
        );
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
    for (batch_size, version) in (1..=log.len()).flat_map(|size| [6, 7].map(|version| (size, version))) {
        let mut store = Group::at_version(&Arc::new(MemEngine::new()), 1, ClusterVersion(version));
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

/// Applies a log in batches of this size. Returns how many rows of records it has written, and those that remain.
fn apply_in_batches(log: &[Command], batch_size: usize) -> (usize, Vec<(Bytes, Bytes)>) {
    let mut store = Group::at_version(&Arc::default(), 1, ClusterVersion::BASELINE);
    let mut written = 0;
    for commands in log.chunks(batch_size) {
        let mut apply = store.machine.begin(store.engine.view()).unwrap();
        for command in commands {
            apply.execute(command, false).unwrap();
        }
        let (batch, _) = apply.finish(Bytes::from_static(b"mark"));
        written += batch.rows.iter().filter(|(key, _)| key.starts_with(b"t")).count();
        store.engine.write(batch).unwrap();
        assert_eq!(Machine::open(&store.engine).as_ref(), Ok(&store.machine));
    }
    let view = store.view();
    (written, view.scan(Bound::Included("t".into()), Bound::Excluded("u".into())).map(Result::unwrap).collect())
}

const RAISE: Command = Command::ClusterVersion(ClusterVersion::LATEST);

#[test]
fn records_that_change_together_share_their_rows() {
    let revisions = 2..162;
    let prepares = revisions.clone().map(|at| prepare(at, &part_of(&put(&at.to_string(), "v"))).1);
    let finishes = revisions.clone().map(|at| finish(numbered(at), committed(at)));
    let forget = entry(Entry::Forget(revisions.map(|at| numbered(at).id).collect()));
    let log: Vec<_> = prepares.chain(finishes).chain([forget]).collect();
    assert_eq!(apply_in_batches(&log, 16), (3 * 160, Vec::new()));
    let (written, left) = apply_in_batches(&[&[RAISE], &log[..]].concat(), 16);
    assert!(written <= 160 / 2 && left.is_empty(), "{written} rows are written, and {left:?} are left");
}

#[test]
fn a_page_has_these_bytes() {
    let log = [RAISE, finish(numbered(7), txn::Outcome::Aborted)];
    let page = [&b"\0\0\0\x0d\x01\x07\x02\x02\x01\x07\x02\x01\x02\0\0\x02\x02"[..], &[0; 12]].concat();
    assert_eq!(apply_in_batches(&log, 1).1, [(Bytes::from_static(b"tp\0\0\0\0\0\0\0\0"), page.into())]);
}

#[test]
fn the_rows_of_records_do_not_depend_on_the_batches() {
    for seed in 0..40 {
        let prng = &mut Prng::new(seed);
        let mut log = Vec::new();
        for at in 2..120 {
            let earlier = |prng: &mut Prng| at - prng.below(12.min(at as u64 - 1)) as i64;
            let value = "v".repeat([1, 1, 1000, 2000][prng.below(4) as usize]);
            let mut txn = numbered(at);
            txn.begin = Revision(at);
            log.push(prepare_as(ORDERED, &txn, at, &part_of(&put(&at.to_string(), &value))));
            log.push(finish(numbered(earlier(prng)), txn::Outcome::Aborted));
            log.push(entry(Entry::Veto(numbered(earlier(prng)))));
            log.push(entry(Entry::Forget((0..prng.below(8)).map(|_| numbered(earlier(prng)).id).collect())));
        }
        log.insert(prng.below(60) as usize, RAISE);
        let (_, expected) = apply_in_batches(&log, 1);
        for batch_size in [7, log.len()] {
            assert_eq!(apply_in_batches(&log, batch_size).1, expected, "seed {seed}");
        }
    }
}
