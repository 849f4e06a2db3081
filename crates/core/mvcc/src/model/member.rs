//! The record of a member and its encoding, which commands and rows share.
//!
//! Invariant: a row omits the member ID, which is in its key. In a command, the ID precedes the record.
//! `metadata::member` reads the rows.

use base::{Code, DecodeError, NodeId, Reader, put};
use bytes::Bytes;

const VERSION: u8 = 1;

/// A current or removed member.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberRecord {
    /// The member's ID.
    pub id: NodeId,
    /// Its name; empty if the member has not yet connected to report it.
    pub name: String,
    /// The URLs at which the other members reach it.
    pub peer_urls: Vec<String>,
    /// It becomes a voter as soon as it has caught up.
    pub promotes: bool,
    /// It has been removed from the cluster.
    pub removed: bool,
}

impl MemberRecord {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        self.put_fields(&mut out);
        out.into()
    }

    pub(crate) fn decode(id: NodeId, row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::versioned(row, VERSION, "member version")?;
        let member = Self::read_fields(&mut reader, id)?;
        reader.finish("end of member")?;
        Ok(member)
    }

    /// Everything but the id.
    fn put_fields(&self, out: &mut Vec<u8>) {
        put!(out, [self.removed, self.promotes], self.name, self.peer_urls);
    }

    fn read_fields(reader: &mut Reader, id: NodeId) -> Result<Self, DecodeError> {
        let [removed, promotes] = reader.read("member flags")?;
        Ok(Self { id, name: reader.read("member name")?, peer_urls: reader.read("peer URLs")?, promotes, removed })
    }

    /// Whether both are current members and share a peer URL.
    pub(crate) fn collides(&self, other: &Self) -> bool {
        let both_are_members = self.id != other.id && !self.removed && !other.removed;
        both_are_members && self.peer_urls.iter().any(|url| other.peer_urls.contains(url))
    }
}

impl Code for MemberRecord {
    fn put(&self, out: &mut Vec<u8>) {
        self.id.put(out);
        self.put_fields(out);
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let id = reader.read("member")?;
        Self::read_fields(reader, id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_rows_have_these_bytes() {
        let urls = vec!["http://a:1".to_owned(), "u".to_owned()];
        let member =
            MemberRecord { id: NodeId(7), name: "n".to_owned(), peer_urls: urls, promotes: true, removed: false };
        assert_eq!(member.encode().as_ref(), b"\x01\x02\x01n\x02\x0ahttp://a:1\x01u");
        assert_eq!(MemberRecord::decode(NodeId(7), member.encode()), Ok(member));
        for bytes in [&b""[..], b"\x02\0\0\0", b"\x01\x04\0\0", b"\x01\0\x01\xff\0", b"\x01\0\0\x01", b"\x01\0\0\0\0"] {
            assert!(MemberRecord::decode(NodeId(7), Bytes::copy_from_slice(bytes)).is_err(), "{bytes:?}");
        }
    }
}
