//! The record of a member and its encoding, which commands and rows share.
//!
//! Invariant: the encoding omits the member ID, which is in the row key or precedes the record in a command.
//! `metadata::member` reads the rows.

use base::codec::{put_bytes, put_varint};
use base::{DecodeError, NodeId, Reader};
use bytes::Bytes;

const VERSION: u8 = 1;
const REMOVED: u8 = 1;
const PROMOTES: u8 = 2;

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
        self.write(&mut out);
        out.into()
    }

    pub(crate) fn decode(id: NodeId, row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(row);
        if reader.u8("member version")? != VERSION {
            return Err(reader.error("member version"));
        }
        let member = Self::read(&mut reader, id)?;
        reader.finish("end of member")?;
        Ok(member)
    }

    /// Everything but the id.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        out.push(if self.removed { REMOVED } else { 0 } | if self.promotes { PROMOTES } else { 0 });
        put_bytes(out, self.name.as_bytes());
        write_urls(out, &self.peer_urls);
    }

    pub(crate) fn read(reader: &mut Reader, id: NodeId) -> Result<Self, DecodeError> {
        let flags = reader.u8("member flags")?;
        if flags & !(REMOVED | PROMOTES) != 0 {
            return Err(reader.error("member flags"));
        }
        let name = read_text(reader, "member name")?;
        let peer_urls = read_urls(reader)?;
        Ok(Self { id, name, peer_urls, promotes: flags & PROMOTES != 0, removed: flags & REMOVED != 0 })
    }

    /// Whether both are current members and share a peer URL.
    pub(crate) fn collides(&self, other: &Self) -> bool {
        let both_are_members = self.id != other.id && !self.removed && !other.removed;
        both_are_members && self.peer_urls.iter().any(|url| other.peer_urls.contains(url))
    }
}

pub(crate) fn write_urls(out: &mut Vec<u8>, urls: &[String]) {
    put_varint(out, urls.len() as u64);
    for url in urls {
        put_bytes(out, url.as_bytes());
    }
}

/// Each URL consumes input, so an excessive count fails at the end of the input.
pub(crate) fn read_urls(reader: &mut Reader) -> Result<Vec<String>, DecodeError> {
    let count = reader.varint("number of urls")?;
    let mut urls = Vec::new();
    for _ in 0..count {
        urls.push(read_text(reader, "url")?);
    }
    Ok(urls)
}

fn read_text(reader: &mut Reader, what: &'static str) -> Result<String, DecodeError> {
    let bytes = reader.bytes(what)?;
    String::from_utf8(bytes.to_vec()).map_err(|_| reader.error(what))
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
