//! The encoding of the topology, which group 0 and the data directory store.

use std::time::Duration;

use base::codec::{put_bytes, put_list, put_varint, put_varint_signed};
use base::{DecodeError, GroupId, Index, NodeId, Reader, ReplicaId, Revision};
use bytes::Bytes;

use super::growth_codec::{put_growth_state, read_growth_state};
use super::{Factor, Intent, JoinToken, NodeRecord, Recovery, Replica, Row, Topology};

const FORMAT: u8 = 1;
/// The format of a cluster that has ever started to grow.
const FORMAT_WITH_GROWTH: u8 = 2;
/// In the order of their codes.
const INTENTS: [Intent; 5] = [Intent::Serve, Intent::Learn, Intent::Drain, Intent::Leave, Intent::Remove];

impl Topology {
    /// The stored form.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let has_growth =
            self.attempts > 0 || self.growth.is_some() || !self.splits.is_empty() || self.created != (0..0);
        let out = &mut vec![if has_growth { FORMAT_WITH_GROWTH } else { FORMAT }];
        put_varint(out, self.version);
        out.extend([u8::from(self.is_managed), u8::from(self.is_paused)]);
        put_list(out, &self.factor, |out, factor| out.push(code(&Factor::EVERY, factor)));
        put_varint(out, u64::try_from(self.grace_period.as_millis()).unwrap_or(u64::MAX));
        put_varint(out, self.next_replica);
        put_list(out, &self.nodes, |out, (id, node)| put_node(out, *id, node));
        put_list(out, &self.rows, |out, (partition, row)| put_row(out, *partition, row));
        put_list(out, &self.tokens, |out, token| {
            out.extend(token.hash);
            put_varint(out, token.expires_unix_ms);
        });
        if has_growth {
            put_growth_state(out, self);
        }
        std::mem::take(out).into()
    }

    /// Reads the stored form.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut input = Reader::new(bytes);
        let reader = &mut input;
        let format = reader.u8("topology format")?;
        if ![FORMAT, FORMAT_WITH_GROWTH].contains(&format) {
            return Err(reader.error("topology format"));
        }
        let mut topology = Self {
            version: reader.varint("topology version")?,
            is_managed: reader.flag("managed flag")?,
            is_paused: reader.flag("paused flag")?,
            factor: reader.option(|reader| read_code(reader, &Factor::EVERY, "replication factor"))?,
            grace_period: Duration::from_millis(reader.varint("grace period")?),
            next_replica: reader.varint("next replica")?,
            nodes: reader.list(read_node)?.into_iter().collect(),
            rows: reader.list(read_row)?.into_iter().collect(),
            tokens: reader.list(read_token)?,
            ..Self::default()
        };
        if format == FORMAT_WITH_GROWTH {
            read_growth_state(reader, &mut topology)?;
        }
        input.finish("end of the topology")?;
        Ok(topology)
    }
}

fn code<T: PartialEq>(all: &[T], value: &T) -> u8 {
    all.iter().position(|other| other == value).expect("every variant has a code") as u8
}

fn read_code<T: Copy>(reader: &mut Reader, all: &[T], what: &'static str) -> Result<T, DecodeError> {
    all.get(usize::from(reader.u8(what)?)).copied().ok_or_else(|| reader.error(what))
}

fn put_node(out: &mut Vec<u8>, id: NodeId, node: &NodeRecord) {
    put_varint(out, id.0);
    put_bytes(out, node.zone.as_bytes());
    put_varint(out, node.weight.into());
    out.extend([code(&INTENTS, &node.intent), u8::from(node.has_started), u8::from(node.is_dead)]);
    put_list(out, node.incarnation, put_varint);
}

fn read_node(reader: &mut Reader) -> Result<(NodeId, NodeRecord), DecodeError> {
    let id = read_node_id(reader)?;
    let node = NodeRecord {
        zone: reader.text("zone")?,
        weight: reader.varint("weight")?.try_into().map_err(|_| reader.error("weight"))?,
        intent: read_code(reader, &INTENTS, "intent")?,
        has_started: reader.flag("started flag")?,
        is_dead: reader.flag("dead flag")?,
        incarnation: reader.option(|reader| reader.varint("incarnation"))?,
    };
    Ok((id, node))
}

fn put_row(out: &mut Vec<u8>, partition: GroupId, row: &Row) {
    put_varint(out, partition.0);
    put_varint(out, row.index.0);
    put_replicas(out, &row.members);
    put_list(out, row.order(), put_replicas);
    put_replicas(out, &row.possible);
    put_list(out, row.recovery, |out, recovery| {
        put_list(out, recovery.survivor, |out, survivor| put_varint(out, survivor.0));
        put_varint_signed(out, recovery.revision.0);
    });
    put_list(out, &row.target, |out, node| put_varint(out, node.0));
    put_varint(out, row.leader.0);
    out.push(u8::from(row.is_leader_by_load));
}

fn read_row(reader: &mut Reader) -> Result<(GroupId, Row), DecodeError> {
    let partition = GroupId(reader.varint("partition")?);
    let row = Row {
        index: Index(reader.varint("membership index")?),
        members: read_replicas(reader)?,
        order: reader.option(read_replicas)?,
        possible: read_replicas(reader)?,
        recovery: reader.option(|reader| {
            let survivor = reader.option(|reader| reader.varint("replica").map(ReplicaId))?;
            Ok(Recovery { survivor, revision: Revision(reader.varint_signed("recovery revision")?) })
        })?,
        target: reader.list(read_node_id)?,
        leader: read_node_id(reader)?,
        is_leader_by_load: reader.flag("load flag")?,
    };
    Ok((partition, row))
}

pub(crate) fn put_replicas(out: &mut Vec<u8>, replicas: &[Replica]) {
    put_list(out, replicas, |out, replica| {
        put_varint(out, replica.id.0);
        put_varint(out, replica.node.0);
        out.push(u8::from(replica.is_voter));
    });
}

pub(crate) fn read_replicas(reader: &mut Reader) -> Result<Vec<Replica>, DecodeError> {
    reader.list(|reader| {
        let id = ReplicaId(reader.varint("replica")?);
        Ok(Replica { id, node: read_node_id(reader)?, is_voter: reader.flag("voter flag")? })
    })
}

fn read_node_id(reader: &mut Reader) -> Result<NodeId, DecodeError> {
    reader.varint("node").map(NodeId)
}

fn read_token(reader: &mut Reader) -> Result<JoinToken, DecodeError> {
    let mut hash = [0; 32];
    hash.copy_from_slice(&reader.take(32, "token hash")?);
    Ok(JoinToken { hash, expires_unix_ms: reader.varint("token expiry")? })
}
