//! The bodies of read calls and of their replies.
//!
//! Invariant: `decode(encode(m)) == m`; any other input gives an error or another message, never a panic. The layout is
//! in `docs/formats/remote-calls.md`.

use base::codec::list_up_to;
use base::{Code, DecodeError, GroupId, Reader, Revision, codec, put};
use bytes::Bytes;
use mvcc::cross_partition::locked;
use mvcc::partial::{Found, Query};
use mvcc::{Auth, Span};
use placement::PARTITIONS_MAX;

const SETTLE: u8 = 1;
const QUERY: u8 = 2;

/// The revision at which a holder reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::enum_variant_names, reason = "`AtLeast` is a phrase of its own")]
pub(super) enum At {
    /// This one. The holder rejects a revision that the revision oracle has not reached.
    Exactly(Revision),
    /// The one up to which its replicas are complete, if that is no lower than this; otherwise the oracle's current
    /// revision, even if that is lower.
    AtLeast(Revision),
    /// The oracle's current revision, if the caller has the users and roles of that moment.
    Current(AuthVersion),
}

impl At {
    /// The replicas need no read barrier if they are complete up to this revision.
    pub(super) const fn least(self) -> Revision {
        match self {
            Self::Exactly(least) | Self::AtLeast(least) => least,
            Self::Current(_) => Revision(i64::MAX),
        }
    }
}

/// Identifies a state of users and roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AuthVersion {
    pub(super) revision: u64,
    /// Enabling authentication does not change the auth revision.
    is_enabled: bool,
}

impl AuthVersion {
    /// The version of a fenced cluster. It differs from every other, so a caller that lacks the fence catches up.
    pub const FENCED: Self = Self { revision: u64::MAX, is_enabled: true };

    /// The version of this state.
    #[must_use]
    pub fn of(auth: &Auth) -> Self {
        Self { revision: auth.revision(), is_enabled: auth.is_enabled() }
    }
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
    /// The holder has other users and roles than [`At::Current`] names, and has read nothing.
    UsersChanged,
}

impl Request {
    /// The keys that it reads. Without a query there are none, so the holder waits for no open transaction.
    pub(super) fn keys(&self) -> Vec<txn::Span> {
        let span = |key, range_end| locked(Span::new(key, range_end));
        match &self.query {
            None => Vec::new(),
            Some(Query::Page { range, .. }) => vec![span(&range.key, &range.range_end)],
            Some(Query::Compares(compares)) => compares.iter().map(|each| span(&each.key, &each.range_end)).collect(),
            Some(Query::Keys(ranges)) => ranges.iter().map(|each| span(&each.key, &each.range_end)).collect(),
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(128);
        match &self.query {
            None => put!(&mut out, self.at, SETTLE),
            Some(query) => put!(&mut out, self.at, QUERY, query),
        }
        out.into()
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(input);
        let at = reader.read("read revision")?;
        let query = match reader.u8("read request kind")? {
            SETTLE => None,
            QUERY => Some(reader.read("query")?),
            _ => return Err(reader.error("read request kind")),
        };
        reader.finish("end of read request")?;
        Ok(Self { at, query })
    }
}

impl Response {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(64);
        self.put(&mut out);
        out.into()
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        codec::decode(input, "end of read response")
    }
}

codec!(enum At {
    1 => Exactly(revision),
    2 => AtLeast(revision),
    3 => Current(auth),
});
codec!(struct AuthVersion { revision, is_enabled });
codec!(struct Response { partitions: list_up_to::<{ PARTITIONS_MAX as usize }, _>, revision, rules, body });
codec!(enum Body {
    SETTLE => Settled,
    QUERY => Found(floor, found),
    3 => Compacted,
    4 => UsersChanged,
});

#[cfg(test)]
mod tests {
    use base::LeaseId;
    use fuzz::Fuzz;
    use mvcc::partial::{Compared, Page};
    use mvcc::{Compare, CompareResult, CompareTarget, KeyValue, RangeRequest};

    use super::*;

    fn requests() -> [(Request, &'static [u8]); 5] {
        let range = RangeRequest { key: "a".into(), range_end: "b".into(), limit: 2, ..RangeRequest::default() };
        let keys = Query::Keys(vec![RangeRequest { range_end: Bytes::new(), ..range.clone() }]);
        let page = Query::Page { range, counts: true, bytes_max: 128 };
        let (result, target) = (CompareResult::Less, CompareTarget::Version(1));
        let compares = Query::Compares(vec![Compare { key: "a".into(), range_end: Bytes::new(), result, target }]);
        let at = At::Exactly(Revision(5));
        [
            (Request { at: At::AtLeast(Revision(5)), query: None }, b"\x02\x0a\x01"),
            (
                Request { at: At::Current(AuthVersion { revision: 6, is_enabled: true }), query: None },
                b"\x03\x06\x01\x01",
            ),
            (Request { at, query: Some(page) }, b"\x01\x0a\x02\x01\x01\x80\x01\0\x01a\x01b\x04\0\0\0\0\0\0\0"),
            (Request { at, query: Some(compares) }, b"\x01\x0a\x02\x02\x01\x01a\0\x02\0\x02"),
            (Request { at, query: Some(keys) }, b"\x01\x0a\x02\x03\x01\0\x01a\0\x04\0\0\0\0\0\0\0"),
        ]
    }

    fn responses() -> [(Response, &'static [u8]); 6] {
        let with = |body| Response { partitions: vec![GroupId(1), GroupId(3)], revision: Revision(5), rules: 7, body };
        let (create_revision, mod_revision, lease) = (Revision(2), Revision(3), LeaseId(4));
        let kv = KeyValue { key: "a".into(), create_revision, mod_revision, version: 1, lease, value: "v".into() };
        let page = Found::Page(Page { kvs: vec![kv], count: 9, next: Some("b".into()) });
        let compares = Found::Compares(vec![Compared { has_keys: false, holds: true }]);
        let keys = Found::Keys(vec![Page { kvs: Vec::new(), count: 0, next: None }]);
        [
            (with(Body::Found(Revision(2), keys)), b"\x02\x01\x03\x0a\x07\x02\x04\x03\x01\0\0\0"),
            (with(Body::Settled), b"\x02\x01\x03\x0a\x07\x01"),
            (with(Body::Compacted), b"\x02\x01\x03\x0a\x07\x03"),
            (with(Body::UsersChanged), b"\x02\x01\x03\x0a\x07\x04"),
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
