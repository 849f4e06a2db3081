//! Commits the history ID of a new, restored or upgraded cluster (decision 0049).
//!
//! Invariant: the state machine keeps the first ID, so consecutive leaders may each propose one.

use std::sync::Arc;
use std::time::Duration;

use base::ClusterVersion;
use mvcc::{Command, ReplicationChange};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{debug, error};

use crate::errors::Error;
use crate::request::{Context, Writer, history_id};
use crate::state::MemberState;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_BACKOFF: Duration = Duration::from_millis(250);

/// Runs until the cluster has a history ID, or `stop` changes.
pub(super) async fn run(state: Arc<MemberState>, writer: Arc<Writer>, mut stop: watch::Receiver<bool>) {
    tokio::select! {
        result = commit(&state, &writer) => result.unwrap_or_else(|error| error!(%error, "cannot read the history ID")),
        _ = stop.changed() => {}
    }
}

async fn commit(state: &MemberState, writer: &Writer) -> Result<(), Error> {
    while history_id::applied(state)?.is_none() {
        let is_leader = state.node_status.look(|status| status.leader) == Some(state.me);
        if is_leader && state.member_list.cluster_version() >= ClusterVersion::HISTORY_ID {
            let command = Command::Replication(Box::new(ReplicationChange::History(history_id::random())));
            if let Err(error) = writer.write(&Context::MEMBER, &command).await {
                debug!(%error, "cannot commit the history ID; retrying");
                sleep(RETRY_BACKOFF).await;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
