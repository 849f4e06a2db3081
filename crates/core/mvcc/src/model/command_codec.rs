//! The encoding of commands, which are the payload of log entries.
//!
//! Invariant: `decode(encode(c)) == c`; decoding any other input gives an error, never a panic, and allocates in
//! proportion to the input. Byte strings are slices of the input. The layout is in `docs/formats/mvcc.md`.

use base::codec::{put_bytes, put_varint, put_varint_signed};
use base::limits::TXN_DEPTH_MAX;
use base::planted::{Defect, planted};
use base::{ClusterVersion, Code, DecodeError, Reader, Revision, codec, put};
use bytes::Bytes;

use crate::model::alarm::{Alarm, AlarmKind};
use crate::model::auth::{ByUser, Identity};
use crate::model::command::{
    AlarmChange, Command, Compact, Compare, CompareResult, CompareTarget, DeleteRange, LeaseCheckpoint, LeaseExpire,
    LeaseGrant, LeaseInstance, LeaseRevoke, LeaseStep, MemberChange, MemberStep, Op, Put, RangeRequest, SortOrder,
    SortTarget, Stamped, TopologyChange, Txn,
};
use crate::model::validate::TXN_OPS_TOTAL_MAX;
use crate::model::{import, replication};

const VERSION: u8 = 1;

// The tags that are also used outside the table of `Command`.
const EMPTY: u8 = 0;
const PUT: u8 = 1;
const DELETE_RANGE: u8 = 2;
const TXN: u8 = 3;
const RANGE: u8 = 5;
const LEASE_GRANT: u8 = 6;
const LEASE_REVOKE: u8 = 7;
const LEASE_EXPIRE: u8 = 8;
const LEASE_CHECKPOINT: u8 = 9;
const CLUSTER_VERSION: u8 = 12;
const AUTH: u8 = 13;
const BY_USER: u8 = 14;
const STAMPED: u8 = 15;
const LEASE_STEP: u8 = 16;
/// The step that notes partitions in a lease.
const NOTE: u8 = 1;
const TRANSACTION: u8 = 17;
/// In front of a command: how many rules its sender knew.
const ROUTED: u8 = 19;
const RESERVE_REVISIONS: u8 = 20;
const IMPORT: u8 = 22;
const SPLIT: u8 = 23;
const REPLICATION: u8 = 25;
const RECORD: u8 = 30;

codec!(enum Command {
    PUT => Put(put),
    DELETE_RANGE => DeleteRange(delete),
    TXN => Txn(txn),
    4 => Compact(compact),
    LEASE_GRANT => LeaseGrant(grant),
    LEASE_REVOKE => LeaseRevoke(revoke),
    LEASE_EXPIRE => LeaseExpire(expire),
    LEASE_CHECKPOINT => LeaseCheckpoint(checkpoint),
    10 => Alarm(change),
    11 => Member(change),
    CLUSTER_VERSION => ClusterVersion(version),
    AUTH => Auth(change),
    BY_USER => ByUser(request),
    STAMPED => Stamped(stamped),
    LEASE_STEP => LeaseStep(step),
    18 => Rule(step),
    RESERVE_REVISIONS => ReserveRevisions(until),
    21 => Topology(change),
    IMPORT => Import(step),
    SPLIT => Split(step),
    24 => Limit(change),
    REPLICATION => Replication(change),
    26 => Journal(append),
    27 => Recovery(change, history),
    28 => LeaseEndLimit(bytes),
    29 => Settle(record),
} put(out) {
    Self::Transaction(entry) => {
        out.push(TRANSACTION);
        // The entry is encoded in place. Its length is appended to it, and then moved to the front.
        let start = out.len();
        entry.encode_into(out);
        let end = out.len();
        put_varint(out, (end - start) as u64);
        let length_bytes = out.len() - end;
        out[start..].rotate_right(length_bytes);
    },
} read(reader) {
    TRANSACTION => Self::Transaction(txn::Entry::decode(reader.bytes("transaction entry")?)?),
    // The number of rules matters only once the entry has been stamped.
    ROUTED => {
        reader.read::<u32>("number of rules")?;
        read_inner(reader, &[STAMPED, ROUTED])?
    },
});

