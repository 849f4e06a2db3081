//! Checks data directories whose logs are made up, for the cases that a real etcd does not produce on demand.

use std::assert_matches;
use std::fs;
use std::path::PathBuf;

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request as Op;
use api::etcdserverpb::{self as pb, Compare, RequestOp};
use bytes::Bytes;
use prost::Message;
use tempfile::TempDir;

use super::{delete, metadata, put, write_buckets};
use crate::data_dir::request::{Ignored, Named, Operation, Request, Sender};
use crate::data_dir::wal::{self, Entry, FirstField, HardState, Record};
use crate::schema::{self, EventKey, bucket, field};
use crate::{Error, Options, Problem, Source, Warning};

/// The position of the database.
pub(super) const APPLIED: u64 = 10;

/// A member with the keys `/a/1` and `/a/2`, and the leases and users of [`metadata`].
pub(super) struct Member(TempDir);

impl Member {
    pub(super) fn new() -> Self {
        Self::with(Vec::new())
    }

    fn with(mut buckets: Vec<(&'static str, super::Records)>) -> Self {
        let member = Self(tempfile::tempdir().unwrap());
        ["snap", "wal"].iter().for_each(|name| fs::create_dir_all(member.path(name)).unwrap());
        let events = [put(2, "/a/1", "one"), put(3, "/a/2", "two"), put(4, "/gone", ""), delete(5, "/gone")];
        let key = |event: &mvcc::Event| EventKey { revision: event.kv.mod_revision, position: 0, kind: event.kind };
        let crate::Metadata { leases, auth, .. } = metadata(5, 0);
        let number = |number: u64| Bytes::from(number.to_be_bytes().to_vec());
        let state = vec![(field::AUTH_ENABLED.into(), "\x01".into()), (field::AUTH_REVISION.into(), number(9))];
        buckets.extend([
            (bucket::KEY, events.iter().map(|event| (key(event).encode(), schema::encode_event(event))).collect()),
            (bucket::META, vec![(field::CONSISTENT_INDEX.into(), number(APPLIED))]),
            (bucket::LEASE, vec![schema::encode_lease(&leases[1])]),
            (bucket::AUTH, state),
            (bucket::USERS, auth.users.iter().map(|(name, user)| schema::encode_user(name, user)).collect()),
            (bucket::ROLES, auth.roles.iter().map(|(name, role)| schema::encode_role(name, role)).collect()),
        ]);
        write_buckets(&member.path("snap/db"), buckets);
        member
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("member").join(name)
    }

    pub(super) fn save(&self, sequence: u64, index: u64, file: &[u8]) {
        fs::write(self.path(&format!("wal/{sequence:016x}-{index:016x}.wal")), file).unwrap();
    }

    pub(super) fn open(&self) -> Result<Source, Error> {
        Source::open(self.0.path(), &Options::default())
    }

    /// Whether the directory is refused because of this log.
    #[track_caller]
    fn lags(&self, log: &Log) -> bool {
        self.save(0, 0, &log.file);
        self.open().inspect_err(|error| assert_matches!(error.problem(), Problem::Lagging { .. }, "{error}")).is_err()
    }
}

/// A file of the log.
#[derive(Default, Clone)]
pub(super) struct Log {
    pub(super) file: Vec<u8>,
    crc: u32,
}

impl Log {
    fn after(crc: u32) -> Self {
        Self { file: Vec::new(), crc }.record(wal::CRC, &Ignored {}).record(wal::METADATA, &FirstField { value: 1 })
    }

    /// A log that ends at the position of the database.
    pub(super) fn new() -> Self {
        (1..=APPLIED).fold(Self::after(0), |log, index| log.entry(index, by("root", write("/a/1"))))
    }

    fn with(requests: impl IntoIterator<Item = Bytes>) -> Self {
        requests.into_iter().zip(APPLIED + 1..).fold(Self::new(), |log, (request, index)| log.entry(index, request))
    }

    pub(super) fn entry(self, index: u64, data: Bytes) -> Self {
        self.record(wal::ENTRY, &Entry { kind: 0, index, data })
    }

