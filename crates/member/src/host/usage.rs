//! Measures the replicas and the clients' load for the planner, and reclaims the space of deleted replicas.
//!
//! The rows of a deleted replica share tables with those of others, so only a full compaction is sure to free them. It
//! rewrites all data, and therefore waits until enough has been deleted or a series of moves has ended.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{Fault, GroupId};
use mvcc::Space;
use node::measure::Meter;
use node::{Event, Usage};
use parking_lot::Mutex;
use placement::{Measures, Role};
use storage::FreeSpace;
use tokio::sync::mpsc::UnboundedSender;
use tracing::{debug, info};

use crate::host::maintenance::Maintenance;
use crate::shared::disk_space::low_bytes;
use crate::shared::hot_prefixes::HotPrefixes;
use crate::shared::quota::StorageQuota;
use crate::store::Stores;

/// The interval between measurements.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// Deleted replicas are reclaimed without delay if they take the size of the tables divided by this.
const GARBAGE_DIVISOR: u64 = 4;
/// Less than that is reclaimed when no replica has been deleted for this long, and for one more second for every
/// [`BYTES_PER_QUIET_SECOND`] of tables.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
const BYTES_PER_QUIET_SECOND: u64 = 64 << 20;
/// Less than the tables divided by this is left to the engine, or every small merge would rewrite all data.
const QUIET_GARBAGE_DIVISOR: u64 = 32;
/// The pause before another compaction if one has left deleted rows behind, because an old view still needed them.
const REPEAT_PAUSE: Duration = Duration::from_secs(60);
/// Free space is reported with this many binary digits after the first.
const FREE_SPACE_PRECISION_BITS: u32 = 4;

/// The bytes of the snapshots that are being received or installed, by group.
pub(crate) type ReceivedBytes = Mutex<BTreeMap<GroupId, u64>>;

/// Decides when a full compaction is due.
#[derive(Debug, Default)]
struct Reclamation {
    /// The groups that had only deleted rows at the last call.
    deleted: Vec<Space>,
    /// When a group was last added to them, until the next compaction. Its rows count as those of a new replica if the
    /// partition returns meanwhile.
    deleted_at: Option<Instant>,
    /// When the last compaction ended, unless a replica has been deleted since it began.
    compacted_at: Option<Instant>,
    is_awaited: bool,
}

impl Reclamation {
    /// `garbage` is the part of `total_bytes` that belongs to deleted replicas. Call this only between compactions.
    fn is_due(&mut self, now: Instant, garbage: &BTreeMap<Space, u64>, total_bytes: u64) -> bool {
        if std::mem::take(&mut self.is_awaited) {
            (self.deleted_at, self.compacted_at) = (None, Some(now));
        }
        if garbage.keys().any(|space| !self.deleted.contains(space)) {
            (self.deleted_at, self.compacted_at) = (Some(now), None);
        }
        self.deleted = garbage.keys().copied().collect();
        let has_passed = |since: Option<Instant>, period| since.is_none_or(|since| now - since >= period);
        let quiet_period = QUIET_PERIOD + Duration::from_secs(total_bytes / BYTES_PER_QUIET_SECOND);
        let is_at_least = |divisor| garbage.values().sum::<u64>() >= total_bytes / divisor;
        let is_worthwhile = garbage.is_empty() || is_at_least(QUIET_GARBAGE_DIVISOR);
        self.is_awaited = (self.deleted_at.is_some() || !garbage.is_empty())
            && has_passed(self.compacted_at, REPEAT_PAUSE)
            && (is_at_least(GARBAGE_DIVISOR) || is_worthwhile && has_passed(self.deleted_at, quiet_period));
        self.is_awaited
    }
}

/// Reports the member's usage to the node.
pub(crate) struct UsageMeter {
    stores: Arc<Stores>,
    quota: Arc<StorageQuota>,
    maintenance: Arc<Maintenance>,
    hot_prefixes: Arc<HotPrefixes>,
    meter: Meter,
    received: Arc<ReceivedBytes>,
    node: UnboundedSender<Vec<Event>>,
    measured_at: Option<Instant>,
    reported: Usage,
    /// The size of the only partition, with its write buffers, when it last had the engine to itself.
    single_bytes: u64,
    reclamation: Reclamation,
}

impl UsageMeter {
    pub(crate) fn new(
        stores: Arc<Stores>,
        quota: Arc<StorageQuota>,
        maintenance: Arc<Maintenance>,
        hot_prefixes: Arc<HotPrefixes>,
        received: Arc<ReceivedBytes>,
        node: UnboundedSender<Vec<Event>>,
    ) -> Self {
        let (meter, measured_at, reported, reclamation) = Default::default();
        Self {
            stores,
            quota,
            maintenance,
            hot_prefixes,
            meter,
            received,
            node,
            measured_at,
            reported,
            single_bytes: 0,
            reclamation,
        }
    }

