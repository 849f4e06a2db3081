//! The calls with which a node without data checks its settings, before it changes a cluster or its own directory.
//! See docs/formats/join.md.
//!
//! Invariant: these calls change nothing. A member of release 0.3 lacks them, and the node then starts unchecked.

use std::path::Path;

use base::GroupId;
use bytes::Bytes;
use placement::admin::disk_bytes_needed;
use prost::Message as _;
use storage::FreeSpace;

use crate::peer::context::Shared;
use crate::shared::disk_space::low_bytes;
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
    /// The size of the only partition, which every node receives; absent if there are several.
    #[prost(uint64, optional, tag = "4")]
    pub single_partition_bytes: Option<u64>,
}

impl Description {
    /// Refuses a disk that the only partition would fill. Its alarm would stop the writes of the whole cluster.
    pub fn check_disk(&self, data_dir: &Path) -> Result<(), String> {
        let Some(bytes) = self.single_partition_bytes else { return Ok(()) };
        let Some(space) = FreeSpace::at(data_dir).map_err(|fault| fault.to_string())? else { return Ok(()) };
        let needed_bytes = disk_bytes_needed(bytes).saturating_add(low_bytes(space.total_bytes));
        if needed_bytes <= space.free_bytes {
            return Ok(());
        }
        Err(format!(
            "this node needs {} MiB of disk space for the cluster's data and its log, but {} has only {} MiB: free \
             space, or choose another --data-dir",
            needed_bytes.div_ceil(1 << 20),
            data_dir.display(),
            space.free_bytes >> 20
        ))
    }
}

/// The response to [`DESCRIBE`].
pub(super) fn describe(shared: &Shared) -> Bytes {
    let report = shared.node_status.report();
    let single_partition = report.replicas.iter().find(|replica| replica.partition == GroupId::META);
    let description = Description {
        single_partition_bytes: single_partition.map(|replica| replica.bytes),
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
        let description = Description {
            protocol: 1,
            partitioning: Some("4 1".into()),
            has_grown: true,
            single_partition_bytes: Some(9),
        };
        assert_eq!(description.encode_to_vec(), b"\x08\x01\x12\x034 1\x18\x01\x20\x09");
    }

    #[test]
    fn the_only_partition_must_fit_on_the_disk() {
        let check = |single_partition_bytes| {
            Description { single_partition_bytes, ..Description::default() }.check_disk(&std::env::temp_dir())
        };
        assert_eq!([None, Some(1000)].map(check), [Ok(()), Ok(())]);
        assert!(check(Some(1 << 60)).is_err_and(|refusal| refusal.contains("MiB of disk space")));
    }
}
