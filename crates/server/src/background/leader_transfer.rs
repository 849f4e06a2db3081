//! Hands leadership over while this member's log has no room on its disk.
//!
//! Such a member still follows what the others decide, but applies nothing new, since that must be in its own log. As
//! the leader it could answer no write, although a majority has it.

use std::sync::Arc;
use std::time::Duration;

use base::NodeId;
use tokio::sync::watch;
use tracing::{debug, warn};

use crate::request::{NodeClient, RequestPath};
use crate::shared::disk_space::DiskSpace;
use crate::shared::node_status::NodeStatus;
use crate::state::MemberState;

/// How long the log must have waited. Another member may be no better off, so leadership does not move more often.
const PATIENCE: Duration = Duration::from_secs(2);

/// The task that transfers leadership when the disk is full.
pub(super) struct StepBack {
    me: NodeId,
    node: Arc<NodeClient>,
    disk: Arc<DiskSpace>,
    node_status: Arc<NodeStatus>,
}

impl StepBack {
    pub(super) fn new(state: &MemberState, path: &RequestPath) -> Self {
        Self {
            me: state.member_list.me().id,
            node: Arc::clone(&path.node),
            disk: Arc::clone(&state.disk),
            node_status: Arc::clone(&state.node_status),
        }
    }

    /// Watches the log until `stop` changes.
    pub(super) async fn run(self, mut stop: watch::Receiver<bool>) {
        let me = self.me;
        let mut waited = false;
        loop {
            tokio::select! {
                () = tokio::time::sleep(PATIENCE) => {}
                _ = stop.changed() => return,
            }
            let waits = !self.disk.log_has_space();
            let leads = self.node_status.look(|status| status.leader == Some(me) && status.membership.nodes.len() > 1);
            if waits && waited && leads {
                warn!("the log has no room on its disk: another member is asked to lead");
                if let Err(status) = self.node.move_leader(None).await {
                    debug!(%status, "nobody else leads");
                }
            }
            waited = waits;
        }
    }
}
