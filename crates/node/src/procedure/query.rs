//! The repeatable steps that a procedure requests from the holders of partitions, their results, and the encoding of
//! both (docs/formats/remote-procedures.md).
//!
//! Invariant: decoding never panics, and allocates in proportion to its input.

use base::codec::{put_bytes, put_list, put_varint, put_varint_signed};
use base::{DecodeError, GroupId, LeaseId, Reader, Revision};
use bytes::Bytes;
use mvcc::{Identity, ImportChanges, Need, Right};

use super::lease_copies::LeaseCopies;

/// A step in the partitions that a call names. The holder first passes a read barrier, except for [`Query::Prepare`];
/// for the steps of an import, it waits until its replica has reached their position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Query {
    /// Reports the highest compaction floor.
    Settle,
    /// Counts the keys with this prefix.
    CountKeys(Bytes),
    /// Before a transaction: checks the holder's quota, and makes the lease copies that are missing.
    Prepare { space_bytes: u64, copies: LeaseCopies },
    /// Makes lease copies again, and reports how many belong to a lease that exists.
    RenewCopies(LeaseCopies),
    /// Checks a user's permissions for the keys that are attached to leases.
    Authorize { identity: Identity, needs: Vec<LeaseNeed> },
    /// Lists the keys of a lease, unless they take more than `bytes_max`.
    Attached { lease: LeaseId, bytes_max: usize },
    /// Checks the holder's quota, and that one partition would accept these changes.
    CheckImport(ImportChanges),
    /// Lists one page of the leases from `first` on that one partition has keys of, once it has imported `revision`.
    ImportedLeases { revision: Revision, first: LeaseId },
}

/// A holder's result for a [`Query`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Response {
    /// For [`Query::Prepare`], [`Query::Authorize`] and [`Query::CheckImport`], which otherwise fail with a reject.
    Done,
    Floor(Revision),
    /// The number of keys at the revision of the holder's barrier.
    KeyCount(Revision, i64),
    Renewed(usize),
    /// `None` if the keys take too many bytes.
    Attached(Option<Vec<Bytes>>),
    Leases(Vec<LeaseId>),
}

/// A [`Need`] that depends on the contents of the partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LeaseNeed {
    pub(super) right: Right,
    /// `None` stands for all leases.
    pub(super) lease: Option<LeaseId>,
}

impl LeaseNeed {
    pub(super) const fn of(need: &Need) -> Option<Self> {
        match need {
            Need::Attached(right, lease) => Some(Self { right: *right, lease: Some(*lease) }),
            Need::AllAttached(right) => Some(Self { right: *right, lease: None }),
            Need::User | Need::Root | Need::Keys(..) => None,
        }
    }

    pub(super) const fn need(&self) -> Need {
        match self.lease {
            Some(lease) => Need::Attached(self.right, lease),
            None => Need::AllAttached(self.right),
        }
    }

    fn write(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.right == Right::Write) | u8::from(self.lease.is_some()) << 1);
        if let Some(lease) = self.lease {
            put_varint_signed(out, lease.0);
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let flags = reader.u8("flags of a need")?;
        if flags > 3 {
            return Err(reader.error("flags of a need"));
        }
        let right = if flags & 1 == 0 { Right::Read } else { Right::Write };
        Ok(Self { right, lease: if flags & 2 == 0 { None } else { Some(read_lease(reader)?) } })
    }
}

