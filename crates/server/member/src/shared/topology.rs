//! The newest topology that this member knows, for all threads.
//!
//! Invariant: it never goes back, although group 0 is replayed from an earlier state after a restart.

use std::sync::Arc;

use parking_lot::RwLock;
use placement::Topology;

/// The current topology. A change is published before its proposer gets the outcome.
#[derive(Debug, Default)]
pub struct SharedTopology(RwLock<Arc<Topology>>);

impl SharedTopology {
    /// The latest topology.
    pub fn get(&self) -> Arc<Topology> {
        Arc::clone(&self.0.read())
    }

    /// Replaces the topology. The caller ensures that it is newer.
    pub(crate) fn publish(&self, topology: Arc<Topology>) {
        *self.0.write() = topology;
    }
}
