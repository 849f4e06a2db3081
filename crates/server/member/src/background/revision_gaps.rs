//! Advances this member's frontier past revisions that were allocated but never used.
//!
//! Serializable reads use the frontier ([`node::revision_oracle::Frontier`]) when there is no leader to query, and on a
//! learner.
//!
//! Invariant: without a gap there is no timer and no message.

use std::sync::Arc;
use std::time::Duration;

use base::GroupId;
use tokio::sync::watch;

use crate::shared::mailbox::Mailbox;
use crate::store::Stores;

/// Most gaps are commands in flight. Only a gap that lasts this long triggers a read barrier.
const GAP_TIMEOUT: Duration = Duration::from_millis(100);

/// Runs until `stop` changes.
pub(crate) async fn run(stores: Arc<Stores>, mailbox: Arc<Mailbox>, mut stop: watch::Receiver<bool>) {
    let follow = async {
        loop {
            let Some(gap) = stores.freshness.gap() else {
                stores.freshness.gap_found.notified().await;
                continue;
            };
            tokio::time::sleep(GAP_TIMEOUT).await;
            if stores.freshness.gap() == Some(gap) {
                pass(&stores, &mailbox, stores.freshness.with(|freshness| freshness.readable().collect())).await;
            }
        }
    };
    tokio::select! {
        () = follow => {}
        _ = stop.changed() => {}
    }
}

/// Waits until these local partitions have applied everything acknowledged before the call; returns false if that
/// times out. It bypasses the node client, which rejects a learner's reads.
pub(super) async fn pass(stores: &Stores, mailbox: &Arc<Mailbox>, groups: Vec<GroupId>) -> bool {
    mailbox.read_partitions(groups.clone()).await.map(|revision| stores.freshness.completed(&groups, revision)).is_ok()
}
