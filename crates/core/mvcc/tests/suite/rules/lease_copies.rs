//! Leases with keys in several partitions: noted in group 0, copied to the partitions, and ended in all of them.

use std::assert_matches;
use std::sync::Arc;

use base::limits::{DELETE_BYTES_MAX, LEASE_EXPIRE_KEYS_MAX};
use base::planted::{Defect, plant};
use base::{GroupId, LeaseId};
use mvcc::{
    Command, Lease, LeaseChange, LeaseCheckpoint, LeaseExpire, LeaseGrant, LeaseInstance, LeaseRevoke, LeaseStep,
    MemEngine, Outcome, OutcomeResult, Put, Reject,
};

use crate::group::{Group, stamped};
use crate::store::put_leased;

/// Group 0 and a partition, in one engine.
struct Groups {
    first: Group,
    partition: Group,
}

const PARTITION: GroupId = GroupId(3);

fn instance(id: i64, instance: u64) -> LeaseInstance {
    LeaseInstance { id: LeaseId(id), instance }
}

fn grant(id: i64) -> Command {
    Command::LeaseGrant(LeaseGrant { id: LeaseId(id), ttl_s: 60 })
}

fn revoke(id: i64) -> Command {
    Command::LeaseRevoke(LeaseRevoke { id: LeaseId(id) })
}

fn note(lease: LeaseInstance) -> Command {
    Command::LeaseStep(LeaseStep::Note(vec![(lease, PARTITION)]))
}

fn copy(lease: LeaseInstance) -> Command {
    Command::LeaseStep(LeaseStep::Copy(vec![lease]))
}

fn remove(lease: LeaseInstance) -> Command {
    Command::LeaseStep(LeaseStep::Remove(vec![lease]))
}

impl Groups {
    fn new() -> Self {
        let shared = Arc::new(MemEngine::new());
        Self { first: Group::latest(&shared, 0), partition: Group::latest(&shared, PARTITION.0) }
    }

    fn lease(&self, id: i64) -> Option<Lease> {
        mvcc::lease(&*self.first.view(), LeaseId(id)).unwrap()
    }

    fn copied(&self, id: i64) -> Option<u64> {
        mvcc::lease(&*self.partition.view(), LeaseId(id)).unwrap().map(|copy| copy.instance)
    }

    /// The partition does something at its next revision.
    fn at_next(&mut self, command: Command) -> Outcome {
        let next = self.partition.machine.state().revision.0 + 10;
        self.partition.apply_at(next, command)
    }

    fn end(&mut self, leases: &[LeaseInstance]) -> OutcomeResult {
        self.at_next(Command::LeaseStep(LeaseStep::End(leases.to_vec()))).result
    }

    fn keys(&self) -> u64 {
        self.partition.machine.state().keys
    }

    /// Grants a lease, copies it to the partition, and puts a key there: the number of the copy.
    fn with_key(&mut self, id: i64) -> u64 {
        self.first.apply(&grant(id));
        let granted = self.lease(id).unwrap().instance;
        self.first.apply(&note(instance(id, granted)));
        let number = self.lease(id).unwrap().noted[0].1;
        self.partition.apply(&copy(instance(id, number)));
        let put = self.at_next(Command::Put(put_leased(&format!("key of {id}"), id)));
        assert_matches!(put.result, OutcomeResult::Put(_), "{put:?}");
        number
    }
}

#[test]
fn a_key_attached_after_the_seal_stops_the_revocation() {
    let seal = |number| Command::LeaseStep(LeaseStep::Seal(instance(7, number)));
    let checked = |number| Command::LeaseStep(LeaseStep::Revoke(instance(7, number)));
    let attach = |groups: &mut Groups| {
        let put = Put { key: "k".into(), lease: LeaseId(7), ..Put::default() };
        groups.at_next(Command::Put(put)).result
    };
    let not_found = OutcomeResult::Rejected(Reject::LeaseNotFound);
    let outdated = OutcomeResult::Rejected(Reject::OldAuthRevision);
    let mut groups = Groups::new();
    groups.first.apply(&grant(7));
    groups.first.apply(&note(instance(7, 1)));
    assert_eq!(groups.first.apply(&checked(1)).result, outdated, "a partition was noted since");

    groups.at_next(seal(2));
    groups.at_next(copy(instance(7, 2)));
    assert_eq!(attach(&mut groups), not_found, "the seal overtook the copy");

    groups.first.apply(&note(instance(7, 1)));
    groups.at_next(copy(instance(7, 3)));
    groups.at_next(seal(2));
    assert_matches!(attach(&mut groups), OutcomeResult::Put(_), "a late seal does not affect a newer copy");
    assert_eq!(groups.first.apply(&checked(2)).result, outdated);

    groups.at_next(seal(3));
    assert_eq!(attach(&mut groups), not_found);
    assert_eq!(groups.first.apply(&checked(3)).result, OutcomeResult::LeaseClosing(vec![(PARTITION, 3)]));
    groups.end(&[instance(7, 3)]);
    groups.at_next(seal(3));
    assert_eq!((groups.keys(), groups.copied(7)), (0, None), "a sealed copy ends, and a late seal creates none");
}

