//! Looks for keys in etcd's v2 store, which is JSON inside two protobuf messages. They are not imported.

use std::path::Path;

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::error::{At, Error, Warning};

/// Returns the warning that a `.snap` file calls for.
pub(super) fn inspect(path: &Path) -> Result<Option<Warning>, Error> {
    Ok(match has_keys(std::fs::read(path).at(path)?.into()) {
        Some(has_keys) => has_keys.then_some(Warning::V2Data),
        None => Some(Warning::UnreadableV2Store(path.to_owned())),
    })
}

fn has_keys(file: Bytes) -> Option<bool> {
    let checked = Checked::decode(file).ok().filter(|checked| crc32c::crc32c(&checked.snapshot) == checked.crc)?;
    let store: Store = serde_json::from_slice(&Snapshot::decode(checked.snapshot).ok()?.json).ok()?;
    Some(store.root.children.keys.and_then(|keys| keys.children).is_some_and(|children| !children.is_empty()))
}

/// etcd's `snappb.Snapshot`.
#[derive(Clone, PartialEq, Message)]
struct Checked {
    #[prost(uint32, tag = "1")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "2")]
    snapshot: Bytes,
}

/// `raftpb.Snapshot`, without its metadata.
#[derive(Clone, PartialEq, Message)]
struct Snapshot {
    #[prost(bytes = "bytes", tag = "1")]
    json: Bytes,
}

#[derive(Deserialize)]
struct Store {
    #[serde(rename = "Root")]
    root: Directory<TopLevel>,
}

#[derive(Deserialize)]
struct Directory<T> {
    #[serde(rename = "Children")]
    children: T,
}

/// The directory `0` has the members, and `1` the keys of clients.
#[derive(Deserialize)]
struct TopLevel {
    #[serde(rename = "1")]
    keys: Option<Directory<Option<Names>>>,
}

type Names = std::collections::BTreeMap<String, IgnoredAny>;
