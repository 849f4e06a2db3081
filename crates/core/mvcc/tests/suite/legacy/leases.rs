//! The ends of leases beside locks, and `SealAll`, which lists the keys that a joint end must lock.

use base::planted::{Defect, plant};
use base::{ClusterVersion, LeaseId};
use mvcc::cross_partition::Part;
use mvcc::{Command, LeaseInstance, LeaseStep, Op, OutcomeResult, Put, Reject, SplitStep};

use super::locking::{LOCKING, partition, prepare};
use crate::group::Group;
use crate::split::{apply_step, step};
use crate::store::{get, put, put_leased, success};
use crate::transaction::{committed, finish, part_of};

const COPIES: [LeaseInstance; 2] =
    [LeaseInstance { id: LeaseId(7), instance: 1 }, LeaseInstance { id: LeaseId(8), instance: 2 }];

fn with_copies(version: ClusterVersion) -> Group {
    let mut store = partition(version);
    store.apply(&Command::LeaseStep(LeaseStep::Copy(COPIES.into())));
    store
}

fn seal_all() -> Command {
    Command::LeaseStep(LeaseStep::SealAll(COPIES.into()))
}

#[test]
fn a_joint_end_deletes_the_keys_of_its_sealed_copies_at_its_commit_revision() {
    let mut store = with_copies(LOCKING);
    store.apply_at(2, Command::Put(put_leased("a", 7)));
    assert_eq!(store.apply(&seal_all()).result, OutcomeResult::LeaseSeal(true));
    let late = store.apply_at(3, Command::Put(put_leased("b", 8)));
    assert_eq!(late.result, OutcomeResult::Rejected(Reject::LeaseNotFound));
    let (txn, command) = prepare(4, &Part::ending(COPIES.into()));
    let (_, changes) = store.try_apply_all(&[command, finish(txn, committed(6))]).unwrap();
    assert_eq!(changes.iter().map(|change| (change.revision.0, change.events.len())).collect::<Vec<_>>(), [(6, 1)]);
    assert_eq!((store.machine.state().keys, mvcc::leases(&*store.view())), (0, Ok(Vec::new())));
}

#[test]
fn the_seal_lists_a_bounded_number_of_keys() {
    for (count, key_bytes, is_listed) in [(4096, 4, true), (4097, 4, false), (128, 4096, true), (129, 4096, false)] {
        let mut store = with_copies(LOCKING);
        for number in 0..count {
            let key = format!("{number:-<key_bytes$}").into();
            store.apply_at(2 + number, Command::Put(Put { key, lease: LeaseId(7 + number % 2), ..Put::default() }));
        }
        assert_eq!(store.apply(&seal_all()).result, OutcomeResult::LeaseSeal(is_listed), "{count} keys");
    }
}

#[test]
fn k14_a_seal_that_lists_keys_while_a_transaction_may_attach_one_is_found() {
    for (defect, is_listed) in [(None, false), (Some(Defect::ListIgnoresTransactions), true)] {
        let mut store = with_copies(LOCKING);
        store.apply(&prepare(2, &part_of(&Command::Put(put_leased("a", 7)))).1);
        plant(defect);
        let result = store.apply(&seal_all()).result;
        plant(None);
        assert_eq!(result, OutcomeResult::LeaseSeal(is_listed));
    }
}

#[test]
fn copies_are_sealed_in_the_batch_that_reopens_their_store() {
    let mut store = with_copies(LOCKING);
    apply_step(&mut store, SplitStep::Begin { attempt: 1, rules: 0 });
    apply_step(&mut store, SplitStep::Seal { attempt: 1 });
    assert_eq!(store.apply(&seal_all()).result, OutcomeResult::LeaseSeal(false));
    let batch = [step(SplitStep::Reopen { attempt: 1 }), seal_all()];
    assert_eq!(store.try_apply_all(&batch).unwrap().0.result, OutcomeResult::LeaseSeal(true));
}

#[test]
fn from_version_4_an_end_skips_the_leases_that_locks_use() {
    let read = Command::Txn(success(vec![Op::Range(get("a"))]));
    for (command, is_used) in
        [(read, true), (put("a", "2"), true), (Command::Put(put_leased("b", 7)), true), (put("b", "1"), false)]
    {
        for (version, is_skipped) in [(ClusterVersion::THIRD, false), (ClusterVersion::UNLOCKED_LEASE_ENDS, is_used)] {
            let mut store = with_copies(version);
            store.apply_at(2, Command::Put(put_leased("a", 7)));
            store.apply(&prepare(3, &part_of(&command)).1);
            let ended = store.apply_at(4, Command::LeaseStep(LeaseStep::End(COPIES.into()))).result;
            assert_eq!(ended, OutcomeResult::LeaseExpire(2 - u64::from(is_skipped)), "{command:?} at {version}");
        }
    }
}
