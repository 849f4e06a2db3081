//! The calls with which a node without data checks its settings, before it changes a cluster or its own directory.
//! See docs/formats/join.md.
//!
//! Invariant: these calls change nothing. A member of release 0.3 lacks them, and the node then starts unchecked.

use bytes::Bytes;
use prost::Message as _;

use crate::peer::context::Shared;
use crate::startup::has_grown;

/// The call with which a joining node fetches a [`Description`]. It needs no cluster ID.
pub(super) const DESCRIBE: &str = "/sinew.v1.Members/Describe";

/// The properties of a cluster that a joining node must fit.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Description {
    /// The ID of the consensus protocol.
    #[prost(uint32, tag = "1")]
    pub protocol: u32,
    /// The founding partition layout, if there are several partitions.
    #[prost(string, optional, tag = "2")]
    pub partitioning: Option<String>,
    /// Whether the partitions may have changed since.
    #[prost(bool, tag = "3")]
    pub has_grown: bool,
}

/// The response to [`DESCRIBE`].
pub(super) fn describe(shared: &Shared) -> Bytes {
    let description = Description {
        protocol: shared.own.protocol.into(),
        partitioning: shared.own.partitioning.clone(),
        has_grown: has_grown(&shared.topology.get()),
    };
    description.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let description = Description { protocol: 1, partitioning: Some("4 1".into()), has_grown: true };
        assert_eq!(description.encode_to_vec(), b"\x08\x01\x12\x034 1\x18\x01");
    }
}
