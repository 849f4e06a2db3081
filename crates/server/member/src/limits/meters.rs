//! The usage of each quota's prefix in the replicas of this member: one scan, plus the changes applied since.
//!
//! Invariant: each batch is either in the view of a scan or among its changes, as their log positions show. A meter
//! that may have missed a change is dropped, and so scanned again. Nothing is stored.

use std::cell::Cell;
use std::collections::BTreeMap;

use base::{GroupId, Index, Revision};
use bytes::Bytes;
use mvcc::Usage;
use parking_lot::Mutex;

use super::prefix_index;
use super::quotas::Report;

/// The meters of all replicas.
#[derive(Debug, Default)]
pub(crate) struct Meters(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    replicas: BTreeMap<GroupId, BTreeMap<Bytes, Meter>>,
    scans: u64,
}

#[derive(Debug)]
struct Meter {
    /// The scan, until it has ended.
    scan: Option<ScanId>,
    /// The log position of the scan's view.
    scanned_at: Index,
    revision: Revision,
    usage: Cell<Usage>,
}

/// Identifies a scan, whose meter may be dropped and replaced while it runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ScanId(u64);

impl Meters {
    /// Whether the next batch of a group should keep its changes of usage.
    pub(crate) fn has_any(&self, group: GroupId) -> bool {
        self.0.lock().replicas.get(&group).is_some_and(|meters| !meters.is_empty())
    }

    /// Adds a meter, unless it exists. `open` returns a view of the replica, with its log position and revision. No
    /// batch is recorded meanwhile.
    pub(crate) fn begin_scan<V, E>(
        &self,
        group: GroupId,
        prefix: &Bytes,
        open: impl FnOnce() -> Result<(V, Index, Revision), E>,
    ) -> Result<Option<(ScanId, V)>, E> {
        let State { replicas, scans } = &mut *self.0.lock();
        let meters = replicas.entry(group).or_default();
        if meters.contains_key(prefix) {
            return Ok(None);
        }
        let (view, scanned_at, revision) = open()?;
        *scans += 1;
        meters
            .insert(prefix.clone(), Meter { scan: Some(ScanId(*scans)), scanned_at, revision, usage: Cell::default() });
        Ok(Some((ScanId(*scans), view)))
    }

    pub(crate) fn finish_scan(&self, group: GroupId, prefix: &Bytes, scan: ScanId, usage: Usage) {
        let mut state = self.0.lock();
        let meter = state.replicas.get_mut(&group).and_then(|meters| meters.get_mut(prefix));
        if let Some(meter) = meter.filter(|meter| meter.scan == Some(scan)) {
            meter.scan = None;
            *meter.usage.get_mut() += usage;
        }
    }

    /// Records a batch that was written up to `index`, with its changes if they were kept.
    pub(crate) fn applied(&self, group: GroupId, index: Index, revision: Revision, changes: Option<&[(Bytes, Usage)]>) {
        let mut state = self.0.lock();
        let Some(meters) = state.replicas.get_mut(&group) else { return };
        let Some(changes) = changes else { return meters.retain(|_, meter| index <= meter.scanned_at) };
        for (key, change) in changes {
            for (_, meter) in prefix_index::of_key(meters, key).filter(|(_, meter)| index > meter.scanned_at) {
                let mut usage = meter.usage.get();
                usage += *change;
                meter.usage.set(usage);
            }
        }
        meters.values_mut().for_each(|meter| meter.revision = meter.revision.max(revision));
    }

    /// Drops the meters of a replica, after its rows were replaced or deleted, or a scan has failed.
    pub(crate) fn forget(&self, group: GroupId) {
        self.0.lock().replicas.remove(&group);
    }

    /// Drops the meters of all prefixes but these, which are sorted.
    pub(crate) fn retain(&self, prefixes: &[Bytes]) {
        for meters in self.0.lock().replicas.values_mut() {
            meters.retain(|prefix, _| prefixes.binary_search(prefix).is_ok());
        }
    }

    /// The usage in these replicas, as far as they are scanned.
    pub(super) fn report(&self, groups: &[GroupId]) -> Report {
        let (state, mut report) = (self.0.lock(), Report::new());
        for (group, meters) in groups.iter().filter_map(|group| state.replicas.get_key_value(group)) {
            for (prefix, meter) in meters.iter().filter(|(_, meter)| meter.scan.is_none()) {
                report.entry(prefix.clone()).or_default().insert(*group, (meter.revision, meter.usage.get()));
            }
        }
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);
    const PREFIX: Bytes = Bytes::from_static(b"p");

    fn begin(meters: &Meters, index: u64) -> Option<ScanId> {
        let begun = meters.begin_scan(GROUP, &PREFIX, || Ok::<_, ()>(((), Index(index), Revision(1))));
        begun.unwrap().map(|(scan, ())| scan)
    }

    fn keys(meters: &Meters) -> Option<i64> {
        meters.report(&[GROUP]).get(&PREFIX).map(|groups| groups[&GROUP].1.keys)
    }

    #[test]
    fn each_batch_counts_once() {
        let (meters, usage) = (Meters::default(), |keys| Usage { keys, bytes: 0 });
        let changes = [("p1".into(), usage(1)), ("q".into(), usage(100))];
        let scan = begin(&meters, 5).unwrap();
        meters.applied(GROUP, Index(4), Revision(2), None);
        (5..8).for_each(|index| meters.applied(GROUP, Index(index), Revision(2), Some(&changes)));
        assert_eq!((keys(&meters), begin(&meters, 7)), (None, None));
        meters.finish_scan(GROUP, &PREFIX, scan, usage(10));
        assert_eq!(keys(&meters), Some(12));
    }

    #[test]
    fn a_missed_batch_causes_another_scan() {
        let meters = Meters::default();
        let first = begin(&meters, 5).unwrap();
        meters.applied(GROUP, Index(6), Revision(2), None);
        let second = begin(&meters, 6).unwrap();
        meters.finish_scan(GROUP, &PREFIX, first, Usage { keys: 10, bytes: 0 });
        meters.finish_scan(GROUP, &PREFIX, second, Usage { keys: 11, bytes: 0 });
        assert_eq!(keys(&meters), Some(11));
    }
}
