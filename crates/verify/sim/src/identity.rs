//! The stand-in for the identity file of the server's data directory.
//!
//! Invariant: the list of replicas and the topology that requires them are replaced in one durable step.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::codec::{put_bytes, put_list, put_varint};
use base::{DecodeError, Fault, GroupId, Reader, ReplicaId};
use bytes::Bytes;
use placement::Topology;
use storage::Disk;
use storage::disk::{read_file, replace_file};

const FILE: &str = "IDENTITY";
const FILE_BYTES_MAX: usize = 1 << 20;

/// The replicas of a machine, and the topology that it has followed to get them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Holdings {
    pub(crate) replicas: BTreeMap<GroupId, ReplicaId>,
    pub(crate) topology: Arc<Topology>,
}

/// The content of the file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Identity {
    pub(crate) incarnation: u64,
    /// Whether the creation of the directory has completed.
    pub(crate) is_ready: bool,
    /// `None` while the machine has the replicas that it was first started with.
    pub(crate) holdings: Option<Holdings>,
}

impl Identity {
    pub(crate) fn read(disk: &dyn Disk) -> Result<Option<Self>, Fault> {
        if !disk.exists(FILE)? {
            return Ok(None);
        }
        let invalid = || Fault::corrupt(FILE, "the content is invalid");
        Self::decode(&read_file(disk, FILE, FILE_BYTES_MAX)?).map(Some).ok_or_else(invalid)
    }

    pub(crate) fn write(&self, disk: &dyn Disk) -> Result<(), Fault> {
        let state = if self.is_ready { "ready" } else { "creating" };
        let mut out = format!("{} {state} ", self.incarnation).into_bytes();
        if let Some(Holdings { replicas, topology }) = &self.holdings {
            put_list(&mut out, replicas, |out, (group, replica)| {
                put_varint(out, group.0);
                put_varint(out, replica.0);
            });
            put_bytes(&mut out, &topology.encode());
        }
        replace_file(disk, "", FILE, &out)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut parts = bytes.splitn(3, |byte| *byte == b' ');
        let incarnation = std::str::from_utf8(parts.next()?).ok()?.parse().ok()?;
        let is_ready = match parts.next()? {
            b"ready" => true,
            b"creating" => false,
            _ => return None,
        };
        let holdings = parts.next().filter(|rest| !rest.is_empty()).map(decode_holdings).transpose().ok()?;
        Some(Self { incarnation, is_ready, holdings })
    }
}

fn decode_holdings(bytes: &[u8]) -> Result<Holdings, DecodeError> {
    let reader = &mut Reader::new(Bytes::copy_from_slice(bytes));
    let replicas =
        reader.list(|reader| Ok((GroupId(reader.varint("group")?), ReplicaId(reader.varint("replica")?))))?;
    let topology = Arc::new(Topology::decode(reader.bytes("topology")?)?);
    Ok(Holdings { replicas: replicas.into_iter().collect(), topology })
}
