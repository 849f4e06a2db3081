//! The storage quota of this member, and the alarms of all members.
//!
//! Invariant: the replicated state decides what is refused: an active alarm refuses the same commands on every member.
//! Commands that free space are never refused. `background::quota_alarm` raises and clears the alarm.
//!
//! Where partitions have holders of their own, a `NOSPACE` alarm concerns only the partitions of its member.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base::{GroupId, limits};
use mvcc::{Alarm, AlarmKind, Reject};
use parking_lot::Mutex;
use placement::Topology;
use tokio::sync::Notify;

use crate::shared::disk_space::{DiskSpace, SpaceLevel};

/// etcd's meaning of `--quota-backend-bytes`: 0 is the default, a negative number no limit.
pub fn quota_bytes(flag: i64) -> Option<u64> {
    match flag {
        0 => Some(limits::QUOTA_BYTES_DEFAULT),
        _ => u64::try_from(flag).ok(),
    }
}

/// How much storage the state takes: measured by maintenance, estimated in between.
#[derive(Debug, Default)]
pub struct Sizes {
    state_bytes: AtomicU64,
    /// What writes accepted since the last measurement may add.
    coming_bytes: AtomicU64,
    measurements: AtomicU64,
}

impl Sizes {
    /// Bytes that count against the quota.
    pub fn taken(&self) -> u64 {
        self.state_bytes.load(Ordering::Relaxed) + self.coming_bytes.load(Ordering::Relaxed)
    }

    /// Measurements since the start.
    pub(crate) fn measurements(&self) -> u64 {
        self.measurements.load(Ordering::Acquire)
    }

    /// A write was accepted that may add this much.
    pub(crate) fn coming(&self, bytes: u64) {
        self.coming_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Records a measurement of the state.
    pub(crate) fn measured(&self, state_bytes: u64) {
        self.coming_bytes.store(0, Ordering::Relaxed);
        self.state_bytes.store(state_bytes, Ordering::Relaxed);
        self.measurements.fetch_add(1, Ordering::Release);
    }
}

/// What counts the small writes that are still admitted while the `NOSPACE` alarm is raised.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reserve {
    /// The state machine of group 0, which knows the alarms.
    StateMachine,
    /// This member, because the state machines of several partitions know no alarms.
    Member,
    /// Nothing, because the alarm does not concern the groups of the write.
    NotNeeded,
}

/// The quota of this member, and the alarms of all.
pub struct StorageQuota {
    pub(crate) sizes: Arc<Sizes>,
    /// None: no limit.
    pub(crate) quota_bytes: Option<u64>,
    disk: Arc<DiskSpace>,
    alarms: Mutex<Vec<Alarm>>,
    /// For this flag and the next: whether `alarms` has an alarm of that kind.
    no_space: AtomicBool,
    corrupt: AtomicBool,
    /// Bytes of small writes that this member has admitted under the alarm, for [`Reserve::Member`].
    reserve_used: AtomicU64,
    /// Notified when a write would exceed the quota.
    pub(crate) exceeded: Notify,
}

impl StorageQuota {
    /// Compares `sizes` with the quota, if there is one, and monitors `disk`.
    pub fn new(sizes: Arc<Sizes>, quota_bytes: Option<u64>, disk: Arc<DiskSpace>) -> Self {
        let (no_space, corrupt) = (AtomicBool::new(false), AtomicBool::new(false));
        Self {
            sizes,
            quota_bytes,
            disk,
            alarms: Mutex::default(),
            no_space,
            corrupt,
            reserve_used: AtomicU64::new(0),
            exceeded: Notify::new(),
        }
    }

    /// The quota in etcd's terms: -1 if there is no limit.
    pub fn quota_for_etcd(&self) -> i64 {
        self.quota_bytes.map_or(-1, |quota| i64::try_from(quota).unwrap_or(i64::MAX))
    }

