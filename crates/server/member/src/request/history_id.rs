//! Draws the history ID, and waits for it (decision 0049). `background::history_id` commits the first one, after the
//! steps of [`restore`] if the cluster was restored.
//!
//! Invariant: a cluster is never reported to have no ID. A caller would take it for etcd, and use weaker
//! checks just after a restore.

pub(crate) mod restore;

use std::time::Duration;

use base::HistoryId;
use mvcc::Replication;
use tokio::time::{Instant, sleep};

use crate::clock;
use crate::errors::Error;
use crate::state::MemberState;

/// How long a request waits for the ID. It is below the default timeouts of commands and edges, which then retry.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A new ID.
pub(crate) fn random() -> HistoryId {
    HistoryId::new(clock::random().max(1)).expect("the number is at least 1")
}

/// The ID that this member has applied.
pub(crate) fn applied(state: &MemberState) -> Result<Option<HistoryId>, Error> {
    Ok(Replication::load(&*state.stores.cluster())?.history)
}

/// Like [`applied`], but waits until there is an ID.
pub(super) async fn settled(state: &MemberState) -> Result<HistoryId, Error> {
    let deadline = Instant::now() + COMMIT_TIMEOUT;
    loop {
        if let Some(history) = applied(state)? {
            return Ok(history);
        }
        if Instant::now() >= deadline {
            return Err(Error::unavailable("sinew: the cluster has not committed its history ID yet: retry"));
        }
        sleep(POLL_INTERVAL).await;
    }
}
