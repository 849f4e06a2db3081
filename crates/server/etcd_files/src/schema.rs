//! etcd's buckets, and the encoding of their records. Each decoder is next to its encoder, and returns `None` for an
//! invalid record. Integers in keys and plain values are big-endian.

use api::{authpb, etcdserverpb, mvccpb};
use base::{LeaseId, NodeId, Revision};
use bytes::Bytes;
use mvcc::{Alarm, AlarmKind, Event, EventKind, KeyValue, Permission, Secret};
use prost::Message;

use crate::metadata::{Lease, User};

/// The names of the buckets.
pub(crate) mod bucket {
    pub(crate) const ALARM: &str = "alarm";
    pub(crate) const AUTH: &str = "auth";
    pub(crate) const ROLES: &str = "authRoles";
    pub(crate) const USERS: &str = "authUsers";
    pub(crate) const CLUSTER: &str = "cluster";
    pub(crate) const KEY: &str = "key";
    pub(crate) const LEASE: &str = "lease";
    pub(crate) const MEMBERS: &str = "members";
    pub(crate) const MEMBERS_REMOVED: &str = "members_removed";
    pub(crate) const META: &str = "meta";
}

/// The keys in the buckets `auth` and `meta`.
pub(crate) mod field {
    pub(crate) const AUTH_ENABLED: &[u8] = b"authEnabled";
    pub(crate) const AUTH_REVISION: &[u8] = b"authRevision";
    pub(crate) const CONSISTENT_INDEX: &[u8] = b"consistent_index";
    pub(crate) const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
    pub(crate) const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
    pub(crate) const STORAGE_VERSION: &[u8] = b"storageVersion";
}

/// A key in the bucket `key`: a revision, `_`, the position of the event in that revision, and `t` for a deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EventKey {
    pub(crate) revision: Revision,
    pub(crate) position: u64,
    pub(crate) kind: EventKind,
}

impl EventKey {
    /// The form in which a revision is stored on its own.
    pub(crate) const fn start_of(revision: Revision) -> Self {
        Self { revision, position: 0, kind: EventKind::Put }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (revision, rest) = bytes.split_first_chunk()?;
        let (position, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
        let kind = match mark {
            b"" => EventKind::Put,
            b"t" => EventKind::Delete,
            _ => return None,
        };
        let revision = Revision(i64::from_be_bytes(*revision));
        // No write could follow the greatest revision.
        (0..i64::MAX).contains(&revision.0).then_some(Self { revision, position: u64::from_be_bytes(*position), kind })
    }

    pub(crate) fn encode(self) -> Bytes {
        let mark: &[u8] = if self.kind == EventKind::Delete { b"t" } else { b"" };
        [self.revision.0.to_be_bytes().as_slice(), b"_", &self.position.to_be_bytes(), mark].concat().into()
    }
}

pub(crate) fn decode_event(at: EventKey, value: Bytes) -> Option<Event> {
    let stored = mvccpb::KeyValue::decode(value).ok()?;
    let mut kv = KeyValue { key: stored.key, mod_revision: at.revision, ..KeyValue::default() };
    if at.kind == EventKind::Put {
        let is_consistent = stored.mod_revision == at.revision.0
            && (1..=stored.mod_revision).contains(&stored.create_revision)
            && stored.version >= 1;
        if !is_consistent {
            return None;
        }
        kv.create_revision = Revision(stored.create_revision);
        (kv.version, kv.lease, kv.value) = (stored.version, LeaseId(stored.lease), stored.value);
    }
    (!kv.key.is_empty() && at.revision > Revision(1)).then_some(Event { kind: at.kind, kv, prev_kv: None })
}

pub(crate) fn encode_event(Event { kind, kv, .. }: &Event) -> Bytes {
    let stored = match kind {
        EventKind::Put => mvccpb::KeyValue {
            key: kv.key.clone(),
            create_revision: kv.create_revision.0,
            mod_revision: kv.mod_revision.0,
            version: kv.version,
            value: kv.value.clone(),
            lease: kv.lease.0,
        },
        EventKind::Delete => mvccpb::KeyValue { key: kv.key.clone(), ..mvccpb::KeyValue::default() },
    };
    stored.encode_to_vec().into()
}

/// etcd's `leasepb.Lease`, which is not part of its API.
#[derive(Clone, PartialEq, Message)]
struct StoredLease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl_s: i64,
    #[prost(int64, tag = "3")]
    remaining_s: i64,
}

