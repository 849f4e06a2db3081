//! Makes a new topology take effect on all threads of the member.
//!
//! Invariant: remote calls and the feed are enabled before the member stops serving any partition.

use std::sync::Arc;

use base::NodeId;
use node::moves::is_newer;
use placement::Topology;

use crate::shared::locator::SharedLocator;
use crate::shared::topology::SharedTopology;
use crate::store::{Layout, Stores};
use crate::watch::Publisher;

/// The parts of a member that depend on the topology.
pub(crate) struct TopologyFollower {
    pub(crate) me: NodeId,
    pub(crate) topology: Arc<SharedTopology>,
    pub(crate) stores: Arc<Stores>,
    pub(crate) locator: Arc<SharedLocator>,
    pub(crate) publisher: Arc<Publisher>,
}

impl TopologyFollower {
    /// Follows a topology, unless it is from a replay. Returns whether it did. Only one thread at a time may call this.
    pub(crate) fn follow(&self, topology: &Arc<Topology>) -> bool {
        if !is_newer(topology, &self.topology.get()) {
            return false;
        }
        if topology.is_managed && matches!(self.stores.layout(), Layout::Partitioned(_)) {
            self.locator.enable();
            let keeps_all = topology.rows.values().all(|row| row.voters().any(|voter| voter == self.me));
            if !keeps_all || !self.stores.holds_all() {
                self.publisher.enable_feed();
            }
            if let Some(table) = topology.table() {
                self.stores.place(self.me, table);
            }
        }
        self.topology.publish(Arc::clone(topology));
        true
    }
}