    fn record(mut self, kind: i64, data: &impl Message) -> Self {
        let data = data.encode_to_vec();
        self.crc = crc32c::crc32c_append(self.crc, &data);
        let record = Record { kind, crc: self.crc, data: data.into() }.encode_to_vec();
        let padding = record.len().wrapping_neg() % 8;
        let flags = if padding == 0 { 0 } else { (0x80 | padding as u64) << 56 };
        self.file.extend((record.len() as u64 | flags).to_le_bytes());
        self.file.extend(record.into_iter().chain(vec![0; padding]));
        self
    }
}

pub(super) fn by(user: &str, operation: Operation) -> Bytes {
    let sender = Some(Sender { user: user.to_owned(), auth_revision: 9 });
    Request { sender, operation: Some(operation) }.encode_to_vec().into()
}

fn put_request(key: &'static str, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), lease, ..Default::default() }
}

fn write(key: &'static str) -> Operation {
    Operation::Put(put_request(key, 0))
}

fn range(key: &'static str, end: &'static str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false }
}

fn txn(compare: Vec<Compare>, success: Vec<Op>, failure: Vec<Op>) -> pb::TxnRequest {
    let ops = |ops: Vec<Op>| ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { compare, success: ops(success), failure: ops(failure) }
}

fn compare(key: &'static str, end: &'static str, result: CompareResult, operand: TargetUnion) -> Compare {
    let target = match operand {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    let (key, range_end) = (key.into(), end.into());
    Compare { result: result.into(), target: target.into(), key, range_end, target_union: Some(operand) }
}

fn grant(id: i64) -> Operation {
    Operation::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 })
}

fn revoke(id: i64) -> Operation {
    Operation::LeaseRevoke(pb::LeaseRevokeRequest { id })
}

/// Pairs of similar requests by root, of which only the first changes the database.
pub(super) fn changes_and_lookalikes() -> Vec<[Operation; 2]> {
    use CompareResult::{Equal, Greater, Less, NotEqual};
    use Operation::*;
    let put_op = |lease| Op::RequestPut(put_request("/new", lease));
    let guarded =
        |key, end, result, operand| Txn(txn(vec![compare(key, end, result, operand)], vec![put_op(0)], vec![]));
    let nested =
        |lease| Txn(txn(vec![], vec![put_op(0), Op::RequestTxn(txn(vec![], vec![put_op(lease)], vec![]))], vec![]));
    let otherwise = |key| {
        let never = compare("/a/1", "", Equal, TargetUnion::Version(0));
        Txn(txn(vec![never], vec![put_op(0)], vec![Op::RequestDeleteRange(range(key, ""))]))
    };
    let named = |name: &str| Named { name: name.to_owned() };
    let grant_role =
        |role: &str| UserGrantRole(pb::AuthUserGrantRoleRequest { user: "certified".into(), role: role.into() });
    let revoke_role =
        |name: &str, role: &str| UserRevokeRole(pb::AuthUserRevokeRoleRequest { name: name.into(), role: role.into() });
    let revoke_range = |end: &'static str| {
        RoleRevokePermission(pb::AuthRoleRevokePermissionRequest {
            role: "app".into(),
            key: "/a".into(),
            range_end: end.into(),
        })
    };
    vec![
        [7, 8].map(|lease| Put(put_request("/new", lease))),
        ["/a/1", "/gone"].map(|key| Put(pb::PutRequest { ignore_value: true, ..put_request(key, 0) })),
        ["/a/1", "/gone"].map(|key| DeleteRange(range(key, ""))),
        ["/a/10", "/a/1"].map(|end| DeleteRange(range("/", end))),
        [range("/a/2", "\0"), range("/b", "/a")].map(DeleteRange),
        ["/gone", "/a/1"].map(|key| guarded(key, "", Equal, TargetUnion::CreateRevision(0))),
        [2, 3].map(|revision| guarded("/a/1", "", Equal, TargetUnion::ModRevision(revision))),
        [4, 3].map(|revision| guarded("/a/", "/a0", Less, TargetUnion::ModRevision(revision))),
        [0, 1].map(|version| guarded("/a/1", "", Greater, TargetUnion::Version(version))),
        [7, 0].map(|lease| guarded("/a/1", "", NotEqual, TargetUnion::Lease(lease))),
        ["/a/2", "/gone"].map(|key| guarded(key, "", NotEqual, TargetUnion::Value("one".into()))),
        ["/a/2", "/gone"].map(otherwise),
        [7, 8].map(nested),
        [8, 7].map(grant),
        [7, 8].map(revoke),
        [AuthDisable(Ignored {}), AuthEnable(Ignored {})],
        ["new", "root"].map(|name| UserAdd(named(name))),
        ["certified", "root"].map(|name| UserDelete(named(name))),
        ["root", "absent"].map(|name| UserChangePassword(named(name))),
        ["unused", "app"].map(grant_role),
        ["root", "absent"].map(grant_role),
        [revoke_role("certified", "app"), revoke_role("root", "root")],
        ["new", "app"].map(|name| RoleAdd(named(name))),
        ["app", "absent"].map(|name| RoleDelete(named(name))),
        ["app", "absent"].map(|name| RoleGrantPermission(named(name))),
        ["/b", "/c"].map(revoke_range),
        [write("/new"), Compaction(Ignored {})],
    ]
}

