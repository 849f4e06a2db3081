//! Promotes new members to voters as soon as they have caught up.

use std::sync::Arc;
use std::time::Duration;

use kernel::Status as GroupStatus;
use node::Reconfiguration;
use tokio::sync::watch;
use tracing::{debug, info};

use crate::request::Gateway;
use crate::shared::member_list::Member;
use crate::shared::node_status::learns;

/// How often the leader looks for learners that may vote.
const LOOK: Duration = Duration::from_millis(250);

/// Promotes learners that were added as future voters, while this member leads, until `stop` changes.
pub(crate) async fn promote_learners(gateway: Gateway, mut stop: watch::Receiver<bool>) {
    let context = Arc::clone(&gateway.context);
    let me = context.member_list.me().id;
    loop {
        tokio::select! {
            () = tokio::time::sleep(LOOK) => {}
            _ = stop.changed() => return,
        }
        let idle = |status: &GroupStatus| status.leader != Some(me) || status.membership.learners.is_empty();
        if context.node_status.look(idle) {
            continue;
        }
        for Member { id, .. } in context.member_list.members().into_iter().filter(|member| member.promotes) {
            if context.node_status.look(|status| learns(status, id)) {
                match gateway.reconfigure(Reconfiguration::Promote(id)).await {
                    Ok(()) => info!(id = %format_args!("{:x}", id.0), "the new member has the data and votes"),
                    // Retried in the next iteration.
                    Err(response) => debug!(?response, "the new member does not vote yet"),
                }
            }
        }
    }
}
