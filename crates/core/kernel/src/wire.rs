//! Encoding of messages, entries, marks and memberships. `docs/formats/kernel.md` describes the formats.
//!
//! Decoding accepts any input: it never panics and never allocates more than the input can justify. Payloads are slices
//! of the input. A top-level value must end exactly where its input ends.

use std::collections::{BTreeMap, BTreeSet};

use base::codec::{put_bytes, put_varint};
use base::{Ballot, Code, DecodeError, Index, NodeId, Reader, ReplicaId, codec, put};
use bytes::Bytes;

use crate::config::Protocol;
use crate::entries::Entries;
use crate::entry::{Entry, EntryKind, Mark, Position};
use crate::membership::Membership;
use crate::message::{Body, Message, Suffix};
use crate::ready::{ReadId, Refusal};

/// Version of every format in this file; the first byte of a message and of a mark.
const VERSION: u8 = 1;

/// Appends `message`.
pub fn encode(message: &Message, out: &mut Vec<u8>) {
    out.extend([VERSION, body_tag(&message.body), message.protocol.id()]);
    put!(out, message.group, message.from, message.to, message.ballot);
    put_body(out, &message.body);
}

/// Reads a message that fills `input`.
pub fn decode(input: Bytes) -> Result<Message, DecodeError> {
    let mut reader = Reader::versioned(input, VERSION, "version")?;
    let tag = reader.u8("body tag")?;
    let protocol = reader.u8("protocol")?;
    let protocol = Protocol::from_id(protocol).ok_or_else(|| reader.error("protocol"))?;
    let message = Message {
        protocol,
        group: reader.read("group")?,
        from: reader.read("from")?,
        to: reader.read("to")?,
        ballot: reader.read("ballot")?,
        body: body(&mut reader, tag)?,
    };
    reader.finish("end of message")?;
    Ok(message)
}

/// Appends `mark`.
pub fn encode_mark(mark: &Mark, out: &mut Vec<u8>) {
    out.push(VERSION);
    put_mark(out, mark);
}

/// Reads a mark that fills `input`.
pub fn decode_mark(input: Bytes) -> Result<Mark, DecodeError> {
    let mut reader = Reader::versioned(input, VERSION, "version")?;
    let mark = mark(&mut reader)?;
    reader.finish("end of mark")?;
    Ok(mark)
}

/// Appends `entry`.
pub fn encode_entry(entry: &Entry, out: &mut Vec<u8>) {
    entry.put(out);
}

/// Reads one entry.
pub fn decode_entry(reader: &mut Reader) -> Result<Entry, DecodeError> {
    reader.read("entry")
}

/// Appends `membership`.
pub fn encode_membership(membership: &Membership, out: &mut Vec<u8>) {
    put!(out, membership.index, membership.nodes, membership.voters, membership.outgoing, membership.learners);
}

/// Reads one membership. Its validity is checked elsewhere. This only checks that lists are strictly ascending, so that
/// equal memberships have equal encodings.
pub fn decode_membership(reader: &mut Reader) -> Result<Membership, DecodeError> {
    let index = reader.read("membership index")?;
    let mut nodes = BTreeMap::new();
    for _ in 0..reader.varint("number of nodes")? {
        let replica = ReplicaId(reader.varint("replica")?);
        if nodes.last_key_value().is_some_and(|(last, _)| *last >= replica) {
            return Err(reader.error("replica order"));
        }
        nodes.insert(replica, NodeId(reader.varint("node")?));
    }
    let mut set = || -> Result<BTreeSet<ReplicaId>, DecodeError> {
        let mut set = BTreeSet::new();
        for _ in 0..reader.varint("number of replicas")? {
            let replica = ReplicaId(reader.varint("replica")?);
            if set.last().is_some_and(|last| *last >= replica) {
                return Err(reader.error("replica order"));
            }
            set.insert(replica);
        }
        Ok(set)
    };
    Ok(Membership { voters: set()?, outgoing: set()?, learners: set()?, nodes, index })
}

