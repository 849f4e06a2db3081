//! Converts a JSON request to a gRPC message. `prost-reflect` implements the mapping; this file adds the limits, and
//! the points in which etcd's parser differs from it.
//!
//! Invariant: an invalid request is refused with a line and a column, and the limits are checked before memory is
//! allocated for its values.

use std::borrow::Cow;
use std::fmt;

use base::limits::TXN_DEPTH_MAX;
use bytes::Bytes;
use prost::Message as _;
use prost_reflect::{DeserializeOptions, DynamicMessage, Kind, MessageDescriptor};
use serde::Deserialize as _;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::PREFIX_BYTES;
use super::scanner::Scanner;

/// How deep objects and arrays may nest.
const DEPTH_MAX: usize = 64;
// Each nested transaction takes three levels.
const _: () = assert!(3 * (TXN_DEPTH_MAX + 2) <= DEPTH_MAX);
/// The number of fields and array elements in one request. The size alone does not bound memory well, because a few
/// bytes of JSON can decode to a message of several hundred.
const VALUES_MAX: usize = 100_000;
/// From 2^53 on, a float stands for several integers, so a lease ID would silently become another.
const EXACT_FLOAT_LIMIT: f64 = (1u64 << 53) as f64;
/// The length of the reason in an error, which may quote the request.
const REASON_CHARS_MAX: usize = 200;

/// Why a JSON request is invalid, and where.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {reason}")]
pub(crate) struct Invalid {
    line: usize,
    column: usize,
    reason: String,
}

/// Converts `json` to a message with its gRPC prefix. As in etcd, an empty text and `null` are the empty message.
pub(crate) fn message(descriptor: &MessageDescriptor, json: &[u8]) -> Result<Bytes, Invalid> {
    if matches!(json.trim_ascii(), b"" | b"null") {
        return Ok(Bytes::from_static(&[0; PREFIX_BYTES]));
    }
    check_limits(json)?;
    let message = parse(descriptor, &normalized(descriptor, json)?)?;
    let length = message.encoded_len();
    let mut framed = Vec::with_capacity(PREFIX_BYTES + length);
    framed.push(0);
    // A message that is too long for its prefix is refused for its size anyway.
    framed.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    message.encode(&mut framed).expect("a Vec grows as needed");
    Ok(framed.into())
}

fn check_limits(json: &[u8]) -> Result<(), Invalid> {
    let mut scanner = Scanner::default();
    let exceeded = json.iter().position(|byte| {
        scanner.step(*byte);
        scanner.depth > DEPTH_MAX || scanner.values > VALUES_MAX
    });
    let Some(offset) = exceeded else { return Ok(()) };
    let reason = if scanner.depth > DEPTH_MAX {
        format!("objects and arrays are nested deeper than {DEPTH_MAX} levels")
    } else {
        format!("a request has at most {VALUES_MAX} fields and array elements; split it")
    };
    let lines = json[..=offset].split(|byte| *byte == b'\n');
    let (line, column) = lines.fold((0, 0), |(line, _), text| (line + 1, text.len()));
    Err(Invalid { line, column, reason })
}

fn parse(descriptor: &MessageDescriptor, json: &[u8]) -> serde_json::Result<DynamicMessage> {
    let mut parser = serde_json::Deserializer::from_slice(json);
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let message = DynamicMessage::deserialize_with_options(descriptor.clone(), &mut parser, &options)?;
    parser.end().map(|()| message)
}

