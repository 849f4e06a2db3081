//! A cross-partition transaction has the same effects and response as in a single store with all keys.

use base::{GroupId, NodeId, Revision, Threshold};
use mvcc::cross_partition::{Evaluation, FOUND_BYTES_MAX, choose_branches, footprint, split};
use mvcc::{Command, Op, Outcome, OutcomeResult, Put, RangeRequest, Reject, Span, Txn, txn_records};
use proptest::test_runner::TestCaseError;
use txn::{CommitProtocol, Entry, Footprint, Prepare, TxnId};

use crate::multi_partition_reads::World;
use crate::store::{delete, delete_of, get, put, put_of, span, success};

/// What a transaction came to.
type Ended = Result<Outcome, Reject>;

impl World {
    /// Runs a transaction over all stores. `meanwhile` is written between the steps, as far as its locks let it.
    pub(crate) fn across(&mut self, txn: &Txn, meanwhile: &[Put]) -> Result<(), TestCaseError> {
        // One without keys is done in one store.
        let has_keys = footprint(&Command::Txn(txn.clone())) != Footprint::default();
        if txn.validate(&mvcc::Limits::default()).is_err() || !has_keys {
            return Ok(());
        }
        let txn = &known_revisions(txn, self.revision);
        let (revision, ended) = self.joint(txn, meanwhile);
        // One store has no limit on what a transaction reads. With a small limit, a refused one must have done nothing.
        let is_refused = ended == Err(Reject::TooMuchToRead) && Threshold::FoundBytes.get() < FOUND_BYTES_MAX;
        let done = if is_refused { Txn::default() } else { txn.clone() };
        // The one store gets everything in the order of revisions.
        let expected = self.write_whole(revision, &Command::Txn(done));
        match (ended, expected.result) {
            _ if is_refused => {}
            (Err(_), OutcomeResult::Rejected(_)) => {}
            (Ok(outcome), expected) => proptest::prop_assert_eq!(outcome.result, expected, "{:?}", txn),
            (Err(reject), expected) => proptest::prop_assert!(false, "{reject} instead of {expected:?}: {txn:?}"),
        }
        for put in std::mem::take(&mut self.later) {
            self.write_whole(put.0, &Command::Put(put.1));
        }
        Ok(())
    }

    /// Runs it in the stores that it concerns; returns its revision and the client's response.
    fn joint(&mut self, whole: &Txn, meanwhile: &[Put]) -> (i64, Ended) {
        let groups: Vec<GroupId> = (1..=self.parts.len() as u64).map(GroupId).collect();
        let groups_of = |span: &Span, _| match span {
            Span::Key(key) => vec![groups[self.place(key)]],
            Span::Range(..) | Span::From(_) => groups.clone(),
        };
        let parts = split(&Command::Txn(whole.clone()), &groups_of);
        let before = self.revision;
        self.revision += 1;
        let id = TxnId { node: NodeId(1), number: self.revision as u64 };
        let txn = txn::Txn::new(id, Revision(1), parts.keys().copied(), CommitProtocol::Parallel, &groups).unwrap();
        let mut held = Footprint::default();
        for (group, part) in &parts {
            let footprint = part.footprint();
            held.shared.extend(footprint.shared.iter().cloned());
            held.exclusive.extend(footprint.exclusive.iter().cloned());
            let prepare =
                Prepare { txn: txn.clone(), footprint, operations: part.encode(), isolation: txn::Isolation::Locking };
            self.revision += 1;
            let command = Command::Transaction(Box::new(Entry::Prepare(prepare)));
            self.parts[group.0 as usize - 1].apply_at(self.revision, command);
        }
        let revision = self.revision;
        let mut meanwhile = meanwhile.iter();
        self.write_free(meanwhile.next(), &held);
        self.check_counts(before);
        let evaluations: Vec<Evaluation> = parts.keys().map(|group| self.found(*group, id)).collect();
        let chosen_or_reject = choose_branches(&evaluations);
        let outcome = match &chosen_or_reject {
            Ok(chosen) => txn::Outcome::Committed { revision: Revision(revision), branch: chosen.encode() },
            Err(_) => txn::Outcome::Aborted,
        };
        for group in parts.keys() {
            let end = Command::Transaction(Box::new(Entry::Finish(txn.clone(), outcome.clone())));
            self.parts[group.0 as usize - 1].apply(&end);
            // Others may still be open, and hold their locks.
            self.write_free(meanwhile.next(), &held);
        }
        let response =
            mvcc::cross_partition::build_response(&Command::Txn(whole.clone()), &evaluations, Revision(revision))
                .unwrap();
        (revision, chosen_or_reject.map(|_| response))
    }