#[test]
fn a_request_after_the_databases_position_counts_only_if_it_has_an_effect() {
    let member = Member::new();
    let pairs = changes_and_lookalikes();
    let harmless = || pairs.iter().map(|[_, lookalike]| by("root", lookalike.clone()));
    assert!(!member.lags(&Log::with(harmless())));
    for [change, lookalike] in pairs.clone() {
        let text = format!("{change:?}");
        assert!(!member.lags(&Log::with([by("root", lookalike)])), "the lookalike of {text}");
        assert!(member.lags(&Log::with([by("root", change.clone())])), "{text}");
        assert!(member.lags(&Log::with(harmless().chain([by("root", change)]))), "{text} after others");
    }
}

#[test]
fn a_request_that_is_denied_has_no_effect() {
    let member = Member::new();
    let lags = |request| member.lags(&Log::with([request]));
    assert!(lags(by("certified", write("/a/3"))));
    assert!(lags(by("certified", write("/zebra"))));
    assert!(!lags(by("certified", write("/r"))));
    assert!(!lags(by("absent", write("/a/3"))));
    assert!(!lags(by("certified", Operation::RoleAdd(Named { name: "new".to_owned() }))));
    let both = txn(vec![], vec![Op::RequestPut(put_request("/a/3", 0))], vec![Op::RequestPut(put_request("/r", 0))]);
    assert!(!lags(by("certified", Operation::Txn(both))));
    let sender = Some(Sender { user: "root".to_owned(), auth_revision: 8 });
    assert!(!lags(Request { sender, operation: Some(write("/a/3")) }.encode_to_vec().into()));
}

#[test]
fn a_lease_that_came_and_went_counts_only_if_it_had_keys() {
    let member = Member::new();
    let lags =
        |operations: Vec<Operation>| member.lags(&Log::with(operations.into_iter().map(|each| by("root", each))));
    assert!(!lags(vec![grant(8), revoke(8), Operation::Put(put_request("/new", 8))]));
    assert!(lags(vec![grant(8), Operation::Put(put_request("/new", 8)), revoke(8)]));
    assert!(lags(vec![revoke(7), grant(7)]));
}

#[test]
fn a_full_member_rejects_puts_until_its_alarm_is_cleared() {
    let stored = pb::AlarmMember { member_id: 1, alarm: 1 }.encode_to_vec();
    let member = Member::with(vec![(bucket::ALARM, vec![(stored.into(), Bytes::new())])]);
    let clear = Operation::Alarm(pb::AlarmRequest { action: 2, member_id: 1, alarm: 1 });
    assert!(!member.lags(&Log::with([by("root", write("/new")), by("root", grant(8))])));
    assert!(member.lags(&Log::with([by("root", Operation::DeleteRange(range("/a/1", "")))])));
    assert!(member.lags(&Log::with([by("root", clear), by("root", write("/new"))])));
}