    /// Refuses a command with these [`mvcc::Command::space_bytes`] if there is no space. The state machine would refuse
    /// it as well, but only after it has gone through the log.
    pub(crate) fn admit(&self, bytes: u64, reserve: Reserve) -> Result<(), Reject> {
        if bytes == 0 {
            return Ok(());
        }
        // The state machine decides about small writes, because it keeps a reserve for them.
        let is_small = bytes <= limits::RESERVED_WRITE_BYTES_MAX;
        let space_level = if self.disk.log_has_space() { self.disk.space_level() } else { SpaceLevel::Short };
        let is_refused = match space_level {
            SpaceLevel::Ample => self.is_out_of_space() && reserve != Reserve::NotNeeded && !is_small,
            // Before the alarm is up on all members.
            SpaceLevel::Low => !is_small,
            SpaceLevel::Short => true,
        };
        if is_refused || reserve == Reserve::Member && !self.take_reserve(bytes) {
            return Err(Reject::NoSpace);
        }
        if self.quota_bytes.is_some_and(|quota| self.sizes.taken() + bytes > quota) {
            self.exceeded.notify_one();
            if !is_small {
                return Err(Reject::NoSpace);
            }
        }
        self.sizes.coming(bytes);
        Ok(())
    }

    /// The bytes that [`Self::admit`] accepts in any partition, without the reserve and without raising the alarm.
    pub(crate) fn spare_bytes(&self) -> u64 {
        if self.is_out_of_space() || self.is_disk_full() || !self.disk.log_has_space() {
            return 0;
        }
        self.quota_bytes.unwrap_or(u64::MAX).saturating_sub(self.sizes.taken())
    }

    /// Counts a small write against the reserve, if the alarm is raised. Returns false if it is used up.
    fn take_reserve(&self, bytes: u64) -> bool {
        !self.is_out_of_space()
            || self.reserve_used.fetch_add(bytes, Ordering::Relaxed) + bytes <= limits::RESERVED_BYTES
    }

    /// Updates the alarms from the replicated state.
    pub(crate) fn alarmed(&self, alarms: &[Alarm]) {
        let mut known = self.alarms.lock();
        if *known != alarms {
            alarms.clone_into(&mut known);
            let is_up = |kind: AlarmKind| alarms.iter().any(|alarm| alarm.kind == kind);
            self.no_space.store(is_up(AlarmKind::NoSpace), Ordering::Relaxed);
            self.corrupt.store(is_up(AlarmKind::Corrupt), Ordering::Relaxed);
            if !is_up(AlarmKind::NoSpace) {
                self.reserve_used.store(0, Ordering::Relaxed);
            }
        }
    }

    /// Whether a corruption alarm is active for any member.
    pub fn is_corrupt(&self) -> bool {
        self.corrupt.load(Ordering::Relaxed)
    }

