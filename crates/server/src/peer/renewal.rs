//! A running member periodically records a new start, so that a copy of its data made before then can be recognized as
//! stale. See `storage::starts`.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tracing::{debug, warn};

use crate::mutex::Locked;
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
            let mut starts = starts.locked();
            starts.renew(introduction::start_id()).map(|()| starts.own().clone())
        };
        let latest = match tokio::task::spawn_blocking(renew).await {
            Ok(Ok(latest)) => latest,
            Ok(Err(fault)) => {
                warn!(%fault, "an old copy of this data could not be told from it for another hour");
                continue;
            }
            // The runtime is shutting down.
            Err(_) => return,
        };
        let said = HostMessage::Starts(latest);
        *shared.introduction.borrow_mut() = introduction::frames(&said);
        for peer in shared.peers.borrow().values() {
            // If the queue is full, the peer gets an incomplete list, disconnects, and gets the whole list on the next
            // connection.
            let is_said = introduction::words(&said).iter().all(|word| peer.put(word));
            if !is_said {
                debug!("a peer hears of the latest start at its next connection");
            }
            peer.flush();
        }
    }
}
