//! Hands leadership over while this member's log has no room on its disk.
//!
//! Such a member still follows what the others decide, but applies nothing new, since that must be in its own log. As
//! the leader it could answer no write, although a majority has it.

use std::time::Duration;

use tokio::sync::watch;
use tracing::{debug, warn};

use crate::request::Gateway;

/// How long the log must have waited. Another member may be no better off, so leadership does not move more often.
const PATIENCE: Duration = Duration::from_secs(2);

/// Watches the log until `stop` changes.
pub(crate) async fn run(gateway: Gateway, mut stop: watch::Receiver<bool>) {
    let context = &gateway.context;
    let me = context.member_list.me().id;
    let mut waited = false;
    loop {
        tokio::select! {
            () = tokio::time::sleep(PATIENCE) => {}
            _ = stop.changed() => return,
        }
        let waits = !context.disk.can_promise();
        let leads = context.node_status.look(|status| status.leader == Some(me) && status.membership.nodes.len() > 1);
        if waits && waited && leads {
            warn!("the log has no room on its disk: another member is asked to lead");
            if let Err(status) = gateway.move_leader(None).await {
                debug!(%status, "nobody else leads");
            }
        }
        waited = waits;
    }
}
