//! Transfers leadership while this member has no disk space for its log.
//!
//! Such a member still follows the others' decisions, but applies nothing new. As the leader it could not respond to
//! any write, even one that a majority has persisted. Colocated partitions follow group 0; spread ones are transferred
//! by the node, which is told its condition. That happens earlier, as soon as the member refuses all writes, because
//! other members send their writes to a partition's leader. A member that [waits for an old leader](old_leader) to
//! raise the cluster version refuses all writes too.

use std::sync::Arc;
use std::time::Duration;

use node::{Condition, Event};
use tokio::sync::watch;
use tracing::warn;

use super::old_leader;
use crate::duties::Duty;
use crate::request::{NodeClient, RequestPath};
use crate::shared::disk_space::SpaceLevel;
use crate::shared::mailbox::Mailbox;
use crate::state::MemberState;

/// How long the log must have lacked space. Another member may be no better off, so leadership moves at most this
/// often.
const TRANSFER_DELAY: Duration = Duration::from_secs(2);

/// The task that transfers leadership to a member that is better off.
pub(super) struct LeaderTransfer {
    state: Arc<MemberState>,
    node: Arc<NodeClient>,
    mailbox: Arc<Mailbox>,
}

impl LeaderTransfer {
    pub(super) fn new(path: &RequestPath, mailbox: &Arc<Mailbox>) -> Self {
        Self { state: Arc::clone(&path.state), node: Arc::clone(&path.node), mailbox: Arc::clone(mailbox) }
    }

    /// Monitors the member until `stop` changes.
    pub(super) async fn run(self, mut stop: watch::Receiver<bool>) {
        let me = self.state.me;
        let (mut was_full, mut reported) = (false, Condition::Healthy);
        loop {
            tokio::select! {
                () = tokio::time::sleep(TRANSFER_DELAY) => {}
                _ = stop.changed() => return,
            }
            let is_full = !self.state.disk.log_has_space();
            let refuses_writes =
                is_full || self.state.disk.space_level() == SpaceLevel::Short || old_leader::is_followed(&self.state);
            let condition = if refuses_writes { Condition::RefusesWrites } else { Condition::Healthy };
            if condition != reported {
                reported = condition;
                self.mailbox.notify(Event::ConditionChanged(condition));
            }
            let mut transferred = Ok(());
            let is_leader =
                self.state.node_status.look(|status| status.leader == Some(me) && status.membership.nodes.len() > 1);
            if is_full && was_full && is_leader {
                warn!("no disk space for the log: transferring leadership to another member");
                transferred = self.node.move_leader(None).await;
            }
            self.state.duties.record(Duty::TransferLeadership, &transferred);
            was_full = is_full;
        }
    }
}
