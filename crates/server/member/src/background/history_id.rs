//! Commits the history ID of a new, restored or upgraded cluster (decision 0049), and stops a member whose partitions
//! were restored from other data than its cluster (decision 0075).
//!
//! Invariant: the state machine keeps the first ID, so consecutive leaders may each propose one.

use std::sync::Arc;
use std::time::Duration;

use mvcc::{Command, ReplicationChange};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::duties::Duty;
use crate::errors::Error;
use crate::request::history_id::restore::{self, Progress};
use crate::request::{Context, Writer, history_id};
use crate::state::MemberState;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_BACKOFF: Duration = Duration::from_millis(250);

/// Runs until the cluster has a history ID and any restore is complete, or `stop` changes.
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
    state.member_list.wait_for_baseline().await;
    while history_id::applied(state)?.is_none() {
        let is_leader = state.node_status.look(|status| status.leader) == Some(state.me);
        if is_leader {
            match propose(state, writer).await {
                Ok(()) => continue,
                Err(error) => state.duties.on_failure(Duty::CommitHistoryId, &error),
            }
        }
        sleep(if is_leader { RETRY_BACKOFF } else { POLL_INTERVAL }).await;
    }
    loop {
        match restore::progress(state)? {
            Progress::Complete => return Ok(()),
            Progress::Pending => sleep(POLL_INTERVAL).await,
            Progress::Diverged(fault) => {
                state.failure.request_stop(fault);
                return Ok(());
            }
        }
    }
}

async fn propose(state: &MemberState, writer: &Writer) -> Result<(), Error> {
    restore::start(state, writer).await?;
    let command = Command::Replication(Box::new(ReplicationChange::History(history_id::random())));
    writer.write(&Context::MEMBER, &command).await.map(drop)
}
