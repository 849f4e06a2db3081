//! The encoding of commands, which are the payload of log entries.
//!
//! Invariant: `decode(encode(c)) == c`; decoding any other input gives an error, never a panic, and allocates in
//! proportion to the input. Byte strings are slices of the input. The layout is in `docs/formats/mvcc.md`.

use base::codec::{put_bytes, put_list, put_varint, put_varint_signed};
use base::limits::{self, TXN_DEPTH_MAX};
use base::{ClusterVersion, DecodeError, GroupId, LeaseId, NodeId, Reader, Revision};
use bytes::Bytes;

use crate::model::alarm::{Alarm, AlarmKind};
use crate::model::auth::codec::{read_identity, write_identity};
use crate::model::auth::{AuthChange, ByUser, Identity};
use crate::model::command::{
    AlarmChange, Command, Compact, Compare, CompareResult, CompareTarget, DeleteRange, LeaseCheckpoint, LeaseExpire,
    LeaseGrant, LeaseInstance, LeaseRevoke, LeaseStep, MemberChange, MemberStep, Op, Put, RangeRequest, SortOrder,
    SortTarget, Stamped, TopologyChange, Txn,
};
use crate::model::import::{self, Import};
use crate::model::member::{MemberRecord, read_urls, write_urls};
use crate::model::rule_step::{RuleStep, read_rule_count};
use crate::model::split::SplitStep;
use crate::model::validate::TXN_OPS_TOTAL_MAX;

const VERSION: u8 = 1;

const EMPTY: u8 = 0;
const PUT: u8 = 1;
const DELETE_RANGE: u8 = 2;
const TXN: u8 = 3;
const COMPACT: u8 = 4;
const RANGE: u8 = 5;
const LEASE_GRANT: u8 = 6;
const LEASE_REVOKE: u8 = 7;
const LEASE_EXPIRE: u8 = 8;
const LEASE_CHECKPOINT: u8 = 9;
const ALARM: u8 = 10;
const MEMBER: u8 = 11;
const CLUSTER_VERSION: u8 = 12;
const AUTH: u8 = 13;
const BY_USER: u8 = 14;
const STAMPED: u8 = 15;
const LEASE_STEP: u8 = 16;
const TRANSACTION: u8 = 17;
const RULE: u8 = 18;
/// In front of a command: how many rules its sender knew.
const ROUTED: u8 = 19;
const RESERVE_REVISIONS: u8 = 20;
const TOPOLOGY: u8 = 21;
const IMPORT: u8 = 22;
const SPLIT: u8 = 23;

const STEP_NOTE: u8 = 1;
const STEP_COPY: u8 = 2;
const STEP_END: u8 = 3;
const STEP_REMOVE: u8 = 4;
const STEP_SEAL: u8 = 5;
const STEP_REVOKE: u8 = 6;

const MEMBER_ADD: u8 = 1;
const MEMBER_UPDATE: u8 = 2;
const MEMBER_REMOVE: u8 = 3;

/// The weight of a log entry in an apply batch, in bytes. This is its length, except that a range delete may remove up
/// to [`limits::DELETE_BYTES_MAX`] and so fills a batch. Transactions are not inspected.
#[must_use]
pub fn weigh(entry: &Bytes) -> usize {
    let deletes = matches!(unwrapped(entry), [DELETE_RANGE, ..]);
    let is_large = deletes && Command::decode(entry.clone()).is_ok_and(|command| !command.is_point());
    if is_large { limits::APPLY_BYTES_MAX } else { entry.len() }
}