/// Prepares `json` for the library's lenient mode, which ignores unknown fields as etcd does.
///
/// That mode also ignores unknown enum names, so a misspelled comparison would silently become `EQUAL`: they are
/// refused here, as are floats that may be rounded integers, and plain text that it would take for base64. And it
/// refuses the line breaks that the `base64` program inserts, which etcd accepts: they are replaced with spaces after
/// the string, so that later positions remain correct.
fn normalized<'a>(descriptor: &MessageDescriptor, json: &'a [u8]) -> serde_json::Result<Cow<'a, [u8]>> {
    let mut wrapped = Vec::new();
    let walk = Walk { kind: &Kind::Message(descriptor.clone()), wrapped: &mut wrapped };
    walk.deserialize(&mut serde_json::Deserializer::from_slice(json))?;
    let mut normalized = Cow::Borrowed(json);
    for text in wrapped {
        let start = text.as_ptr().addr() - json.as_ptr().addr();
        remove_line_breaks(&mut normalized.to_mut()[start..][..text.len()]);
    }
    Ok(normalized)
}

/// Removes the escapes of line feeds and carriage returns, and fills the end of `text` with spaces.
fn remove_line_breaks(text: &mut [u8]) {
    let (mut read, mut written) = (0, 0);
    while read < text.len() {
        let length = match text[read..] {
            [b'\\', b'u', ..] => 6,
            [b'\\', ..] => 2,
            _ => 1,
        };
        let end = text.len().min(read + length);
        if !matches!(&text[read..end], br"\n" | br"\r" | br"\u000a" | br"\u000A" | br"\u000d" | br"\u000D") {
            text.copy_within(read..end, written);
            written += end - read;
        }
        read = end;
    }
    text[written..].fill(b' ');
}

/// Whether a JSON value is, or is a list with, text that lacks its padding and has unused bits set in its last
/// character. No encoder produces that, so it is most likely a key that was not encoded, and means unrelated bytes.
fn is_unencoded(json: &str) -> serde_json::Result<bool> {
    let text = match json.as_bytes() {
        [b'[', ..] => {
            let mut strings = serde_json::from_str::<Vec<&RawValue>>(json)?.into_iter().map(RawValue::get);
            return strings.try_fold(false, |found, text| Ok(found || text.starts_with('"') && is_unencoded(text)?));
        }
        [b'"', ..] if json.contains('\\') => {
            Cow::Owned(serde_json::from_str::<String>(json)?.replace(['\r', '\n'], ""))
        }
        [b'"', ..] => Cow::Borrowed(json.trim_matches('"')),
        _ => return Ok(false),
    };
    let digits = text.trim_end_matches('=');
    // The characters whose last four bits, or last two bits, are zero.
    let endings = match digits.len() % 4 {
        2 => "AQgw",
        3 => "AEIMQUYcgkosw048",
        _ => return Ok(false),
    };
    Ok(!text.len().is_multiple_of(4) && !digits.ends_with(|last| endings.contains(last)))
}

/// Visits a value of one kind, or a list of them. It checks enum names, floats and base64, and collects base64 with
/// escapes.
struct Walk<'a, 'json> {
    kind: &'a Kind,
    wrapped: &'a mut Vec<&'json str>,
}

impl<'json> DeserializeSeed<'json> for Walk<'_, 'json> {
    type Value = ();

    fn deserialize<D: Deserializer<'json>>(self, parser: D) -> Result<(), D::Error> {
        match self.kind {
            Kind::Message(_) | Kind::Enum(_) | Kind::Int64 | Kind::Uint64 => parser.deserialize_any(self),
            Kind::Bytes => {
                let text = <&RawValue>::deserialize(parser)?.get();
                // The library reports an invalid escape afterwards, with its position.
                if is_unencoded(text).unwrap_or(false) {
                    return Err(de::Error::custom("invalid base64: keys, values and other bytes must be encoded"));
                }
                self.wrapped.extend(text.contains('\\').then_some(text));
                Ok(())
            }
            _ => IgnoredAny::deserialize(parser).map(drop),
        }
    }
}

