//! Builds the parts of requests, and reads those of responses.

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{Compare, RangeRequest, RequestOp, ResponseHeader, TxnResponse};
use api::mvccpb::KeyValue;
use bytes::Bytes;

/// A random number, for identifiers and jitter. Each comes from the operating system, so forked processes share none.
pub fn random() -> u64 {
    getrandom::u64().expect("the operating system provides random numbers")
}

/// 32 random hexadecimal digits.
pub fn random_id() -> String {
    format!("{:016x}{:016x}", random(), random())
}

/// The start and the end of the range of keys with this prefix.
pub fn prefix_range(prefix: &[u8]) -> (Bytes, Bytes) {
    (owned(if prefix.is_empty() { b"\0" } else { prefix }), end_of_prefix(prefix))
}

pub(crate) fn owned(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

pub(crate) fn joined(prefix: &[u8], rest: impl AsRef<[u8]>) -> Bytes {
    [prefix, rest.as_ref()].concat().into()
}

pub(crate) fn read_key(key: Bytes) -> RangeRequest {
    RangeRequest { key, ..Default::default() }
}

pub(crate) fn read_prefix(prefix: &[u8]) -> RangeRequest {
    let (key, range_end) = prefix_range(prefix);
    RangeRequest { key, range_end, ..Default::default() }
}

/// Holds if the key was created at this revision; with 0, if it does not exist.
pub(crate) fn is_created_at(key: Bytes, revision: i64) -> Compare {
    Compare {
        key,
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}

pub(crate) fn revision(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

pub(crate) const fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// What the reads of a request found.
pub(crate) fn pairs(reply: &TxnResponse) -> impl Iterator<Item = &KeyValue> {
    reply.responses.iter().flat_map(|response| match &response.response {
        Some(Response::ResponseRange(found)) => &found.kvs[..],
        _ => &[],
    })
}

/// The first key after all keys with this prefix; a single zero byte if there is none.
fn end_of_prefix(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(b"\0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_the_next_one() {
        for (prefix, end) in [(&b"a/"[..], &b"a0"[..]), (b"a\xff", b"b"), (b"\xff\xff", b"\0"), (b"", b"\0")] {
            assert_eq!(end_of_prefix(prefix), end, "{prefix:?}");
        }
    }
}