/// Appends the payload of a config entry.
pub(crate) fn put_change(out: &mut Vec<u8>, base: Index, next: &Membership) {
    put!(out, VERSION, base);
    encode_membership(next, out);
}

/// Reads the payload of a config entry: the index of the membership it replaces, and the new one.
pub(crate) fn decode_change(input: Bytes) -> Result<(Index, Membership), DecodeError> {
    let mut reader = Reader::versioned(input, VERSION, "version")?;
    let base = reader.read("replaced membership")?;
    let next = decode_membership(&mut reader)?;
    reader.finish("end of change")?;
    Ok((base, next))
}

const PRE_VOTE: u8 = 1;
const PRE_VOTE_REPLY: u8 = 2;
const ELECT: u8 = 3;
const ELECT_REPLY: u8 = 4;
const APPEND: u8 = 5;
const APPEND_REPLY: u8 = 6;
const READ_INDEX: u8 = 7;
const READ_INDEX_REPLY: u8 = 8;
const TIMEOUT_NOW: u8 = 9;
const SNAPSHOT_INSTALLED: u8 = 10;
const REMOVED: u8 = 11;
const FETCH_LOG: u8 = 12;
const FETCH_LOG_REPLY: u8 = 13;
const FETCH_MARK: u8 = 14;
const FETCH_MARK_REPLY: u8 = 15;
const REMINDER: u8 = 16;
const CONDITIONAL_APPEND: u8 = 17;

const fn body_tag(body: &Body) -> u8 {
    match body {
        Body::PreVote { .. } => PRE_VOTE,
        Body::PreVoteReply { .. } => PRE_VOTE_REPLY,
        Body::Elect { .. } => ELECT,
        Body::ElectReply { .. } => ELECT_REPLY,
        Body::Append { conditional: 0, .. } => APPEND,
        Body::Append { .. } => CONDITIONAL_APPEND,
        Body::AppendReply { .. } => APPEND_REPLY,
        Body::ReadIndex { .. } => READ_INDEX,
        Body::ReadIndexReply { .. } => READ_INDEX_REPLY,
        Body::TimeoutNow { .. } => TIMEOUT_NOW,
        Body::SnapshotInstalled { .. } => SNAPSHOT_INSTALLED,
        Body::Removed { .. } => REMOVED,
        Body::FetchLog { .. } => FETCH_LOG,
        Body::FetchLogReply { .. } => FETCH_LOG_REPLY,
        Body::FetchMark { .. } => FETCH_MARK,
        Body::FetchMarkReply { .. } => FETCH_MARK_REPLY,
        Body::Reminder { .. } => REMINDER,
    }
}

fn put_body(out: &mut Vec<u8>, body: &Body) {
    match body {
        Body::PreVote { last, accepted, commit, membership } => put!(out, last, accepted, commit, membership),
        Body::PreVoteReply { granted, promised } => put!(out, granted, promised),
        Body::Elect { last, accepted, commit, forced, membership } => {
            put!(out, last, accepted, commit, forced, membership);
        }
        Body::ElectReply { granted, promised, accepted, commit, last, suffix } => {
            put!(out, granted, promised, accepted, commit, last, suffix.from);
            put_entries(out, &suffix.entries);
        }
        Body::Append { prev, entries, commit, conditional, sync_index, confirm_seq, preferred } => {
            if *conditional > 0 {
                conditional.put(out);
            }
            put!(out, prev, commit, sync_index, confirm_seq, preferred);
            put_entries(out, entries);
        }
        Body::AppendReply { ok, matched, hint, promised, confirm_seq, priority } => {
            put!(out, ok, matched, hint, promised, confirm_seq, priority);
        }
        Body::ReadIndex { id } => put_varint(out, id.0),
        Body::ReadIndexReply { id, at } => {
            put_varint(out, id.0);
            put_read_result(out, at);
        }
        Body::TimeoutNow { last } => last.put(out),
        Body::SnapshotInstalled { position } => position.put(out),
        Body::Removed { index } => put_varint(out, index.0),
        Body::FetchLog { from } => put_varint(out, from.0),
        Body::FetchLogReply { from, entries } => {
            put_varint(out, from.0);
            put_entries(out, entries);
        }
        Body::FetchMark { base } => base.put(out),
        Body::FetchMarkReply { mark } => put_mark(out, mark),
        Body::Reminder { matched } => matched.put(out),
    }
}

