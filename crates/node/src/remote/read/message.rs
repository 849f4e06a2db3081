//! The bodies of read calls and of their replies.
//!
//! Invariant: `decode(encode(m)) == m`; any other input gives an error or another message, never a panic. The layout is
//! in `docs/formats/remote-reads.md`.

use base::codec::{put_varint, put_varint_signed};
use base::{DecodeError, GroupId, Reader, Revision};
use bytes::Bytes;
use mvcc::Span;
use mvcc::cross_partition::locked;
use mvcc::partial::{Found, Query};
use placement::PARTITIONS_MAX;

const EXACTLY: u8 = 1;
const AT_LEAST: u8 = 2;

const SETTLE: u8 = 1;
const QUERY: u8 = 2;
const COMPACTED: u8 = 3;

/// The revision at which a holder reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum At {
    /// This one. The holder rejects a revision that the revision oracle has not reached.
    Exactly(Revision),
    /// The one up to which its replicas are complete, if that is no lower than this; otherwise the oracle's current
    /// revision, even if that is lower.
    AtLeast(Revision),
}

/// A request to a holder. The call names the partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) at: At,
    /// Without a query, the holder only settles.
    pub(super) query: Option<Query>,
}

/// A holder's response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Response {
    /// The partitions that it covers.
    pub(super) partitions: Vec<GroupId>,
    /// The keys of the request are complete up to this revision, and were read at it.
    pub(super) revision: Revision,
    /// The number of the newest partition rule that the holder had applied by then.
    pub(super) rules: u32,
    pub(super) body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Body {
    /// The request had no query.
    Settled,
    /// The highest compaction floor of the partitions, and the result of the query.
    Found(Revision, Found),
    /// The revision of the response is below a compaction floor.
    Compacted,
}

impl Request {
    /// The keys that it reads. Without a query there are none, so the holder waits for no open transaction.
    pub(super) fn keys(&self) -> Vec<txn::Span> {
        let span = |key, range_end| locked(Span::new(key, range_end));
        match &self.query {
            None => Vec::new(),
            Some(Query::Page { range, .. }) => vec![span(&range.key, &range.range_end)],
            Some(Query::Compares(compares)) => compares.iter().map(|each| span(&each.key, &each.range_end)).collect(),
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(128);
        let (kind, revision) = match self.at {
            At::Exactly(revision) => (EXACTLY, revision),
            At::AtLeast(revision) => (AT_LEAST, revision),
        };
        out.push(kind);
        put_varint_signed(&mut out, revision.0);
        match &self.query {
            None => out.push(SETTLE),
            Some(query) => {
                out.push(QUERY);
                query.write(&mut out);
            }
        }
        out.into()
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(input);
        let at = match (reader.u8("revision kind")?, Revision(reader.varint_signed("read revision")?)) {
            (EXACTLY, revision) => At::Exactly(revision),
            (AT_LEAST, revision) => At::AtLeast(revision),
            _ => return Err(reader.error("revision kind")),
        };
        let query = match reader.u8("read request kind")? {
            SETTLE => None,
            QUERY => Some(Query::read(&mut reader)?),
            _ => return Err(reader.error("read request kind")),
        };
        reader.finish("end of read request")?;
        Ok(Self { at, query })
    }
}

impl Response {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(64);
        put_varint(&mut out, self.partitions.len() as u64);
        self.partitions.iter().for_each(|partition| put_varint(&mut out, partition.0));
        put_varint_signed(&mut out, self.revision.0);
        put_varint(&mut out, u64::from(self.rules));
        match &self.body {
            Body::Settled => out.push(SETTLE),
            Body::Found(floor, found) => {
                out.push(QUERY);
                put_varint_signed(&mut out, floor.0);
                found.write(&mut out);
            }
            Body::Compacted => out.push(COMPACTED),
        }
        out.into()
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(input);
        let count = reader.varint("partition count")?;
        if count > u64::from(PARTITIONS_MAX) {
            return Err(reader.error("partition count"));
        }
        let partitions = (0..count).map(|_| reader.varint("partition").map(GroupId)).collect::<Result<_, _>>()?;
        let revision = Revision(reader.varint_signed("read revision")?);
        let rules = u32::try_from(reader.varint("rule number")?).map_err(|_| reader.error("rule number"))?;
        let body = match reader.u8("read response kind")? {
            SETTLE => Body::Settled,
            QUERY => Body::Found(Revision(reader.varint_signed("compaction floor")?), Found::read(&mut reader)?),
            COMPACTED => Body::Compacted,
            _ => return Err(reader.error("read response kind")),
        };
        reader.finish("end of read response")?;
        Ok(Self { partitions, revision, rules, body })
    }
}

