//! Transactions that hold locks. Each participant prepares at its own revision, and they commit at the highest.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{ClusterVersion, GroupId, Revision};
use bytes::Bytes;
use mvcc::cross_partition::{Part, build_response, choose_branches, decide};
use mvcc::{Command, Engine as _, Op, OutcomeResult, Reject, SplitStep};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestCaseError};
use txn::{CommitProtocol, Isolation, Outcome, Txn};

use crate::cross_partition::{check_salvage, known_revisions};
use crate::generate;
use crate::group::{Group, stamped};
use crate::multi_partition_reads::World;
use crate::rules::commit_records::{record, recorded, settle};
use crate::split::apply_step;
use crate::store::{get, never, put, success};
use crate::transaction::{committed, evaluation_of, finish, numbered, part_of, prepare_as, record_of};

/// The last version at which every transaction holds locks.
pub(super) const LOCKING: ClusterVersion = ClusterVersion(5);

pub(super) fn partition(version: ClusterVersion) -> Group {
    Group::at_version(&Arc::default(), 1, version)
}

pub(super) fn prepare(revision: i64, part: &Part) -> (Txn, Command) {
    let txn = numbered(revision);
    let command = prepare_as(Isolation::Locking, &txn, revision, part);
    (txn, command)
}

/// Runs a transaction in its partitions, and compares it with the single store.
fn check_transaction(world: &mut World, whole: &mvcc::Txn) -> Result<(), TestCaseError> {
    let command = Command::Txn(known_revisions(whole, world.revision));
    let (txn, parts) = world.divide(&command);
    let mut votes = BTreeMap::new();
    let mut evaluations = Vec::new();
    for (group, part) in &parts {
        world.revision += 1;
        let store = &mut world.parts[group.0 as usize - 1];
        store.apply(&prepare_as(Isolation::Locking, &txn, world.revision, part));
        votes.insert(*group, record_of(store, &txn).vote.unwrap());
        evaluations.push(evaluation_of(store, &txn));
    }
    let revision = txn::coordinator::commit_revision(&votes).unwrap();
    let outcome = decide(votes.values()).map_or(Outcome::Aborted, |branch| Outcome::Committed { revision, branch });
    for group in parts.keys() {
        world.parts[group.0 as usize - 1].apply(&finish(txn.clone(), outcome.clone()));
    }
    let response = build_response(&command, &evaluations, revision).unwrap().result;
    match (response, world.write_whole(revision.0, &command).result) {
        (OutcomeResult::Rejected(_), OutcomeResult::Rejected(_)) => {}
        (response, expected) => prop_assert_eq!(response, expected, "{:?}", command),
    }
    world.check_pairs(revision.0)
}

proptest! {
    #![proptest_config(Config { cases: 200, failure_persistence: None, ..Config::default() })]

    #[test]
    fn a_transaction_has_the_effects_and_the_response_of_a_single_store(
        partitions in 1u64..5,
        txns in prop::collection::vec(generate::txn(), 1..20),
    ) {
        let mut world = World::at_version(partitions, LOCKING);
        for txn in txns.iter().filter(|txn| World::can_divide(txn)) {
            check_transaction(&mut world, txn)?;
        }
    }
}

#[test]
fn a_commit_above_its_prepare_is_reported_before_later_writes() {
    let (txn, prepare) = prepare(10, &part_of(&put("a", "1")));
    let commands = [prepare, stamped(12, put("b", "1")), stamped(20, put("c", "1")), finish(txn, committed(15))];
    // Wherever the log is cut into batches, with a restart in between.
    for cut in 1..commands.len() {
        let mut store = partition(LOCKING);
        assert_eq!(store.try_apply_all(&commands[..cut]).unwrap().1, []);
        assert_eq!(store.machine.state().revision, Revision(9));
        let mut store = Group::open(store.engine.shared(), 1);
        let (_, changes) = store.try_apply_all(&commands[cut..]).unwrap();
        assert_eq!(changes.iter().map(|change| change.revision.0).collect::<Vec<_>>(), [12, 15, 20], "cut at {cut}");
    }
}

