//! Takes the frontier of this member past revisions that were given out and never used.
//!
//! Serializable reads use the frontier ([`node::revision_oracle::Frontier`]) when there is no leader to ask, and on a
//! learner.
//!
//! Invariant: without a gap there is no timer and no message.

use std::sync::Arc;
use std::time::Duration;

use placement::Reach;
use tokio::sync::watch;

use crate::shared::mailbox::Mailbox;
use crate::store::Stores;

/// Most gaps are commands on their way. Only one that lasts this long gets a read barrier.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs until `stop` changes.
pub(crate) async fn run(stores: Arc<Stores>, mailbox: Arc<Mailbox>, mut stop: watch::Receiver<bool>) {
    let follow = async {
        loop {
            let Some(gap) = stores.gap() else {
                stores.gap_found.notified().await;
                continue;
            };
            tokio::time::sleep(PAUSE).await;
            if stores.gap() == Some(gap) {
                pass(&stores, &mailbox).await;
            }
        }
    };
    tokio::select! {
        () = follow => {}
        _ = stop.changed() => {}
    }
}

/// Waits until all partitions have what was confirmed before; false if that takes too long. It does not go through the
/// node client, which rejects a learner's reads.
pub(super) async fn pass(stores: &Stores, mailbox: &Arc<Mailbox>) -> bool {
    let groups = stores.groups(Reach::All);
    mailbox.read_partitions(groups.clone()).await.map(|revision| stores.completed(&groups, revision)).is_ok()
}