    /// Writes what needs none of the keys that are locked.
    fn write_free(&mut self, put: Option<&Put>, held: &Footprint) {
        let Some(put) = put else { return };
        let command = Command::Put(put.clone());
        if footprint(&command).conflicts(held) {
            return;
        }
        self.revision += 1;
        let store = self.place(&put.key);
        self.parts[store].apply_at(self.revision, command);
        self.later.push((self.revision, put.clone()));
    }

    fn found(&self, group: GroupId, id: TxnId) -> Evaluation {
        let records = txn_records(&*self.parts[group.0 as usize - 1].view()).unwrap().records;
        let record = records.into_iter().find(|record| record.txn.id == id).expect("it has prepared");
        Evaluation::decode(record.vote.expect("it has prepared").evaluation).unwrap()
    }
}

/// A client can know no revision that is given out while its transaction runs.
fn known_revisions(txn: &Txn, now: i64) -> Txn {
    let known = |ops: &[Op]| {
        let known = ops.iter().cloned().map(|op| match op {
            Op::Range(range) if range.revision.0 > now => Op::Range(crate::store::at(i64::MAX, range)),
            Op::Txn(nested) => Op::Txn(known_revisions(&nested, now)),
            op => op,
        });
        known.collect()
    };
    Txn { compares: txn.compares.clone(), success: known(&txn.success), failure: known(&txn.failure) }
}

#[test]
fn a_store_is_complete_up_to_where_a_transaction_may_still_write() {
    let mut world = World::new(2);
    let whole = Txn { success: vec![Op::Put(put_of("a", "1"))], ..Txn::default() };
    let store = world.place(b"a");
    let group = GroupId(store as u64 + 1);
    let part = split(&Command::Txn(whole.clone()), &|_, _| vec![group]).remove(&group).unwrap();
    let id = TxnId { node: NodeId(1), number: 7 };
    let txn = txn::Txn::new(id, Revision(1), [group], CommitProtocol::Parallel, &[group]).unwrap();
    let prepare = Prepare {
        txn: txn.clone(),
        footprint: part.footprint(),
        operations: part.encode(),
        isolation: txn::Isolation::Locking,
    };
    let store = &mut world.parts[store];
    store.apply_at(10, Command::Transaction(Box::new(Entry::Prepare(prepare))));
    store.apply_at(20, put("c", "1"));
    let state = store.machine.state();
    assert_eq!((state.revision, state.newest()), (Revision(9), Revision(20)));
    // Whoever begins with the store as it is now knows what was held back.
    let copy = std::sync::Arc::new(mvcc::MemEngine::clone(store.engine.shared()));
    let mut again = crate::group::Group::open(&copy, group.0);
    for store in [store, &mut again] {
        let branch = choose_branches([]).unwrap().encode();
        let end = Entry::Finish(txn.clone(), txn::Outcome::Committed { revision: Revision(15), branch });
        let (_, changes) = store.try_apply(&Command::Transaction(Box::new(end))).unwrap();
        assert_eq!(changes.iter().map(|change| change.revision.0).collect::<Vec<_>>(), [15, 20]);
        assert_eq!((store.machine.state().revision, store.machine.state().ahead), (Revision(20), 0));
        store.apply_at(21, delete("a", ""));
    }
}

#[test]
fn the_changes_of_a_transaction_are_reported_before_later_writes() {
    let group = GroupId(1);
    let whole = Txn { success: vec![Op::Put(put_of("a", "1"))], ..Txn::default() };
    let part = split(&Command::Txn(whole), &|_, _| vec![group]).remove(&group).unwrap();
    let id = TxnId { node: NodeId(1), number: 7 };
    let txn = txn::Txn::new(id, Revision(1), [group], CommitProtocol::Parallel, &[group]).unwrap();
    let prepare = Prepare {
        txn: txn.clone(),
        footprint: part.footprint(),
        operations: part.encode(),
        isolation: txn::Isolation::Locking,
    };
    let branch = choose_branches([]).unwrap().encode();
    let end = Entry::Finish(txn, txn::Outcome::Committed { revision: Revision(15), branch });
    let prepare = crate::group::stamped(10, Command::Transaction(Box::new(Entry::Prepare(prepare))));
    let commands = [prepare, crate::group::stamped(20, put("c", "1")), Command::Transaction(Box::new(end))];
    // Wherever the log is cut into batches.
    for cut in 0..=commands.len() {
        let mut world = World::new(1);
        let (first, second) = commands.split_at(cut);
        let batches = [first, second].into_iter().filter(|batch| !batch.is_empty());
        let reported = batches.flat_map(|batch| world.parts[0].try_apply_all(batch).unwrap().1);
        assert_eq!(reported.map(|change| change.revision.0).collect::<Vec<_>>(), [15, 20], "cut at {cut}");
    }
}

