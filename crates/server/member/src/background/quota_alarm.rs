//! Raises this member's alarm when its quota is used up or its disk is nearly full, and clears it when space is
//! available again.
//!
//! ```text
//! 80 %   a warning; from here on, compacted history stops counting at once
//! 100 %  the alarm
//! 90 %   on the way down: the alarm is cleared
//! ```
//! The disk space thresholds are in [`crate::shared::disk_space`].

use std::sync::Arc;
use std::time::Duration;

use base::{NodeId, Revision};
use kernel::Status;
use mvcc::{Alarm, AlarmChange, AlarmKind, Command};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::clock;
use crate::duties::Duty;
use crate::errors::Error;
use crate::host::maintenance::Maintenance;
use crate::request::{Context, RequestPath, Writer};
use crate::shared::disk_space::SpaceLevel;
use crate::shared::node_status::NodeStatus;
use crate::shared::quota::StorageQuota;
use crate::state::MemberState;

/// How often usage is checked while no write exceeds the quota.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const WARNING_PERCENT: u64 = 80;

/// The action that a check of quota and disk calls for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AlarmAction {
    Nothing,
    /// Warn that space is running low.
    Warn,
    Raise,
    Clear,
}

/// State kept between two checks.
#[derive(Debug, Default)]
struct CheckState {
    /// A warning about low space was logged.
    warned: bool,
    /// The compaction floor and the state of the disk when space was last reclaimed.
    reclaimed_at: Option<(Revision, SpaceLevel)>,
    /// The first measurement that counts after the start, once everything in the log is applied again.
    known_from: Option<u64>,
}

impl CheckState {
    /// Whether the measured size is complete. After a start it is too small until the log is applied again, and the
    /// alarm must not be cleared because of that.
    fn is_size_known(&mut self, quota: &StorageQuota, node_status: &NodeStatus) -> bool {
        let measured = quota.sizes.measurements();
        if self.known_from.is_none() {
            let has_caught_up = |status: &Status| status.leader.is_some() && status.applied >= status.commit;
            // A measurement that began earlier may be under way.
            self.known_from = node_status.look(has_caught_up).then_some(measured + 2);
        }
        self.known_from.is_some_and(|from| measured >= from)
    }
}

/// Chooses the action for the disk and the quota together. `taken` is the stored size, or `None` if it is not known
/// yet.
fn step(disk: SpaceLevel, taken: Option<u64>, quota: Option<u64>, is_raised: bool, warned: bool) -> AlarmAction {
    match (disk, quota, taken) {
        (SpaceLevel::Low | SpaceLevel::Short, ..) if is_raised => AlarmAction::Nothing,
        (SpaceLevel::Low | SpaceLevel::Short, ..) => AlarmAction::Raise,
        (SpaceLevel::Ample, None, _) if is_raised => AlarmAction::Clear,
        (SpaceLevel::Ample, None, _) | (SpaceLevel::Ample, _, None) => AlarmAction::Nothing,
        (SpaceLevel::Ample, Some(quota), Some(taken)) => step_of_quota(taken, quota, is_raised, warned),
    }
}

fn step_of_quota(taken: u64, quota: u64, is_raised: bool, warned: bool) -> AlarmAction {
    if is_raised {
        return if taken <= percent(quota, 90) { AlarmAction::Clear } else { AlarmAction::Nothing };
    }
    if taken >= quota {
        return AlarmAction::Raise;
    }
    if taken > percent(quota, WARNING_PERCENT) && !warned { AlarmAction::Warn } else { AlarmAction::Nothing }
}

/// It does not overflow: quotas are arbitrary numbers.
const fn percent(quota: u64, percent: u64) -> u64 {
    quota / 100 * percent + quota % 100 * percent / 100
}

/// The task that maintains this member's `NOSPACE` alarm.
pub(super) struct QuotaAlarm {
    state: Arc<MemberState>,
    writer: Arc<Writer>,
}

