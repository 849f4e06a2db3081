//! Makes a new topology take effect on all threads of the member.
//!
//! Invariant: remote calls and the feed are enabled before the member stops serving any partition.

use std::sync::Arc;

use base::{Fault, NodeId};
use node::moves::is_newer;
use placement::Topology;

use crate::shared::locator::SharedLocator;
use crate::shared::topology::SharedTopology;
use crate::store::Stores;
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
    pub(crate) fn follow(&self, topology: &Arc<Topology>) -> Result<bool, Fault> {
        if !is_newer(topology, &self.topology.get()) {
            return Ok(false);
        }
        if self.stores.routing.is_switched_by(topology) {
            self.publisher.switch(|| self.stores.follow(self.me, topology))??;
        } else {
            if topology.is_managed && topology.live_rows().next().is_some() {
                self.locator.enable();
                let keeps_all = topology.live_rows().all(|(_, row)| row.voters().any(|voter| voter == self.me));
                if !keeps_all || !self.stores.holds_all() {
                    self.publisher.enable_feed();
                }
            }
            self.stores.follow(self.me, topology)?;
        }
        self.topology.publish(Arc::clone(topology));
        Ok(true)
    }
}
