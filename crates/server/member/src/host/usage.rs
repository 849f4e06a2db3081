//! Measures the replicas and the clients' load for the planner.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{Fault, GroupId};
use mvcc::Space;
use node::measure::Meter;
use node::{Event, Usage};
use parking_lot::Mutex;
use placement::{Measures, Role};
use storage::FreeSpace;
use storage::engine::GroupSize;
use tokio::sync::mpsc::UnboundedSender;
use tracing::debug;

use crate::shared::damage::Damage;
use crate::shared::disk_space::usable_bytes;
use crate::shared::hot_prefixes::HotPrefixes;
use crate::shared::quota::StorageQuota;
use crate::store::Stores;

/// The interval between measurements.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// Free space is reported with this many binary digits after the first.
const FREE_SPACE_PRECISION_BITS: u32 = 4;

/// The bytes of the snapshots that are being received or installed, by group.
pub(crate) type ReceivedBytes = Mutex<BTreeMap<GroupId, u64>>;

/// Reports the member's usage to the node.
pub(crate) struct UsageMeter {
    stores: Arc<Stores>,
    damage: Arc<Damage>,
    quota: Arc<StorageQuota>,
    hot_prefixes: Arc<HotPrefixes>,
    meter: Meter,
    received: Arc<ReceivedBytes>,
    node: UnboundedSender<Vec<Event>>,
    measured_at: Option<Instant>,
    reported: Usage,
}

impl UsageMeter {
    pub(crate) fn new(
        stores: Arc<Stores>,
        damage: Arc<Damage>,
        quota: Arc<StorageQuota>,
        hot_prefixes: Arc<HotPrefixes>,
        received: Arc<ReceivedBytes>,
        node: UnboundedSender<Vec<Event>>,
    ) -> Self {
        let (meter, measured_at, reported) = Default::default();
        Self { stores, damage, quota, hot_prefixes, meter, received, node, measured_at, reported }
    }

    /// Measures if that is due. The node is woken only if the usage has changed, or a replica needs a repair.
    pub(super) fn poll(&mut self, log_path: &Path) {
        let now = Instant::now();
        if self.measured_at.is_some_and(|at| now - at < MEASURE_INTERVAL) {
            return;
        }
        self.measured_at = Some(now);
        let mut usage = self.measure(log_path).unwrap_or_else(|fault| {
            // Sizes are only hints, and a read of the same table would report damage.
            debug!(%fault, "cannot measure the size of the replicas");
            self.reported.clone()
        });
        usage.measures.damaged = self.damage.affected(&self.stores);
        usage.incomplete = self.damage.incomplete(&self.stores);
        usage.intact_members = self.damage.intact_members();
        if usage != self.reported || !usage.incomplete.is_empty() {
            self.reported = usage.clone();
            // The node thread is gone only while the process stops.
            drop(self.node.send(vec![Event::UsageMeasured(usage)]));
        }
    }

    fn measure(&mut self, log_path: &Path) -> Result<Usage, Fault> {
        let (sizes, mut measures) = (self.measure_replicas()?, self.measure_partitions()?);
        let mut replica_bytes = BTreeMap::new();
        for (group, size) in sizes {
            // A snapshot replaces the rows that the replica has.
            let received_bytes = self.received.lock().get(&group).copied().unwrap_or(0);
            replica_bytes.insert(group, size.bytes().max(received_bytes));
            measures.disk_bytes.insert(group, size.disk_bytes);
        }
        let quota_bytes = self.quota.quota_bytes.unwrap_or(0);
        let [free_bytes, log_free_bytes] = [self.stores.engine().root(), log_path].map(|path| {
            // The alarm outlasts its threshold, and may be due to the other disk. The disk thread logs a failure.
            if self.quota.is_disk_full() { Some(0) } else { FreeSpace::at(path).ok().flatten().map(reported_bytes) }
        });
        let (used_bytes, stored_bytes) = (self.quota.sizes.taken(), self.stores.stored_bytes());
        let sizes = Usage { quota_bytes, used_bytes, free_bytes, log_free_bytes, stored_bytes, ..Usage::default() };
        Ok(Usage { replica_bytes, measures, ..sizes })
    }

    fn measure_partitions(&mut self) -> Result<Measures, Fault> {
        let (stores, requests) = (&self.stores, self.hot_prefixes.take_requests());
        let (topology, routing) = (stores.topology(), stores.routing.get());
        let is_wanted = |group: &GroupId| match topology.role(*group) {
            Role::Live => topology.auto.is_some() && stores.is_complete(*group),
            Role::Retired => true,
            Role::Target => false,
        };
        let replicas = stores.each().into_iter().filter(|(group, _)| is_wanted(group));
        let replicas = replicas.map(|(group, store)| (group, store.view())).collect();
        self.meter.measure(crate::clock::now(), (&topology, routing.map()), replicas, requests)
    }

    fn measure_replicas(&self) -> Result<BTreeMap<GroupId, GroupSize>, Fault> {
        let sizes = self.stores.engine().group_sizes();
        let size = |group| Ok((group, sizes.get(&Space::of(group)?).copied().unwrap_or_default()));
        self.stores.each().into_keys().map(size).collect()
    }
}

/// The usable space, rounded down so that other users of the disk rarely wake the node.
fn reported_bytes(space: FreeSpace) -> u64 {
    let bytes = usable_bytes(space);
    let dropped_bits = bytes.checked_ilog2().unwrap_or(0).saturating_sub(FREE_SPACE_PRECISION_BITS);
    bytes >> dropped_bits << dropped_bits
}