/// [`Command::since`] of a log entry. Only the kinds of commands that can need more than the baseline are decoded. A
/// malformed entry counts as the baseline, since no later version would accept it either.
#[must_use]
pub fn since(entry: &Bytes) -> ClusterVersion {
    if !matches!(unwrapped(entry), [CLUSTER_VERSION | REPLICATION, ..]) {
        return ClusterVersion::BASELINE;
    }
    Command::decode(entry.clone()).map_or(ClusterVersion::BASELINE, |command| command.since())
}

/// What an entry of group 0 may change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// Only keys.
    Keys,
    /// Leases, and the keys that end with them.
    Leases,
    /// Anything.
    Cluster,
}

/// The scope of a log entry. The command is not decoded.
#[must_use]
pub fn scope(entry: &Bytes) -> Scope {
    match unwrapped(entry) {
        [PUT | DELETE_RANGE | TXN, ..] => Scope::Keys,
        [LEASE_GRANT | LEASE_REVOKE | LEASE_EXPIRE | LEASE_CHECKPOINT | LEASE_STEP, ..] => Scope::Leases,
        _ => Scope::Cluster,
    }
}

/// Whether a log entry may change users, roles or the fence. The command is not decoded.
#[must_use]
pub fn changes_permissions(entry: &Bytes) -> bool {
    if planted(Defect::FenceKeepsAuthIndex) && matches!(unwrapped(entry), [REPLICATION, ..]) {
        return false;
    }
    matches!(
        unwrapped(entry),
        [AUTH, ..]
            | [IMPORT, import::codec::USERS, ..]
            | [REPLICATION, replication::FENCE | replication::NUMBERED_FENCE, ..]
    )
}

/// Whether an entry of group 0 changes no key, permission or routing, so that learners need it only on request: the
/// decision of an old batch, or the grant, note or checkpoint of a lease. The command is not decoded.
#[must_use]
pub fn is_bookkeeping(entry: &Bytes) -> bool {
    matches!(unwrapped(entry), [TRANSACTION | LEASE_GRANT | LEASE_CHECKPOINT, ..] | [LEASE_STEP, NOTE, ..])
}

/// Whether a log entry is a step of an import. The command is not decoded.
#[must_use]
pub fn is_import(entry: &Bytes) -> bool {
    matches!(unwrapped(entry), [IMPORT, ..])
}

/// Whether a log entry is a step of a split. The command is not decoded.
#[must_use]
pub fn is_split(entry: &Bytes) -> bool {
    matches!(unwrapped(entry), [SPLIT, ..])
}

/// The revision up to which a log entry reserves revisions for the oracle, if it does. Other commands are not decoded.
#[must_use]
pub fn reserves(entry: &Bytes) -> Option<Revision> {
    let revision = entry.strip_prefix(&[VERSION, RESERVE_REVISIONS])?;
    Reader::new(entry.slice_ref(revision)).varint_signed("reserved revision").ok().map(Revision)
}

/// The revision of a stamped log entry. The command is not decoded.
#[must_use]
pub fn stamp_of(entry: &Bytes) -> Option<Revision> {
    let revision = entry.strip_prefix(&[VERSION, STAMPED])?;
    Reader::new(entry.slice_ref(revision)).varint_signed("revision").ok().map(Revision)
}

/// The kind and body of a command, or of the inner command if it is stamped, routed or issued by a user.
fn unwrapped(entry: &Bytes) -> &[u8] {
    kind_offset(entry).map_or(&[], |offset| &entry[offset..])
}

