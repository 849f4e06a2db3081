//! Stores the [limit for deletes](crate::memory::delete_bytes_max) of this member in the groups that it leads, as the
//! limit for the end of a lease. Unlike a delete, an expiry cannot be refused before it is proposed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::GroupId;
use base::limits::DELETE_BYTES_MAX;
use mvcc::Command;
use tokio::sync::watch;
use tracing::info;

use crate::clock;
use crate::duties::Duty;
use crate::errors::Error;
use crate::memory::delete_bytes_max;
use crate::request::NodeClient;
use crate::state::MemberState;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until `stop` changes.
pub(super) async fn run(state: Arc<MemberState>, node: Arc<NodeClient>, mut stop: watch::Receiver<bool>) {
    let follow = async {
        let mut current = BTreeSet::new();
        let mut limit = delete_bytes_max();
        loop {
            clock::next_poll(POLL_INTERVAL).await;
            if limit != delete_bytes_max() {
                limit = delete_bytes_max();
                current.clear();
            }
            let led = BTreeSet::from_iter(state.node_status.led());
            current = &current & &led;
            let mut result = Ok(());
            for group in &led - &current {
                match update(&state, &node, group).await {
                    Ok(is_current) => current.extend(is_current.then_some(group)),
                    Err(error) => result = Err(format!("group {group}: {error}")),
                }
            }
            state.duties.record(Duty::SetLeaseEndLimit, &result);
        }
    };
    tokio::select! {
        _ = follow => {}
        _ = stop.changed() => {}
    }
}

/// Proposes the limit if the group has another one. Returns whether it had this one already.
async fn update(state: &MemberState, node: &NodeClient, group: GroupId) -> Result<bool, Error> {
    let bytes = delete_bytes_max().unwrap_or(DELETE_BYTES_MAX);
    let stored = mvcc::lease_end_limit(&*state.stores.of(group)?.view())?;
    if stored != bytes {
        node.propose(group, Command::LeaseEndLimit(bytes.try_into().unwrap_or(u32::MAX)).encode()).await?;
        info!(%group, bytes, "set the limit for the end of a lease");
    }
    Ok(stored == bytes)
}
