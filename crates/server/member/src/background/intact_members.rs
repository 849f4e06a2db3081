//! Finds out for the planner which members have no damage, while the cluster version keeps that out of their reports.
//!
//! Invariant: a member is listed only if it has confirmed this in the last round.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::request::TopologyEditor;
use crate::state::MemberState;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until `stop` changes, or the reports name the damage.
pub(super) async fn run(state: Arc<MemberState>, editor: Arc<TopologyEditor>, mut stop: watch::Receiver<bool>) {
    while tokio::time::timeout(POLL_INTERVAL, stop.changed()).await.is_err() {
        let is_planner = state.topology.get().is_managed && state.node_status.look(|it| it.leader == Some(state.me));
        if !is_planner {
            state.damage.set_intact_members(Default::default());
            continue;
        }
        let Some(intact) = editor.intact_members().await else { return };
        state.damage.set_intact_members(intact);
    }
}
