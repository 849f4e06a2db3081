//! The active alarms, replicated through the log: which members are out of space or have detected corruption.
//!
//! Invariant: while any member has an active out-of-space alarm, every member rejects commands that store more data,
//! regardless of when they were proposed. Deletes still succeed, and so do small writes that fit the
//! [reserve](super::quota_reserve). Each member's host decides whether it is out of space, and raises and clears its
//! own alarm through the log.

use base::Fault;
use bytes::Bytes;

use crate::model::alarm::{Alarm, AlarmKind};
use crate::store::engine::View;
use crate::store::keys;

/// The value of an alarm row; all information is in the key.
pub(crate) const RAISED: Bytes = Bytes::from_static(&[1]);

/// Returns the active alarms, sorted by member.
pub fn alarms(view: &dyn View) -> Result<Vec<Alarm>, Fault> {
    let (from, to) = keys::alarm_bounds();
    view.scan(from, to).map(|row| keys::read_alarm(&row?.0)).collect()
}

/// Whether any member is out of space.
pub(crate) fn is_out_of_space(alarms: &[Alarm]) -> bool {
    alarms.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace)
}
