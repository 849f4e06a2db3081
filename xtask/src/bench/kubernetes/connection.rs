//! A persistent connection to the API server's proxy, and the few protobuf fields that the benchmark uses.
//!
//! Invariant: a request is sent once. No code here visits each byte of a body, because this program is not optimized
//! and transfers gigabytes.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message;
use prost::bytes::Bytes;

use crate::http;

pub(super) const JSON: &str = "application/json";
pub(super) const PATCH: &str = "application/strategic-merge-patch+json";
pub(super) const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const MAGIC: &[u8] = b"k8s\0";
/// Longer than the API server's own timeout.
const TIMEOUT: Duration = Duration::from_secs(90);

pub(super) struct Connection(http::Connection);

/// An object of any kind.
#[derive(Message)]
pub(super) struct Item {
    #[prost(message, required, tag = "1")]
    pub(super) metadata: Metadata,
    /// The encoded entry of a `ConfigMap`'s `binaryData`. Other kinds have their status here.
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) entry: Bytes,
}

#[derive(Message)]
pub(super) struct Metadata {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "5")]
    pub(super) uid: String,
    #[prost(string, tag = "6")]
    pub(super) version: String,
    #[prost(btree_map = "string, string", tag = "12")]
    pub(super) annotations: BTreeMap<String, String>,
}

#[derive(Message)]
pub(super) struct Page {
    #[prost(message, required, tag = "1")]
    pub(super) metadata: PageMetadata,
    /// Encoded [`Item`]s.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(super) items: Vec<Bytes>,
}

#[derive(Message)]
pub(super) struct PageMetadata {
    #[prost(string, tag = "3")]
    pub(super) continue_token: String,
}

/// An entry of a map, or the envelope `runtime.Unknown`, whose first field has the type and may be empty.
#[derive(Message)]
struct Pair {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

pub(super) fn encode_configmap(metadata: Metadata, content: Bytes) -> Vec<u8> {
    let entry = Pair { key: "content".into(), value: content }.encode_to_vec().into();
    let envelope = Pair { key: Bytes::new(), value: Item { metadata, entry }.encode_to_vec().into() };
    [MAGIC, &envelope.encode_to_vec()].concat()
}

impl Connection {
    pub(super) fn new(port: u16) -> Self {
        Self(http::Connection::new(port, TIMEOUT))
    }

    /// Returns `None` if the object does not exist.
    pub(super) fn get<T: Message + Default>(&mut self, path: &str) -> Result<Option<T>, String> {
        self.call("GET", path, JSON, &[])
    }

    /// Returns `None` for the status 404. The response to a write has only the metadata.
    pub(super) fn call<T: Message + Default>(
        &mut self,
        method: &str,
        path: &str,
        content_type: &str,
        body: &[u8],
    ) -> Result<Option<T>, String> {
        let form = if method == "GET" { "" } else { ";as=PartialObjectMetadata;g=meta.k8s.io;v=v1" };
        let headers = format!(
            "User-Agent: bench\r\nAccept: {PROTOBUF}{form}\r\nAccept-Encoding: identity\r\nContent-Type: {content_type}\r\n"
        );
        let result = match self.0.exchange(method, path, &headers, body) {
            Ok((200 | 201, body)) if body.starts_with(MAGIC) => Pair::decode(Bytes::from(body).slice(MAGIC.len()..))
                .and_then(|envelope| T::decode(envelope.value).map(Some))
                .map_err(|cause| cause.to_string()),
            Ok((404, _)) => Ok(None),
            Ok((status, body)) => Err(format!("status {status}: {}", body[..body.len().min(500)].escape_ascii())),
            Err(cause) => Err(cause.to_string()),
        };
        result.map_err(|cause| format!("{method} {path}: {cause}"))
    }
}
