//! Alarms, replicated through the log: which members are out of space or have found damage.
//!
//! Invariant: while the out-of-space alarm of any member is up, every member refuses commands that store more data,
//! whenever they were proposed. Deletes still work, and so do small writes out of the [`reserve`](crate::metadata::quota_reserve). Each
//! member's host decides whether it is out of space, and raises and clears its own alarm through the log.

use base::Fault;
use bytes::Bytes;

use crate::model::alarm::{Alarm, AlarmKind};
use crate::store::engine::View;
use crate::store::keys;

/// The value of an alarm row; its key says everything.
pub(crate) const RAISED: Bytes = Bytes::from_static(&[1]);

/// The alarms that are up, by member.
pub fn alarms(view: &dyn View) -> Result<Vec<Alarm>, Fault> {
    let (from, to) = keys::alarm_bounds();
    view.scan(from, to).map(|row| keys::read_alarm(&row?.0)).collect()
}

/// Whether any member is out of space.
pub(crate) fn is_out_of_space(alarms: &[Alarm]) -> bool {
    alarms.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace)
}
