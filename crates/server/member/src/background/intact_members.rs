//! Finds out for the planner which members have no damage, while the cluster version keeps that out of their reports.
//!
//! Invariant: a member is listed only if it has confirmed this in the last round.

use std::sync::Arc;
use std::time::Duration;

use base::ClusterVersion;
use tokio::sync::watch;

use crate::request::TopologyEditor;
use crate::state::MemberState;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until `stop` changes, or the reports name the damage.
pub(super) async fn run(state: Arc<MemberState>, editor: Arc<TopologyEditor>, mut stop: watch::Receiver<bool>) {
    while tokio::time::timeout(POLL_INTERVAL, stop.changed()).await.is_err() {
        if state.member_list.cluster_version() >= ClusterVersion::REPORTED_DAMAGE {
            return;
        }
        let is_planner = state.topology.get().is_managed && state.node_status.look(|it| it.leader == Some(state.me));
        let intact = if is_planner { editor.intact_members().await } else { None };
        state.damage.set_intact_members(intact.unwrap_or_default());
    }
}
