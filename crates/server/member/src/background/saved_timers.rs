//! Saves the [timers](crate::timers) at intervals. A shutdown does not save them, so it loses as little as a crash.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::config::AutoCompaction;
use crate::duties::Duty;
use crate::state::MemberState;
use crate::timers::Timers;

/// Runs until `stop` changes.
pub(super) async fn run(state: Arc<MemberState>, mut stop: watch::Receiver<bool>) {
    let retention = match state.config.auto_compaction {
        Some(AutoCompaction::Periodic(retention)) => Some(retention),
        Some(AutoCompaction::Revisions(_)) | None => None,
    };
    let periods = [retention, state.config.scrub_interval, state.config.corrupt_check_interval];
    let Some(period) = periods.into_iter().flatten().min() else { return };
    while timeout(Timers::save_interval(period), stop.changed()).await.is_err() {
        let timers = Arc::clone(&state.timers);
        // The task fails only at shutdown.
        let Ok(saved) = tokio::task::spawn_blocking(move || timers.save()).await else { return };
        state.duties.record(Duty::SaveTimers, &saved);
    }
}
