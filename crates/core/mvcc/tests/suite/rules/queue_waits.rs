//! A queued record is examined only when it may advance, and that changes no result.

use std::sync::Arc;

use base::{ClusterVersion, Prng, Revision};
use bytes::Bytes;
use mvcc::{
    Command, Compare, CompareResult, CompareTarget, Engine as _, Machine, Op, Put, RangeRequest, TxnStep, txn_records,
};
use txn::{Isolation, Outcome};

use super::commit_records::record;
use crate::group::Group;
use crate::store::{bytes, compare, delete_of, get, put_of, span, success};
use crate::transaction::{decide, finish, numbered, part_of, prepare_as};

fn prepare(revision: i64, txn: mvcc::Txn) -> Command {
    let isolation = Isolation::Ordered { fails_early: txn.failure.is_empty() };
    prepare_as(isolation, &numbered(revision), revision, &part_of(&Command::Txn(txn)))
}

fn apply(group: &mut Group, command: &Command) -> Vec<TxnStep> {
    let mut apply = group.machine.begin(group.engine.view()).unwrap();
    apply.execute(command, false).unwrap();
    let steps = apply.take_txn_steps();
    group.engine.write(apply.finish(Bytes::from_static(b"mark")).0).unwrap();
    steps
}

const RECORDS: i64 = 200;

/// Queues copies of a transaction, and ends each with `outcome`, in order.
fn check_draining(version: ClusterVersion, txn: &mvcc::Txn, outcome: impl Fn(&Group, i64) -> Outcome) {
    let mut group = Group::at_version(&Arc::default(), 1, version);
    let mut examined = 0;
    for revision in 2..2 + RECORDS {
        examined += apply(&mut group, &prepare(revision, txn.clone()))[0].examined;
    }
    for revision in 2..2 + RECORDS {
        let end = finish(numbered(revision), outcome(&group, revision));
        examined += apply(&mut group, &end)[0].examined;
    }
    assert_eq!(group.machine.state().revision, Revision(1 + RECORDS));
    assert!(examined <= 5 * RECORDS as usize, "{examined} examinations of {txn:?} at version {version}");
}

#[test]
fn draining_a_queue_examines_each_record_a_few_times() {
    let puts = |value| (0..20).map(|number| Op::Put(put_of(&format!("c/{number}"), value))).collect::<Vec<_>>();
    let count = Op::Range(RangeRequest { count_only: true, ..span("c/", "c0") });
    let is_absent = |key| compare(key, CompareResult::Equal, CompareTarget::Version(0));
    let has_value = compare("c/0", CompareResult::Equal, CompareTarget::Value(bytes("a")));
    let is_unchanged = compare("c/", CompareResult::Less, CompareTarget::ModRevision(Revision(2)));
    let is_unchanged = Compare { range_end: bytes("c0"), ..is_unchanged };
    let as_voted = |group: &Group, revision| decide(group, &numbered(revision));
    for version in [ClusterVersion::BASELINE, ClusterVersion::LATEST] {
        for compares in [vec![], vec![is_absent("absent")]] {
            let txn = mvcc::Txn { compares, ..success([puts("v"), vec![count.clone()]].concat()) };
            check_draining(version, &txn, as_voted);
        }
        // Each record waits until all earlier ones have ended.
        for compare in [is_absent("c/0"), has_value.clone(), is_unchanged.clone()] {
            let txn = mvcc::Txn { compares: vec![compare.clone()], success: puts("b"), failure: puts("a") };
            check_draining(version, &txn, |_, _| Outcome::Aborted);
            if compare != is_absent("c/0") {
                check_draining(version, &txn, as_voted);
            }
        }
    }
}

fn random_txn(prng: &mut Prng) -> mvcc::Txn {
    let key = |prng: &mut Prng| prng.below(6).to_string();
    let value = |prng: &mut Prng| prng.below(2).to_string();
    let mut txn = success(vec![Op::Range(get("other"))]);
    for _ in 0..prng.below(5) / 2 {
        let result = [CompareResult::Equal, CompareResult::Less, CompareResult::Greater][prng.below(3) as usize];
        let target = match prng.below(4) {
            0 => CompareTarget::Value(value(prng).into()),
            1 => CompareTarget::ModRevision(Revision(prng.below(80) as i64)),
            _ => CompareTarget::Version(prng.below(4) as i64),
        };
        let single = compare(&key(prng), result, target);
        txn.compares.push(if prng.below(5) == 0 { Compare { range_end: bytes("4"), ..single } } else { single });
    }
    for list in [&mut txn.success, &mut txn.failure] {
        let written = key(prng);
        list.extend(match prng.below(6) {
            0 => None,
            1 => Some(Op::DeleteRange(delete_of(&written, "3"))),
            2 => Some(Op::Put(Put { ignore_value: true, ..put_of(&written, "") })),
            _ => Some(Op::Put(put_of(&written, &value(prng)))),
        });
        list.extend(match prng.below(4) {
            0 => Some(Op::Range(span(&key(prng), "5"))),
            1 => Some(Op::Range(get(&key(prng)))),
            _ => None,
        });
    }
    if prng.below(3) == 0 {
        txn.success.push(Op::Record(Box::new(record(&key(prng), prng.below(8), 1))));
    }
    txn
}

/// Commits or aborts a random open record, if there is one that is not decided yet.
fn random_end(group: &Group, prng: &mut Prng) -> Option<Command> {
    let mut open = txn_records(&*group.view()).unwrap().records;
    open.retain(|record| record.decided().is_none());
    let record = open.get(prng.below(open.len().max(1) as u64) as usize)?;
    let chosen = record.vote.as_ref().map(|vote| {
        let evaluation = mvcc::cross_partition::Evaluation::decode(vote.evaluation.clone()).unwrap();
        (vote.revision, mvcc::cross_partition::choose_branches([&evaluation]))
    });
    match chosen {
        Some((revision, Ok(chosen))) if prng.below(4) > 0 => {
            Some(finish(record.txn.clone(), Outcome::Committed { revision, branch: chosen.encode() }))
        }
        None if prng.below(4) > 0 => None,
        Some(_) | None => Some(finish(record.txn.clone(), Outcome::Aborted)),
    }
}

/// A replica that has just started knows no waits, and so examines every blocked record that conflicts with a change.
#[test]
fn a_replica_that_restarts_before_every_entry_advances_the_same_records() {
    let mut spared = 0;
    for seed in 0..300 {
        let prng = &mut Prng::new(seed);
        let [mut running, mut restarting] =
            [(); 2].map(|()| Group::at_version(&Arc::default(), 1, ClusterVersion::BASELINE));
        let raised_at = 2 + prng.below(80) as i64;
        for revision in 2..80 {
            let command = match prng.below(5) {
                _ if revision == raised_at => Some(Command::ClusterVersion(ClusterVersion::LATEST)),
                0 | 1 => Some(prepare(revision, random_txn(prng))),
                _ => random_end(&running, prng),
            };
            let Some(command) = command else { continue };
            restarting.machine = Machine::open(&restarting.engine).unwrap();
            for (step, expected) in apply(&mut running, &command).iter().zip(apply(&mut restarting, &command)) {
                assert_eq!(step.advanced, expected.advanced, "seed {seed}, revision {revision}");
                spared += expected.examined - step.examined;
            }
        }
    }
    assert!(spared > 100, "only {spared} examinations were spared");
}