#[test]
fn parts_and_evaluations_have_these_bytes() {
    let compare = crate::store::compare("a", mvcc::CompareResult::Equal, mvcc::CompareTarget::Version(0));
    let nested = Txn { success: vec![Op::DeleteRange(delete_of("b", ""))], ..Txn::default() };
    let whole = Txn { compares: vec![compare], success: vec![Op::Txn(nested)], failure: vec![] };
    let mut world = World::new(1);
    world.parts[0].apply_at(2, put("b", "1"));
    let part = split(&Command::Txn(whole.clone()), &|_, _| vec![GroupId(1)]).remove(&GroupId(1)).unwrap();
    let golden = b"\x01\0\x01\0\x01\0\0\x01a\0\0\0\0\x01\x02\x02\x01\x01b\0\0\0\0";
    assert_eq!(part.encode().as_ref(), golden);
    assert_eq!(mvcc::cross_partition::Part::decode(part.encode()), Ok(part.clone()));
    let id = TxnId { node: NodeId(1), number: 7 };
    let txn = txn::Txn::new(id, Revision(1), [GroupId(1)], CommitProtocol::Parallel, &[GroupId(1)]).unwrap();
    let prepare =
        Prepare { txn, footprint: part.footprint(), operations: part.encode(), isolation: txn::Isolation::Locking };
    world.parts[0].apply_at(3, Command::Transaction(Box::new(Entry::Prepare(prepare))));
    let found = world.found(GroupId(1), id);
    assert_eq!(found.encode().as_ref(), b"\x01\x01\0\x01\0\0\x02\0\0\x01\x01b\x04\x04\x02\0\x011\0");
    let chosen = choose_branches([&found]).unwrap();
    assert_eq!(chosen.encode().as_ref(), b"\0\x02");
    for bytes in [&golden[..], &found.encode()[..]] {
        for cut in 0..bytes.len() {
            let cut = bytes::Bytes::copy_from_slice(&bytes[..cut]);
            assert!(mvcc::cross_partition::Part::decode(cut.clone()).is_err() && Evaluation::decode(cut).is_err());
        }
    }
}

#[test]
fn only_values_in_the_response_count_against_the_bound() {
    let mut world = World::new(2);
    let large = "v".repeat(FOUND_BYTES_MAX / 4);
    let puts = (0..10).map(|number| Op::Put(put_of(&format!("b{number}"), &large)));
    world.across(&success(puts.chain([Op::Put(put_of("x", "1"))]).collect()), &[]).unwrap();
    let (all, x) = (span("b", "c"), Op::Range(get("x")));
    assert_eq!(world.joint(&success(vec![Op::Range(all.clone())]), &[]).1, Err(Reject::TooMuchToRead));
    for txn in [
        success(vec![Op::Range(RangeRequest { count_only: true, ..all.clone() }), x.clone()]),
        success(vec![Op::Range(RangeRequest { keys_only: true, ..all.clone() }), Op::Range(get("b3"))]),
        success(vec![Op::Range(RangeRequest { limit: 1, ..all.clone() }), x.clone()]),
        Txn { compares: vec![crate::store::never()], success: vec![Op::Range(all)], failure: vec![x.clone()] },
        success(vec![Op::DeleteRange(mvcc::DeleteRange { prev_kv: false, ..delete_of("b", "c") }), x]),
    ] {
        world.across(&txn, &[]).unwrap();
    }
}