    /// Measures if that is due. The node is woken only if the usage has changed.
    pub(super) fn poll(&mut self) {
        let now = Instant::now();
        if self.measured_at.is_some_and(|at| now - at < MEASURE_INTERVAL) {
            return;
        }
        self.measured_at = Some(now);
        let measured = self.measure_replicas(now).and_then(|bytes| Ok((bytes, self.measure_partitions()?)));
        let (mut replica_bytes, measures) = match measured {
            Ok(measured) => measured,
            // Sizes are only hints, and a read of the same table would report damage.
            Err(fault) => return debug!(%fault, "cannot measure the size of the replicas"),
        };
        for (group, bytes) in &mut replica_bytes {
            // A snapshot replaces the rows that the replica has.
            *bytes = self.received.lock().get(group).map_or(*bytes, |received| *received.max(bytes));
        }
        let quota_bytes = self.quota.quota_bytes.unwrap_or(0);
        // The disk thread logs a failure of the same call.
        let free_bytes = FreeSpace::at(self.stores.engine().root()).ok().flatten().map(usable_bytes);
        // The alarm outlasts its threshold, and may be due to the disk of the log.
        let free_bytes = if self.quota.is_disk_full() { Some(0) } else { free_bytes };
        let usage = Usage { quota_bytes, used_bytes: self.quota.sizes.taken(), free_bytes, replica_bytes, measures };
        if usage != self.reported {
            self.reported = usage.clone();
            // The node thread is gone only while the process stops.
            drop(self.node.send(vec![Event::UsageMeasured(usage)]));
        }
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

    /// The size of each replica.
    fn measure_replicas(&mut self, now: Instant) -> Result<BTreeMap<GroupId, u64>, Fault> {
        let (topology, meta_has_keys) = (self.stores.topology(), self.stores.held() == [GroupId::META]);
        if meta_has_keys && topology.attempt().is_none() {
            self.single_bytes = self.stores.stored_bytes();
            if topology.attempts > 0 {
                // The targets of an aborted attempt have left rows behind.
                self.measure_tables(now)?;
            }
            return Ok(BTreeMap::from([(GroupId::META, self.single_bytes)]));
        }
        let mut sizes = self.measure_tables(now)?;
        // Write buffers are not measured by group. During a split, they mostly hold the copy.
        let targets: Vec<GroupId> = sizes.keys().copied().filter(|it| topology.role(*it) == Role::Target).collect();
        for target in &targets {
            *sizes.entry(*target).or_default() += self.stores.engine().stats().memtable_bytes / targets.len() as u64;
        }
        if meta_has_keys {
            sizes.entry(GroupId::META).and_modify(|bytes| *bytes = self.single_bytes.max(*bytes));
        }
        Ok(sizes)
    }

    /// The size of each replica in the tables. Requests a compaction for the rest of them if one is due.
    fn measure_tables(&mut self, now: Instant) -> Result<BTreeMap<GroupId, u64>, Fault> {
        let is_compacting = self.maintenance.is_reclaiming_space();
        let mut rest = self.stores.engine().group_bytes()?;
        let total_bytes = rest.values().sum();
        let mut replica_bytes = BTreeMap::new();
        for group in self.stores.each().into_keys() {
            replica_bytes.insert(group, rest.remove(&Space::of(group)?).unwrap_or(0));
        }
        // Rows are garbage only once their deletion is durable.
        let marked = self.stores.engine().groups();
        rest.retain(|space, _| marked.binary_search(space).is_err());
        if !is_compacting && self.reclamation.is_due(now, &rest, total_bytes) {
            info!(bytes = rest.values().sum::<u64>(), "reclaiming the disk space of deleted replicas");
            self.maintenance.reclaim_space();
        }
        Ok(replica_bytes)
    }
}

/// The free space above the level at which writes are refused. It is rounded down, so that other users of the disk
/// rarely wake the node.
fn usable_bytes(space: FreeSpace) -> u64 {
    let bytes = space.free_bytes.saturating_sub(low_bytes(space.total_bytes));
    let dropped_bits = bytes.checked_ilog2().unwrap_or(0).saturating_sub(FREE_SPACE_PRECISION_BITS);
    bytes >> dropped_bits << dropped_bits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_reclaimed_when_there_is_much_of_it_or_the_deletions_have_ended() {
        let (start, mut reclamation) = (Instant::now(), Reclamation::default());
        let mut is_due = |second, deleted: u64| {
            let garbage = (1..=deleted).map(|group| (Space::of(GroupId(group)).unwrap(), 10)).collect();
            reclamation.is_due(start + Duration::from_secs(second), &garbage, 160)
        };
        assert!(!is_due(0, 0) && !is_due(10, 1) && !is_due(12, 2) && !is_due(14, 2));
        assert!(is_due(15, 2), "the quiet period has passed");
        assert!(!is_due(20, 2) && !is_due(79, 2), "the compaction did not help");
        assert!(is_due(80, 2));
        assert!(!is_due(81, 0));
        assert!(is_due(82, 4), "a quarter of the tables");
        assert!(!is_due(83, 0) && !is_due(84, 1) && is_due(87, 0), "the partition has returned");
    }
}
