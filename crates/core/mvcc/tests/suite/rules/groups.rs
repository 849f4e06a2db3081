//! Groups above 0: revisions come from the oracle and have gaps, the compaction floor is chosen externally, and
//! cluster-wide commands are rejected.

use std::assert_matches;
use std::ops::Bound;
use std::sync::Arc;

use base::{ClusterVersion, Fault, LeaseId, NodeId, Revision};
use bytes::Bytes;
use mvcc::{
    Alarm, AlarmChange, AlarmKind, AuthChange, ByUser, Command, CompareResult, CompareTarget, Engine as _, Identity,
    Joined, LeaseGrant, LeaseRevoke, MemEngine, MemberChange, MemberRecord, MemberStep, Op, OutcomeResult,
    RangeRequest, ReadError, Reject, State, Txn,
};

use crate::group::{Group, stamped};
use crate::store::{Store, at, compact, compare, delete, get, put, put_of, span};

fn group(number: u64) -> Group {
    Group::open(&Arc::new(MemEngine::new()), number)
}

fn state(group: &Group) -> (i64, i64, u64) {
    let State { revision, compacted, keys, .. } = group.machine.state();
    (revision.0, compacted.0, keys)
}

fn read(group: &Group, request: &RangeRequest) -> Result<Vec<(Bytes, i64)>, Reject> {
    match mvcc::range(&*group.view(), request) {
        Ok(found) => Ok(found.result.kvs.into_iter().map(|kv| (kv.value, kv.mod_revision.0)).collect()),
        Err(ReadError::Reject(reject)) => Err(reject),
        Err(ReadError::Fault(fault)) => panic!("{fault}"),
    }
}

#[test]
fn a_stamped_command_is_applied_at_its_own_revision() {
    let mut group = group(3);
    assert_eq!(group.apply_at(7, put("k", "1")).revision, Revision(7));
    assert_eq!(group.apply_at(20, put("k", "2")).revision, Revision(20));
    assert_eq!(read(&group, &get("k")), Ok(vec![("2".into(), 20)]));
    assert_eq!(read(&group, &at(19, get("k"))), Ok(vec![("1".into(), 7)]), "between two writes the older one holds");
    assert_eq!(read(&group, &at(21, get("k"))), Err(Reject::FutureRevision));
    // The revision is used up by a command that changes nothing, too.
    assert_eq!(group.apply_at(25, delete("none", "")).revision, Revision(25));
    assert_eq!(state(&group), (25, -1, 1));
    let again = Group::open(group.engine.shared(), 3);
    assert_eq!((again.machine, again.applied), (group.machine, 3));
}

#[test]
fn a_transaction_reads_the_state_of_just_before_its_revision() {
    let mut group = group(3);
    group.apply_at(5, put("k", "1"));
    // Its client has seen revision 30, written in another group.
    let read = |revision| Op::Range(at(revision, get("k")));
    let txn = Txn { success: vec![read(30), Op::Put(put_of("k", "2")), read(0)], ..Txn::default() };
    let outcome = group.apply_at(40, Command::Txn(txn));
    let OutcomeResult::Txn(result) = outcome.result else { panic!("{outcome:?}") };
    assert_eq!(result.responses.iter().map(|op| op.revision.0).collect::<Vec<_>>(), [39, 40, 40]);
    let future = Txn { success: vec![read(50)], ..Txn::default() };
    let refused = group.apply_at(50, Command::Txn(future));
    assert_eq!(refused.result, OutcomeResult::Rejected(Reject::FutureRevision));
}

#[test]
fn a_reader_with_the_oracle_revision_reads_above_the_last_revision_of_a_group() {
    let mut group = group(3);
    group.apply_at(5, put("k", "1"));
    let read = |clock: i64, request: &RangeRequest| {
        let joined = Joined::new(vec![group.view()], Revision(clock)).unwrap();
        let found = mvcc::range(&joined, request).map(|found| (found.revision.0, found.result.kvs.len()));
        found.map_err(|refused| refused.to_string())
    };
    assert_eq!(read(9, &get("k")), Ok((9, 1)));
    assert_eq!(read(9, &at(8, get("k"))), Ok((9, 1)));
    assert_eq!(read(9, &at(4, get("k"))), Ok((9, 0)));
    assert_eq!(read(9, &at(10, get("k"))), Err(Reject::FutureRevision.to_string()));
    assert_eq!(read(4, &get("k")), Ok((4, 0)), "what came later does not show");
}

#[test]
fn revisions_that_do_not_ascend_are_a_fault_and_change_nothing() {
    let mut group = group(3);
    group.apply_at(7, put("k", "1"));
    let rows = group.engine.shared().rows();
    for command in [
        stamped(7, put("k", "2")),
        stamped(6, put("k", "2")),
        stamped(-1, put("k", "2")),
        stamped(i64::MAX, put("k", "2")),
        put("k", "2"),
        Command::LeaseRevoke(LeaseRevoke { id: LeaseId(1) }),
    ] {
        let Err(Fault::Corrupt { detail, .. }) = group.try_apply(&command) else { panic!("{command:?} is taken") };
        assert!(detail.contains("group 3") && detail.contains("at 7"), "{detail}");
        assert_eq!(group.engine.shared().rows(), rows);
        group = Group::open(group.engine.shared(), 3);
    }
    assert_eq!(group.apply_at(8, put("k", "2")).revision, Revision(8));
}

