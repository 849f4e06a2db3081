//! The rules of a store that imports: what it rejects, its cursor, leases, users and snapshots.

use std::assert_matches;
use std::sync::Arc;

use base::limits::IMPORT_BATCH_BYTES;
use base::{GroupId, LeaseId, NodeId, Revision};
use mvcc::{
    Alarm, AlarmChange, AlarmKind, AuthChange, ByUser, Command, Compact, Engine as _, Identity, Import, ImportBatcher,
    ImportChanges, ImportCursor, ImportEvent, ImportLeases, ImportUser, ImportUsers, KeyValue, LeaseCheckpoint,
    LeaseExpire, LeaseGrant, LeaseInstance, LeaseRevoke, Machine, MemEngine, OutcomeResult, Put, Reject, Secret,
};

use crate::group::{Group, stamped};
use crate::import::{history, import, standby};
use crate::store::{bytes, delete, put, put_leased};

const NO_FLOOR: Revision = Revision(-1);

fn fresh() -> Group {
    standby(&Arc::default(), 0, NO_FLOOR)
}

fn at(revision: i64, events: u32) -> ImportCursor {
    ImportCursor { revision: Revision(revision), events }
}

fn pair(key: &str, (create, modified, version): (i64, i64, i64), lease: i64) -> ImportEvent {
    let (create_revision, mod_revision, lease) = (Revision(create), Revision(modified), LeaseId(lease));
    ImportEvent::Put(KeyValue { key: bytes(key), create_revision, mod_revision, version, lease, value: bytes("v") })
}

fn created(key: &str, revision: i64, lease: i64) -> ImportEvent {
    pair(key, (revision, revision, 1), lease)
}

fn changes(from: ImportCursor, to: ImportCursor, events: &[ImportEvent]) -> ImportChanges {
    ImportChanges { from, to, events: events.to_vec() }
}

fn leases(granted: &[(i64, i64)], removed: &[i64]) -> Import {
    let leases = granted.iter().map(|&(id, ttl_s)| LeaseGrant { id: LeaseId(id), ttl_s }).collect();
    Import::Leases(ImportLeases { leases, removed: removed.iter().copied().map(LeaseId).collect() })
}

fn ttls(view: &dyn mvcc::View) -> Vec<(i64, i64)> {
    mvcc::leases(view).unwrap().iter().map(|lease| (lease.id.0, lease.ttl_s)).collect()
}

#[track_caller]
fn check(store: &mut Group, step: Import, expected: Result<ImportCursor, Reject>) {
    assert_eq!(store.apply(&import(step)).result, expected.map_or_else(OutcomeResult::Rejected, OutcomeResult::Import));
    assert_eq!(Machine::open(&store.engine).as_ref(), Ok(&store.machine));
}

/// Imports these events up to `revision`.
#[track_caller]
fn advance(store: &mut Group, revision: i64, events: &[ImportEvent]) {
    let from = store.machine.import().unwrap().cursor;
    check(store, Import::Changes(changes(from, at(revision, 0), events)), Ok(at(revision, 0)));
}

#[test]
fn a_standby_rejects_other_writes_until_it_is_finished() {
    let mut store = fresh();
    advance(&mut store, 9, &[created("a", 5, 7)]);
    check(&mut store, leases(&[(7, 60)], &[]), Ok(at(9, 0)));
    let lease = LeaseInstance { id: LeaseId(7), instance: 1 };
    for command in [
        put("a", "x"),
        delete("a", ""),
        stamped(20, put("a", "x")),
        Command::LeaseGrant(LeaseGrant { id: LeaseId(8), ttl_s: 5 }),
        Command::LeaseRevoke(LeaseRevoke { id: lease.id }),
        Command::LeaseExpire(LeaseExpire { leases: vec![lease] }),
        Command::LeaseCheckpoint(LeaseCheckpoint { leases: vec![(lease, 5)] }),
        Command::Auth(AuthChange::RoleAdd("r".to_owned())),
    ] {
        let outcome = store.apply(&command);
        assert_eq!((outcome.revision, outcome.result), (Revision(9), OutcomeResult::Rejected(Reject::Importing)));
    }
    let compacted = store.apply(&Command::Compact(Compact { revision: Revision(9) }));
    assert_matches!(compacted.result, OutcomeResult::Compact(_));

    check(&mut store, Import::Finish(Revision(8)), Err(Reject::ImportCursorMoved));
    check(&mut store, Import::Finish(Revision(9)), Ok(at(9, 0)));
    check(&mut store, Import::Finish(Revision(9)), Err(Reject::NotImporting));
    check(&mut store, Import::Changes(changes(at(9, 0), at(10, 0), &[])), Err(Reject::NotImporting));
    assert_eq!(mvcc::imported_revision(&*store.view()), Ok(Some(Revision(9))));
    assert_eq!(store.apply(&put("a", "x")).revision, Revision(10));
}