/// Whether a log entry may change users or roles. The command is not decoded.
#[must_use]
pub fn changes_users(entry: &Bytes) -> bool {
    matches!(unwrapped(entry), [AUTH, ..] | [IMPORT, import::codec::USERS, ..])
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
        read_rule_count(&mut reader).ok()?;
        kind = reader.u8("command kind").ok()?;
    }
    if kind == BY_USER {
        read_identity(&mut reader).ok()?;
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

impl Command {
    /// The bytes of a log entry.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.size_hint());
        out.push(VERSION);
        self.write(&mut out);
        out.into()
    }

    /// Encodes the command as a log entry, on behalf of a user if one is given.
    #[must_use]
    pub fn encode_by(&self, who: Option<&Identity>) -> Bytes {
        let Some(who) = who else { return self.encode() };
        let mut out = Vec::with_capacity(who.user.len() + 12 + self.size_hint());
        out.extend([VERSION, BY_USER]);
        write_identity(&mut out, who);
        self.write(&mut out);
        out.into()
    }

    /// Encodes the command as a log entry, with the number of [partition rules](crate::AddedRules) used to route it.
    #[must_use]
    pub fn encode_routed(&self, rules: u32) -> Bytes {
        if rules == 0 {
            return self.encode();
        }
        let mut out = Vec::with_capacity(8 + self.size_hint());
        out.push(VERSION);
        write_routed(&mut out, rules);
        self.write(&mut out);
        out.into()
    }

    /// Kind and body.
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Put(put) => {
                out.push(PUT);
                write_put(out, put);
            }
            Self::DeleteRange(delete) => {
                out.push(DELETE_RANGE);
                write_delete(out, delete);
            }
            Self::Txn(txn) => {
                out.push(TXN);
                write_txn(out, txn);
            }
            Self::Compact(compact) => {
                out.push(COMPACT);
                put_varint_signed(out, compact.revision.0);
            }
            Self::LeaseGrant(grant) => {
                out.push(LEASE_GRANT);
                put_varint_signed(out, grant.id.0);
                put_varint_signed(out, grant.ttl_s);
            }
            Self::LeaseRevoke(revoke) => {
                out.push(LEASE_REVOKE);
                put_varint_signed(out, revoke.id.0);
            }
            Self::LeaseExpire(expire) => {
                out.push(LEASE_EXPIRE);
                put_varint(out, expire.leases.len() as u64);
                for lease in &expire.leases {
                    write_instance(out, lease);
                }
            }
            Self::LeaseCheckpoint(checkpoint) => {
                out.push(LEASE_CHECKPOINT);
                put_varint(out, checkpoint.leases.len() as u64);
                for (lease, remaining_s) in &checkpoint.leases {
                    write_instance(out, lease);
                    put_varint_signed(out, *remaining_s);
                }
            }
            Self::LeaseStep(step) => {
                out.push(LEASE_STEP);
                write_lease_step(out, step);
            }
            Self::Transaction(entry) => {
                out.push(TRANSACTION);
                put_bytes(out, &entry.encode());
            }
            Self::Alarm(change) => {
                out.push(ALARM);
                out.push(flags([change.raise]));
                out.push(change.alarm.kind.code());
                put_varint(out, change.alarm.member.0);
            }
            Self::Member(change) => {
                out.push(MEMBER);
                write_founders(out, &change.founders);
                write_member_step(out, &change.step);
            }
            Self::ClusterVersion(level) => {
                out.push(CLUSTER_VERSION);
                put_varint(out, u64::from(level.0));
            }
            Self::ReserveRevisions(until) => {
                out.push(RESERVE_REVISIONS);
                put_varint_signed(out, until.0);
            }
            Self::Topology(change) => {
                out.push(TOPOLOGY);
                change.write(out);
            }
            Self::Rule(step) => {
                out.push(RULE);
                step.write(out);
            }
            Self::Auth(change) => {
                out.push(AUTH);
                change.write(out);
            }
            Self::Import(step) => {
                out.push(IMPORT);
                step.write(out);
            }
            Self::Split(step) => {
                out.push(SPLIT);
                step.write(out);
            }
            Self::ByUser(request) => {
                out.push(BY_USER);
                write_identity(out, &request.identity);
                request.command.write(out);
            }
            Self::Stamped(stamped) => {
                out.push(STAMPED);
                put_varint_signed(out, stamped.revision.0);
                if stamped.rules > 0 {
                    write_routed(out, stamped.rules);
                }
                stamped.command.write(out);
            }
        }
    }

    /// Reads the bytes of a log entry.
    pub fn decode(payload: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(payload);
        if reader.u8("command version")? != VERSION {
            return Err(reader.error("command version"));
        }
        let command = match reader.u8("command kind")? {
            STAMPED => {
                let revision = Revision(reader.varint_signed("revision")?);
                let (rules, kind) = read_routed(&mut reader)?;
                Self::Stamped(Box::new(Stamped { revision, rules, command: Self::read_request(&mut reader, kind)? }))
            }
            // The number of rules matters only once the entry has been stamped.
            ROUTED => {
                read_rule_count(&mut reader)?;
                let kind = reader.u8("command kind")?;
                Self::read_request(&mut reader, kind)?
            }
            kind => Self::read_request(&mut reader, kind)?,
        };
        reader.finish("end of command")?;
        Ok(command)
    }

    /// The body of a command without a revision.
    fn read_request(reader: &mut Reader, kind: u8) -> Result<Self, DecodeError> {
        if kind != BY_USER {
            return Self::read(reader, kind);
        }
        let identity = read_identity(reader)?;
        let kind = reader.u8("command kind")?;
        Ok(Self::ByUser(Box::new(ByUser { identity, command: Self::read(reader, kind)? })))
    }

    /// The body of a command that is not by a user.
    fn read(reader: &mut Reader, kind: u8) -> Result<Self, DecodeError> {
        Ok(match kind {
            PUT => Self::Put(read_put(reader)?),
            DELETE_RANGE => Self::DeleteRange(read_delete(reader)?),
            TXN => Self::Txn(read_txn(reader, 0, &mut 0)?),
            COMPACT => Self::Compact(Compact { revision: Revision(reader.varint_signed("compact revision")?) }),
            LEASE_GRANT => Self::LeaseGrant(LeaseGrant {
                id: LeaseId(reader.varint_signed("lease")?),
                ttl_s: reader.varint_signed("lease ttl")?,
            }),
            LEASE_REVOKE => Self::LeaseRevoke(LeaseRevoke { id: LeaseId(reader.varint_signed("lease")?) }),
            LEASE_EXPIRE => Self::LeaseExpire(LeaseExpire { leases: read_leases(reader, read_instance)? }),
            LEASE_CHECKPOINT => Self::LeaseCheckpoint(LeaseCheckpoint {
                leases: read_leases(reader, |reader| {
                    Ok((read_instance(reader)?, reader.varint_signed("lease remaining")?))
                })?,
            }),
            LEASE_STEP => Self::LeaseStep(read_lease_step(reader)?),
            TRANSACTION => Self::Transaction(Box::new(txn::Entry::decode(reader.bytes("transaction entry")?)?)),
            ALARM => Self::Alarm(read_alarm(reader)?),
            MEMBER => Self::Member(MemberChange { founders: read_founders(reader)?, step: read_member_step(reader)? }),
            TOPOLOGY => Self::Topology(Box::new(TopologyChange::read(reader)?)),
            CLUSTER_VERSION => Self::ClusterVersion(read_cluster_version(reader)?),
            RESERVE_REVISIONS => Self::ReserveRevisions(Revision(reader.varint_signed("reserved revision")?)),
            RULE => Self::Rule(RuleStep::read(reader)?),
            IMPORT => Self::Import(Box::new(Import::read(reader)?)),
            SPLIT => Self::Split(Box::new(SplitStep::read(reader)?)),
            AUTH => Self::Auth(AuthChange::read(reader)?),
            _ => return Err(reader.error("command kind")),
        })
    }

    fn size_hint(&self) -> usize {
        match self {
            Self::Put(put) => put.key.len() + put.value.len() + 24,
            Self::DeleteRange(delete) => delete.key.len() + delete.range_end.len() + 24,
            Self::Txn(_) | Self::Member(_) | Self::Rule(_) | Self::Auth(_) | Self::Transaction(_) => 256,
            Self::Import(_) | Self::Split(_) => 64,
            Self::Topology(change) => change.topology.len() + 256,
            Self::ByUser(request) => request.identity.user.len() + 12 + request.command.size_hint(),
            Self::Stamped(stamped) => 12 + stamped.command.size_hint(),
            Self::Compact(_) | Self::LeaseRevoke(_) | Self::ClusterVersion(_) | Self::ReserveRevisions(_) => 16,
            Self::LeaseGrant(_) | Self::Alarm(_) | Self::LeaseStep(LeaseStep::Seal(_) | LeaseStep::Revoke(_)) => 24,
            Self::LeaseExpire(expire) => expire.leases.len() * 16 + 8,
            Self::LeaseCheckpoint(checkpoint) => checkpoint.leases.len() * 20 + 8,
            Self::LeaseStep(LeaseStep::Note(notes)) => notes.len() * 18 + 8,
            Self::LeaseStep(LeaseStep::Copy(leases) | LeaseStep::End(leases) | LeaseStep::Remove(leases)) => {
                leases.len() * 16 + 8
            }
        }
    }
}

