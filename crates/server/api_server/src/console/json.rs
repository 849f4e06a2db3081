//! The JSON encodings of bytes, IDs and revisions. The last two are strings, because JavaScript rounds large numbers.

use base::Revision;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use member::errors::Error;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize as _, Deserializer};
use serde_json::{Value, json};

/// Parses the body of a request.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(body).map_err(|error| Error::invalid(format!("sinew: invalid request body: {error}")))
}

pub(super) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Encodes at most the first `bytes_max` bytes.
pub(super) fn preview(bytes: &[u8], bytes_max: usize) -> String {
    base64(&bytes[..bytes.len().min(bytes_max)])
}

/// Encodes the size of a value, and at most its first `bytes_max` bytes.
pub(super) fn excerpt(value: &[u8], bytes_max: usize) -> Value {
    json!({ "value": preview(value, bytes_max), "value_bytes": value.len() })
}

/// Encodes an ID; 0 means none.
pub(super) fn id(id: u64) -> Option<String> {
    (id != 0).then(|| format!("{id:x}"))
}

pub(super) fn read_bytes<'de, D: Deserializer<'de>>(input: D) -> Result<Bytes, D::Error> {
    let bytes = STANDARD.decode(read_text(input)?.unwrap_or_default());
    bytes.map(Bytes::from).map_err(|error| D::Error::custom(format!("expected base64 ({error})")))
}

pub(super) fn read_id<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
    let id = read_text(input)?.map(|text| u64::from_str_radix(&text, 16)).transpose();
    id.map_err(|error| D::Error::custom(format!("expected a hexadecimal ID ({error})")))
}

pub(super) fn read_revision<'de, D: Deserializer<'de>>(input: D) -> Result<Revision, D::Error> {
    let revision = read_text(input)?.map_or(Ok(0), |text| text.parse::<i64>());
    revision.map(Revision).map_err(|error| D::Error::custom(format!("expected a revision ({error})")))
}

/// Reads a string; null and the empty string mean that the field is absent.
fn read_text<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(input)?.filter(|text| !text.is_empty()))
}