#[test]
fn changes_that_do_not_continue_the_store_have_no_effect() {
    let mut store = fresh();
    advance(&mut store, 3, &[created("a", 2, 0)]);
    let good = created("b", 4, 0);
    check(&mut store, Import::Changes(changes(at(2, 0), at(4, 0), std::slice::from_ref(&good))), Ok(at(3, 0)));
    check(&mut store, Import::Changes(changes(at(4, 0), at(5, 0), &[])), Ok(at(3, 0)));
    for (event, reject) in [
        (created("a", 5, 0), Reject::ImportDiverged),
        (pair("a", (2, 5, 3), 0), Reject::ImportDiverged),
        (pair("a", (3, 5, 2), 0), Reject::ImportDiverged),
        (pair("b", (4, 4, 2), 0), Reject::ImportDiverged),
        (pair("c", (2, 5, 2), 0), Reject::ImportDiverged),
        (ImportEvent::Delete(bytes("c"), Revision(5)), Reject::ImportDiverged),
        (created("c", 3, 0), Reject::ImportMalformed),
        (created("c", 6, 0), Reject::ImportMalformed),
        (pair("c", (6, 5, 1), 0), Reject::ImportMalformed),
        (pair("c", (5, 5, i64::MAX), 0), Reject::ImportMalformed),
        (created("", 5, 0), Reject::EmptyKey),
    ] {
        check(&mut store, Import::Changes(changes(at(3, 0), at(5, 0), &[good.clone(), event])), Err(reject));
    }
    for to in [at(3, 0), at(2, 1), at(i64::MAX, 1)] {
        check(&mut store, Import::Changes(changes(at(3, 0), to, &[])), Err(Reject::ImportMalformed));
    }
    assert_eq!((store.machine.state().keys, history(&*store.view()).len()), (1, 1));
}

#[test]
fn an_incomplete_revision_is_invisible_and_the_finish_discards_it() {
    let mut store = fresh();
    let events = [created("a", 2, 0), created("b", 4, 0)];
    check(&mut store, Import::Changes(changes(at(1, 0), at(3, 1), &events)), Ok(at(3, 1)));
    assert_eq!((store.machine.state().revision, store.machine.state().keys), (Revision(3), 1));
    check(&mut store, Import::Finish(Revision(3)), Ok(at(3, 0)));
    store.apply(&put("c", "x"));
    let keys: Vec<_> = history(&*store.view()).into_iter().flat_map(|change| change.events).map(|e| e.kv.key).collect();
    assert_eq!(keys, ["a", "c"]);
}

#[test]
fn a_batch_is_bounded_in_bytes_but_a_larger_event_goes_alone() {
    let sized = |revision, bytes| match created("k", revision, 0) {
        ImportEvent::Put(pair) => ImportEvent::Put(KeyValue { value: vec![0; bytes].into(), ..pair }),
        ImportEvent::Delete(..) => unreachable!(),
    };
    let mut batcher = ImportBatcher::new(at(1, 0));
    let events = [sized(2, 2 * IMPORT_BATCH_BYTES), sized(5, 10), sized(5, 10), sized(5, IMPORT_BATCH_BYTES)];
    let cut: Vec<_> = events.into_iter().filter_map(|event| batcher.push(event)).collect();
    let cut: Vec<_> = cut.iter().map(|batch| (batch.from, batch.to, batch.events.len())).collect();
    assert_eq!(cut, [(at(1, 0), at(4, 0), 1), (at(4, 0), at(4, 2), 2)]);
    batcher.complete(Revision(5));
    assert_eq!(batcher.take().map(|batch| (batch.to, batch.events.len())), Some((at(5, 0), 1)));
    assert_eq!(batcher.take(), None);
}

#[test]
fn a_full_store_imports_deletes_but_no_large_puts() {
    let mut store = fresh();
    advance(&mut store, 2, &[created("a", 2, 0)]);
    store.apply(&Command::Alarm(AlarmChange {
        alarm: Alarm { member: NodeId(1), kind: AlarmKind::NoSpace },
        raise: true,
    }));
    let large = changes(at(2, 0), at(3, 0), &[created(&"k".repeat(2000), 3, 0)]);
    check(&mut store, Import::Changes(large.clone()), Err(Reject::NoSpace));
    check(&mut store, Import::Record(large), Err(Reject::NoSpace));
    advance(&mut store, 3, &[ImportEvent::Delete(bytes("a"), Revision(3))]);
}

