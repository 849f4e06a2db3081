//! A cross-partition transaction has the same effects and response as in a single store with all keys.

use std::collections::BTreeMap;

use base::{ClusterVersion, GroupId, NodeId, Revision, Threshold};
use mvcc::cross_partition::{
    Evaluation, FOUND_BYTES_MAX, Part, build_response, choose_branches, decide, fails_early, footprint, split,
};
use mvcc::{Command, Op, Outcome, OutcomeResult, Put, RangeRequest, Reject, Span, Txn};
use proptest::test_runner::TestCaseError;
use txn::{CommitProtocol, Entry, Footprint, Isolation, TxnId};

use crate::group::{Group, stamped};
use crate::multi_partition_reads::World;
use crate::store::{delete, delete_of, get, put, put_of, span, success};
use crate::transaction::{
    ORDERED, committed, entry, evaluation_of, finish, part_of, prepare, prepare_as, record_of, sent_evaluation_of,
};

/// What a transaction came to.
type Ended = Result<Outcome, Reject>;

impl World {
    /// Whether a transaction is valid and has keys. Any other runs in one store.
    pub(crate) fn can_divide(txn: &Txn) -> bool {
        txn.validate(&mvcc::Limits::default()).is_ok() && footprint(&Command::Txn(txn.clone())) != Footprint::default()
    }

    /// The next transaction, and its part in each store that it concerns.
    pub(crate) fn divide(&self, command: &Command) -> (txn::Txn, BTreeMap<GroupId, Part>) {
        let groups: Vec<GroupId> = (1..=self.parts.len() as u64).map(GroupId).collect();
        let groups_of = |span: &Span, _| match span {
            Span::Key(key) => vec![groups[self.place(key)]],
            Span::Range(..) | Span::From(_) => groups.clone(),
        };
        let parts = split(command, &groups_of);
        let id = TxnId { node: NodeId(1), number: self.revision as u64 };
        (txn::Txn::new(id, Revision(1), parts.keys().copied(), CommitProtocol::Parallel, &groups).unwrap(), parts)
    }

