//! Golden bytes of commands, outcomes and rows: every release must be able to read them.

use base::{ClusterVersion, GroupId, LeaseId, NodeId, Revision};
use bytes::Bytes;
use mvcc::{
    Alarm, AlarmChange, AlarmKind, AuthChange, ByUser, Command, Compact, CompactResult, Compare, CompareResult,
    CompareTarget, DeleteRange, DeleteResult, Identity, Import, ImportChanges, ImportCursor, ImportEvent, ImportLeases,
    ImportUser, ImportUsers, KeyValue, LeaseCheckpoint, LeaseExpire, LeaseGrant, LeaseGrantResult, LeaseInstance,
    LeaseRevoke, LeaseStep, MemberChange, MemberRecord, MemberStep, MergeProgress, MergeSide, MergeStep, Op, OpOutcome,
    OpResult, Outcome, OutcomeResult, Permission, Put, PutResult, RangeRequest, RangeResult, Reject, Secret, SortOrder,
    SortTarget, SplitOpening, SplitSeal, SplitSource, SplitState, SplitStep, SplitSwitch, Stamped, TopologyChange, Txn,
    TxnResult,
};

use crate::group::Group;
use crate::import::{import, standby};
use crate::split::step;
use crate::store::{Store, bytes, delete, put, put_leased, put_of};

/// Both directions of one format.
fn check_command(command: &Command, golden: &[u8]) {
    assert_eq!(command.encode().as_ref(), golden, "{command:?}");
    assert_eq!(Command::decode(Bytes::copy_from_slice(golden)).as_ref(), Ok(command));
    for len in 0..golden.len() {
        assert!(Command::decode(Bytes::copy_from_slice(&golden[..len])).is_err(), "{len} bytes of {command:?}");
    }
    assert!(Command::decode([golden, b"\0"].concat().into()).is_err(), "a byte too many after {command:?}");
}

fn check_outcome(outcome: &Outcome, golden: &[u8]) {
    assert_eq!(outcome.encode().as_ref(), golden, "{outcome:?}");
    assert_eq!(Outcome::decode(Bytes::copy_from_slice(golden)).as_ref(), Ok(outcome));
    for len in 0..golden.len() {
        assert!(Outcome::decode(Bytes::copy_from_slice(&golden[..len])).is_err(), "{len} bytes of {outcome:?}");
    }
    assert!(Outcome::decode([golden, b"\0"].concat().into()).is_err(), "a byte too many after {outcome:?}");
}

#[test]
fn commands_have_these_bytes() {
    let put = Put { lease: LeaseId(-2), prev_kv: true, ignore_lease: true, ..put_of("key", "value") };
    check_command(&Command::Put(put), b"\x01\x01\x05\x03\x03key\x05value");
    let delete = DeleteRange { key: bytes("a"), range_end: bytes("b"), prev_kv: true };
    check_command(&Command::DeleteRange(delete), b"\x01\x02\x01\x01a\x01b");
    check_command(&Command::Compact(Compact { revision: Revision(300) }), b"\x01\x04\xd8\x04");
}