pub(crate) fn decode_lease(key: &[u8], value: Bytes) -> Option<Lease> {
    let StoredLease { id, ttl_s, remaining_s } = StoredLease::decode(value).ok()?;
    (id != 0 && key == id.to_be_bytes()).then_some(Lease { id: LeaseId(id), ttl_s, remaining_s })
}

pub(crate) fn encode_lease(&Lease { id: LeaseId(id), ttl_s, remaining_s }: &Lease) -> (Bytes, Bytes) {
    (id.to_be_bytes().to_vec().into(), StoredLease { id, ttl_s, remaining_s }.encode_to_vec().into())
}

pub(crate) fn decode_user(key: &[u8], value: Bytes) -> Option<(String, User)> {
    let stored = authpb::User::decode(value).ok().filter(|user| user.name == key)?;
    // etcd 3.4 stores a new password even for a user that must not authenticate with one.
    let has_password = !stored.password.is_empty() && !stored.options.is_some_and(|options| options.no_password);
    let password = has_password.then(|| Secret(Bytes::copy_from_slice(&stored.password)));
    Some((String::from_utf8(key.to_vec()).ok()?, User { password, roles: stored.roles.into_iter().collect() }))
}

pub(crate) fn encode_user(name: &str, user: &User) -> (Bytes, Bytes) {
    let name = Bytes::copy_from_slice(name.as_bytes());
    let stored = authpb::User {
        name: name.clone(),
        password: user.password.clone().unwrap_or_default().0,
        // etcd finds roles by binary search, and some versions panic if the options are absent.
        roles: user.roles.iter().cloned().collect(),
        options: Some(authpb::UserAddOptions { no_password: user.password.is_none() }),
    };
    (name, stored.encode_to_vec().into())
}

pub(crate) fn decode_role(key: &[u8], value: Bytes) -> Option<(String, Vec<Permission>)> {
    use authpb::permission::Type;
    let stored = authpb::Role::decode(value).ok().filter(|role| role.name == key)?;
    let mut permissions = Vec::with_capacity(stored.key_permission.len());
    for authpb::Permission { perm_type, key, range_end } in stored.key_permission {
        // etcd stores any type, and one that it does not know grants nothing.
        if let Ok(kind) = Type::try_from(perm_type) {
            permissions.push(Permission { key, range_end, read: kind != Type::Write, write: kind != Type::Read });
        }
    }
    permissions.sort_by(|left, right| left.key.cmp(&right.key));
    Some((String::from_utf8(key.to_vec()).ok()?, permissions))
}

pub(crate) fn encode_role(name: &str, permissions: &[Permission]) -> (Bytes, Bytes) {
    use authpb::permission::Type;
    let encode = |Permission { key, range_end, read, write }: &Permission| {
        let kind = match (read, write) {
            (true, true) => Type::Readwrite,
            (true, false) => Type::Read,
            (false, true) => Type::Write,
            (false, false) => return None,
        };
        Some(authpb::Permission { perm_type: kind.into(), key: key.clone(), range_end: range_end.clone() })
    };
    let mut key_permission: Vec<_> = permissions.iter().filter_map(encode).collect();
    key_permission.sort_by(|left, right| left.key.cmp(&right.key));
    let name = Bytes::copy_from_slice(name.as_bytes());
    (name.clone(), authpb::Role { name, key_permission }.encode_to_vec().into())
}

/// An alarm is stored as a key without a value. The inner `None` is a kind that has no effect in etcd.
pub(crate) fn decode_alarm(key: Bytes) -> Option<Option<Alarm>> {
    let stored = etcdserverpb::AlarmMember::decode(key).ok()?;
    let kind = match stored.alarm() {
        etcdserverpb::AlarmType::Nospace => Some(AlarmKind::NoSpace),
        etcdserverpb::AlarmType::Corrupt => Some(AlarmKind::Corrupt),
        etcdserverpb::AlarmType::None => None,
    };
    Some(kind.map(|kind| Alarm { member: NodeId(stored.member_id), kind }))
}