impl QuotaAlarm {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self { state: Arc::clone(&path.state), writer: Arc::clone(&path.writer) }
    }

    /// Raises and clears the alarm of this member until `stop` changes.
    pub(super) async fn run(self, mut stop: watch::Receiver<bool>) {
        let (storage, maintenance) = (&self.state.quota, &self.state.maintenance);
        let quota = storage.quota_bytes;
        let own_alarm = Alarm { member: self.state.me, kind: AlarmKind::NoSpace };
        let mut state = CheckState::default();
        loop {
            let is_exceeded = tokio::select! {
                () = storage.exceeded.notified() => true,
                () = clock::next_poll(POLL_INTERVAL) => false,
                _ = stop.changed() => return,
            };
            let is_raised = storage.alarms().contains(&own_alarm);
            // A write that does not fit means that the quota is used up.
            let taken = match is_exceeded {
                true => quota,
                false => state.is_size_known(storage, &self.state.node_status).then(|| storage.sizes.taken()),
            };
            let disk = self.state.disk.space_level();
            let mut changed = Ok(());
            match step(disk, taken, quota, is_raised, state.warned) {
                AlarmAction::Nothing => {}
                // The repair needs its space only for a while, and the other members can accept writes meanwhile.
                AlarmAction::Raise if disk > SpaceLevel::Ample && self.state.damage.is_repairing() => {}
                AlarmAction::Warn => {
                    warn!(
                        taken,
                        quota, "quota nearly used up: compact history and delete keys, or raise --quota-backend-bytes"
                    );
                    state.warned = true;
                }
                AlarmAction::Raise => changed = self.change(own_alarm, true, disk).await,
                AlarmAction::Clear => {
                    state.warned = false;
                    changed = self.change(own_alarm, false, disk).await;
                }
            }
            let is_nearly_full = quota.is_some_and(|quota| storage.sizes.taken() > percent(quota, WARNING_PERCENT));
            maybe_reclaim_space(maintenance, is_nearly_full || is_raised, disk, &mut state);
            let cleared = self.clear_for_removed_members().await;
            // A failed change is retried in the next iteration.
            self.state.duties.record(Duty::ChangeAlarm, &changed.and(cleared));
        }
    }

    /// Each member clears its own alarm, so the leader must do it for one that has left.
    async fn clear_for_removed_members(&self) -> Result<(), Error> {
        if !self.state.quota.is_out_of_space()
            || self.state.node_status.look(|status| status.leader != Some(self.state.me))
        {
            return Ok(());
        }
        for alarm in self.state.quota.alarms() {
            if alarm.kind == AlarmKind::NoSpace && self.state.member_list.was_removed(alarm.member) {
                self.change(alarm, false, SpaceLevel::Ample).await?;
            }
        }
        Ok(())
    }

    async fn change(&self, alarm: Alarm, raise: bool, disk: SpaceLevel) -> Result<(), Error> {
        let Alarm { member: NodeId(member), .. } = alarm;
        match self.writer.write(&Context::MEMBER, &Command::Alarm(AlarmChange { alarm, raise })).await {
            Ok(_) if raise && disk > SpaceLevel::Ample => warn!(
                member = %format_args!("{member:x}"),
                "disk nearly full: the alarm NOSPACE is raised until space is freed"
            ),
            Ok(_) if raise => warn!(
                member = %format_args!("{member:x}"),
                "quota used up: writes are refused until space is freed; delete keys and compact history"
            ),
            Ok(_) => info!(member = %format_args!("{member:x}"), "space is available again: writes are accepted"),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// While space is short, removes compacted history at once. For the quota it is enough to flush its deletions.
fn maybe_reclaim_space(maintenance: &Maintenance, is_quota_short: bool, disk: SpaceLevel, state: &mut CheckState) {
    let is_short = is_quota_short || disk > SpaceLevel::Ample;
    maintenance.set_short_of_space(is_short);
    let now = is_short.then(|| (maintenance.swept_to(), disk));
    if std::mem::replace(&mut state.reclaimed_at, now) == now || !is_short {
        return;
    }
    if disk > SpaceLevel::Ample {
        maintenance.reclaim_space(storage::Effort::Thorough);
    } else {
        maintenance.flush();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_is_raised_at_the_quota_and_cleared_at_90_percent() {
        let table = [
            (0, false, false, AlarmAction::Nothing),
            (801, false, false, AlarmAction::Warn),
            (801, false, true, AlarmAction::Nothing),
            (999, false, true, AlarmAction::Nothing),
            (1000, false, true, AlarmAction::Raise),
            (1000, true, true, AlarmAction::Nothing),
            (901, true, true, AlarmAction::Nothing),
            (900, true, true, AlarmAction::Clear),
        ];
        for (taken, is_raised, warned, expected) in table {
            let found = step(SpaceLevel::Ample, Some(taken), Some(1000), is_raised, warned);
            assert_eq!(found, expected, "{taken} {is_raised} {warned}");
        }
        assert_eq!(step_of_quota(u64::MAX - 1, u64::MAX, false, false), AlarmAction::Warn);
    }

    #[test]
    fn a_full_disk_raises_the_alarm_regardless_of_the_quota() {
        for quota in [None, Some(1000)] {
            for (disk, taken, is_raised, expected) in [
                (SpaceLevel::Low, Some(0), false, AlarmAction::Raise),
                (SpaceLevel::Low, None, false, AlarmAction::Raise),
                (SpaceLevel::Short, Some(0), false, AlarmAction::Raise),
                (SpaceLevel::Short, Some(0), true, AlarmAction::Nothing),
                (SpaceLevel::Ample, Some(0), true, AlarmAction::Clear),
                (SpaceLevel::Ample, Some(0), false, AlarmAction::Nothing),
            ] {
                assert_eq!(
                    step(disk, taken, quota, is_raised, false),
                    expected,
                    "{disk:?} {taken:?} {quota:?} {is_raised}"
                );
            }
        }
        assert_eq!(
            step(SpaceLevel::Ample, None, Some(1000), true, false),
            AlarmAction::Nothing,
            "the stored size is not known yet"
        );
    }
}