#[test]
fn seals_and_checked_revocations_have_these_bytes() {
    for (step, bytes) in
        [(LeaseStep::Seal(instance(7, 2)), [1, 16, 5, 14, 2]), (LeaseStep::Revoke(instance(7, 2)), [1, 16, 6, 14, 2])]
    {
        let command = Command::LeaseStep(step);
        assert_eq!(command.encode().as_ref(), bytes);
        assert_eq!(Command::decode(command.encode()), Ok(command));
    }
}

#[test]
fn a_partition_keeps_the_copy_of_a_lease_until_its_end_is_applied() {
    let mut groups = Groups::new();
    let put = Command::Put(put_leased("k", 7));
    assert_eq!(groups.at_next(put.clone()).result, OutcomeResult::Rejected(Reject::LeaseNotFound));
    assert_eq!((groups.with_key(7), groups.copied(7), groups.keys()), (2, Some(2), 1));
    assert_eq!(groups.lease(7).unwrap().noted, [(PARTITION, 2)]);

    assert_eq!(groups.first.apply(&revoke(7)).result, OutcomeResult::LeaseClosing(vec![(PARTITION, 2)]));
    assert!(groups.lease(7).unwrap().is_closing);
    // From now on nothing is done under its id in group 0.
    assert_eq!(groups.first.apply(&revoke(7)).result, OutcomeResult::Rejected(Reject::LeaseNotFound));
    assert_eq!(groups.first.apply(&grant(7)).result, OutcomeResult::Rejected(Reject::LeaseExists));
    assert_eq!(groups.first.apply(&note(instance(7, 1))).result, OutcomeResult::LeaseCheckpoint(0));
    let checkpoint = LeaseCheckpoint { leases: vec![(instance(7, 1), 5)] };
    assert_eq!(groups.first.apply(&Command::LeaseCheckpoint(checkpoint)).result, OutcomeResult::LeaseCheckpoint(0));

    assert_eq!(groups.end(&[instance(7, 2)]), OutcomeResult::LeaseExpire(1));
    assert_eq!((groups.copied(7), groups.keys()), (None, 0));
    assert_eq!(groups.at_next(put).result, OutcomeResult::Rejected(Reject::LeaseNotFound));
    assert_eq!(groups.first.apply(&remove(instance(7, 1))).result, OutcomeResult::LeaseExpire(1));
    assert_eq!(groups.lease(7), None);
    assert_eq!(groups.with_key(7), 4, "numbers are never given twice");
}

#[test]
fn an_expired_lease_closes_like_a_revoked_one_and_is_removed_at_once_without_copies() {
    let mut groups = Groups::new();
    groups.with_key(7);
    groups.first.apply(&grant(8));
    let leases = vec![instance(7, 1), instance(8, 3)];
    let expired = groups.first.apply(&Command::LeaseExpire(LeaseExpire { leases }));
    assert_eq!(expired.result, OutcomeResult::LeaseExpire(2));
    assert_eq!((groups.lease(7).map(|lease| lease.is_closing), groups.lease(8)), (Some(true), None));
    // Neither one that is not closing, nor a later one, is removed.
    groups.first.apply(&grant(8));
    for other in [instance(7, 2), instance(8, 4)] {
        assert_eq!(groups.first.apply(&remove(other)).result, OutcomeResult::LeaseExpire(0));
    }
    assert!(groups.lease(7).is_some() && groups.lease(8).is_some());
}

/// A copy that was on the way while its lease ended. The number of the copy after it.
fn copy_after_the_end() -> Option<u64> {
    let mut groups = Groups::new();
    groups.first.apply(&grant(7));
    groups.first.apply(&note(instance(7, 1)));
    groups.first.apply(&revoke(7));
    groups.end(&[instance(7, 2)]);
    groups.first.apply(&remove(instance(7, 1)));
    groups.partition.apply(&copy(instance(7, 2)));
    groups.copied(7)
}

#[test]
fn a_copy_that_arrives_after_the_end_is_not_created() {
    assert_eq!(copy_after_the_end(), None);
    plant(Some(Defect::EndForgotten));
    let copied = copy_after_the_end();
    plant(None);
    assert_eq!(copied, Some(2), "{} was not noticed", Defect::EndForgotten.id());
}

#[test]
fn a_copy_that_another_leases_end_has_overtaken_is_made_with_a_new_number() {
    let mut groups = Groups::new();
    groups.first.apply(&grant(7));
    groups.first.apply(&note(instance(7, 1)));
    let other = groups.with_key(8);
    groups.end(&[instance(8, other)]);
    groups.partition.apply(&copy(instance(7, 2)));
    assert_eq!(groups.copied(7), None);
    groups.first.apply(&note(instance(7, 1)));
    let number = groups.lease(7).unwrap().noted[0].1;
    groups.partition.apply(&copy(instance(7, number)));
    assert_eq!((number, groups.copied(7)), (5, Some(5)));
    groups.partition.apply(&copy(instance(7, 2)));
    assert_eq!(groups.copied(7), Some(5), "an older one changes nothing");
}

