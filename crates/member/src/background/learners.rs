//! Promotes new members to voters as soon as they have caught up. In a managed cluster the planner does that.

use std::sync::Arc;
use std::time::Duration;

use kernel::Status as GroupStatus;
use node::Reconfiguration;
use tokio::sync::watch;
use tracing::{debug, info};

use crate::request::{NodeClient, RequestPath};
use crate::shared::member_list::Member;
use crate::shared::node_status::learns;
use crate::state::MemberState;

/// How often the leader checks for learners to promote.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The task that promotes learners.
pub(super) struct Promoter {
    state: Arc<MemberState>,
    node: Arc<NodeClient>,
}

impl Promoter {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self { state: Arc::clone(&path.state), node: Arc::clone(&path.node) }
    }

    /// Promotes learners that were added as future voters, while this member leads, until `stop` changes or the
    /// cluster is managed.
    pub(super) async fn run(self, mut stop: watch::Receiver<bool>) {
        let me = self.state.me;
        loop {
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                _ = stop.changed() => return,
            }
            if self.state.topology.get().is_managed {
                return;
            }
            let idle = |status: &GroupStatus| status.leader != Some(me) || status.membership.learners.is_empty();
            if self.state.node_status.look(idle) {
                continue;
            }
            for Member { id, .. } in self.state.member_list.members().into_iter().filter(|member| member.promotes) {
                if self.state.node_status.look(|status| learns(status, id)) {
                    match self.node.reconfigure(Reconfiguration::Promote(id)).await {
                        Ok(()) => info!(id = %format_args!("{:x}", id.0), "the new member was promoted to voter"),
                        // Retried in the next iteration.
                        Err(response) => debug!(?response, "the new member cannot be promoted yet"),
                    }
                }
            }
        }
    }
}