#[cfg(test)]
mod tests {
    use base::LeaseId;
    use fuzz::Fuzz;
    use mvcc::partial::{Compared, Page};
    use mvcc::{Compare, CompareResult, CompareTarget, KeyValue, RangeRequest};

    use super::*;

    fn requests() -> [(Request, &'static [u8]); 3] {
        let range = RangeRequest { key: "a".into(), range_end: "b".into(), limit: 2, ..RangeRequest::default() };
        let page = Query::Page { range, counts: true, bytes_max: 128 };
        let (result, target) = (CompareResult::Less, CompareTarget::Version(1));
        let compares = Query::Compares(vec![Compare { key: "a".into(), range_end: Bytes::new(), result, target }]);
        let at = At::Exactly(Revision(5));
        [
            (Request { at: At::AtLeast(Revision(5)), query: None }, b"\x02\x0a\x01"),
            (Request { at, query: Some(page) }, b"\x01\x0a\x02\x01\x01\x80\x01\0\x01a\x01b\x04\0\0\0\0\0\0\0"),
            (Request { at, query: Some(compares) }, b"\x01\x0a\x02\x02\x01\x01a\0\x02\0\x02"),
        ]
    }

    fn responses() -> [(Response, &'static [u8]); 4] {
        let with = |body| Response { partitions: vec![GroupId(1), GroupId(3)], revision: Revision(5), rules: 7, body };
        let (create_revision, mod_revision, lease) = (Revision(2), Revision(3), LeaseId(4));
        let kv = KeyValue { key: "a".into(), create_revision, mod_revision, version: 1, lease, value: "v".into() };
        let page = Found::Page(Page { kvs: vec![kv], count: 9, next: Some("b".into()) });
        let compares = Found::Compares(vec![Compared { has_keys: false, holds: true }]);
        [
            (with(Body::Settled), b"\x02\x01\x03\x0a\x07\x01"),
            (with(Body::Compacted), b"\x02\x01\x03\x0a\x07\x03"),
            (
                with(Body::Found(Revision(-1), page)),
                b"\x02\x01\x03\x0a\x07\x02\x01\x01\x09\x01b\x01\x01a\x04\x06\x02\x08\x01v",
            ),
            (with(Body::Found(Revision(2), compares)), b"\x02\x01\x03\x0a\x07\x02\x04\x02\x01\x02"),
        ]
    }

    #[test]
    fn messages_have_these_bytes() {
        for (request, bytes) in requests() {
            assert_eq!(request.encode(), bytes);
            assert_eq!(Request::decode(Bytes::from_static(bytes)), Ok(request));
        }
        for (response, bytes) in responses() {
            assert_eq!(response.encode(), bytes);
            assert_eq!(Response::decode(Bytes::from_static(bytes)), Ok(response));
        }
    }

    #[test]
    fn damaged_messages_are_rejected_or_survive_a_round_trip() {
        let corpus = requests().map(|(_, bytes)| bytes).into_iter().chain(responses().map(|(_, bytes)| bytes));
        corpus.fold(Fuzz::new("remote_read", env!("CARGO_MANIFEST_DIR")), Fuzz::seed).run(|input| {
            if let Ok(request) = Request::decode(Bytes::copy_from_slice(input)) {
                assert_eq!(Request::decode(request.encode()), Ok(request));
            }
            if let Ok(response) = Response::decode(Bytes::copy_from_slice(input)) {
                assert_eq!(Response::decode(response.encode()), Ok(response));
            }
        });
    }
}