/// The end of a lease comes again after its id was granted anew. The keys that are left.
fn keys_after_an_old_end() -> u64 {
    let mut groups = Groups::new();
    let old = groups.with_key(7);
    groups.first.apply(&revoke(7));
    groups.end(&[instance(7, old)]);
    groups.first.apply(&remove(instance(7, 1)));
    groups.with_key(7);
    groups.end(&[instance(7, old)]);
    groups.keys()
}

#[test]
fn a_repeated_end_does_not_affect_a_later_lease_with_the_same_id() {
    assert_eq!(keys_after_an_old_end(), 1);
    plant(Some(Defect::EndById));
    let keys = keys_after_an_old_end();
    plant(None);
    assert_eq!(keys, 0, "{} was not noticed", Defect::EndById.id());
}

#[test]
fn ends_that_exceed_one_entry_are_left_for_the_next() {
    let mut groups = Groups::new();
    let numbers = [groups.with_key(7), groups.with_key(8)];
    for key in 0..LEASE_EXPIRE_KEYS_MAX {
        groups.at_next(Command::Put(put_leased(&format!("{key}"), 7)));
    }
    // The first note of a third lease has the highest number, and its copy is still on the way.
    groups.first.apply(&grant(9));
    groups.first.apply(&note(instance(9, 5)));
    let ends = [instance(7, numbers[0]), instance(8, numbers[1]), instance(9, 6)];
    let before = groups.partition.machine.state().revision.0;
    assert_eq!(groups.end(&ends), OutcomeResult::LeaseExpire(1));
    assert_eq!((groups.copied(7), groups.copied(8), groups.keys()), (None, Some(numbers[1]), 1));
    let all = mvcc::EventQuery { span: mvcc::Span::all(), from: base::Revision(before + 1), prev_kv: false };
    let budget = mvcc::EventBudget { events_max: usize::MAX, bytes_max: usize::MAX };
    let page = mvcc::events(&*groups.partition.view(), &all, budget).unwrap();
    assert_eq!(page.changes.len(), 1, "all keys of the lease go at one revision");
    assert_eq!(groups.end(&ends), OutcomeResult::LeaseExpire(1));
    assert_eq!((groups.copied(8), groups.keys()), (None, 0));
    groups.partition.apply(&copy(instance(9, 6)));
    assert_eq!(groups.copied(9), None);
}

#[test]
fn a_copy_with_more_keys_than_fit_in_memory_ends_in_parts() {
    let mut groups = Groups::new();
    let number = groups.with_key(7);
    for key in 0..=DELETE_BYTES_MAX >> 20 {
        let put = Put { value: vec![0; 1 << 20].into(), ..put_leased(&format!("{key:03}"), 7) };
        groups.at_next(Command::Put(put));
    }
    assert_eq!(groups.end(&[instance(7, number)]), OutcomeResult::LeaseExpire(0));
    assert!(groups.copied(7).is_some() && groups.keys() > 0, "it is not over as long as it has keys");
    assert_eq!(groups.end(&[instance(7, number)]), OutcomeResult::LeaseExpire(1));
    assert_eq!((groups.copied(7), groups.keys()), (None, 0));
}

#[test]
fn changes_of_lease_copies_are_reported() {
    let mut groups = Groups::new();
    let reported = |group: &mut Group, commands: &[Command]| {
        let mut apply = group.machine.begin(mvcc::Engine::view(&group.engine)).unwrap();
        commands.iter().for_each(|command| drop(apply.execute(command, false).unwrap()));
        apply.take_lease_changes()
    };
    let first = reported(&mut groups.first, &[grant(7), note(instance(7, 1)), revoke(7), remove(instance(7, 1))]);
    let id = LeaseId(7);
    let noted = Lease { id, instance: 1, ttl_s: 60, noted: vec![(PARTITION, 2)], ..Lease::default() };
    let closing = Lease { is_closing: true, ..noted.clone() };
    assert_eq!(first[1..], [LeaseChange::Noted(noted), LeaseChange::Closing(closing), LeaseChange::Gone(id)]);
    let end = stamped(9, Command::LeaseStep(LeaseStep::End(vec![instance(7, 2)])));
    let late = copy(instance(7, 2));
    let changes = reported(&mut groups.partition, &[copy(instance(7, 2)), copy(instance(7, 1)), end, late]);
    let copied = Lease { id, instance: 2, ..Lease::default() };
    let expected = [LeaseChange::Granted(copied), LeaseChange::Gone(id), LeaseChange::Ended(2), LeaseChange::Ended(2)];
    assert_eq!(changes, expected);
}

#[test]
fn steps_in_the_wrong_group_are_refused() {
    let mut groups = Groups::new();
    let refused = |reject| OutcomeResult::Rejected(reject);
    let end = Command::LeaseStep(LeaseStep::End(vec![instance(7, 2)]));
    for command in [copy(instance(7, 2)), end] {
        assert_eq!(groups.first.apply(&command).result, refused(Reject::LeaseNotFound));
    }
    for command in [note(instance(7, 1)), remove(instance(7, 1))] {
        assert_eq!(groups.partition.apply(&command).result, refused(Reject::NotInFirstGroup));
    }
}