fn write_routed(out: &mut Vec<u8>, rules: u32) {
    out.push(ROUTED);
    put_varint(out, u64::from(rules));
}

/// The number of rules, if there is one, and the kind after it.
fn read_routed(reader: &mut Reader) -> Result<(u32, u8), DecodeError> {
    match reader.u8("command kind")? {
        ROUTED => Ok((read_rule_count(reader)?, reader.u8("command kind")?)),
        kind => Ok((0, kind)),
    }
}

/// Packs booleans, the first into the lowest bit.
fn flags<const N: usize>(bits: [bool; N]) -> u8 {
    const { assert!(N <= 8) };
    bits.into_iter().enumerate().fold(0, |byte, (at, bit)| byte | u8::from(bit) << at)
}

/// Unpacks `N` booleans; a set bit beyond them is malformed.
pub(crate) fn read_flags<const N: usize>(reader: &mut Reader, what: &'static str) -> Result<[bool; N], DecodeError> {
    let byte = reader.u8(what)?;
    if u32::from(byte) >> N != 0 {
        return Err(reader.error(what));
    }
    Ok(std::array::from_fn(|at| byte >> at & 1 == 1))
}

pub(crate) fn write_instance(out: &mut Vec<u8>, lease: &LeaseInstance) {
    put_varint_signed(out, lease.id.0);
    put_varint(out, lease.instance);
}

