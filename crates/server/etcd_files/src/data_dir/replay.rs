//! Decides whether the log entries after the database's position would change it.
//!
//! Invariant: a request counts as a change unless etcd would certainly reject it, or apply it without effect.
//!
//! Comparing positions is not enough. etcd 3.4 records its position only when a key, a user or a role changes, and
//! later versions only when they commit something else. A complete database is therefore often followed by failed
//! transactions, rejected requests, and leases that it already has. The requests are evaluated against the database as
//! it is, which is exact up to the first change, and nothing after that matters.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request as Op;
use api::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, TxnRequest};
use bytes::Bytes;
use mvcc::{AlarmKind, KeyValue, ROOT, Span};

use super::keys::Keys;
use super::request::{Logged, Operation, Sender};
use crate::database::Database;
use crate::error::Error;
use crate::metadata::{Auth, Metadata};

/// etcd rejects longer leases.
const LEASE_TTL_S_MAX: i64 = 9_000_000_000;

/// Describes the first entry whose effect the database lacks. `tail` has indexes and requests.
pub(super) fn first_change(database: &Database, tail: &[(u64, Bytes)]) -> Result<Option<String>, Error> {
    let mut spans = Vec::new();
    for (_, request) in tail {
        match Logged::decode(request.clone()) {
            Logged::Request(_, Operation::Put(put)) => collect_spans(&Op::RequestPut(put), &mut spans),
            Logged::Request(_, Operation::DeleteRange(delete)) => spans.push(deleted_span(&delete)),
            Logged::Request(_, Operation::Txn(txn)) => collect_spans(&Op::RequestTxn(txn), &mut spans),
            Logged::Request(..) | Logged::Harmless | Logged::V2Write | Logged::Unknown => {}
        }
    }
    let Some(keys) = Keys::load(database, spans)? else {
        return Ok(Some("later entries depend on too many keys to be checked".to_owned()));
    };
    let metadata = &database.metadata;
    let is_full = metadata.alarms.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace);
    let mut replay = Replay { metadata, keys, granted: BTreeMap::new(), is_full };
    for (index, request) in tail {
        let change = match Logged::decode(request.clone()) {
            Logged::Request(sender, operation) => replay.step(*index, &sender, &operation),
            Logged::Unknown => Some("has an unknown request"),
            Logged::Harmless | Logged::V2Write => None,
        };
        if let Some(change) = change {
            return Ok(Some(format!("entry {index} {change}")));
        }
    }
    Ok(replay.granted.into_values().min().map(|index| format!("entry {index} grants a lease")))
}

struct Replay<'a> {
    metadata: &'a Metadata,
    keys: Keys,
    /// The leases that the database lacks and that have not been revoked again, with the indexes of their grants.
    granted: BTreeMap<i64, u64>,
    /// The `NOSPACE` alarm is active, so etcd rejects puts and grants.
    is_full: bool,
}

impl Replay<'_> {
    /// Returns what the request changes.
    fn step(&mut self, index: u64, sender: &Sender, operation: &Operation) -> Option<&'static str> {
        let auth = &self.metadata.auth;
        match operation {
            Operation::Put(put) => {
                (!self.is_full && may_write(auth, sender, &put.key) && self.is_valid(put)).then_some("writes a key")
            }
            Operation::DeleteRange(delete) => {
                (may_write(auth, sender, &delete.key) && self.deletes(delete)).then_some("deletes a key")
            }
            Operation::Txn(txn) => {
                let changes = self.admits(sender, txn) && self.txn_writes(txn) == Some(true);
                changes.then_some("has a transaction that writes")
            }
            Operation::LeaseGrant(grant) => {
                if !self.is_full && grant.ttl <= LEASE_TTL_S_MAX && !self.has_lease(grant.id) {
                    self.granted.entry(grant.id).or_insert(index);
                }
                None
            }
            Operation::LeaseRevoke(revoke) => {
                self.granted.remove(&revoke.id);
                self.has_lease(revoke.id).then_some("revokes a lease")
            }
            Operation::Alarm(alarm) => {
                self.is_full &= alarm.action() != AlarmAction::Deactivate;
                None
            }
            other => {
                let is_permitted = !auth.is_enabled || has_role(auth, &sender.user, ROOT);
                (is_permitted && changes_auth(auth, other)).then_some("changes users or roles")
            }
        }
    }

    fn has_lease(&self, id: i64) -> bool {
        self.metadata.leases.binary_search_by_key(&id, |lease| lease.id.0).is_ok()
    }

    fn is_valid(&self, put: &PutRequest) -> bool {
        let has_key = || self.keys.range(&Span::Key(put.key.clone())).next().is_some();
        (put.lease == 0 || self.has_lease(put.lease) || self.granted.contains_key(&put.lease))
            && (!(put.ignore_value || put.ignore_lease) || has_key())
    }

    fn deletes(&self, delete: &DeleteRangeRequest) -> bool {
        self.keys.range(&deleted_span(delete)).next().is_some()
    }

    /// etcd checks permissions and the quota for both branches. Some versions ignore nested transactions in this.
    fn admits(&self, sender: &Sender, txn: &TxnRequest) -> bool {
        let auth = &self.metadata.auth;
        operations(txn).all(|op| match op {
            Op::RequestPut(put) => !self.is_full && may_write(auth, sender, &put.key),
            Op::RequestDeleteRange(delete) => may_write(auth, sender, &delete.key),
            Op::RequestRange(_) | Op::RequestTxn(_) => true,
        })
    }

    /// Returns `None` if an invalid put makes the whole transaction fail.
    fn txn_writes(&self, txn: &TxnRequest) -> Option<bool> {
        let branch = if txn.compare.iter().all(|compare| self.holds(compare)) { &txn.success } else { &txn.failure };
        let mut writes = false;
        for op in branch.iter().filter_map(|op| op.request.as_ref()) {
            writes |= match op {
                Op::RequestRange(_) => false,
                Op::RequestPut(put) => self.is_valid(put).then_some(true)?,
                Op::RequestDeleteRange(delete) => self.deletes(delete),
                Op::RequestTxn(nested) => self.txn_writes(nested)?,
            };
        }
        Some(writes)
    }

    fn holds(&self, compare: &Compare) -> bool {
        let span = Span::new(&compare.key, &compare.range_end);
        let mut found = self.keys.range(&span).peekable();
        if found.peek().is_some() {
            found.all(|kv| holds_for(compare, kv))
        } else {
            compare.target != i32::from(CompareTarget::Value) && holds_for(compare, &KeyValue::default())
        }
    }
}

