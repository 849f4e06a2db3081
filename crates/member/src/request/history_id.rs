//! Draws the history ID, and waits for it (decision 0049). `background::history_id` commits the first one.
//!
//! Invariant: a cluster whose members all run and support history IDs is never reported to have none. A caller would
//! take it for an older release, and use weaker checks just after a restore.

use std::time::Duration;

use base::{ClusterVersion, HistoryId, NodeId};
use mvcc::Replication;
use tokio::time::{Instant, sleep};

use super::VERSION_POLL_INTERVAL;
use crate::clock;
use crate::errors::Error;
use crate::state::MemberState;

/// How long a request waits for the ID. It is below the default timeouts of commands and edges, which then retry.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// For this long after its start, a member expects the others to connect.
const CONNECT_TIMEOUT_MS: u64 = 4000;

/// A new ID.
pub(crate) fn random() -> HistoryId {
    HistoryId::new(clock::random().max(1)).expect("the number is at least 1")
}

/// The ID that this member has applied.
pub(crate) fn applied(state: &MemberState) -> Result<Option<HistoryId>, Error> {
    Ok(Replication::load(&*state.stores.cluster())?.history)
}

/// Like [`applied`], but waits for the ID if the cluster is about to get one. It does not wait for a member that is
/// down or runs an older release, because that may take days.
pub(super) async fn settled(state: &MemberState) -> Result<Option<HistoryId>, Error> {
    let deadline = Instant::now() + COMMIT_TIMEOUT;
    loop {
        let history = applied(state)?;
        if history.is_some() || !is_expected(state) {
            return Ok(history);
        }
        if Instant::now() >= deadline {
            return Err(Error::unavailable("sinew: the cluster has not committed its history ID yet: retry"));
        }
        sleep(VERSION_POLL_INTERVAL).await;
    }
}

fn is_expected(state: &MemberState) -> bool {
    let is_starting = state.started.elapsed() < Duration::from_millis(CONNECT_TIMEOUT_MS);
    let is_ready = |id: NodeId| match state.member_list.supported_by(id) {
        Some(supported) => supported >= ClusterVersion::HISTORY_ID && state.metrics.traffic.is_connected(id),
        None => is_starting,
    };
    state.member_list.cluster_version() >= ClusterVersion::HISTORY_ID
        || state.member_list.members().iter().all(|member| member.id == state.me || is_ready(member.id))
}