pub(crate) fn read_instance(reader: &mut Reader) -> Result<LeaseInstance, DecodeError> {
    Ok(LeaseInstance { id: LeaseId(reader.varint_signed("lease")?), instance: reader.varint("lease instance")? })
}

fn write_lease_step(out: &mut Vec<u8>, step: &LeaseStep) {
    let (kind, leases) = match step {
        LeaseStep::Note(notes) => {
            out.push(STEP_NOTE);
            put_varint(out, notes.len() as u64);
            for (lease, partition) in notes {
                write_instance(out, lease);
                put_varint(out, partition.0);
            }
            return;
        }
        LeaseStep::Copy(leases) => (STEP_COPY, leases),
        LeaseStep::End(leases) => (STEP_END, leases),
        LeaseStep::Remove(leases) => (STEP_REMOVE, leases),
        LeaseStep::Seal(copy) => {
            out.push(STEP_SEAL);
            return write_instance(out, copy);
        }
        LeaseStep::Revoke(checked) => {
            out.push(STEP_REVOKE);
            return write_instance(out, checked);
        }
    };
    out.push(kind);
    put_varint(out, leases.len() as u64);
    leases.iter().for_each(|lease| write_instance(out, lease));
}

fn read_lease_step(reader: &mut Reader) -> Result<LeaseStep, DecodeError> {
    let note = |reader: &mut Reader| Ok((read_instance(reader)?, GroupId(reader.varint("noted partition")?)));
    Ok(match reader.u8("lease step")? {
        STEP_NOTE => LeaseStep::Note(read_leases(reader, note)?),
        STEP_COPY => LeaseStep::Copy(read_leases(reader, read_instance)?),
        STEP_END => LeaseStep::End(read_leases(reader, read_instance)?),
        STEP_REMOVE => LeaseStep::Remove(read_leases(reader, read_instance)?),
        STEP_SEAL => LeaseStep::Seal(read_instance(reader)?),
        STEP_REVOKE => LeaseStep::Revoke(read_instance(reader)?),
        _ => return Err(reader.error("lease step")),
    })
}

fn read_alarm(reader: &mut Reader) -> Result<AlarmChange, DecodeError> {
    let [raise] = read_flags(reader, "alarm flags")?;
    let kind = AlarmKind::from_code(reader.u8("alarm kind")?).ok_or_else(|| reader.error("alarm kind"))?;
    Ok(AlarmChange { alarm: Alarm { member: NodeId(reader.varint("alarm member")?), kind }, raise })
}

pub(crate) fn read_cluster_version(reader: &mut Reader) -> Result<ClusterVersion, DecodeError> {
    let level = reader.varint("cluster version")?;
    u32::try_from(level).map(ClusterVersion).map_err(|_| reader.error("cluster version"))
}

impl TopologyChange {
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.version);
        put_bytes(out, &self.topology);
        write_founders(out, &self.founders);
        put_list(out, &self.step, write_member_step);
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (version, topology) = (reader.varint("topology version")?, reader.bytes("topology")?);
        Ok(Self { version, topology, founders: read_founders(reader)?, step: reader.option(read_member_step)? })
    }
}

fn write_founders(out: &mut Vec<u8>, founders: &[MemberRecord]) {
    put_list(out, founders, |out, founder| {
        put_varint(out, founder.id.0);
        founder.write(out);
    });
}