#[test]
fn a_lone_member_salvages_whole_transactions() {
    use CommitProtocol::{Parallel, TwoPhase};
    // P: prepares, A: the commit is accepted, F: finishes; in capitals in the first store, else in the second.
    // 0: group 0 has the decision record, as for a batch, and accepts the commit.
    for (protocol, steps, expected) in [
        (Parallel, "P", "z"),
        (Parallel, "Pp", "abz"),
        (Parallel, "PpF", "abz"),
        (Parallel, "PF", ""),
        (TwoPhase, "Pp", "z"),
        (TwoPhase, "PA", "z"),
        (TwoPhase, "PpA", "abz"),
        (TwoPhase, "Ppf", "abz"),
        (TwoPhase, "Pp0", "abz"),
        (TwoPhase, "P0", "z"),
    ] {
        let (mut world, groups) = (World::new(2), [GroupId(1), GroupId(2)]);
        let whole = Command::Txn(success(vec![Op::Put(put_of("a", "1")), Op::Put(put_of("b", "1"))]));
        let parts = split(&whole, &|span, _| vec![groups[usize::from(span.contains(b"b"))]]);
        let txn = txn::Txn::new(TxnId::default(), Revision(1), groups, protocol, &groups).unwrap();
        let txn = if steps.contains('0') { txn.decided_in(GroupId::META) } else { txn };
        let mut first = crate::group::Group::open(world.parts[0].engine.shared(), 0);
        let commit = txn::Outcome::Committed { revision: Revision(11), branch: choose_branches([]).unwrap().encode() };
        let command = |entry| Command::Transaction(Box::new(entry));
        for step in steps.chars() {
            let at = usize::from(step.is_lowercase());
            let (store, part) = (if step == '0' { &mut first } else { &mut world.parts[at] }, &parts[&groups[at]]);
            let prepare = Prepare {
                txn: txn.clone(),
                footprint: part.footprint(),
                operations: part.encode(),
                isolation: txn::Isolation::Locking,
            };
            match step.to_ascii_uppercase() {
                'P' => store.apply_at(10 + at as i64, command(Entry::Prepare(prepare))),
                'A' | '0' => {
                    store.apply(&command(Entry::Accept(txn.clone(), txn::Attempt::FIRST, commit.clone(), false)))
                }
                _ => store.apply(&command(Entry::Finish(txn.clone(), commit.clone()))),
            };
        }
        world.parts[0].apply_at(20, put("z", "1"));
        let shared = mvcc::Engine::view(&**world.parts[0].engine.shared()).into();
        let found =
            mvcc::range(&mvcc::cross_partition::salvage(&shared, &groups, &[]).unwrap(), &span("a", "zz")).unwrap();
        let keys: String = found.result.kvs.iter().map(|kv| char::from(kv.key[0])).collect();
        assert_eq!(keys, expected, "{protocol}: {steps}");
        let saved = mvcc::Saved::new(first.view(), mvcc::cross_partition::salvage(&shared, &groups, &[]).unwrap());
        assert!(!mvcc::has_txn_records(&saved.unwrap()).unwrap(), "a snapshot has no decision records");
        // A partition that is given up does not roll the others back.
        let alone = mvcc::cross_partition::salvage(&shared, &groups[..1], &[]).unwrap();
        assert_eq!(mvcc::range(&alone, &get("z")).unwrap().result.count, 1, "{protocol}: {steps}");
    }
}

#[test]
fn revisions_are_counted_without_their_gaps_and_once_for_all_stores() {
    let mut world = World::new(2);
    for (store, revision, key) in [(0, 2, "a"), (1, 70_000, "b"), (0, 70_000, "a"), (1, 200_000, "b")] {
        world.parts[store].apply_at(revision, put(key, "1"));
    }
    let all = mvcc::Joined::new(world.parts.iter().map(|part| part.view()).collect(), Revision(300_000)).unwrap();
    let found = [1, 2, 3].map(|count| mvcc::revision_before_last(&all, count).unwrap());
    assert_eq!(found, [Some(Revision(70_000)), Some(Revision(2)), None]);
}

#[test]
fn two_reads_of_the_past_find_the_same_version() {
    let mut world = World::new(2);
    let revisions = ["a", "b"].map(|key| {
        world.across(&success(vec![Op::Put(put_of(key, "1"))]), &[]).unwrap();
        world.revision
    });
    let reads = revisions.map(|revision| Op::Range(crate::store::at(revision, span("a", "z"))));
    world.across(&success(reads.into()), &[]).unwrap();
}

#[test]
fn thousands_of_keys_are_counted_exactly_in_a_transaction_and_beside_it() {
    let mut world = World::new(4);
    for directory in 1..=30 {
        let puts = (1..=100).map(|number| Op::Put(put_of(&format!("b{directory}/{number}"), "v")));
        world.across(&success(puts.collect()), &[]).unwrap();
    }
    let past = crate::store::at(world.revision, span("b", "c"));
    // This key is created while a transaction is open in its store.
    world.across(&success(vec![Op::Range(span("x", "y"))]), &[put_of("b0", "v")]).unwrap();
    let reads = [RangeRequest { limit: 1, ..past.clone() }, RangeRequest { count_only: true, ..past }];
    for read in reads {
        world.across(&success(vec![Op::Range(read), Op::Put(put_of("z", "3"))]), &[]).unwrap();
    }
}