impl Query {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        match self {
            Self::Settle => out.push(1),
            Self::CountKeys(prefix) => {
                out.push(2);
                put_bytes(&mut out, prefix);
            }
            Self::Prepare { space_bytes, copies } => {
                out.push(3);
                put_varint(&mut out, *space_bytes);
                write_copies(&mut out, copies);
            }
            Self::RenewCopies(copies) => {
                out.push(4);
                write_copies(&mut out, copies);
            }
            Self::Authorize { identity, needs } => {
                out.push(5);
                put_bytes(&mut out, identity.user.as_bytes());
                put_varint(&mut out, identity.revision);
                put_varint(&mut out, needs.len() as u64);
                needs.iter().for_each(|need| need.write(&mut out));
            }
            Self::Attached { lease, bytes_max } => {
                out.push(6);
                put_varint_signed(&mut out, lease.0);
                put_varint(&mut out, *bytes_max as u64);
            }
            Self::CheckImport(changes) => {
                out.push(7);
                changes.write(&mut out);
            }
            Self::ImportedLeases { revision, first } => {
                out.push(8);
                put_varint_signed(&mut out, revision.0);
                put_varint_signed(&mut out, first.0);
            }
        }
        out.into()
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        let mut input = Reader::new(input);
        let reader = &mut input;
        let query = match reader.u8("query kind")? {
            1 => Self::Settle,
            2 => Self::CountKeys(reader.bytes("prefix")?),
            3 => Self::Prepare { space_bytes: read_u32(reader, "size")?.into(), copies: read_copies(reader)? },
            4 => Self::RenewCopies(read_copies(reader)?),
            5 => Self::Authorize { identity: read_identity(reader)?, needs: reader.list(LeaseNeed::read)? },
            6 => Self::Attached { lease: read_lease(reader)?, bytes_max: read_u32(reader, "size limit")? as usize },
            7 => Self::CheckImport(ImportChanges::read(reader)?),
            8 => Self::ImportedLeases {
                revision: Revision(reader.varint_signed("revision")?),
                first: read_lease(reader)?,
            },
            _ => return Err(reader.error("query kind")),
        };
        input.finish("end of query")?;
        Ok(query)
    }
}

impl Response {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        match self {
            Self::Done => out.push(1),
            Self::Floor(floor) => {
                out.push(2);
                put_varint_signed(&mut out, floor.0);
            }
            Self::KeyCount(revision, keys) => {
                out.push(3);
                put_varint_signed(&mut out, revision.0);
                put_varint_signed(&mut out, *keys);
            }
            Self::Renewed(existing) => {
                out.push(4);
                put_varint(&mut out, *existing as u64);
            }
            Self::Attached(Some(keys)) => {
                out.push(5);
                put_varint(&mut out, keys.len() as u64);
                keys.iter().for_each(|key| put_bytes(&mut out, key));
            }
            Self::Attached(None) => out.push(6),
            Self::Leases(leases) => {
                out.push(7);
                put_list(&mut out, leases, |out, lease| put_varint_signed(out, lease.0));
            }
        }
        out.into()
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        let mut input = Reader::new(input);
        let reader = &mut input;
        let response = match reader.u8("response kind")? {
            1 => Self::Done,
            2 => Self::Floor(Revision(reader.varint_signed("floor")?)),
            3 => Self::KeyCount(Revision(reader.varint_signed("revision")?), reader.varint_signed("number of keys")?),
            4 => Self::Renewed(read_u32(reader, "number of copies")? as usize),
            5 => Self::Attached(Some(reader.list(|reader| reader.bytes("key"))?)),
            6 => Self::Attached(None),
            7 => Self::Leases(reader.list(read_lease)?),
            _ => return Err(reader.error("response kind")),
        };
        input.finish("end of response")?;
        Ok(response)
    }
}

fn write_copies(out: &mut Vec<u8>, copies: &LeaseCopies) {
    put_varint(out, copies.0.len() as u64);
    for (lease, partition) in &copies.0 {
        put_varint_signed(out, lease.0);
        put_varint(out, partition.0);
    }
}

fn read_copies(reader: &mut Reader) -> Result<LeaseCopies, DecodeError> {
    let copies = reader.list(|reader| Ok((read_lease(reader)?, GroupId(reader.varint("partition")?))))?;
    Ok(LeaseCopies(copies.into_iter().collect()))
}

fn read_identity(reader: &mut Reader) -> Result<Identity, DecodeError> {
    let user = String::from_utf8(reader.bytes("user")?.into()).map_err(|_| reader.error("user"))?;
    Ok(Identity { user, revision: reader.varint("auth revision")? })
}