fn write_member_step(out: &mut Vec<u8>, step: &MemberStep) {
    match step {
        MemberStep::Add(member) => {
            out.push(MEMBER_ADD);
            put_varint(out, member.id.0);
            member.write(out);
        }
        MemberStep::Update(id, urls) => {
            out.push(MEMBER_UPDATE);
            put_varint(out, id.0);
            write_urls(out, urls);
        }
        MemberStep::Remove(id) => {
            out.push(MEMBER_REMOVE);
            put_varint(out, id.0);
        }
    }
}

fn read_founders(reader: &mut Reader) -> Result<Vec<MemberRecord>, DecodeError> {
    reader.list(|reader| {
        let id = NodeId(reader.varint("member")?);
        MemberRecord::read(reader, id)
    })
}

fn read_member_step(reader: &mut Reader) -> Result<MemberStep, DecodeError> {
    let kind = reader.u8("member change")?;
    let id = NodeId(reader.varint("member")?);
    Ok(match kind {
        MEMBER_ADD => MemberStep::Add(MemberRecord::read(reader, id)?),
        MEMBER_UPDATE => MemberStep::Update(id, read_urls(reader)?),
        MEMBER_REMOVE => MemberStep::Remove(id),
        _ => return Err(reader.error("member change")),
    })
}

/// Each lease consumes input, so an excessive count fails at the end of the input.
fn read_leases<T>(
    reader: &mut Reader,
    read: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let count = reader.varint("lease count")?;
    let mut leases = Vec::new();
    for _ in 0..count {
        leases.push(read(reader)?);
    }
    Ok(leases)
}

fn write_put(out: &mut Vec<u8>, put: &Put) {
    out.push(flags([put.prev_kv, put.ignore_value, put.ignore_lease]));
    put_varint_signed(out, put.lease.0);
    put_bytes(out, &put.key);
    put_bytes(out, &put.value);
}

fn read_put(reader: &mut Reader) -> Result<Put, DecodeError> {
    let [prev_kv, ignore_value, ignore_lease] = read_flags(reader, "put flags")?;
    let lease = LeaseId(reader.varint_signed("put lease")?);
    let key = reader.bytes("put key")?;
    let value = reader.bytes("put value")?;
    Ok(Put { key, value, lease, prev_kv, ignore_value, ignore_lease })
}

fn write_delete(out: &mut Vec<u8>, delete: &DeleteRange) {
    out.push(flags([delete.prev_kv]));
    put_bytes(out, &delete.key);
    put_bytes(out, &delete.range_end);
}

fn read_delete(reader: &mut Reader) -> Result<DeleteRange, DecodeError> {
    let [prev_kv] = read_flags(reader, "delete flags")?;
    Ok(DeleteRange { key: reader.bytes("delete key")?, range_end: reader.bytes("delete end")?, prev_kv })
}

pub(crate) fn write_range(out: &mut Vec<u8>, range: &RangeRequest) {
    out.push(flags([range.serializable, range.keys_only, range.count_only]));
    put_bytes(out, &range.key);
    put_bytes(out, &range.range_end);
    put_varint_signed(out, range.limit);
    put_varint_signed(out, range.revision.0);
    out.push(match range.sort_order {
        SortOrder::None => 0,
        SortOrder::Ascend => 1,
        SortOrder::Descend => 2,
        SortOrder::Unknown => 255,
    });
    out.push(match range.sort_target {
        SortTarget::Key => 0,
        SortTarget::Version => 1,
        SortTarget::Create => 2,
        SortTarget::Mod => 3,
        SortTarget::Value => 4,
        SortTarget::Unknown => 255,
    });
    for revision in
        [range.min_mod_revision, range.max_mod_revision, range.min_create_revision, range.max_create_revision]
    {
        put_varint_signed(out, revision.0);
    }
}

pub(crate) fn read_range(reader: &mut Reader) -> Result<RangeRequest, DecodeError> {
    let [serializable, keys_only, count_only] = read_flags(reader, "range flags")?;
    Ok(RangeRequest {
        serializable,
        keys_only,
        count_only,
        key: reader.bytes("range key")?,
        range_end: reader.bytes("range end")?,
        limit: reader.varint_signed("range limit")?,
        revision: Revision(reader.varint_signed("range revision")?),
        sort_order: match reader.u8("sort order")? {
            0 => SortOrder::None,
            1 => SortOrder::Ascend,
            2 => SortOrder::Descend,
            255 => SortOrder::Unknown,
            _ => return Err(reader.error("sort order")),
        },
        sort_target: match reader.u8("sort target")? {
            0 => SortTarget::Key,
            1 => SortTarget::Version,
            2 => SortTarget::Create,
            3 => SortTarget::Mod,
            4 => SortTarget::Value,
            255 => SortTarget::Unknown,
            _ => return Err(reader.error("sort target")),
        },
        min_mod_revision: Revision(reader.varint_signed("minimum mod revision")?),
        max_mod_revision: Revision(reader.varint_signed("maximum mod revision")?),
        min_create_revision: Revision(reader.varint_signed("minimum create revision")?),
        max_create_revision: Revision(reader.varint_signed("maximum create revision")?),
    })
}