#[test]
fn lease_commands_have_these_bytes() {
    let grant = LeaseGrant { id: LeaseId(-2), ttl_s: 60 };
    check_command(&Command::LeaseGrant(grant), b"\x01\x06\x03\x78");
    check_command(&Command::LeaseRevoke(LeaseRevoke { id: LeaseId(7) }), b"\x01\x07\x0e");
    let one = LeaseInstance { id: LeaseId(7), instance: 300 };
    let two = LeaseInstance { id: LeaseId(8), instance: 1 };
    check_command(&Command::LeaseExpire(LeaseExpire { leases: vec![one, two] }), b"\x01\x08\x02\x0e\xac\x02\x10\x01");
    let checkpoint = LeaseCheckpoint { leases: vec![(one, 5)] };
    check_command(&Command::LeaseCheckpoint(checkpoint), b"\x01\x09\x01\x0e\xac\x02\x0a");
    let note = LeaseStep::Note(vec![(one, GroupId(300))]);
    check_command(&Command::LeaseStep(note), b"\x01\x10\x01\x01\x0e\xac\x02\xac\x02");
    for (code, step) in
        [(2, LeaseStep::Copy as fn(_) -> _), (3, LeaseStep::End), (4, LeaseStep::Remove), (7, LeaseStep::SealAll)]
    {
        let golden = [&[1, 0x10, code], &b"\x02\x0e\xac\x02\x10\x01"[..]].concat();
        check_command(&Command::LeaseStep(step(vec![one, two])), &golden);
    }
    check_command(&Command::Transaction(txn::Entry::Forget(vec![])), b"\x01\x11\x03\x01\x06\0");
    let alarm = Alarm { member: NodeId(300), kind: AlarmKind::NoSpace };
    check_command(&Command::Alarm(AlarmChange { alarm, raise: true }), b"\x01\x0a\x01\x01\xac\x02");
    check_command(&Command::Alarm(AlarmChange { alarm, raise: false }), b"\x01\x0a\0\x01\xac\x02");
    let alarm = Alarm { member: NodeId(300), kind: AlarmKind::Corrupt };
    check_command(&Command::Alarm(AlarmChange { alarm, raise: true }), b"\x01\x0a\x01\x02\xac\x02");
    let record = |id, url: &str| MemberRecord {
        id: NodeId(id),
        name: "a".to_owned(),
        peer_urls: vec![url.to_owned()],
        ..MemberRecord::default()
    };
    let change = |step| Command::Member(MemberChange { founders: vec![record(300, "u")], step });
    let add = MemberStep::Add(MemberRecord { promotes: true, ..record(7, "w") });
    check_command(&change(add), b"\x01\x0b\x01\xac\x02\0\x01a\x01\x01u\x01\x07\x02\x01a\x01\x01w");
    let update = MemberStep::Update(NodeId(7), vec!["w".to_owned()]);
    check_command(&change(update), b"\x01\x0b\x01\xac\x02\0\x01a\x01\x01u\x02\x07\x01\x01w");
    check_command(&change(MemberStep::Remove(NodeId(7))), b"\x01\x0b\x01\xac\x02\0\x01a\x01\x01u\x03\x07");
    check_command(&Command::ClusterVersion(ClusterVersion(300)), b"\x01\x0c\xac\x02");
    check_command(&Command::LeaseEndLimit(300), b"\x01\x1c\xac\x02");
    check_command(&Command::ReserveRevisions(Revision(300)), b"\x01\x14\xd8\x04");
    let huge = b"\x01\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01";
    assert!(Command::decode(Bytes::from_static(huge)).is_err(), "a count beyond the input");
}

#[test]
fn topology_changes_have_these_bytes() {
    let change = |founders, step| {
        Command::Topology(Box::new(TopologyChange { version: 300, topology: bytes("t"), founders, step }))
    };
    check_command(&change(Vec::new(), None), b"\x01\x15\xac\x02\x01t\0\0");
    let founder = MemberRecord { id: NodeId(7), name: "a".to_owned(), ..MemberRecord::default() };
    let removal = change(vec![founder], Some(MemberStep::Remove(NodeId(7))));
    check_command(&removal, b"\x01\x15\xac\x02\x01t\x01\x07\0\x01a\0\x01\x03\x07");
    check_outcome(&Outcome { revision: Revision(3), result: OutcomeResult::Topology(true) }, b"\x01\x06\x13\x01");
}