fn body(reader: &mut Reader, tag: u8) -> Result<Body, DecodeError> {
    Ok(match tag {
        PRE_VOTE => Body::PreVote {
            last: reader.read("last")?,
            accepted: reader.read("accepted")?,
            commit: reader.read("commit")?,
            membership: reader.read("membership")?,
        },
        PRE_VOTE_REPLY => Body::PreVoteReply { granted: reader.read("granted")?, promised: reader.read("promised")? },
        ELECT => Body::Elect {
            last: reader.read("last")?,
            accepted: reader.read("accepted")?,
            commit: reader.read("commit")?,
            forced: reader.read("forced")?,
            membership: reader.read("membership")?,
        },
        ELECT_REPLY => Body::ElectReply {
            granted: reader.read("granted")?,
            promised: reader.read("promised")?,
            accepted: reader.read("accepted")?,
            commit: reader.read("commit")?,
            last: reader.read("last")?,
            suffix: Suffix { from: reader.read("from")?, entries: entries(reader)? }.into(),
        },
        APPEND | CONDITIONAL_APPEND => Body::Append {
            conditional: if tag == APPEND { 0 } else { reader.read_if("conditional", |count| *count > 0)? },
            prev: reader.read("prev")?,
            commit: reader.read("commit")?,
            sync_index: reader.read("sync_index")?,
            confirm_seq: reader.varint("confirm_seq")?,
            preferred: reader.u8("preferred")?,
            entries: entries(reader)?,
        },
        APPEND_REPLY => Body::AppendReply {
            ok: reader.read("ok")?,
            matched: reader.read("matched")?,
            hint: reader.read("hint")?,
            promised: reader.read("promised")?,
            confirm_seq: reader.varint("confirm_seq")?,
            priority: reader.u8("priority")?,
        },
        READ_INDEX => Body::ReadIndex { id: ReadId(reader.varint("read id")?) },
        READ_INDEX_REPLY => Body::ReadIndexReply { id: ReadId(reader.varint("read id")?), at: read_result(reader)? },
        TIMEOUT_NOW => Body::TimeoutNow { last: reader.read("last")? },
        SNAPSHOT_INSTALLED => Body::SnapshotInstalled { position: reader.read("position")? },
        REMOVED => Body::Removed { index: reader.read("index")? },
        FETCH_LOG => Body::FetchLog { from: reader.read("from")? },
        FETCH_LOG_REPLY => Body::FetchLogReply { from: reader.read("from")?, entries: entries(reader)? },
        FETCH_MARK => Body::FetchMark { base: reader.read("base")? },
        FETCH_MARK_REPLY => Body::FetchMarkReply { mark: mark(reader)? },
        REMINDER => Body::Reminder { matched: reader.read("matched")? },
        _ => return Err(reader.error("body tag")),
    })
}

fn put_mark(out: &mut Vec<u8>, mark: &Mark) {
    put!(out, mark.position, mark.max_origin);
    encode_membership(&mark.membership, out);
}

fn mark(reader: &mut Reader) -> Result<Mark, DecodeError> {
    Ok(Mark {
        position: reader.read("position")?,
        max_origin: reader.read("max_origin")?,
        membership: decode_membership(reader)?.into(),
    })
}