#[test]
fn an_unknown_request_counts_as_a_change() {
    let member = Member::new();
    // An empty message in field 12, and bytes that are no message.
    assert!(member.lags(&Log::with([Bytes::from_static(b"\x62\0")])));
    assert!(member.lags(&Log::with([Bytes::from_static(b"\xff")])));
}

#[test]
fn an_uncommitted_entry_counts_until_a_new_leader_replaces_it() {
    let member = Member::new();
    let log = Log::with([Bytes::new(), by("root", write("/new"))]).record(wal::STATE, &HardState { commit: APPLIED });
    assert!(member.lags(&log));
    assert!(member.lags(&log.clone().entry(APPLIED + 3, Bytes::new())));
    assert!(!member.lags(&log.entry(APPLIED + 1, Bytes::new())));
}

#[test]
fn a_snapshot_from_the_leader_that_has_not_been_installed_is_refused() {
    let member = Member::new();
    assert!(member.lags(&Log::new().record(wal::SNAPSHOT, &FirstField { value: APPLIED + 1 })));
    assert!(member.lags(&Log::new().entry(APPLIED + 2, Bytes::new())));
    // An installed one leaves a gap in the log.
    let installed = Log::after(0).entry(1, Bytes::new()).record(wal::SNAPSHOT, &FirstField { value: APPLIED });
    assert!(!member.lags(&installed));
    assert!(!member.lags(&installed.entry(APPLIED + 1, Bytes::new())));

    fs::write(member.path(&format!("snap/{APPLIED:016x}.snap.db")), "").unwrap();
    assert!(!member.lags(&Log::new()));
    fs::write(member.path(&format!("snap/{:016x}.snap.db", APPLIED + 1)), "").unwrap();
    assert!(member.lags(&Log::new()));
}

#[test]
fn the_log_continues_across_files_and_a_missing_one_is_noticed() {
    let member = Member::new();
    let first = Log::new();
    let second = Log::after(first.crc).entry(APPLIED + 1, Bytes::new());
    let third = Log::after(second.crc);
    member.save(0, 0, &first.file);
    member.save(2, APPLIED + 2, &third.file);
    assert_matches!(member.open().unwrap_err().problem(), Problem::DamagedLog(_));
    member.save(1, APPLIED + 1, &second.file);
    assert!(!member.lags(&first));
    member.save(2, APPLIED + 2, &third.entry(APPLIED + 2, by("root", write("/new"))).file);
    assert!(member.lags(&first));
}

#[test]
fn damage_never_hides_an_entry() {
    let member = Member::new();
    let start = Log::new().file.len();
    let mut file = Log::with([Bytes::new(), by("root", write("/new"))]).file;
    let end = file.len();
    file.resize(end + 100, 0);
    let check = |file: &[u8]| {
        member.save(0, 0, file);
        member.open().unwrap_err();
    };
    for offset in start..end {
        for bit in 0..8 {
            let mut damaged = file.clone();
            damaged[offset] ^= 1 << bit;
            check(&damaged);
        }
        let mut zeroed = file.clone();
        zeroed[offset..offset + 8].fill(0);
        check(&zeroed);
    }
    check(&file[..end - 9]);
    check(&[]);
    // The log lacks an entry that it calls committed.
    check(&Log::new().record(wal::STATE, &HardState { commit: APPLIED + 1 }).file);
}

#[test]
fn a_member_of_a_larger_cluster_gets_a_warning() {
    let member = Member::with(vec![(bucket::MEMBERS, ["1", "2", "a3"].map(|id| (id.into(), "{}".into())).into())]);
    member.save(0, 0, &Log::new().file);
    assert_eq!(member.open().unwrap().warnings(), [Warning::SeveralMembers(3)]);
}