fn kind_offset(entry: &Bytes) -> Option<usize> {
    // A proposal may still have a mark of the node in front of its command.
    let [VERSION, mut kind, ..] = **entry else { return None };
    if ![STAMPED, ROUTED, BY_USER].contains(&kind) {
        return Some(1);
    }
    let mut reader = Reader::new(entry.slice(2..));
    if kind == STAMPED {
        reader.varint_signed("revision").ok()?;
        kind = reader.u8("command kind").ok()?;
    }
    if kind == ROUTED {
        reader.read::<u32>("number of rules").ok()?;
        kind = reader.u8("command kind").ok()?;
    }
    if kind == BY_USER {
        reader.read::<Identity>("identity").ok()?;
        reader.u8("command kind").ok()?;
    }
    Some(reader.position() + 1)
}

/// Wraps an unstamped log entry so that it runs at `revision` (see [`Stamped`]). The command is not decoded.
#[must_use]
pub fn stamp(entry: &[u8], revision: Revision) -> Bytes {
    let mut out = Vec::with_capacity(entry.len() + 11);
    out.extend([VERSION, STAMPED]);
    put_varint_signed(&mut out, revision.0);
    out.extend_from_slice(entry.get(1..).unwrap_or_default());
    out.into()
}

impl Txn {
    /// About the size of its encoding. A buffer that grows instead would copy large values, and be twice their size.
    fn size_hint(&self) -> usize {
        let compares = self.compares.iter().map(|compare| compare.key.len() + compare.range_end.len() + 24);
        8 + compares.chain(self.success.iter().chain(&self.failure).map(Op::size_hint)).sum::<usize>()
    }
}

impl Op {
    /// See [`Txn::size_hint`].
    pub(crate) fn size_hint(&self) -> usize {
        24 + match self {
            Self::Put(put) => put.key.len() + put.value.len(),
            Self::Range(range) => range.key.len() + range.range_end.len(),
            Self::DeleteRange(delete) => delete.key.len() + delete.range_end.len(),
            Self::Txn(nested) => nested.size_hint(),
            Self::Record(record) => record.key.len() + 32,
            Self::Empty => 0,
        }
    }
}

impl Command {
    /// The bytes of a log entry.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.size_hint());
        put!(&mut out, VERSION, self);
        out.into()
    }

    /// Encodes the command as a log entry, on behalf of a user if one is given.
    #[must_use]
    pub fn encode_by(&self, who: Option<&Identity>) -> Bytes {
        let Some(who) = who else { return self.encode() };
        let mut out = Vec::with_capacity(who.user.len() + 12 + self.size_hint());
        put!(&mut out, VERSION, BY_USER, who, self);
        out.into()
    }

    /// Encodes the command as a log entry, with the number of [partition rules](crate::AddedRules) used to route it.
    #[must_use]
    pub fn encode_routed(&self, rules: u32) -> Bytes {
        if rules == 0 {
            return self.encode();
        }
        let mut out = Vec::with_capacity(8 + self.size_hint());
        put!(&mut out, VERSION, ROUTED, rules, self);
        out.into()
    }

    /// Reads the bytes of a log entry.
    pub fn decode(payload: Bytes) -> Result<Self, DecodeError> {
        Reader::versioned(payload, VERSION, "command version")?.read_last("end of command")
    }

    fn size_hint(&self) -> usize {
        match self {
            Self::Put(put) => put.key.len() + put.value.len() + 24,
            Self::DeleteRange(delete) => delete.key.len() + delete.range_end.len() + 24,
            Self::Txn(txn) => txn.size_hint(),
            Self::Transaction(txn::Entry::Prepare(part)) => part.operations.len() + part.footprint.bytes(4) + 128,
            Self::Member(_) | Self::Rule(_) | Self::Auth(_) | Self::Transaction(_) => 256,
            Self::Import(_) | Self::Split(_) | Self::Limit(_) | Self::Replication(_) | Self::Journal(_) => 64,
            Self::Topology(change) | Self::Recovery(change, _) => change.topology.len() + 256,
            Self::ByUser(request) => request.identity.user.len() + 12 + request.command.size_hint(),
            Self::Stamped(stamped) => 12 + stamped.command.size_hint(),
            Self::Compact(_) | Self::LeaseRevoke(_) | Self::ClusterVersion(_) | Self::ReserveRevisions(_) => 16,
            Self::LeaseGrant(_) | Self::Alarm(_) | Self::LeaseStep(LeaseStep::Seal(_) | LeaseStep::Revoke(_)) => 24,
            Self::LeaseEndLimit(_) => 8,
            Self::Settle(record) => record.key.len() + 64,
            Self::LeaseExpire(expire) => expire.leases.len() * 16 + 8,
            Self::LeaseCheckpoint(checkpoint) => checkpoint.leases.len() * 20 + 8,
            Self::LeaseStep(LeaseStep::Note(notes)) => notes.len() * 18 + 8,
            Self::LeaseStep(
                LeaseStep::Copy(leases)
                | LeaseStep::End(leases)
                | LeaseStep::Remove(leases)
                | LeaseStep::SealAll(leases),
            ) => leases.len() * 16 + 8,
        }
    }
}

