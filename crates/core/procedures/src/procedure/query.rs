//! The repeatable steps that a procedure requests from the holders of partitions, their results, and the encoding of
//! both (docs/formats/remote-calls.md).
//!
//! Invariant: decoding never panics, and allocates in proportion to its input.

use base::{Code, DecodeError, LeaseId, Reader, Revision, codec, put};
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
}

impl Query {
    pub(super) fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        codec::decode(input, "end of query")
    }
}

impl Response {
    pub(super) fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        codec::decode(input, "end of response")
    }
}

codec!(enum Query {
    1 => Settle,
    2 => CountKeys(prefix),
    3 => Prepare { space_bytes: read_small, copies },
    4 => RenewCopies(copies),
    5 => Authorize { identity, needs },
    6 => Attached { lease, bytes_max: read_small },
    7 => CheckImport(changes),
    8 => ImportedLeases { revision, first },
});
codec!(enum Response {
    1 => Done,
    2 => Floor(floor),
    3 => KeyCount(revision, keys),
    4 => Renewed(existing: read_small),
    7 => Leases(leases),
} put(out) {
    Self::Attached(Some(keys)) => put!(out, 5u8, keys),
    Self::Attached(None) => out.push(6),
} read(reader) {
    5 => Self::Attached(Some(reader.read("attached keys")?)),
    6 => Self::Attached(None),
});
codec!(struct LeaseCopies(_));

impl Code for LeaseNeed {
    fn put(&self, out: &mut Vec<u8>) {
        [self.right == Right::Write, self.lease.is_some()].put(out);
        if let Some(lease) = self.lease {
            lease.put(out);
        }
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let [writes, has_lease] = reader.read("flags of a need")?;
        let right = if writes { Right::Write } else { Right::Read };
        Ok(Self { right, lease: if has_lease { Some(reader.read("lease")?) } else { None } })
    }
}

/// Reads a number that is small enough for sums of it not to overflow.
fn read_small<T: TryFrom<u32>>(reader: &mut Reader, what: &'static str) -> Result<T, DecodeError> {
    T::try_from(reader.read(what)?).map_err(|_| reader.error(what))
}

#[cfg(test)]
mod tests {
    use base::GroupId;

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
