//! Commits the history ID of a new, restored or upgraded cluster (decision 0049).
//!
//! Invariant: the state machine keeps the first ID, so consecutive leaders may each propose one.

use std::sync::Arc;
use std::time::Duration;

use base::ClusterVersion;
use mvcc::{Command, ReplicationChange};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::duties::Duty;
use crate::errors::Error;
use crate::request::{Context, Writer, history_id};
use crate::state::MemberState;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_BACKOFF: Duration = Duration::from_millis(250);

/// Runs until the cluster has a history ID, or `stop` changes.
pub(super) async fn run(state: Arc<MemberState>, writer: Arc<Writer>, mut stop: watch::Receiver<bool>) {
    tokio::select! {
        result = commit(&state, &writer) => match result {
            Ok(()) => state.duties.on_success(Duty::CommitHistoryId),
            Err(error) => {
                state.duties.on_lasting_failure(Duty::CommitHistoryId, &format!("{error}; the next start retries"));
            }
        },
        _ = stop.changed() => {}
    }
}

async fn commit(state: &MemberState, writer: &Writer) -> Result<(), Error> {
    while history_id::applied(state)?.is_none() {
        let is_leader = state.node_status.look(|status| status.leader) == Some(state.me);
        if is_leader && state.member_list.cluster_version() >= ClusterVersion::HISTORY_ID {
            let command = Command::Replication(Box::new(ReplicationChange::History(history_id::random())));
            if let Err(error) = writer.write(&Context::MEMBER, &command).await {
                state.duties.on_failure(Duty::CommitHistoryId, &error);
                sleep(RETRY_BACKOFF).await;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