codec!(struct ByUser { identity, command: |reader, _| read_inner(reader, &[STAMPED, ROUTED, BY_USER]) });

impl Code for Stamped {
    fn put(&self, out: &mut Vec<u8>) {
        self.revision.put(out);
        if self.rules > 0 {
            put!(out, ROUTED, self.rules);
        }
        self.command.put(out);
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let revision = reader.read("revision")?;
        let (_, rules) = if reader.peek() == Some(ROUTED) { reader.read("number of rules")? } else { (ROUTED, 0) };
        Ok(Self { revision, rules, command: read_inner(reader, &[STAMPED, ROUTED])? })
    }
}

/// Reads a wrapped command. Each wrapper excludes itself and those that precede it, which bounds the recursion.
fn read_inner(reader: &mut Reader, excluded: &[u8]) -> Result<Command, DecodeError> {
    match reader.peek() {
        Some(kind) if excluded.contains(&kind) => Err(reader.error("kind of a wrapped command")),
        _ => reader.read("command"),
    }
}

codec!(struct Compact { revision });
codec!(struct LeaseGrant { id, ttl_s });
codec!(struct LeaseRevoke { id });
codec!(struct LeaseInstance { id, instance });
codec!(struct LeaseExpire { leases });
codec!(struct LeaseCheckpoint { leases });
codec!(enum LeaseStep {
    NOTE => Note(notes),
    2 => Copy(leases),
    3 => End(leases),
    4 => Remove(leases),
    5 => Seal(copy),
    6 => Revoke(checked),
    7 => SealAll(copies),
});

codec!(struct AlarmChange { raise, alarm });
codec!(struct Alarm { kind, member });

impl Code for AlarmKind {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(self.code());
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        Self::from_code(reader.u8(what)?).ok_or_else(|| reader.error(what))
    }
}

codec!(struct MemberChange { founders, step });
codec!(struct TopologyChange { version, topology, founders, step });
codec!(enum MemberStep {
    1 => Add(member),
    2 => Update(id, urls),
    3 => Remove(id),
});

impl Code for Put {
    fn put(&self, out: &mut Vec<u8>) {
        [self.prev_kv, self.ignore_value, self.ignore_lease].put(out);
        put_varint_signed(out, self.lease.0);
        put_bytes(out, &self.key);
        put_bytes(out, &self.value);
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let [prev_kv, ignore_value, ignore_lease] = reader.read("put flags")?;
        let lease = reader.read("put lease")?;
        let key = reader.bytes("put key")?;
        let value = reader.bytes("put value")?;
        Ok(Self { key, value, lease, prev_kv, ignore_value, ignore_lease })
    }
}

codec!(struct DeleteRange { prev_kv, key, range_end });

