//! Reads the two copies of the topology that a data directory has: in the state of group 0, and in its identity.

use base::Fault;
use bytes::Bytes;
use mvcc::View;
use placement::Topology;
use storage::Identity;

/// The topology in a view of group 0; `None` before the first change.
pub fn topology_in(view: &dyn View) -> Result<Option<Topology>, Fault> {
    mvcc::topology(view)?.map(|(_, encoded)| decode(encoded, "the state of group 0")).transpose()
}

/// The topology that is stored with the list of replicas; `None` if the cluster is not managed.
pub fn stored_topology(identity: &Identity) -> Result<Option<Topology>, Fault> {
    identity.topology.clone().map(|encoded| decode(encoded, "the file IDENTITY")).transpose()
}

fn decode(encoded: Bytes, place: &str) -> Result<Topology, Fault> {
    Topology::decode(encoded).map_err(|error| Fault::corrupt(format!("the topology in {place}"), error.to_string()))
}