/// A value of the wrong type passes where that is simpler: the library refuses it afterwards.
impl<'json> Visitor<'json> for Walk<'_, 'json> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            Kind::Enum(names) => {
                let names: Vec<_> = names.values().map(|value| value.name().to_owned()).collect();
                write!(formatter, "one of {}", names.join(", "))
            }
            Kind::Message(_) => formatter.write_str("an object"),
            _ => formatter.write_str("an exact integer; send large ones as strings"),
        }
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E: de::Error>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E: de::Error>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<(), E> {
        let is_exact = number.abs() < EXACT_FLOAT_LIMIT;
        is_exact.ok_or_else(|| E::invalid_value(de::Unexpected::Float(number), &self))
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<(), E> {
        let is_known = self.kind.as_enum().is_none_or(|names| names.get_value_by_name(name).is_some());
        is_known.ok_or_else(|| E::invalid_value(de::Unexpected::Str(name), &self))
    }

    fn visit_seq<A: SeqAccess<'json>>(self, mut list: A) -> Result<(), A::Error> {
        while list.next_element_seed(Walk { kind: self.kind, wrapped: &mut *self.wrapped })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'json>>(self, mut object: A) -> Result<(), A::Error> {
        let Kind::Message(message) = self.kind else {
            return Err(de::Error::invalid_type(de::Unexpected::Map, &self));
        };
        while let Some(name) = object.next_key::<String>()? {
            match message.get_field_by_json_name(&name).or_else(|| message.get_field_by_name(&name)) {
                Some(field) => object.next_value_seed(Walk { kind: &field.kind(), wrapped: &mut *self.wrapped })?,
                None => _ = object.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }
}

impl From<serde_json::Error> for Invalid {
    fn from(error: serde_json::Error) -> Self {
        let (line, column, text) = (error.line(), error.column(), error.to_string());
        let reason = text.trim_suffix(&format!(" at line {line} column {column}"));
        // The parser reports column 0 for an error before the first character of a line.
        Self { line, column: column.max(1), reason: reason.chars().take(REASON_CHARS_MAX).collect() }
    }
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb as pb;
    use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use super::*;
    use crate::gateway::routes::Routes;

    fn check<M: prost::Message + Default>(path: &str, json: &str) -> Result<M, String> {
        let descriptor = Routes::new().find(path).expect("a route").request.clone();
        let framed = message(&descriptor, json.as_bytes()).map_err(|invalid| invalid.to_string())?;
        assert_eq!(framed[1..PREFIX_BYTES], ((framed.len() - PREFIX_BYTES) as u32).to_be_bytes());
        Ok(M::decode(&framed[PREFIX_BYTES..]).expect("a valid message"))
    }

    fn txn(json: &str) -> Result<pb::TxnRequest, String> {
        check("/v3/kv/txn", json)
    }

    #[test]
    fn every_spelling_of_a_request_means_the_same() {
        let compare = pb::Compare {
            key: Bytes::from_static(b"\xfb\xffkey"),
            result: CompareResult::Greater.into(),
            target: CompareTarget::Create.into(),
            target_union: Some(TargetUnion::CreateRevision(0)),
            range_end: Bytes::new(),
        };
        let expected = pb::TxnRequest { compare: vec![compare], ..Default::default() };
        for compare in [
            r#"{"key":"+/9rZXk=","result":"GREATER","target":"CREATE","create_revision":"0"}"#,
            r#"{"key":"-_9rZXk","result":1,"target":1,"createRevision":0,"rangeEnd":null}"#,
            r#"{"key":"+\/9r\r\nZXk=\n","result":1,"target":"CREATE","create_revision":0}"#,
            r#"{"key":"\u002b/9r\u000D\u000aZXk=","result":1,"target":1,"create_revision":0}"#,
            r#"{"retry":{"result":"x"},"key":"+/9rZXk=","result":"GREATER","target":1,"create_revision":0.0}"#,
        ] {
            assert_eq!(txn(&format!(r#"{{"compare":[{compare}]}}"#)), Ok(expected.clone()), "{compare}");
        }
        for empty in ["", " \n", "null", "{}", r#"{"compare":null}"#] {
            assert_eq!(txn(empty), Ok(pb::TxnRequest::default()), "{empty:?}");
        }
    }

    #[test]
    fn plain_text_is_not_taken_for_unpadded_base64() {
        let key = |text: &str| {
            check::<pb::DeleteRangeRequest>("/v3/kv/deleterange", &format!(r#"{{"key":"{text}"}}"#)).map(|it| it.key)
        };
        for text in ["app", "web", "db", "routes", "YR=", r"ap\np", r"\u0061pp"] {
            assert!(key(text).is_err_and(|error| error.contains("must be encoded")), "{text}");
        }
        // etcd ignores the unused bits of padded text.
        for text in ["YQ", "YQ=", "YR==", r"YR\u003d\u003d", r"YQ\n"] {
            assert_eq!(key(text), Ok("a".into()), "{text}");
        }
        for bytes in (0..=u8::MAX).flat_map(|last| [vec![last], vec![0xfb, last]]) {
            assert_eq!(key(&URL_SAFE_NO_PAD.encode(&bytes)), Ok(bytes.into()));
        }
        assert!(is_unencoded(r#"["YQ", "app"]"#).unwrap() && !is_unencoded(r#"["YQ", 1]"#).unwrap());
    }

    #[test]
    fn line_breaks_are_kept_in_strings_that_are_not_base64() {
        let request = check::<pb::AuthenticateRequest>("/v3/auth/authenticate", r#"{"password":"a\nb","other":1}"#);
        assert_eq!(request.expect("valid").password, "a\nb");
    }

    #[test]
    fn an_invalid_request_is_refused_with_its_position() {
        for (json, expected) in [
            ("{\n \"compare\": [],\n}", "line 3, column 1: trailing comma"),
            (r#"{"compare":["#, "line 1, column 12: EOF while parsing a list"),
            ("{} {}", "line 1, column 4: trailing characters"),
            ("[]", "line 1, column 1: invalid type: sequence"),
            (r#"{"compare":[{"key":"!A"}]}"#, "line 1, column 23: invalid base64"),
            (r#"{"compare":[{"key":"YQ\n==","version":"x"}]}"#, "line 1, column 41: invalid digit"),
            (r#"{"compare":[{"lease":3.7e+18}]}"#, "line 1, column 28: invalid value: floating point"),
            (r#"{"compare":[{"version":1,"lease":2}]}"#, "line 1, column 35: multiple fields provided for oneof"),
            (
                r#"{"other":1,"compare":[{"result":"GRATER"}]}"#,
                "line 1, column 40: invalid value: string \"GRATER\", expected one of EQUAL, GREATER, LESS, NOT_EQUAL",
            ),
        ] {
            let error = txn(json).expect_err(json);
            assert!(error.starts_with(expected), "{json}: {error}");
        }
        let quoted = txn(&format!(r#"{{"compare":"{}"}}"#, "é".repeat(10_000))).expect_err("not a list");
        assert!(quoted.len() < 1000, "{} bytes", quoted.len());
    }

    #[test]
    fn nesting_and_the_number_of_values_are_bounded() {
        let nested = |depth| format!("{}{{}}{}", r#"{"success":[{"request_txn":"#.repeat(depth), "}]}".repeat(depth));
        assert!(txn(&nested(DEPTH_MAX / 3)).is_ok());
        assert!(txn(&nested(DEPTH_MAX / 3 + 1)).is_err_and(|error| error.contains("deeper than 64 levels")));
        let unknown = format!("{{\n\"other\":{}", "[".repeat(1_000_000));
        assert!(txn(&unknown).is_err_and(|error| error.starts_with("line 2, column 72: objects and arrays")));
        let list = |count| format!(r#"{{"other":[{}0]}}"#, "0,".repeat(count));
        assert!(txn(&list(VALUES_MAX - 2)).is_ok());
        assert!(txn(&list(VALUES_MAX - 1)).is_err_and(|error| error.contains("at most 100000 fields")));
    }
}