#[test]
fn a_key_whose_lease_is_unknown_expires_after_the_finish_and_in_a_snapshot() {
    let mut store = fresh();
    let mut events: Vec<_> = (0..100).map(|key| created(&format!("many/{key}"), 2, 5)).collect();
    events.extend([created("a", 3, 6), created("b", 3, 7), created("c", 3, i64::MAX), created("held", 4, 9)]);
    check(&mut store, leases(&[(6, 10), (7, 10), (8, 10)], &[]), Ok(at(1, 0)));
    check(&mut store, Import::Changes(changes(at(1, 0), at(3, 1), &events)), Ok(at(3, 1)));
    check(&mut store, leases(&[(5, 20), (6, 30)], &[7, 8, 99]), Ok(at(3, 1)));
    assert_eq!(ttls(&*store.view()), [(5, 20), (6, 30)]);

    let expected = [(5, 20), (6, 30), (7, 1), (i64::MAX, 1)];
    let saved = mvcc::without_import(store.view()).unwrap();
    assert_eq!(ttls(&*saved), expected);
    let mut rows = saved.scan(std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
    assert!(rows.all(|row| !row.unwrap().0.starts_with(b"mimport")));

    check(&mut store, Import::Finish(Revision(3)), Ok(at(3, 0)));
    assert_eq!(ttls(&*store.view()), expected);
    store.apply(&Command::LeaseRevoke(LeaseRevoke { id: LeaseId(7) }));
    assert_eq!(store.machine.state().keys, 102);
}

#[test]
fn a_restored_store_imports_from_its_revision_and_forgets_checkpoints() {
    let shared = Arc::default();
    let mut store = Group::open(&shared, 0);
    store.apply(&Command::LeaseGrant(LeaseGrant { id: LeaseId(7), ttl_s: 600 }));
    store.apply(&Command::Put(put_leased("a", 7)));
    let lease = LeaseInstance { id: LeaseId(7), instance: 1 };
    store.apply(&Command::LeaseCheckpoint(LeaseCheckpoint { leases: vec![(lease, 5)] }));
    check(&mut store, Import::Finish(Revision(2)), Err(Reject::NotImporting));
    let mut store = standby(&shared, 0, NO_FLOOR);
    assert_eq!(mvcc::lease(&*store.view(), lease.id).unwrap().unwrap().remaining_s, 0);
    advance(&mut store, 3, &[pair("a", (2, 3, 2), 0)]);
    assert_eq!(mvcc::attached(&*store.view(), lease.id, 100), Ok(Some(Vec::new())));
}

#[test]
fn users_are_replaced_and_only_root_may_import() {
    let user =
        |hash: &str, role: &str| ImportUser { password: Some(Secret(bytes(hash))), roles: [role.to_owned()].into() };
    let users = |revision, users: &[(&str, ImportUser)]| {
        let users = users.iter().map(|(name, user)| ((*name).to_owned(), user.clone())).collect();
        Import::Users(ImportUsers { is_enabled: true, revision, users, roles: [("r".to_owned(), Vec::new())].into() })
    };
    let by = |user: &str, step| {
        Command::ByUser(Box::new(ByUser {
            identity: Identity { user: user.to_owned(), revision: 7 },
            command: import(step),
        }))
    };
    let (mut store, root) = (fresh(), ("root", user("x", "root")));
    check(&mut store, users(7, &[]), Err(Reject::RootUserMissing));
    check(&mut store, users(7, &[("root", user("x", "r"))]), Err(Reject::RootRoleMissing));
    let first = users(7, &[root.clone(), ("a", user("y", "r")), ("b", user("z", "r"))]);
    assert!(
        mvcc::changes_permissions(&by("root", first.clone()).encode())
            && mvcc::is_import(&import(first.clone()).encode())
    );
    check(&mut store, first.clone(), Ok(at(1, 0)));
    store.apply(&Command::Auth(AuthChange::Secret(Secret(bytes("s")))));
    check(&mut store, Import::Finish(Revision(1)), Err(Reject::UserEmpty));
    assert_eq!(
        store.apply(&by("a", Import::Finish(Revision(1)))).result,
        OutcomeResult::Rejected(Reject::PermissionDenied)
    );
    store.apply(&by("root", first.clone()));
    assert_eq!(store.machine.auth().revision(), 7, "a repetition changes nothing");

    store.apply(&by("root", users(9, &[root, ("a", user("new", "r"))])));
    store.apply(&by("root", first));
    let auth = Arc::clone(store.machine.auth());
    let since: Vec<_> = auth.users().map(|name| (name, auth.user(name).unwrap().since)).collect();
    assert_eq!((since, auth.revision(), auth.secret().is_some()), (vec![("a", 9), ("root", 7)], 9, true));
    assert_eq!(Machine::open(&store.engine).as_ref(), Ok(&store.machine));
}

#[test]
fn group_0_keeps_the_first_recorded_changes_and_freezes_only_without_any() {
    let mut store = fresh();
    let first = changes(at(1, 0), at(5, 0), &[created("a", 2, 0)]);
    check(&mut store, Import::Record(first.clone()), Ok(at(1, 0)));
    check(&mut store, Import::Record(changes(at(1, 0), at(9, 0), &[])), Ok(at(1, 0)));
    assert_eq!(mvcc::recorded_changes(&*store.view()), Ok(Some(first)));
    check(&mut store, Import::Freeze(Revision(1)), Err(Reject::ImportCursorMoved));
    check(&mut store, Import::Note(GroupId(1), vec![LeaseId(7)]), Err(Reject::ImportMalformed));
    advance(&mut store, 5, &[]);
    check(&mut store, leases(&[(7, 60), (8, 60)], &[]), Ok(at(5, 0)));
    check(&mut store, Import::Freeze(Revision(5)), Ok(at(5, 0)));
    assert_eq!(mvcc::reserved_revisions(&*store.view()), Ok(Some(Revision(5))));
    check(&mut store, Import::Record(changes(at(5, 0), at(9, 0), &[])), Err(Reject::ImportFrozen));
    check(&mut store, Import::Note(GroupId(1), vec![LeaseId(7)]), Ok(at(5, 0)));
    check(&mut store, leases(&[], &[7, 8]), Ok(at(5, 0)));
    assert_eq!(ttls(&*store.view()), [(7, 1)], "a lease that may have copies must end by expiry");
}

/// `node` puts a zero byte and a log index in front of a client's write.
#[test]
fn a_marked_write_is_not_taken_for_an_import_whatever_its_index() {
    for index in 0..=u8::MAX {
        assert!(!mvcc::is_import(&[&[0, index], &put("k", "v").encode()[..]].concat().into()), "{index}");
    }
}

#[test]
fn a_snapshot_of_partitions_without_a_leader_has_whole_revisions_and_their_leases() {
    let shared = Arc::new(MemEngine::new());
    let [cluster, mut ahead, mut behind] = [0, 1, 2].map(|group| standby(&shared, group, NO_FLOOR));
    advance(&mut ahead, 3, &[created("a", 2, 7), created("half", 3, 0)]);
    advance(&mut behind, 2, &[created("b", 2, 8)]);
    let partitions = mvcc::cross_partition::salvage(&shared.view().into(), &[GroupId(1), GroupId(2)], &[]).unwrap();
    let saved = mvcc::Saved::new(mvcc::without_import(cluster.view()).unwrap(), partitions).unwrap();
    let state = mvcc::state(&saved).unwrap();
    assert_eq!((state.revision, state.keys, ttls(&saved)), (Revision(2), 2, vec![(7, 1), (8, 1)]));
}

#[test]
fn a_recovered_partition_that_has_lost_the_end_of_the_import_is_opened() {
    let shared = Arc::new(MemEngine::new());
    let (mut cluster, mut partition) = (standby(&shared, 0, NO_FLOOR), standby(&shared, 1, NO_FLOOR));
    advance(&mut partition, 2, &[created("kept", 2, 7), created("ended", 2, 8)]);
    for step in [Import::Freeze(Revision(1)), Import::Note(GroupId(1), vec![LeaseId(7)]), Import::Finish(Revision(1))] {
        check(&mut cluster, step, Ok(at(1, 0)));
    }
    let mut apply = partition.machine.begin(partition.engine.view()).unwrap();
    apply.refound(&*cluster.view(), Revision(50)).unwrap();
    partition.engine.write(apply.finish(bytes("12345678")).0).unwrap();
    assert_eq!((partition.machine.import(), partition.machine.state().keys), (None, 1));
    let leased = |lease| Command::Put(Put { lease: LeaseId(lease), ..put_leased("new", 0) });
    assert_matches!(partition.apply_at(51, leased(7)).result, OutcomeResult::Put(_));
    assert_eq!(partition.apply_at(52, leased(8)).result, OutcomeResult::Rejected(Reject::LeaseNotFound));
}