fn write_txn(out: &mut Vec<u8>, txn: &Txn) {
    put_varint(out, txn.compares.len() as u64);
    for compare in &txn.compares {
        write_compare(out, compare);
    }
    for ops in [&txn.success, &txn.failure] {
        put_varint(out, ops.len() as u64);
        for op in ops {
            write_op(out, op);
        }
    }
}

/// `total` counts operations and compares of all levels read so far.
fn read_txn(reader: &mut Reader, depth: usize, total: &mut usize) -> Result<Txn, DecodeError> {
    if depth >= TXN_DEPTH_MAX {
        return Err(reader.error("transaction depth"));
    }
    let mut compares = Vec::new();
    for _ in 0..read_count(reader, total)? {
        compares.push(read_compare(reader)?);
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

pub(crate) fn write_op(out: &mut Vec<u8>, op: &Op) {
    match op {
        Op::Range(range) => {
            out.push(RANGE);
            write_range(out, range);
        }
        Op::Put(put) => {
            out.push(PUT);
            write_put(out, put);
        }
        Op::DeleteRange(delete) => {
            out.push(DELETE_RANGE);
            write_delete(out, delete);
        }
        Op::Txn(nested) => {
            out.push(TXN);
            write_txn(out, nested);
        }
        Op::Empty => out.push(EMPTY),
    }
}

pub(crate) fn read_op(reader: &mut Reader, depth: usize, total: &mut usize) -> Result<Op, DecodeError> {
    Ok(match reader.u8("operation kind")? {
        RANGE => Op::Range(read_range(reader)?),
        PUT => Op::Put(read_put(reader)?),
        DELETE_RANGE => Op::DeleteRange(read_delete(reader)?),
        TXN => Op::Txn(read_txn(reader, depth + 1, total)?),
        EMPTY => Op::Empty,
        _ => return Err(reader.error("operation kind")),
    })
}

pub(crate) fn write_compare(out: &mut Vec<u8>, compare: &Compare) {
    put_bytes(out, &compare.key);
    put_bytes(out, &compare.range_end);
    out.push(match compare.result {
        CompareResult::Equal => 0,
        CompareResult::Greater => 1,
        CompareResult::Less => 2,
        CompareResult::NotEqual => 3,
    });
    match &compare.target {
        CompareTarget::Version(version) => {
            out.push(0);
            put_varint_signed(out, *version);
        }
        CompareTarget::CreateRevision(revision) => {
            out.push(1);
            put_varint_signed(out, revision.0);
        }
        CompareTarget::ModRevision(revision) => {
            out.push(2);
            put_varint_signed(out, revision.0);
        }
        CompareTarget::Value(value) => {
            out.push(3);
            put_bytes(out, value);
        }
        CompareTarget::Lease(lease) => {
            out.push(4);
            put_varint_signed(out, lease.0);
        }
    }
}

pub(crate) fn read_compare(reader: &mut Reader) -> Result<Compare, DecodeError> {
    let key = reader.bytes("compare key")?;
    let range_end = reader.bytes("compare end")?;
    let result = match reader.u8("compare result")? {
        0 => CompareResult::Equal,
        1 => CompareResult::Greater,
        2 => CompareResult::Less,
        3 => CompareResult::NotEqual,
        _ => return Err(reader.error("compare result")),
    };
    let target = match reader.u8("compare target")? {
        0 => CompareTarget::Version(reader.varint_signed("compare version")?),
        1 => CompareTarget::CreateRevision(Revision(reader.varint_signed("compare create revision")?)),
        2 => CompareTarget::ModRevision(Revision(reader.varint_signed("compare mod revision")?)),
        3 => CompareTarget::Value(reader.bytes("compare value")?),
        4 => CompareTarget::Lease(LeaseId(reader.varint_signed("compare lease")?)),
        _ => return Err(reader.error("compare target")),
    };
    Ok(Compare { key, range_end, result, target })
}
