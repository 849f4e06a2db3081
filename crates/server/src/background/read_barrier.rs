//! Keeps a recent revision at which all partitions are complete on this member.
//!
//! A partition that nobody writes to says nothing about the present. So after writes the member asks for a read barrier
//! over all partitions; serializable reads use its revision when there is no leader to ask, and on a learner.
//!
//! Invariant: without writes there is no timer and no message.

use std::time::Duration;

use node::{Request, Response};
use placement::Reach;
use tokio::sync::watch;

use crate::gateway::Gateway;
use crate::shared::mailbox::Answer;

/// The time between two barriers, at least.
const PAUSE: Duration = Duration::from_secs(1);

/// Runs until `stop` changes.
pub(crate) async fn run(gateway: Gateway, mut stop: watch::Receiver<bool>) {
    let stores = &gateway.context.stores;
    let follow = async {
        while stores.has_several() {
            let is_passed = pass(&gateway).await;
            tokio::time::sleep(PAUSE).await;
            if is_passed {
                stores.written.notified().await;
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
    let answer = gateway.mailbox.ask(Request::ReadAcross { groups: groups.clone() }).answer().await;
    let Some(Answer::Node(Response::ReadReadyAt(revision))) = answer else { return false };
    gateway.context.stores.completed(&groups, revision);
    true
}