fn read_lease(reader: &mut Reader) -> Result<LeaseId, DecodeError> {
    reader.varint_signed("lease").map(LeaseId)
}

/// Reads a number that is small enough for sums of it not to overflow.
fn read_u32(reader: &mut Reader, what: &'static str) -> Result<u32, DecodeError> {
    u32::try_from(reader.varint(what)?).map_err(|_| reader.error(what))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queries() -> [(Query, &'static [u8]); 8] {
        let copies = || LeaseCopies([(LeaseId(-1), GroupId(2)), (LeaseId(7), GroupId(3))].into());
        let identity = Identity { user: "u".to_owned(), revision: 9 };
        let needs = [Need::Attached(Right::Write, LeaseId(0)), Need::AllAttached(Right::Read)];
        let needs = needs.iter().filter_map(LeaseNeed::of).collect();
        let [from, to] = [1, 2].map(|revision| mvcc::ImportCursor::after(Revision(revision)));
        let events = vec![mvcc::ImportEvent::Delete("k".into(), Revision(2))];
        [
            (Query::Settle, b"\x01"),
            (Query::CountKeys("p/".into()), b"\x02\x02p/"),
            (Query::Prepare { space_bytes: 300, copies: copies() }, b"\x03\xac\x02\x02\x01\x02\x0e\x03"),
            (Query::RenewCopies(copies()), b"\x04\x02\x01\x02\x0e\x03"),
            (Query::Authorize { identity, needs }, b"\x05\x01u\x09\x02\x03\0\0"),
            (Query::Attached { lease: LeaseId(7), bytes_max: 5 }, b"\x06\x0e\x05"),
            (Query::CheckImport(ImportChanges { from, to, events }), b"\x07\x02\0\x04\0\x01\x01\x01k\x04"),
            (Query::ImportedLeases { revision: Revision(5), first: LeaseId(-1) }, b"\x08\x0a\x01"),
        ]
    }

    fn responses() -> [(Response, &'static [u8]); 7] {
        [
            (Response::Done, b"\x01"),
            (Response::Floor(Revision(-1)), b"\x02\x01"),
            (Response::KeyCount(Revision(5), 2), b"\x03\x0a\x04"),
            (Response::Renewed(3), b"\x04\x03"),
            (Response::Attached(Some(vec!["k".into(), "mn".into()])), b"\x05\x02\x01k\x02mn"),
            (Response::Attached(None), b"\x06"),
            (Response::Leases(vec![LeaseId(-1), LeaseId(7)]), b"\x07\x02\x01\x0e"),
        ]
    }

    fn check<T: PartialEq + std::fmt::Debug>(
        (value, golden): (T, &'static [u8]),
        encode: fn(&T) -> Bytes,
        decode: fn(Bytes) -> Result<T, DecodeError>,
    ) {
        assert_eq!(encode(&value), golden, "{value:?}");
        assert!((0..golden.len()).all(|end| decode(Bytes::from_static(&golden[..end])).is_err()), "{value:?}");
        assert!(decode([golden, &[0]].concat().into()).is_err(), "{value:?}");
        assert_eq!(decode(Bytes::from_static(golden)), Ok(value));
    }

    #[test]
    fn golden_bytes_and_nothing_shorter_or_longer_is_accepted() {
        queries().into_iter().for_each(|case| check(case, Query::encode, Query::decode));
        responses().into_iter().for_each(|case| check(case, Response::encode, Response::decode));
    }

    #[test]
    fn damaged_input_is_decoded_or_rejected() {
        let seeds = queries().map(|(_, golden)| golden).into_iter().chain(responses().map(|(_, golden)| golden));
        seeds.fold(fuzz::Fuzz::new("remote_procedures", env!("CARGO_MANIFEST_DIR")), fuzz::Fuzz::seed).run(|input| {
            drop(Response::decode(Bytes::copy_from_slice(input)));
            if let Ok(query) = Query::decode(Bytes::copy_from_slice(input)) {
                assert_eq!(Query::decode(query.encode()), Ok(query));
            }
        });
    }
}