    /// Whether any member is known to be out of space.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.no_space.load(Ordering::Relaxed)
    }

    /// Whether one of this member's disks is full enough for the alarm.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.disk.space_level() != SpaceLevel::Ample
    }

    /// The bytes that one request may copy to history, unless the disk has space for a copy of all stored data.
    pub(crate) fn copy_bytes_max(&self) -> Option<usize> {
        let bytes_max = self.disk.copy_bytes_max().max(limits::DELETE_BYTES_MAX as u64);
        usize::try_from(bytes_max).ok().filter(|_| self.sizes.taken() > bytes_max)
    }

    /// Whether a `NOSPACE` alarm concerns one of these groups. Once the partitions have rows, that is a partition of
    /// which the member of the alarm has a replica, and never group 0.
    pub fn is_alarmed_in(&self, topology: &Topology, groups: &[GroupId]) -> bool {
        let rows = || groups.iter().filter_map(|group| topology.rows.get(group));
        let is_unplaced = topology.live_rows().next().is_none();
        let concerns = |member| is_unplaced || rows().any(|row| row.replica_on(member).is_some());
        self.alarms.lock().iter().any(|alarm| alarm.kind == AlarmKind::NoSpace && concerns(alarm.member))
    }

    /// The active alarms.
    pub fn alarms(&self) -> Vec<Alarm> {
        self.alarms.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use base::NodeId;
    use mvcc::Command;
    use placement::{Factor, Table};

    use super::*;

    #[test]
    fn no_bytes_are_spare_during_an_alarm_or_on_a_full_disk() {
        let quota = StorageQuota::new(Arc::default(), Some(5000), Arc::default());
        quota.sizes.coming(1000);
        assert_eq!(quota.spare_bytes(), 4000);
        quota.alarmed(&[Alarm { member: NodeId(9), kind: AlarmKind::NoSpace }]);
        assert_eq!(quota.spare_bytes(), 0);
        quota.alarmed(&[]);
        quota.disk.measured(SpaceLevel::Low);
        assert_eq!(quota.spare_bytes(), 0);
    }

    #[test]
    fn deletes_are_limited_only_if_the_disk_cannot_hold_a_copy_of_the_data() {
        let quota = StorageQuota::new(Arc::default(), None, Arc::default());
        quota.sizes.measured(1000 << 20);
        assert_eq!(quota.copy_bytes_max(), None, "the free space is unknown");
        for (free_mib, expected) in [(2256_u64, None), (1256, Some(750 << 20)), (400, Some(limits::DELETE_BYTES_MAX))] {
            quota.disk.measured_engine(storage::FreeSpace { free_bytes: free_mib << 20, total_bytes: 100 << 30 });
            assert_eq!(quota.copy_bytes_max(), expected, "with {free_mib} MiB free");
        }
        quota.sizes.measured(100 << 20);
        assert_eq!(quota.copy_bytes_max(), None);
    }

    #[test]
    fn with_partitions_small_writes_end_with_the_reserve() {
        let quota = StorageQuota::new(Arc::default(), Some(5000), Arc::default());
        let put = Command::Put(mvcc::Put { key: "k".into(), value: vec![0; 500].into(), ..mvcc::Put::default() });
        let fit = limits::RESERVED_BYTES / put.space_bytes();
        for _ in 0..2 {
            quota.alarmed(&[Alarm { member: NodeId(9), kind: AlarmKind::NoSpace }]);
            assert_eq!(
                (0..fit + 9).filter(|_| quota.admit(put.space_bytes(), Reserve::Member).is_ok()).count() as u64,
                fit
            );
            quota.alarmed(&[]);
        }
    }

    #[test]
    fn with_rows_an_alarm_concerns_only_the_partitions_of_its_member() {
        let quota = StorageQuota::new(Arc::default(), None, Arc::default());
        quota.alarmed(&[Alarm { member: NodeId(2), kind: AlarmKind::NoSpace }]);
        let table = Table::from_iter([1, 2].map(|id| (GroupId(id), vec![NodeId(id)])));
        let placed = Topology::of_table([NodeId(1), NodeId(2)], &table, Factor::One);
        let alarmed = |topology| [0, 1, 2].map(|group| quota.is_alarmed_in(topology, &[GroupId(group)]));
        assert_eq!(alarmed(&placed), [false, false, true]);
        assert_eq!(alarmed(&Topology::default()), [true; 3]);
        assert_eq!(quota.admit(4000, Reserve::NotNeeded), Ok(()));
    }

    #[test]
    fn commands_that_need_no_space_are_always_admitted() {
        let quota = StorageQuota::new(Arc::default(), Some(5000), Arc::default());
        let admit = |command: &Command| quota.admit(command.space_bytes(), Reserve::StateMachine);
        let put = |bytes: usize| {
            Command::Put(mvcc::Put { key: "k".into(), value: vec![0; bytes].into(), ..mvcc::Put::default() })
        };
        assert_eq!(admit(&put(4000)), Ok(()));
        assert_eq!(admit(&put(4000)), Err(Reject::NoSpace), "it would not fit beside the first one");
        assert_eq!(admit(&put(1)), Ok(()), "there is a reserve for small ones");
        quota.alarmed(&[Alarm { member: NodeId(9), kind: AlarmKind::NoSpace }]);
        assert_eq!(admit(&put(4000)), Err(Reject::NoSpace), "another member is full");
        assert_eq!(admit(&put(1)), Ok(()), "the log decides");
        assert_eq!(admit(&Command::DeleteRange(mvcc::DeleteRange::default())), Ok(()));
        assert_eq!(admit(&Command::Compact(mvcc::Compact::default())), Ok(()));
        quota.alarmed(&[]);
        assert_eq!(admit(&put(1)), Ok(()));
        quota.disk.measured(SpaceLevel::Low);
        assert_eq!((admit(&put(2000)), admit(&put(1))), (Err(Reject::NoSpace), Ok(())));
        quota.disk.measured(SpaceLevel::Short);
        assert_eq!(admit(&put(1)), Err(Reject::NoSpace));
        assert_eq!(admit(&Command::DeleteRange(mvcc::DeleteRange::default())), Ok(()));
    }
}
