//! A running member periodically records a new start, so that a copy of its data made before then can be recognized as
//! stale. See `storage::starts`.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tracing::debug;

use crate::duties::Duty;
use crate::peer::context::Shared;
use crate::peer::introduction::{self, HostMessage};

/// A copy is recognized if it is older than this, or than the latest start. The list of starts reaches back for 64
/// times this; a member that was away for longer cannot recognize a stale copy.
const INTERVAL: Duration = Duration::from_secs(3600);

/// Records a new start of this member at each interval, and announces it to all peers.
pub(super) async fn keep_renewing(shared: Rc<Shared>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        // Off this thread, which never waits for the disk.
        let starts = Arc::clone(&shared.starts);
        let renew = move || {
            let mut starts = starts.lock();
            starts.renew(introduction::start_id()).map(|()| starts.own().clone())
        };
        let latest = match tokio::task::spawn_blocking(renew).await {
            Ok(Ok(latest)) => latest,
            Ok(Err(fault)) => {
                shared.metrics.duties.on_lasting_failure(Duty::RecordStart, &format!("{fault}; retrying hourly"));
                continue;
            }
            // The runtime is shutting down.
            Err(_) => return,
        };
        shared.metrics.duties.on_success(Duty::RecordStart);
        shared.latest_starts.replace(latest.clone());
        let message = HostMessage::Starts(latest);
        for peer in shared.peers.borrow().values() {
            // If the queue is full, the peer gets an incomplete list, disconnects, and gets the whole list on the next
            // connection.
            let is_queued = introduction::words(&message).iter().all(|word| peer.put(word));
            if !is_queued {
                debug!("peer queue is full; the latest start will be sent on the next connection");
            }
            peer.flush();
        }
    }
}