impl Code for RangeRequest {
    fn put(&self, out: &mut Vec<u8>) {
        put!(out, [self.serializable, self.keys_only, self.count_only, self.skips_count], self.key, self.range_end);
        put!(out, self.limit, self.revision, self.sort_order, self.sort_target);
        put!(out, self.min_mod_revision, self.max_mod_revision, self.min_create_revision, self.max_create_revision);
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let [serializable, keys_only, count_only, skips_count] = reader.read("range flags")?;
        Ok(Self {
            serializable,
            keys_only,
            count_only,
            skips_count,
            key: reader.read("range key")?,
            range_end: reader.read("range end")?,
            limit: reader.read("range limit")?,
            revision: reader.read("range revision")?,
            sort_order: reader.read("sort order")?,
            sort_target: reader.read("sort target")?,
            min_mod_revision: reader.read("minimum mod revision")?,
            max_mod_revision: reader.read("maximum mod revision")?,
            min_create_revision: reader.read("minimum create revision")?,
            max_create_revision: reader.read("maximum create revision")?,
        })
    }
}

codec!(enum SortOrder {
    0 => None,
    1 => Ascend,
    2 => Descend,
    255 => Unknown,
});
codec!(enum SortTarget {
    0 => Key,
    1 => Version,
    2 => Create,
    3 => Mod,
    4 => Value,
    255 => Unknown,
});

codec!(struct Compare { key, range_end, result, target });
codec!(enum CompareResult {
    0 => Equal,
    1 => Greater,
    2 => Less,
    3 => NotEqual,
});
codec!(enum CompareTarget {
    0 => Version(version),
    1 => CreateRevision(revision),
    2 => ModRevision(revision),
    3 => Value(value),
    4 => Lease(lease),
});

impl Code for Txn {
    fn put(&self, out: &mut Vec<u8>) {
        put!(out, self.compares, self.success, self.failure);
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        read_txn(reader, 0, &mut 0)
    }
}

impl Code for Op {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Range(range) => put!(out, RANGE, range),
            Self::Put(put) => put!(out, PUT, put),
            Self::DeleteRange(delete) => put!(out, DELETE_RANGE, delete),
            Self::Txn(nested) => put!(out, TXN, nested),
            Self::Record(record) => put!(out, RECORD, record),
            Self::Empty => out.push(EMPTY),
        }
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        read_op(reader, 0, &mut 0)
    }
}

/// `total` counts operations and compares of all levels read so far.
fn read_txn(reader: &mut Reader, depth: usize, total: &mut usize) -> Result<Txn, DecodeError> {
    if depth >= TXN_DEPTH_MAX {
        return Err(reader.error("transaction depth"));
    }
    let mut compares = Vec::new();
    for _ in 0..read_count(reader, total)? {
        compares.push(reader.read("compare")?);
    }
    let mut lists = [Vec::new(), Vec::new()];
    for ops in &mut lists {
        for _ in 0..read_count(reader, total)? {
            ops.push(read_op(reader, depth, total)?);
        }
    }
    let [success, failure] = lists;
    Ok(Txn { compares, success, failure })
}

fn read_count(reader: &mut Reader, total: &mut usize) -> Result<usize, DecodeError> {
    let count = reader.varint("operation count")?;
    let count = usize::try_from(count).map_err(|_| reader.error("operation count"))?;
    *total = total.saturating_add(count);
    if *total > TXN_OPS_TOTAL_MAX {
        return Err(reader.error("operation count"));
    }
    Ok(count)
}

fn read_op(reader: &mut Reader, depth: usize, total: &mut usize) -> Result<Op, DecodeError> {
    Ok(match reader.u8("operation kind")? {
        RANGE => Op::Range(reader.read("range")?),
        PUT => Op::Put(reader.read("put")?),
        DELETE_RANGE => Op::DeleteRange(reader.read("delete")?),
        TXN => Op::Txn(read_txn(reader, depth + 1, total)?),
        RECORD => Op::Record(reader.read("commit record")?),
        EMPTY => Op::Empty,
        _ => return Err(reader.error("operation kind")),
    })
}