#[test]
fn a_source_is_drained_at_the_commit_revision_although_a_refused_transaction_is_open() {
    let mut source = partition(LOCKING);
    let (before, command) = prepare(5, &part_of(&put("a", "1")));
    source.apply(&command);
    apply_step(&mut source, SplitStep::Begin { attempt: 1, rules: 0 });
    assert_eq!(apply_step(&mut source, SplitStep::Seal { attempt: 1 }).final_revision(), None);
    let (refused, command) = prepare(7, &part_of(&put("b", "1")));
    source.apply(&command);
    assert_eq!(choose_branches([&evaluation_of(&source, &refused)]), Err(Reject::Moved));
    source.apply(&finish(before, committed(9)));
    // The refused transaction keeps the revision of the store below the commit.
    let state = source.machine.state();
    assert_eq!((state.revision, state.split.final_revision()), (Revision(6), Some(Revision(9))));
    let (targets, _) = crate::rules::splits::copy(&source);
    assert!(targets.iter().all(|target| target.machine.state().revision == Revision(9)));
    assert_eq!(mvcc::range(&*targets[1].view(), &get("a")).unwrap().result.kvs[0].mod_revision, Revision(9));
}

#[test]
fn a_lone_member_salvages_whole_transactions() {
    use CommitProtocol::{Parallel, TwoPhase};
    for (protocol, steps, expected) in [
        (Parallel, "P", "z"),
        (Parallel, "Pp", "abz"),
        (Parallel, "PF", ""),
        (TwoPhase, "Pp", "z"),
        (TwoPhase, "PpA", "abz"),
        (TwoPhase, "Pp0", "abz"),
        (TwoPhase, "P0", "z"),
    ] {
        check_salvage(Isolation::Locking, [10, 11], protocol, steps, expected);
    }
}

#[test]
fn a_transaction_commits_after_its_partition_is_founded_again() {
    let mut survivor = partition(LOCKING);
    let first = Group::at_version(survivor.engine.shared(), GroupId::META.0, LOCKING);
    let (txn, command) = prepare(10, &part_of(&put("a", "1")));
    survivor.apply(&command);
    let mut apply = survivor.machine.begin(survivor.engine.view()).unwrap();
    apply.refound(&*first.view(), Revision(100)).unwrap();
    survivor.engine.write(apply.finish(Bytes::from_static(&[0; 8])).0).unwrap();
    assert_eq!(survivor.view().get(b"mcommits"), Ok(None), "release 0.5 knows no commit records");
    survivor.apply(&finish(txn, committed(11)));
    let found = mvcc::range(&*survivor.view(), &get("a")).unwrap();
    assert_eq!((found.revision, found.result.kvs[0].mod_revision), (Revision(100), Revision(11)));
}

#[test]
fn a_commit_record_has_the_commit_revision_and_refuses_a_copy() {
    let mut store = partition(ClusterVersion::COMMIT_RECORDS);
    let own = record("a", 1, 1);
    let part = part_of(&Command::Txn(recorded(&own)));
    let (txn, command) = prepare(5, &part);
    store.try_apply_all(&[command, finish(txn, committed(7))]).unwrap();
    assert_eq!(settle(&mut store, &own), Ok(Some(7)));
    let (copy, command) = prepare(9, &part);
    store.apply(&command);
    assert_eq!(choose_branches([&evaluation_of(&store, &copy)]), Err(Reject::RecordUsed));
}

#[test]
fn a_vote_also_reads_the_branch_that_its_compare_rules_out() {
    let mut store = partition(LOCKING);
    store.apply_at(2, put("b", "1"));
    let whole = mvcc::Txn { compares: vec![never()], ..success(vec![Op::Range(get("b"))]) };
    let (txn, command) = prepare(3, &part_of(&Command::Txn(whole)));
    store.apply(&command);
    assert_eq!(evaluation_of(&store, &txn).encode().as_ref(), b"\x01\0\x01\0\0\0\0\0\x01\x01b\x04\x04\x02\0\x011\0");
}
