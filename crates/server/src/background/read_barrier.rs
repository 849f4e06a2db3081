//! Takes the frontier of this member past revisions that were given out and never used.
//!
//! Serializable reads use the frontier ([`node::revision_oracle::Frontier`]) when there is no leader to ask, and on a learner.
//!
//! Invariant: without a gap there is no timer and no message.

use std::time::Duration;

use node::{Request, Response};
use placement::Reach;
use tokio::sync::watch;

use crate::request::Gateway;
use crate::shared::mailbox::Answer;

/// Most gaps are commands on their way. Only one that lasts this long gets a read barrier.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs until `stop` changes.
pub(crate) async fn run(gateway: Gateway, mut stop: watch::Receiver<bool>) {
    let stores = &gateway.context.stores;
    let follow = async {
        while stores.has_several() {
            let Some(gap) = stores.gap() else {
                stores.gap_found.notified().await;
                continue;
            };
            tokio::time::sleep(PAUSE).await;
            if stores.gap() == Some(gap) {
                pass(&gateway).await;
            }
        }
    };
    tokio::select! {
        () = follow => {}
        _ = stop.changed() => {}
    }
}

/// Waits until all partitions have what was confirmed before; false if that takes too long. It does not go through the
/// gateway, which refuses a learner's reads.
pub(super) async fn pass(gateway: &Gateway) -> bool {
    let groups = gateway.context.stores.groups(Reach::All);
    let answer = gateway.mailbox.ask(Request::ReadPartitions { groups: groups.clone() }).answer().await;
    let Some(Answer::Node(Response::ReadReadyAt(revision))) = answer else { return false };
    gateway.context.stores.completed(&groups, revision);
    true
}
