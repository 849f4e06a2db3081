//! A member's background tasks. They run on the first client thread.
//!
//! - `auto_compaction`, `quota_compaction`: how long history is retained.
//! - `quota_alarm`, `quota_advice`: the alarm of the storage quota, and an early warning.
//! - `quota_usage`: measures the prefixes that have quotas.
//! - `member_comparison`: corruption checks. `repair`: what a member does about a damaged engine.
//! - `intact_members`: which members have no damage, for the planner at cluster version 6.
//! - `handover`: gives up leadership while this member's disk is full.
//! - `events`, `history_id`, `lease_end_limit`: record events, the history ID and the limit for deletes in the log.
//! - `certificates`: reloads them, and warns before they expire.
//! - `old_leader`: refuses a rolling upgrade of a cluster that is below the baseline version.
//! - `readiness`: detects the end of the startup. `copiers`: runs the copies of splits and merges.
//!
//! A task that retries after a failure reports to [`crate::duties`]. One with a long period uses [`crate::timers`].

use std::sync::Arc;

use tokio::sync::watch;

use crate::request::RequestPath;
use crate::shared::mailbox::Mailbox;
use crate::state::MemberState;

pub mod auto_compaction;
pub mod certificates;
mod copiers;
mod events;
mod handover;
mod history_id;
mod intact_members;
mod lease_end_limit;
mod member_comparison;
mod name_lookups;
mod old_leader;
mod peer_address;
mod quota_advice;
mod quota_alarm;
mod quota_compaction;
mod quota_usage;
mod readiness;
mod repair;
mod revision_gaps;
mod saved_timers;

/// Spawns the background tasks of a member on the current runtime. They run until `stop` changes.
pub fn spawn_all(path: &RequestPath, mailbox: &Arc<Mailbox>, stop: &watch::Receiver<bool>) {
    let (state, config) = (&path.state, &path.state.config);
    // These concern the member itself, which may need them to reach the baseline.
    tokio::spawn(readiness::Startup::new(state, mailbox).follow(stop.clone()));
    tokio::spawn(old_leader::run(Arc::clone(state), Arc::clone(mailbox), stop.clone()));
    tokio::spawn(revision_gaps::run(Arc::clone(&state.stores), Arc::clone(mailbox), stop.clone()));
    tokio::spawn(saved_timers::run(Arc::clone(state), stop.clone()));
    tokio::spawn(repair::Repair::new(path).run(stop.clone()));
    tokio::spawn(handover::LeaderTransfer::new(path, mailbox).run(stop.clone()));
    tokio::spawn(certificates::keep_current(Arc::clone(&state.certificates), Arc::clone(&state.duties), stop.clone()));
    tokio::spawn(name_lookups::run(Arc::clone(state), stop.clone()));
    tokio::spawn(peer_address::AddressCheck::new(state).run(stop.clone()));
    if let Some(keys) = state.access.token_keys() {
        tokio::spawn(keys.keep_current(Arc::clone(&state.duties), stop.clone()));
    }
    // It completes a restore, and waits for the baseline itself.
    tokio::spawn(history_id::run(Arc::clone(state), Arc::clone(&path.writer), stop.clone()));
    // It also reclaims disk space, without which the raise may not be applied.
    tokio::spawn(quota_alarm::QuotaAlarm::new(path).run(stop.clone()));

    spawn_duty(state, quota_usage::QuotaUsage::new(path).run(stop.clone()));
    spawn_duty(state, intact_members::run(Arc::clone(state), Arc::clone(&path.topology_editor), stop.clone()));
    spawn_duty(state, lease_end_limit::run(Arc::clone(state), Arc::clone(&path.node), stop.clone()));
    spawn_duty(state, events::EventRecorder::new(path).run(stop.clone()));
    spawn_duty(state, quota_advice::QuotaAdvisor::new(state).run(config.auto_compaction, stop.clone()));
    spawn_duty(state, copiers::run(Arc::clone(&path.member), Arc::clone(&state.stores), stop.clone()));
    spawn_duty(state, Arc::clone(&path.members).promote_new_members(stop.clone()));
    if let Some(policy) = config.auto_compaction {
        spawn_duty(state, auto_compaction::CompactionTask::new(path).run(policy, stop.clone()));
    } else if !config.keeps_history {
        spawn_duty(state, quota_compaction::QuotaCompaction::new(path).run(stop.clone()));
    }
    if let Some(interval) = config.corrupt_check_interval {
        spawn_duty(state, member_comparison::Comparer::new(path).run(interval, stop.clone()));
    }
}

/// Spawns a task that begins once the member has reached the baseline version, and a restored cluster has completed its
/// first start. Until then it ends with the runtime.
pub fn spawn_duty(state: &Arc<MemberState>, task: impl Future<Output = ()> + Send + 'static) {
    let state = Arc::clone(state);
    let task = Box::pin(task);
    tokio::spawn(async move {
        state.member_list.wait_for_baseline().await;
        state.wait_for_restore().await;
        task.await;
    });
}