#[test]
fn the_floor_may_exceed_the_revision_of_an_idle_group() {
    let mut group = group(3);
    group.apply_at(5, put("k", "1"));
    group.apply_at(6, put("k", "2"));
    assert_eq!(
        group.apply(&compact(50)).result,
        OutcomeResult::Compact(mvcc::CompactResult { compacted: Revision(50) })
    );
    assert_eq!(state(&group), (6, 50, 1));
    assert_eq!(group.apply(&compact(50)).result, OutcomeResult::Rejected(Reject::Compacted));
    assert_eq!(read(&group, &at(6, get("k"))), Err(Reject::Compacted));
    assert_eq!(read(&group, &get("k")), Ok(vec![("2".into(), 6)]));
    assert_eq!(Group::open(group.engine.shared(), 3).machine, group.machine);
    group.sweep(1);
    // These had their revisions before the floor was decided.
    group.apply_at(40, put("k", "3"));
    group.apply_at(41, delete("k", ""));
    group.apply_at(60, put("k", "4"));
    assert_eq!(read(&group, &at(50, get("k"))), Ok(vec![]));
    assert_eq!(read(&group, &at(60, get("k"))), Ok(vec![("4".into(), 60)]));
    group.apply(&compact(60));
    group.sweep(1);
    let left = |kind: &'static [u8], next: &'static [u8]| {
        group.view().scan(Bound::Included(kind.into()), Bound::Excluded(next.into())).count()
    };
    assert_eq!((left(b"h", b"i"), left(b"r", b"s")), (0, 1), "rows stay for ever that came below the floor");
    // The first group counts by itself: its floor never lies ahead.
    let mut first = Store::new();
    assert_eq!(first.reject(&compact(50)), Reject::FutureRevision);
    // It learns the cluster's revision from the node that compacts all groups.
    let compacted = first.apply(&stamped(60, compact(50)));
    assert_eq!(compacted.result, OutcomeResult::Compact(mvcc::CompactResult { compacted: Revision(50) }));
    assert_eq!(first.machine.state().revision, Revision(60));
}

#[test]
fn only_group_0_accepts_cluster_wide_commands() {
    let shared = Arc::new(MemEngine::new());
    let (mut first, mut other) = (Group::open(&shared, 0), Group::open(&shared, 1));
    let alarm = Alarm { member: NodeId(1), kind: AlarmKind::NoSpace };
    let full = Command::Alarm(AlarmChange { alarm, raise: true });
    let clear = Command::Alarm(AlarmChange { alarm, raise: false });
    let user = Command::Auth(AuthChange::UserAdd("root".into(), None));
    let record = MemberRecord { id: NodeId(9), ..MemberRecord::default() };
    let member = Command::Member(MemberChange { founders: vec![], step: MemberStep::Add(record) });
    first.apply(&Command::ClusterVersion(ClusterVersion::RESERVED_SPACE));
    assert_eq!(first.apply(&full).result, OutcomeResult::Alarm(true));
    assert_matches!(first.apply(&user).result, OutcomeResult::Auth);
    let identity = Identity { user: "root".into(), revision: 9 };
    let by_user = Command::ByUser(Box::new(ByUser { identity, command: clear.clone() }));
    let grant = Command::LeaseGrant(LeaseGrant { id: LeaseId(7), ttl_s: 60 });
    let revoke = Command::LeaseRevoke(LeaseRevoke { id: LeaseId(7) });
    for (at, command) in (2..).zip([&full, &clear, &user, &member, &by_user, &grant]) {
        for command in [command.clone(), stamped(at, command.clone())] {
            assert_eq!(other.apply(&command).result, OutcomeResult::Rejected(Reject::NotInFirstGroup), "{command:?}");
        }
    }
    assert_eq!(other.apply_at(20, revoke).result, OutcomeResult::Rejected(Reject::NotInFirstGroup));
    assert_eq!((first.machine.alarms(), other.machine.alarms()), (&[alarm][..], &[][..]));
    assert_eq!(first.apply(&put("k", "v")).result, OutcomeResult::Put(mvcc::PutResult::default()), "from the reserve");
    let large = put("k", &"v".repeat(1 << 20));
    assert_eq!(first.apply(&large).result, OutcomeResult::Rejected(Reject::NoSpace));
    // Whoever proposes it has asked the first group.
    assert_eq!(other.apply_at(50, large).revision, Revision(50));
    assert_eq!(Group::open(&shared, 0).machine, first.machine);
}

/// Whatever it does, a group leaves the same rows as the first group of a cluster with one group.
#[test]
fn the_rows_of_a_group_equal_those_of_a_standalone_store() {
    let (mut alone, mut group) = (Store::new(), group(258));
    let version = compare("a", CompareResult::Equal, CompareTarget::Version(1));
    let txn = Txn { compares: vec![version], success: vec![Op::Put(put_of("b", "2"))], ..Txn::default() };
    for command in [put("a", "1"), Command::Txn(txn), put("c", "3"), delete("a", "b"), compact(3)] {
        let revision = alone.apply(&command).revision.0;
        let outcome = if command.needs_revision() { group.apply_at(revision, command) } else { group.apply(&command) };
        assert_eq!(outcome.revision.0, revision);
    }
    let rows: Vec<_> = group.view().scan(Bound::Unbounded, Bound::Unbounded).map(Result::unwrap).collect();
    assert_eq!(rows, alone.engine.rows());
    let placed = |key: &[u8]| group.engine.space().placed(key);
    let expected: Vec<_> = alone.engine.rows().into_iter().map(|(key, row)| (placed(&key), row)).collect();
    assert_eq!(group.engine.shared().rows(), expected);
    assert!(expected.iter().any(|(key, _)| key[..] == *b"C\x01\x02b"));
    assert_eq!(read(&group, &span("a", "z")).map(|found| found.len()), Ok(2));
}
