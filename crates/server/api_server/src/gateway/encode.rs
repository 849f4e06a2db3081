//! Converts a gRPC message to JSON as etcd writes it: proto field names, 64-bit numbers as strings, and no default
//! values. `prost-reflect` implements the mapping.
//!
//! Invariant: only a small part of a message is decoded at a time. A decoded key takes many times its encoded size, and
//! a response may have millions.

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, SerializeOptions};

/// A message up to this size is decoded as a whole.
const WHOLE_BYTES_MAX: usize = 16 * 1024;
const OPTIONS: SerializeOptions = SerializeOptions::new().use_proto_field_name(true);

/// The message does not match its descriptor, which is a bug in the service that sent it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Mismatch {
    #[error(transparent)]
    Protobuf(#[from] prost::DecodeError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Appends the JSON form of an encoded message to `out`.
pub(crate) fn message(descriptor: &MessageDescriptor, encoded: &Bytes, out: &mut Vec<u8>) -> Result<(), Mismatch> {
    let mut decoded = DynamicMessage::new(descriptor.clone());
    // The fields that are converted one message at a time.
    let mut deferred: Vec<(FieldDescriptor, MessageDescriptor)> = Vec::new();
    if encoded.len() <= WHOLE_BYTES_MAX {
        decoded.merge(encoded.clone())?;
    } else {
        let mut rest = encoded.clone();
        while let Some(entry) = Entry::take(&mut rest)? {
            if deferred.iter().any(|(field, _)| field.number() == entry.number) {
                continue;
            }
            match descriptor.get_field(entry.number).map(|field| (field.kind(), field)) {
                Some((Kind::Message(kind), field)) if field.is_list() || entry.whole.len() > WHOLE_BYTES_MAX => {
                    deferred.push((field, kind));
                }
                _ => decoded.merge(entry.whole)?,
            }
        }
    }
    decoded.serialize_with_options(&mut serde_json::Serializer::new(&mut *out), &OPTIONS)?;
    for (field, kind) in deferred {
        // Reopen the object.
        out.pop();
        if out.last() != Some(&b'{') {
            out.push(b',');
        }
        write_field(&field, &kind, encoded.clone(), out)?;
        out.push(b'}');
    }
    Ok(())
}

/// Appends the name and the value of a field of `parent` that contains messages of one `kind`.
fn write_field(
    field: &FieldDescriptor,
    kind: &MessageDescriptor,
    mut parent: Bytes,
    out: &mut Vec<u8>,
) -> Result<(), Mismatch> {
    serde_json::to_writer(&mut *out, field.name())?;
    out.push(b':');
    out.extend(field.is_list().then_some(b'['));
    let mut separator = None;
    while let Some(entry) = Entry::take(&mut parent)? {
        if entry.number == field.number() {
            out.extend(separator.replace(b','));
            message(kind, &entry.whole.slice(entry.payload_offset..), out)?;
        }
    }
    out.extend(field.is_list().then_some(b']'));
    Ok(())
}

/// One occurrence of a field in an encoded message.
struct Entry {
    number: u32,
    /// The key, the length if there is one, and the payload.
    whole: Bytes,
    payload_offset: usize,
}

impl Entry {
    /// Removes the first entry from `encoded`.
    fn take(encoded: &mut Bytes) -> Result<Option<Self>, prost::DecodeError> {
        if !encoded.has_remaining() {
            return Ok(None);
        }
        let mut rest = &encoded[..];
        let (number, wire_type) = decode_key(&mut rest)?;
        let mut payload = rest;
        if wire_type == WireType::LengthDelimited {
            decode_varint(&mut payload)?;
        }
        skip_field(wire_type, number, &mut rest, DecodeContext::default())?;
        let (payload_offset, length) = (encoded.len() - payload.len(), encoded.len() - rest.len());
        Ok(Some(Self { number, whole: encoded.split_to(length), payload_offset }))
    }
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb as pb;
    use api::etcdserverpb::response_op::Response;
    use api::mvccpb::KeyValue;

    use super::*;
    use crate::gateway::routes::Routes;

    fn json(path: &str, response: &impl prost::Message) -> (MessageDescriptor, String) {
        let descriptor = Routes::new().find(path).expect("a route").response.clone();
        let mut out = Vec::new();
        message(&descriptor, &response.encode_to_vec().into(), &mut out).expect("a matching message");
        (descriptor, String::from_utf8(out).expect("JSON is UTF-8"))
    }

    fn range(keys: i64, value_bytes: usize) -> pb::RangeResponse {
        let kv = |version| KeyValue { key: "k".into(), value: vec![1; value_bytes].into(), version, ..<_>::default() };
        let header = pb::ResponseHeader { member_id: u64::MAX, revision: 7, ..Default::default() };
        pb::RangeResponse { header: Some(header), kvs: (0..keys).map(kv).collect(), more: false, count: keys }
    }

    #[test]
    fn a_response_has_proto_names_quoted_numbers_and_no_defaults() {
        let expected = concat!(
            r#"{"header":{"member_id":"18446744073709551615","revision":"7"},"#,
            r#""kvs":[{"key":"aw=="},{"key":"aw==","version":"1"}],"count":"2"}"#
        );
        assert_eq!(json("/v3/kv/range", &range(2, 0)).1, expected);
    }

    #[test]
    fn a_large_response_has_the_json_of_a_whole_one() {
        let txn = |responses: Vec<Response>| pb::TxnResponse {
            responses: responses.into_iter().map(|response| pb::ResponseOp { response: Some(response) }).collect(),
            ..Default::default()
        };
        let ranges = [range(5000, 3), range(0, 0), range(2, 2 * WHOLE_BYTES_MAX)].map(Response::ResponseRange);
        let inner = pb::TxnResponse { succeeded: true, ..txn(ranges.to_vec()) };
        let outer = txn(vec![Response::ResponsePut(pb::PutResponse::default()), Response::ResponseTxn(inner)]);
        let (descriptor, in_parts) = json("/v3/kv/txn", &outer);
        let whole = DynamicMessage::decode(descriptor, &outer.encode_to_vec()[..]).expect("a valid message");
        let whole = whole.serialize_with_options(serde_json::value::Serializer, &OPTIONS).expect("JSON");
        assert!(serde_json::from_str::<serde_json::Value>(&in_parts).expect("valid JSON") == whole);
    }
}