fn put_read_result(out: &mut Vec<u8>, at: &Result<Index, Refusal>) {
    match at {
        Ok(at) => {
            out.push(0);
            put_varint(out, at.0);
        }
        Err(Refusal::NotLeader(leader)) => {
            out.push(1);
            put_varint(out, leader.map_or(0, |node| node.0));
        }
        Err(Refusal::NotReady) => out.push(2),
        Err(Refusal::Overloaded) => out.push(3),
        Err(Refusal::TooLarge) => out.push(4),
        Err(Refusal::MembershipBusy) => out.push(5),
        Err(Refusal::BadMembership) => out.push(6),
    }
}

fn read_result(reader: &mut Reader) -> Result<Result<Index, Refusal>, DecodeError> {
    Ok(match reader.u8("read answer")? {
        0 => Ok(reader.read("read index")?),
        1 => Err(Refusal::NotLeader(Some(NodeId(reader.varint("leader")?)).filter(|node| node.0 != 0))),
        2 => Err(Refusal::NotReady),
        3 => Err(Refusal::Overloaded),
        4 => Err(Refusal::TooLarge),
        5 => Err(Refusal::MembershipBusy),
        6 => Err(Refusal::BadMembership),
        _ => return Err(reader.error("read answer")),
    })
}

/// Entries of one message have consecutive indexes and mostly equal ballots: the first index is written once, and a
/// ballot pair only where it differs from the entry before.
fn put_entries(out: &mut Vec<u8>, entries: &[Entry]) {
    put_varint(out, entries.len() as u64);
    let Some(first) = entries.first() else { return };
    put_varint(out, first.index.0);
    let mut previous = (Ballot::ZERO, Ballot::ZERO);
    for entry in entries {
        let ballots = (entry.stamp, entry.origin);
        let repeated = ballots == previous;
        out.push(entry.kind as u8 | if repeated { REPEATED } else { 0 });
        if !repeated {
            ballots.put(out);
        }
        put_bytes(out, &entry.payload);
        previous = ballots;
    }
}

/// Set in the kind byte of an entry with the ballots of the entry before it.
const REPEATED: u8 = 0x80;

fn entries(reader: &mut Reader) -> Result<Entries, DecodeError> {
    let count = reader.varint("number of entries")?;
    // An entry takes at least two bytes, so a higher count is corrupt and must not size an allocation.
    let count = usize::try_from(count).ok().filter(|count| *count <= reader.remaining() / 2);
    let count = count.ok_or_else(|| reader.error("number of entries"))?;
    if count == 0 {
        return Ok(Entries::default());
    }
    let first: Index = reader.read("index")?;
    if first.0.checked_add(count as u64).is_none() {
        return Err(reader.error("index"));
    }
    let mut entries = Vec::new();
    let (mut stamp, mut origin) = (Ballot::ZERO, Ballot::ZERO);
    for offset in 0..count as u64 {
        let tag = reader.u8("entry kind")?;
        let kind = kind_of(tag & !REPEATED).ok_or_else(|| reader.error("entry kind"))?;
        if tag & REPEATED == 0 {
            (stamp, origin) = (reader.read("stamp")?, reader.read("origin")?);
        }
        let payload = reader.bytes("payload")?;
        entries.push(Entry { index: Index(first.0 + offset), stamp, origin, kind, payload });
    }
    Ok(entries.into())
}

const fn kind_of(kind: u8) -> Option<EntryKind> {
    match kind {
        1 => Some(EntryKind::EpochStart),
        2 => Some(EntryKind::Command),
        3 => Some(EntryKind::Config),
        _ => None,
    }
}

codec!(struct Entry { index, stamp, origin, kind, payload });
codec!(struct Position { index, stamp });

impl Code for EntryKind {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(*self as u8);
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        kind_of(reader.u8(what)?).ok_or_else(|| reader.error(what))
    }
}

#[cfg(test)]
#[path = "wire_tests.rs"]
mod tests;