    /// Runs a transaction over all stores. `meanwhile` is written between the steps.
    pub(crate) fn across(&mut self, txn: &Txn, meanwhile: &[Put]) -> Result<(), TestCaseError> {
        if !Self::can_divide(txn) {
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
        let command = Command::Txn(whole.clone());
        let (txn, parts) = self.divide(&command);
        let before = self.revision;
        // The oracle issues one revision for each participant, and all of them prepare at the last.
        self.revision += parts.len() as i64;
        let revision = Revision(self.revision);
        let isolation = Isolation::Ordered { fails_early: fails_early(&command) };
        let mut votes = BTreeMap::new();
        let mut evaluations = Vec::new();
        for (group, part) in &parts {
            let store = &mut self.parts[group.0 as usize - 1];
            store.apply(&prepare_as(isolation, &txn, revision.0, part));
            votes.insert(*group, record_of(store, &txn).vote.expect("nothing is queued before it"));
            evaluations.push(sent_evaluation_of(store, &txn));
        }
        let mut meanwhile = meanwhile.iter();
        self.write_beside(meanwhile.next(), &command);
        self.check_counts(before);
        let outcome = match txn::coordinator::commit_revision(&votes).zip(decide(votes.values())) {
            Some((revision, branch)) => txn::Outcome::Committed { revision, branch },
            None => txn::Outcome::Aborted,
        };
        for group in parts.keys() {
            self.parts[group.0 as usize - 1].apply(&finish(txn.clone(), outcome.clone()));
            self.write_beside(meanwhile.next(), &command);
        }
        let response = build_response(&command, &evaluations, revision).unwrap_or_else(|missing| {
            let all = mvcc::Joined::new(self.parts.iter().map(Group::view).collect(), Revision(self.revision)).unwrap();
            match mvcc::read_txn(&all, &missing.txn(), usize::MAX).unwrap().result {
                OutcomeResult::Txn(read) => {
                    let pairs = |response: &mvcc::OpOutcome| match &response.result {
                        mvcc::OpResult::Range(range) => range.kvs.len(),
                        other => panic!("a second read returns {other:?}"),
                    };
                    self.second_reads.push(read.responses.iter().map(pairs).sum());
                    missing.build_response(&command, read)
                }
                other => panic!("{missing:?} ends with {other:?}"),
            }
        });
        (revision.0, choose_branches(&evaluations).map(|_| response))
    }

    /// Writes a key while a transaction may be open. Only a conflict with that can prevent it.
    fn write_beside(&mut self, put: Option<&Put>, open: &Command) {
        let Some(put) = put else { return };
        let command = Command::Put(put.clone());
        self.revision += 1;
        let store = self.place(&put.key);
        if self.parts[store].apply_at(self.revision, command.clone()).result
            == OutcomeResult::Rejected(Reject::Conflict)
        {
            assert!(footprint(&command).conflicts(&footprint(open)), "{put:?} conflicts with {open:?}");
        } else {
            self.later.push((self.revision, put.clone()));
        }
    }
}

/// A client can know no revision that is given out while its transaction runs.
pub(crate) fn known_revisions(txn: &Txn, now: i64) -> Txn {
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
    let mut store = Group::latest(&std::sync::Arc::default(), 1);
    let (txn, command) = prepare(10, &part_of(&put("a", "1")));
    store.apply(&command);
    store.apply_at(20, put("c", "1"));
    let state = store.machine.state();
    assert_eq!((state.revision, state.newest()), (Revision(9), Revision(20)));
    // Whoever begins with the store as it is now knows what was held back.
    let copy = std::sync::Arc::new(mvcc::MemEngine::clone(store.engine.shared()));
    for mut store in [store, Group::open(&copy, 1)] {
        let (_, changes) = store.try_apply(&finish(txn.clone(), committed(10))).unwrap();
        assert_eq!(changes.iter().map(|change| change.revision.0).collect::<Vec<_>>(), [10, 20]);
        assert_eq!((store.machine.state().revision, store.machine.state().ahead), (Revision(20), 0));
        store.apply_at(21, delete("a", ""));
    }
}

#[test]
fn the_changes_of_a_transaction_are_reported_before_later_writes() {
    let (txn, prepare) = prepare(10, &part_of(&put("a", "1")));
    let commands = [prepare, stamped(20, put("c", "1")), finish(txn, committed(10))];
    // Wherever the log is cut into batches.
    for cut in 0..=commands.len() {
        let mut world = World::new(1);
        let (first, second) = commands.split_at(cut);
        let batches = [first, second].into_iter().filter(|batch| !batch.is_empty());
        let reported = batches.flat_map(|batch| world.parts[0].try_apply_all(batch).unwrap().1);
        assert_eq!(reported.map(|change| change.revision.0).collect::<Vec<_>>(), [10, 20], "cut at {cut}");
    }
}

#[test]
fn parts_and_evaluations_have_these_bytes() {
    let compare = crate::store::compare("a", mvcc::CompareResult::Equal, mvcc::CompareTarget::Version(0));
    let nested = Txn { success: vec![Op::DeleteRange(delete_of("b", ""))], ..Txn::default() };
    let whole = Txn { compares: vec![compare], success: vec![Op::Txn(nested)], failure: vec![] };
    let mut world = World::at_version(1, ClusterVersion(6));
    world.parts[0].apply_at(2, put("b", "1"));
    let part = split(&Command::Txn(whole.clone()), &|_, _| vec![GroupId(1)]).remove(&GroupId(1)).unwrap();
    let golden = b"\x01\0\x01\0\x01\0\0\x01a\0\0\0\0\x01\x02\x02\x01\x01b\0\0\0\0";
    assert_eq!(part.encode().as_ref(), golden);
    assert_eq!(Part::decode(part.encode()), Ok(part.clone()));
    let (txn, command) = prepare(3, &part);
    world.parts[0].apply(&command);
    let found = evaluation_of(&world.parts[0], &txn);
    assert_eq!(found.encode().as_ref(), b"\x01\x01\0\x01\0\0\x02\0\0\x01\x01b\x04\x04\x02\0\x011\0");
    let chosen = choose_branches([&found]).unwrap();
    assert_eq!(chosen.encode().as_ref(), b"\0\x02");
    let mut latest = Group::latest(&std::sync::Arc::default(), 1);
    latest.apply_at(2, put("b", "1"));
    let count = Op::Range(RangeRequest { count_only: true, ..get("b") });
    latest.apply(&prepare(3, &part_of(&Command::Txn(success(vec![count])))).1);
    let [stored, sent] = [evaluation_of, sent_evaluation_of].map(|of| of(&latest, &txn).encode());
    assert_eq!(stored.as_ref(), b"\x03\0\0\0\0");
    assert_eq!(sent.as_ref(), b"\x03\0\0\0\x01\0\0\0\x01\0\x01b\0\x01");
    for bytes in [&golden[..], &found.encode()[..], &stored, &sent] {
        for cut in 0..bytes.len() {
            let cut = bytes::Bytes::copy_from_slice(&bytes[..cut]);
            assert!(Part::decode(cut.clone()).is_err() && Evaluation::decode(cut).is_err());
        }
    }
}

#[test]
fn a_vote_lacks_the_reads_that_scan_much() {
    let mut store = Group::latest(&std::sync::Arc::default(), 1);
    let value = "v".repeat(512 * 1024);
    for (revision, key) in (2..).zip(["a", "b", "c", "d"]) {
        store.apply_at(revision, put(key, &value));
    }
    for (revision, end, has_reads) in [(6, "b", true), (7, "e", false)] {
        let keys = Op::Range(RangeRequest { keys_only: true, range_end: end.into(), ..get("a") });
        let (txn, command) = prepare(revision, &part_of(&Command::Txn(success(vec![keys]))));
        store.apply(&command);
        assert_eq!(sent_evaluation_of(&store, &txn) != evaluation_of(&store, &txn), has_reads, "up to {end}");
    }
}

#[test]
fn only_values_in_the_response_count_against_the_bound_of_version_6() {
    let mut world = World::at_version(2, ClusterVersion(6));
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
fn no_vote_is_stored_with_pairs_and_large_ones_are_read_after_the_commit() {
    let mut world = World::new(2);
    let large = "v".repeat(FOUND_BYTES_MAX / 4);
    let puts = (0..10).map(|number| Op::Put(put_of(&format!("b{number}"), &large)));
    world.across(&success(puts.chain([Op::Put(put_of("x", "small"))]).collect()), &[]).unwrap();
    world.across(&success(vec![Op::Range(get("x")), Op::Put(put_of("y", ""))]), &[]).unwrap();
    assert_eq!(world.second_reads, []);
    let failing = Txn { failure: vec![Op::Range(span("b", "c"))], ..success(vec![Op::Put(put_of("y", ""))]) };
    world.across(&Txn { compares: vec![crate::store::never()], ..failing }, &[]).unwrap();
    world
        .across(&success(vec![Op::DeleteRange(mvcc::DeleteRange { prev_kv: true, ..delete_of("b", "c") })]), &[])
        .unwrap();
    assert_eq!(world.second_reads, [10, 10]);
    for record in world.parts.iter().flat_map(|part| mvcc::txn_records(&*part.view()).unwrap().records) {
        assert!(record.vote.as_ref().is_some_and(|vote| vote.evaluation.len() < 12), "{record:?}");
    }
}

#[test]
fn keys_that_a_response_only_counts_are_not_read() {
    let mut world = World::new(2);
    let key = |number: usize| format!("b{number:01000}");
    for hundreds in 0..FOUND_BYTES_MAX / 40_000 {
        let puts = (0..100).map(|number| Op::Put(put_of(&key(100 * hundreds + number), "")));
        world.across(&success(puts.collect()), &[]).unwrap();
    }
    let all = span("b", "c");
    let last = RangeRequest { limit: 2, sort_order: mvcc::SortOrder::Descend, ..all.clone() };
    for op in [
        Op::Range(RangeRequest { count_only: true, ..all.clone() }),
        Op::Range(RangeRequest { limit: 1, ..all }),
        Op::Range(RangeRequest { sort_target: mvcc::SortTarget::Mod, ..last.clone() }),
        Op::Range(last),
    ] {
        world.across(&success(vec![Op::Put(put_of(&key(1), "changed")), op]), &[]).unwrap();
    }
    let delete = Op::DeleteRange(mvcc::DeleteRange { prev_kv: false, ..delete_of("b", "c") });
    world.across(&success(vec![delete, Op::Put(put_of("cleared", ""))]), &[]).unwrap();
    // Counting so many keys is too slow for a vote, so they are counted after the commit.
    assert!(world.second_reads.iter().all(|pairs| *pairs <= 5), "{:?}", world.second_reads);
    assert_eq!(world.parts.iter().map(|part| part.machine.state().keys).sum::<u64>(), 1);
}

/// Salvages two stores after these steps of a transaction that writes `a` and `b`, and a later write of `z`.
///
/// P: prepares, A: the commit is accepted, F: finishes; in capitals in the first store, else in the second.
/// 0: group 0 has the decision record, as for a batch, and accepts the commit.
pub(crate) fn check_salvage(
    isolation: Isolation,
    prepared_at: [i64; 2],
    protocol: CommitProtocol,
    steps: &str,
    expected: &str,
) {
    let mut world = World::new(2);
    let groups = [GroupId(1), GroupId(2)];
    let whole = Command::Txn(success(vec![Op::Put(put_of("a", "1")), Op::Put(put_of("b", "1"))]));
    let parts = split(&whole, &|span, _| vec![groups[usize::from(span.contains(b"b"))]]);
    let txn = txn::Txn::new(TxnId::default(), Revision(1), groups, protocol, &groups).unwrap();
    let txn = if steps.contains('0') { txn.decided_in(GroupId::META) } else { txn };
    let mut first = Group::latest(world.parts[0].engine.shared(), 0);
    let commit = committed(prepared_at[1]);
    for step in steps.chars() {
        let at = usize::from(step.is_lowercase());
        let store = if step == '0' { &mut first } else { &mut world.parts[at] };
        store.apply(&match step.to_ascii_uppercase() {
            'P' => prepare_as(isolation, &txn, prepared_at[at], &parts[&groups[at]]),
            'A' | '0' => entry(Entry::Accept(txn.clone(), txn::Attempt::FIRST, commit.clone(), false)),
            _ => finish(txn.clone(), commit.clone()),
        });
    }
    world.parts[0].apply_at(20, put("z", "1"));
    let shared = mvcc::Engine::view(&**world.parts[0].engine.shared()).into();
    let salvaged = |groups| mvcc::cross_partition::salvage(&shared, groups, &[]).unwrap();
    let found = mvcc::range(&salvaged(&groups), &span("a", "zz")).unwrap();
    let keys: String = found.result.kvs.iter().map(|kv| char::from(kv.key[0])).collect();
    assert_eq!(keys, expected, "{protocol}: {steps}");
    let saved = mvcc::Saved::new(first.view(), salvaged(&groups));
    assert!(!mvcc::has_txn_records(&saved.unwrap()).unwrap(), "a snapshot has no decision records");
    // A partition that is given up does not roll the others back.
    assert_eq!(mvcc::range(&salvaged(&groups[..1]), &get("z")).unwrap().result.count, 1, "{protocol}: {steps}");
}

#[test]
fn a_lone_member_salvages_whole_transactions() {
    use CommitProtocol::{Parallel, TwoPhase};
    for (protocol, steps, expected) in [
        (Parallel, "P", "z"),
        (Parallel, "Pp", "abz"),
        (Parallel, "PpF", "abz"),
        (Parallel, "PF", ""),
        (TwoPhase, "Pp", "z"),
        (TwoPhase, "PA", "z"),
        (TwoPhase, "PpA", "abz"),
        (TwoPhase, "Ppf", "abz"),
    ] {
        check_salvage(ORDERED, [11, 11], protocol, steps, expected);
    }
}

#[test]
fn a_salvage_aborts_a_transaction_that_has_prepared_at_two_revisions() {
    check_salvage(ORDERED, [10, 11], CommitProtocol::Parallel, "Pp", "z");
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