/// An operand that does not match the target counts as zero or empty.
fn holds_for(compare: &Compare, kv: &KeyValue) -> bool {
    let order = match (CompareTarget::try_from(compare.target), &compare.target_union) {
        (Ok(CompareTarget::Value), Some(TargetUnion::Value(value))) => kv.value.cmp(value),
        (Ok(CompareTarget::Value), _) => kv.value.len().cmp(&0),
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(version))) => kv.version.cmp(version),
        (Ok(CompareTarget::Version), _) => kv.version.cmp(&0),
        (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(revision))) => kv.create_revision.0.cmp(revision),
        (Ok(CompareTarget::Create), _) => kv.create_revision.0.cmp(&0),
        (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(revision))) => kv.mod_revision.0.cmp(revision),
        (Ok(CompareTarget::Mod), _) => kv.mod_revision.0.cmp(&0),
        (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(lease))) => kv.lease.0.cmp(lease),
        (Ok(CompareTarget::Lease), _) => kv.lease.0.cmp(&0),
        (Err(_), _) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}

/// Of a range only the first key is checked, which errs on the side of a change.
fn may_write(auth: &Auth, sender: &Sender, key: &[u8]) -> bool {
    if !auth.is_enabled {
        return true;
    }
    let Some(user) = auth.users.get(&sender.user).filter(|_| sender.auth_revision >= auth.revision) else {
        return false;
    };
    let mut permissions = user.roles.iter().filter_map(|role| auth.roles.get(role)).flatten();
    user.roles.contains(ROOT) || permissions.any(|permission| permission.write && permission.span().contains(key))
}

fn has_role(auth: &Auth, user: &str, role: &str) -> bool {
    auth.users.get(user).is_some_and(|user| user.roles.contains(role))
}

fn changes_auth(auth: &Auth, operation: &Operation) -> bool {
    let is_protected = |name: &str| auth.is_enabled && name == ROOT;
    match operation {
        Operation::AuthEnable(_) => !auth.is_enabled && has_role(auth, ROOT, ROOT),
        Operation::AuthDisable(_) => auth.is_enabled,
        Operation::UserAdd(user) => !user.name.is_empty() && !auth.users.contains_key(&user.name),
        Operation::UserDelete(user) => auth.users.contains_key(&user.name) && !is_protected(&user.name),
        Operation::UserChangePassword(user) => auth.users.contains_key(&user.name),
        Operation::UserGrantRole(grant) => {
            auth.users.contains_key(&grant.user)
                && (grant.role == ROOT || auth.roles.contains_key(&grant.role))
                && !has_role(auth, &grant.user, &grant.role)
        }
        Operation::UserRevokeRole(revoke) => {
            has_role(auth, &revoke.name, &revoke.role) && !(is_protected(&revoke.name) && revoke.role == ROOT)
        }
        Operation::RoleAdd(role) => !role.name.is_empty() && !auth.roles.contains_key(&role.name),
        Operation::RoleDelete(role) => auth.roles.contains_key(&role.name) && !is_protected(&role.name),
        Operation::RoleGrantPermission(role) => auth.roles.contains_key(&role.name),
        Operation::RoleRevokePermission(revoke) => auth.roles.get(&revoke.role).is_some_and(|permissions| {
            permissions
                .iter()
                .any(|permission| permission.key == revoke.key && permission.range_end == revoke.range_end)
        }),
        // Requests about keys and leases, and harmless ones, do not get here.
        _ => true,
    }
}

/// Collects the spans on whose keys the effect of an operation depends.
fn collect_spans(op: &Op, spans: &mut Vec<Span>) {
    match op {
        Op::RequestPut(put) if put.ignore_value || put.ignore_lease => spans.push(Span::Key(put.key.clone())),
        Op::RequestPut(_) | Op::RequestRange(_) => {}
        Op::RequestDeleteRange(delete) => spans.push(deleted_span(delete)),
        Op::RequestTxn(txn) => {
            spans.extend(txn.compare.iter().map(|compare| Span::new(&compare.key, &compare.range_end)));
            operations(txn).for_each(|op| collect_spans(op, spans));
        }
    }
}

/// The operations of both branches.
fn operations(txn: &TxnRequest) -> impl Iterator<Item = &Op> {
    txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref())
}

fn deleted_span(delete: &DeleteRangeRequest) -> Span {
    Span::new(&delete.key, &delete.range_end)
}