/// One step of each kind, with its bytes after the kind of the command.
pub(crate) fn import_steps() -> [(Import, &'static [u8]); 8] {
    let (from, to) = (ImportCursor::after(Revision(1)), ImportCursor { revision: Revision(3), events: 1 });
    let created = KeyValue { mod_revision: Revision(2), version: 1, ..kv() };
    let events = vec![ImportEvent::Put(created), ImportEvent::Delete(bytes("k"), Revision(4))];
    let changes = ImportChanges { from, to, events };
    let leases = ImportLeases { leases: vec![LeaseGrant { id: LeaseId(7), ttl_s: 60 }], removed: vec![LeaseId(-1)] };
    let user = ImportUser { password: Some(Secret(bytes("h"))), roles: ["r".to_owned()].into() };
    let permission = Permission { key: bytes("k"), range_end: bytes("l"), read: false, write: true };
    let (users, roles) = ([("u".to_owned(), user)].into(), [("r".to_owned(), vec![permission])].into());
    let users = ImportUsers { is_enabled: false, revision: 9, users, roles };
    [
        (Import::Record(changes.without_events()), b"\x05\x02\0\x06\x01\0"),
        (Import::Changes(changes), b"\x01\x02\0\x06\x01\x02\0\x01k\x04\x04\x02\0\x01v\x01\x01k\x08"),
        (Import::Leases(leases), b"\x02\x01\x0e\x78\x01\x01"),
        (Import::Users(users), b"\x03\0\x09\x01\x01u\x01\x01h\x01\x01r\x01\x01r\x01\x02\x01k\x01l"),
        (Import::Finish(Revision(1)), b"\x04\x02"),
        (Import::Freeze(Revision(1)), b"\x06\x02"),
        (Import::Note(GroupId(2), vec![LeaseId(7)]), b"\x07\x02\x01\x0e"),
        (Import::Open { revision: Revision(1), number: 300 }, b"\x08\x02\xac\x02"),
    ]
}

#[test]
fn imports_have_these_bytes() {
    for (next, golden) in import_steps() {
        check_command(&import(next), &[b"\x01\x16", golden].concat());
    }
    let result = OutcomeResult::Import(ImportCursor { revision: Revision(3), events: 1 });
    check_outcome(&Outcome { revision: Revision(3), result }, b"\x01\x06\x14\x06\x01");

    let (mut store, [_, (changes, _), ..]) = (standby(&Default::default(), 0, Revision(-1)), import_steps());
    store.apply(&import(changes));
    let row = |store: &Group, key: &[u8]| store.view().get(key).unwrap().unwrap();
    assert_eq!(row(&store, b"mimport"), &b"\x01\x06\x01\x01\x81\x04\0\0"[..]);
    assert_eq!(row(&store, b"mimport/held\0\0\0\0"), &b"\x01\x01\x01k\x08"[..]);
    store.apply(&import(Import::Finish(Revision(3))));
    assert_eq!(row(&store, b"mimport/end"), &b"\x06"[..]);
}

/// One step of each kind, with its bytes after the kind of the command.
pub(crate) fn split_steps() -> [(SplitStep, &'static [u8]); 13] {
    let (from, to) = (ImportCursor::after(Revision(1)), ImportCursor::after(Revision(2)));
    let events = vec![ImportEvent::Put(KeyValue { mod_revision: Revision(2), version: 1, ..kv() })];
    let (rules, versions) = (bytes("\x01p\x01r\0"), bytes("\x02\x02"));
    let opening = SplitOpening {
        revision: Revision(2),
        compacted: Revision(-1),
        lease_number: 300,
        has_sealed_copies: true,
        rules,
        versions,
    };
    let change = TopologyChange { version: 7, topology: bytes("t"), founders: Vec::new(), step: None };
    let switch =
        SplitSwitch { change, attempt: 1, source: GroupId(0), targets: vec![GroupId(1), GroupId(300)], rules: 0 };
    let (changes, upper) = (ImportChanges { from, to, events }, |step| SplitStep::Merge(MergeSide::Upper, step));
    let replace = SplitStep::Replace { switch: switch.clone(), upper: Some(GroupId(2)), live: vec![GroupId(1)] };
    [
        (replace, b"\x09\x07\x01t\0\0\x01\0\x02\x01\xac\x02\0\x01\x02\x01\x01"),
        (SplitStep::Merge(MergeSide::Lower, MergeStep::Receive(Revision(-1))), b"\x0a\0\x01\x01"),
        (upper(MergeStep::Copy(changes.clone())), b"\x0a\x01\x02\x02\0\x04\0\x01\0\x01k\x04\x04\x02\0\x01v"),
        (upper(MergeStep::Ready), b"\x0a\x01\x03"),
        (upper(MergeStep::Open(opening.clone())), b"\x0a\x01\x04\x04\x01\xac\x02\x01\x05\x01p\x01r\0\x02\x02\x02"),
        (SplitStep::Begin { attempt: 1, rules: 300 }, b"\x01\x01\xac\x02"),
        (SplitStep::Seal { attempt: 1 }, b"\x02\x01"),
        (SplitStep::Receive { floor: Revision(-1) }, b"\x05\x01"),
        (SplitStep::Copy(changes), b"\x06\x02\0\x04\0\x01\0\x01k\x04\x04\x02\0\x01v"),
        (SplitStep::Open(opening), b"\x07\x04\x01\xac\x02\x01\x05\x01p\x01r\0\x02\x02\x02"),
        (SplitStep::Switch(switch), b"\x08\x07\x01t\0\0\x01\0\x02\x01\xac\x02\0"),
        (SplitStep::Reopen { attempt: 300 }, b"\x03\xac\x02"),
        (SplitStep::Retire, b"\x04"),
    ]
}

#[test]
fn commit_records_have_these_bytes() {
    let id = mvcc::RecordId(1, 2);
    let record = mvcc::CommitRecord { key: bytes("k"), id, sequence: 3, since: Revision(1), rules: 4, time_s: 600 };
    let settle = Command::Settle(Box::new(record.clone()));
    let commit = Command::Txn(Txn { success: vec![Op::Record(Box::new(record))], ..Txn::default() });
    check_command(&settle, b"\x01\x1d\x01k\x01\x02\x03\x02\x04\xd8\x04");
    check_command(&commit, b"\x01\x03\0\x01\x1e\x01k\x01\x02\x03\x02\x04\xd8\x04\0");
    let mut store = Store::new();
    store.apply(&commit);
    check_outcome(&store.apply(&settle), b"\x01\x02\x1b\x01\x02");

    let view = mvcc::Engine::view(&store.engine);
    let row = b"\x01\x02\x03\x02\x02\x01\x01k";
    assert_eq!(view.get(b"mcommits").unwrap().unwrap(), &b"\0\0\x39\xd8\x04\x02"[..]);
    assert_eq!(view.get(b"mcommits\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02").unwrap().unwrap(), &row[..]);
    let (_, records) = mvcc::inherited_records(&*view, [GroupId(1)], &|_| GroupId(1)).unwrap().pop_first().unwrap();
    let open = step(SplitStep::OpenWithRecords { side: None, opening: SplitOpening::default(), records });
    check_command(&open, &[&b"\x01\x17\x0b\0\0\0\0\0\0\0\0\x01"[..], row].concat());
}

#[test]
fn a_command_needs_the_same_version_in_every_wrapper() {
    let raise = Command::ClusterVersion;
    for (command, version) in [
        (put("k", "v"), ClusterVersion::BASELINE),
        (Command::Replication(Box::new(mvcc::ReplicationChange::Fence(None))), ClusterVersion::BASELINE),
        (Command::Replication(Box::new(mvcc::ReplicationChange::Restored(1, None))), ClusterVersion(7)),
        (raise(ClusterVersion::SECOND), ClusterVersion::BASELINE),
        (raise(ClusterVersion::LATEST), ClusterVersion::LATEST),
    ] {
        let identity = Identity { user: "root".into(), revision: 9 };
        let by_user = Command::ByUser(Box::new(ByUser { identity, command: command.clone() }));
        for command in [command, by_user] {
            let stamped = crate::group::stamped(300, command.clone());
            assert_eq!([command.since(), stamped.since()], [version; 2], "{command:?}");
            let entries = [command.encode(), command.encode_routed(1), stamped.encode()];
            assert_eq!(entries.each_ref().map(mvcc::since), [version; 3], "{command:?}");
        }
    }
}

#[test]
fn splits_have_these_bytes() {
    for (next, golden) in split_steps() {
        let command = step(next);
        check_command(&command, &[b"\x01\x17", golden].concat());
        assert!(mvcc::is_split(&command.encode()) && !mvcc::is_import(&command.encode()));
    }
    let source = SplitSource { attempt: 300, floor: Revision(-1), has_floor_events: true, rules: 2 };
    let seal = SplitSeal { revision: Revision(2), last: Revision(3), is_drained: false };
    for (state, golden) in [
        (SplitState::Unused, &b"\0"[..]),
        (SplitState::Receiving(ImportCursor { revision: Revision(3), events: 1 }), b"\x01\x06\x01"),
        (SplitState::Opened, b"\x02"),
        (SplitState::Copying(source), b"\x03\xac\x02\x01\x01\x02"),
        (SplitState::Sealed(source, seal), b"\x04\xac\x02\x01\x01\x02\x04\x06\0"),
        (SplitState::Reopened { attempt: 1 }, b"\x05\x01"),
        (SplitState::Retired, b"\x06"),
    ] {
        let outcome = Outcome { revision: Revision(3), result: OutcomeResult::Split(state) };
        check_outcome(&outcome, &[b"\x01\x06\x15", golden].concat());
    }
    let progress = MergeProgress { cursor: ImportCursor::after(Revision(3)), is_ready: true, is_complete: false };
    let outcome = Outcome { revision: Revision(3), result: OutcomeResult::Merge(Some(progress), None) };
    check_outcome(&outcome, b"\x01\x06\x16\x01\x06\0\x01\0\0");

    let mut store = Group::open(&Default::default(), 1);
    store.apply_at(2, put("k", "v"));
    store.apply(&step(SplitStep::Retire));
    let piece = mvcc::sweep(&*store.view(), 2).unwrap();
    assert!(piece.batch.rows.contains(&(bytes("msweep"), Some(bytes("\x02s")))) && !piece.done);
    store.sweep(2);
    assert_eq!(store.view().get(b"msweep"), Ok(Some(bytes("\x02"))));
}

#[test]
fn commands_about_users_have_these_bytes() {
    let text = |text: &str| text.to_owned();
    let permission = Permission { key: bytes("k"), range_end: bytes("l"), read: false, write: true };
    let hash = || Secret(bytes("h"));
    let table: [(AuthChange, &[u8]); 13] = [
        (AuthChange::Enable, b"\x01"),
        (AuthChange::Disable, b"\x02"),
        (AuthChange::UserAdd(text("u"), Some(hash())), b"\x03\x01u\x01h"),
        (AuthChange::UserAdd(text("u"), None), b"\x04\x01u"),
        (AuthChange::UserDelete(text("u")), b"\x05\x01u"),
        (AuthChange::UserPassword(text("u"), hash()), b"\x06\x01u\x01h"),
        (AuthChange::UserGrant(text("u"), text("r")), b"\x07\x01u\x01r"),
        (AuthChange::UserRevoke(text("u"), text("r")), b"\x08\x01u\x01r"),
        (AuthChange::RoleAdd(text("r")), b"\x09\x01r"),
        (AuthChange::RoleDelete(text("r")), b"\x0a\x01r"),
        (AuthChange::RoleGrant(text("r"), permission), b"\x0b\x01r\x02\x01k\x01l"),
        (AuthChange::RoleRevoke(text("r"), bytes("k"), bytes("")), b"\x0c\x01r\x01k\0"),
        (AuthChange::Secret(hash()), b"\x0d\x01h"),
    ];
    for (change, golden) in table {
        check_command(&Command::Auth(change), &[b"\x01\x0d", golden].concat());
    }
    let identity = Identity { user: text("u"), revision: 300 };
    let by_user = |command| Command::ByUser(Box::new(ByUser { identity: identity.clone(), command }));
    let revoke = Command::LeaseRevoke(LeaseRevoke { id: LeaseId(7) });
    assert_eq!(revoke.encode_by(Some(&identity)), by_user(revoke.clone()).encode());
    assert_eq!(revoke.encode_by(None), revoke.encode());
    check_command(&by_user(revoke.clone()), b"\x01\x0e\x01u\xac\x02\x07\x0e");
    assert!(Command::decode(by_user(by_user(revoke)).encode()).is_err(), "for a user, for a user");
    check_outcome(&Outcome { revision: Revision(3), result: OutcomeResult::Auth }, b"\x01\x06\x0e");
}

#[test]
fn commands_with_a_revision_have_these_bytes() {
    let stamped = |command| Command::Stamped(Box::new(Stamped { revision: Revision(300), rules: 0, command }));
    let identity = Identity { user: "u".to_owned(), revision: 2 };
    let by_user = |command| Command::ByUser(Box::new(ByUser { identity: identity.clone(), command }));
    let revoke = Command::LeaseRevoke(LeaseRevoke { id: LeaseId(7) });
    check_command(&stamped(revoke.clone()), b"\x01\x0f\xd8\x04\x07\x0e");
    check_command(&stamped(by_user(revoke.clone())), b"\x01\x0f\xd8\x04\x0e\x01u\x02\x07\x0e");
    for command in [revoke, by_user(delete("k", "l")), put("k", "v")] {
        let entry = stamped(command.clone()).encode();
        assert_eq!(mvcc::stamp(&command.encode(), Revision(300)), entry);
        assert!(Command::decode(stamped(stamped(command.clone())).encode()).is_err(), "two revisions");
        assert!(Command::decode(by_user(stamped(command)).encode()).is_err(), "a user who names the revision");
    }
    assert!(Command::decode(mvcc::stamp(b"", Revision(300))).is_err());
}

#[test]
fn transactions_have_these_bytes() {
    let compare = |target, result| Compare { key: bytes("k"), range_end: bytes("l"), result, target };
    let range = RangeRequest {
        key: bytes("a"),
        range_end: bytes("b"),
        limit: 3,
        revision: Revision(4),
        sort_order: SortOrder::Descend,
        sort_target: SortTarget::Value,
        serializable: true,
        keys_only: false,
        count_only: true,
        skips_count: false,
        min_mod_revision: Revision(1),
        max_mod_revision: Revision(2),
        min_create_revision: Revision(3),
        max_create_revision: Revision(-1),
    };
    let txn = Txn {
        compares: vec![
            compare(CompareTarget::Version(1), CompareResult::Equal),
            compare(CompareTarget::CreateRevision(Revision(2)), CompareResult::Greater),
            compare(CompareTarget::ModRevision(Revision(3)), CompareResult::Less),
            compare(CompareTarget::Value(bytes("v")), CompareResult::NotEqual),
            compare(CompareTarget::Lease(LeaseId(5)), CompareResult::Equal),
        ],
        success: vec![Op::Range(range), Op::Put(put_of("p", "")), Op::Txn(Txn::default())],
        failure: vec![Op::DeleteRange(DeleteRange { key: bytes("d"), ..DeleteRange::default() }), Op::Empty],
    };
    let golden = [
        b"\x01\x03".as_slice(),
        b"\x05",
        b"\x01k\x01l\x00\x00\x02",
        b"\x01k\x01l\x01\x01\x04",
        b"\x01k\x01l\x02\x02\x06",
        b"\x01k\x01l\x03\x03\x01v",
        b"\x01k\x01l\x00\x04\x0a",
        b"\x03",
        b"\x05\x05\x01a\x01b\x06\x08\x02\x04\x02\x04\x06\x01",
        b"\x01\x00\x00\x01p\x00",
        b"\x03\x00\x00\x00",
        b"\x02",
        b"\x02\x00\x01d\x00",
        b"\x00",
    ];
    check_command(&Command::Txn(txn), &golden.concat());
}

#[test]
fn a_count_beyond_the_input_is_refused_without_allocating() {
    let huge = b"\x01\x03\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01";
    assert!(Command::decode(Bytes::from_static(huge)).is_err());
    let pairs = b"\x01\x04\x02\x00\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01";
    assert!(Outcome::decode(Bytes::from_static(pairs)).is_err());
}

fn kv() -> KeyValue {
    KeyValue {
        key: bytes("k"),
        create_revision: Revision(2),
        mod_revision: Revision(3),
        version: 2,
        lease: LeaseId(0),
        value: bytes("v"),
    }
}

#[test]
fn outcomes_have_these_bytes() {
    let outcome = |result| Outcome { revision: Revision(3), result };
    const KV: &[u8] = b"\x01k\x04\x06\x04\x00\x01v";
    let put = PutResult { prev_kv: Some(kv()) };
    check_outcome(&outcome(OutcomeResult::Put(put)), &[b"\x01\x06\x01\x01", KV].concat());
    check_outcome(&outcome(OutcomeResult::Put(PutResult::default())), b"\x01\x06\x01\x00");
    let delete = DeleteResult { deleted: 1, prev_kvs: vec![kv()] };
    check_outcome(&outcome(OutcomeResult::DeleteRange(delete)), &[b"\x01\x06\x02\x02\x01", KV].concat());
    check_outcome(&outcome(OutcomeResult::Compact(CompactResult { compacted: Revision(2) })), b"\x01\x06\x04\x04");
    check_outcome(&outcome(OutcomeResult::Rejected(Reject::Compacted)), b"\x01\x06\x00\x08");
    let granted = LeaseGrantResult { id: LeaseId(7), ttl_s: 60 };
    check_outcome(&outcome(OutcomeResult::LeaseGrant(granted)), b"\x01\x06\x07\x0e\x78");
    check_outcome(&outcome(OutcomeResult::LeaseRevoke), b"\x01\x06\x08");
    check_outcome(&outcome(OutcomeResult::LeaseExpire(300)), b"\x01\x06\x09\xac\x02");
    check_outcome(&outcome(OutcomeResult::LeaseCheckpoint(1)), b"\x01\x06\x0a\x01");
    check_outcome(&outcome(OutcomeResult::ReserveRevisions), b"\x01\x06\x11");
    check_outcome(&outcome(OutcomeResult::Limit(true)), b"\x01\x06\x17\x01");
    check_outcome(&outcome(OutcomeResult::Replication(true)), b"\x01\x06\x18\x01");
    check_outcome(&outcome(OutcomeResult::Journal(true)), b"\x01\x06\x19\x01");
    check_outcome(&outcome(OutcomeResult::LeaseClosing(vec![(GroupId(2), 9)])), b"\x01\x06\x1a\x01\x02\x09");
    check_outcome(&outcome(OutcomeResult::LeaseSeal(true)), b"\x01\x06\x12\x01");
    let op = |revision, result| OpOutcome { revision: Revision(revision), result };
    let txn = TxnResult {
        succeeded: true,
        responses: vec![
            op(3, OpResult::Range(RangeResult { kvs: vec![kv()], more: true, count: 9 })),
            op(3, OpResult::Put(PutResult::default())),
            op(3, OpResult::DeleteRange(DeleteResult::default())),
            op(0, OpResult::Txn(TxnResult::default())),
        ],
    };
    let golden = [
        b"\x01\x06\x03\x01\x04".as_slice(),
        b"\x06\x05\x01\x12\x01",
        KV,
        b"\x06\x01\x00",
        b"\x06\x02\x00\x00",
        b"\x00\x03\x00\x00",
    ];
    check_outcome(&outcome(OutcomeResult::Txn(txn)), &golden.concat());
}

#[test]
fn a_store_has_these_rows() {
    let mut store = Store::new();
    store.put("a\0", "1");
    store.put("a\0", "2");
    store.put("b", "x");
    store.delete("b");
    store.compact(3);
    let rows: [(&[u8], &[u8]); 11] = [
        (b"ca\0", b"\0\x02\x01\x022"),
        (b"ha\0\xff\0\x01\0\0\0\0\0\0\0\x02\x02", b"\0\x02\0\x011"),
        (b"hb\0\x01\0\0\0\0\0\0\0\x04\x02", b"\0\x04\0\x01x"),
        (b"hb\0\x01\0\0\0\0\0\0\0\x05\x01", b"\x01"),
        (b"mmark", b"\0\0\0\0\0\0\0\x05"),
        (b"mstate", b"\x01\x0a\x06\x01"),
        (b"r\0\0\0\0\0\0\0\x02\0\0\0\0", b"\0\0a\0"),
        (b"r\0\0\0\0\0\0\0\x03\0\0\0\0", b"\0\x02a\0"),
        (b"r\0\0\0\0\0\0\0\x04\0\0\0\0", b"\0\0b"),
        (b"r\0\0\0\0\0\0\0\x05\0\0\0\0", b"\x01\x04b"),
        (b"s", b"\x01"),
    ];
    let found = store.engine.rows();
    let found: Vec<(&[u8], &[u8])> = found.iter().map(|(key, value)| (&key[..], &value[..])).collect();
    assert_eq!(found, rows);
    store.sweep(100);
    let swept = store.engine.rows();
    let position = swept.iter().find(|(key, _)| key == "msweep").map(|(_, value)| &value[..]);
    assert_eq!(position, Some(&b"\x01\x01\x03\x03\0"[..]));
}

#[test]
fn a_store_with_leases_has_these_rows() {
    let mut store = Store::new();
    store.apply(&Command::LeaseGrant(LeaseGrant { id: LeaseId(7), ttl_s: 60 }));
    store.apply(&Command::Put(put_leased("a", 7)));
    let rows: [(&[u8], &[u8]); 8] = [
        (b"ca", b"\x01\x02\0\x01\x0ev"),
        (b"k\x80\0\0\0\0\0\0\x07a", b"\x01"),
        (b"l\x80\0\0\0\0\0\0\x07", b"\x01\x01\x3c\0"),
        (b"mlease", b"\x01"),
        (b"mmark", b"\0\0\0\0\0\0\0\x02"),
        (b"mstate", b"\x01\x04\x01\x01"),
        (b"r\0\0\0\0\0\0\0\x02\0\0\0\0", b"\0\0a"),
        (b"s", b"\x01"),
    ];
    let found = store.engine.rows();
    let found: Vec<(&[u8], &[u8])> = found.iter().map(|(key, value)| (&key[..], &value[..])).collect();
    assert_eq!(found, rows);
}
