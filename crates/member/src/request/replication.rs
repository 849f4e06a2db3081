//! The progress of backups and of a standby, and the fence of a planned switch (decision 0046).
//!
//! Invariant: a lag is computed from the time of the last report, so it grows while none arrives.

use std::sync::Arc;
use std::time::Duration;

use api::sinew::v1 as pb;
use base::{ClusterVersion, Revision};
use mvcc::{Command, CopyProgress, OutcomeResult, Replication, ReplicationChange};
use node::read::ReadView;

use super::{BlockingReads, Context, Writer, reaches_version};
use crate::clock;
use crate::errors::{self, Error};
use crate::state::MemberState;

/// The longest name of an archive.
const ARCHIVE_BYTES_MAX: usize = 1024;
/// A standby that has never had a report needs attention after this time.
const FIRST_REPORT_MS_MAX: u64 = 60_000;
/// How long a fence waits for the keys of ended leases to be deleted. It is below the default command timeout.
const LEASE_ENDS_TIMEOUT: Duration = Duration::from_secs(4);
const LEASE_ENDS_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Records progress, and sets the fence.
pub struct ReplicationEditor {
    pub(super) state: Arc<MemberState>,
    pub(super) writer: Arc<Writer>,
    pub(super) blocking: Arc<BlockingReads>,
}

impl ReplicationEditor {
    /// Records the progress of a backup, or of this standby.
    pub async fn report(&self, context: &Context, report: pb::CopyProgress) -> Result<(), Error> {
        let pb::CopyProgress { archive, revision, lag_ms, lag_ms_max, .. } = report;
        if archive.len() > ARCHIVE_BYTES_MAX || archive.contains(char::is_control) {
            return Err(Error::invalid(format!(
                "sinew: the name of an archive has at most {ARCHIVE_BYTES_MAX} bytes, and no control characters"
            )));
        }
        let unix_ms = clock::unix_ms().saturating_sub(lag_ms);
        let progress = CopyProgress { revision: Revision(revision), unix_ms, lag_ms_max };
        let change = match archive.is_empty() {
            true => ReplicationChange::Standby(progress),
            false => ReplicationChange::Backup(archive, progress),
        };
        self.change(context, change, || {
            let most = Replication::BACKUPS_MAX;
            Error::precondition(format!("sinew: there are already {most} backups; see `sinew backup forget`"))
        })
        .await
    }

    /// Removes the progress of a backup.
    pub async fn forget(&self, context: &Context, archive: String) -> Result<(), Error> {
        let missing = format!("sinew: there is no backup to {archive:?}; `sinew status` lists the backups");
        self.change(context, ReplicationChange::Forget(archive), || Error::not_found(missing)).await
    }

    /// Commits the switch to `standby`, or revokes that.
    pub async fn commit(&self, context: &Context, standby: Option<u64>) -> Result<(), Error> {
        let lifted = || Error::precondition("sinew: the fence was lifted, so the target remains a standby");
        self.change(context, ReplicationChange::Commit(standby), lifted).await
    }

    /// Sets or lifts the fence. Once it is set, no key changes any more.
    pub async fn fence(&self, context: &Context, standby: Option<u64>) -> Result<(), Error> {
        if self.state.stores.is_importing() {
            return Err(Error::precondition("sinew: a standby cannot be fenced, because its import continues"));
        }
        let conflict = || {
            Error::precondition(match standby {
                Some(_) => "sinew: this cluster is fenced for another one; see `sinew status`",
                None => {
                    "sinew: the switch is committed, so the target may accept writes at any moment: repeat `sinew \
                     migrate --finish --fence-source`, or stop the target for good and add --force"
                }
            })
        };
        self.change(context, ReplicationChange::Fence(standby), conflict).await?;
        if standby.is_none() {
            return Ok(());
        }
        tokio::time::timeout(LEASE_ENDS_TIMEOUT, self.leases_have_ended()).await.unwrap_or_else(|_| {
            Err(Error::conflict("sinew: the cluster is fenced, but still deletes the keys of ended leases: retry"))
        })
    }

    /// With several partitions, a lease that ended before the fence may not have lost its keys yet.
    async fn leases_have_ended(&self) -> Result<(), Error> {
        while self.blocking.read(ReadView::Meta, mvcc::leases).await??.iter().any(|lease| lease.is_closing) {
            tokio::time::sleep(LEASE_ENDS_POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn change(
        &self,
        context: &Context,
        change: ReplicationChange,
        refusal: impl FnOnce() -> Error,
    ) -> Result<(), Error> {
        if !reaches_version(&self.state.member_list, ClusterVersion::REPLICATION).await {
            return Err(Error::precondition("sinew: this needs Sinew 0.4 on all members: finish the upgrade first"));
        }
        match self.writer.write(context, &Command::Replication(Box::new(change))).await? {
            (_, OutcomeResult::Replication(is_accepted)) => is_accepted.then_some(()).ok_or_else(refusal),
            _ => Err(errors::mismatched_response()),
        }
    }
}

/// The state that this member has applied.
pub fn replication_status(state: &MemberState) -> Result<pb::ReplicationStatusResponse, Error> {
    let stored = Replication::load(&*state.stores.cluster())?;
    let takes_reports = state.member_list.cluster_version() >= ClusterVersion::REPLICATION;
    let standby_since = (state.stores.is_importing() && takes_reports).then_some(state.started_unix_ms);
    Ok(describe(stored, standby_since, clock::unix_ms()))
}

/// `standby_since` is the time from which a standby without any report counts its lag.
fn describe(stored: Replication, standby_since: Option<u64>, now_ms: u64) -> pb::ReplicationStatusResponse {
    let copy = |archive: String, CopyProgress { revision, unix_ms, lag_ms_max }| {
        let lag_ms = now_ms.saturating_sub(unix_ms);
        let problem = if lag_ms > lag_ms_max { problem(&archive, revision, unix_ms) } else { String::new() };
        pb::CopyProgress { archive, revision: revision.0, lag_ms, lag_ms_max, problem }
    };
    let unreported = |unix_ms| CopyProgress { revision: Revision(0), unix_ms, lag_ms_max: FIRST_REPORT_MS_MAX };
    pb::ReplicationStatusResponse {
        backups: stored.backups.into_iter().map(|(archive, progress)| copy(archive, progress)).collect(),
        standby: standby_since.map(|since| copy(String::new(), stored.standby.unwrap_or(unreported(since)))),
        fenced_for: stored.fenced_for.unwrap_or(0),
    }
}

fn problem(archive: &str, revision: Revision, unix_ms: u64) -> String {
    let time = clock::utc(unix_ms / 1000);
    let backup_advice =
        "start `sinew backup run`, or read its log if it is running; if it is retired, run `sinew backup forget`";
    match (archive.is_empty(), revision.0 > 0) {
        (true, true) => format!("this standby lacks the source's changes since {time}: check `sinew migrate`"),
        (true, false) => "nothing copies changes into this standby: run `sinew migrate --from SOURCE`".to_owned(),
        (false, true) => format!("the backup to {archive} lacks the changes since {time}: {backup_advice}"),
        (false, false) => format!("the backup to {archive} has had no snapshot since {time}: {backup_advice}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lag_grows_without_reports_and_becomes_a_problem() {
        let reported = CopyProgress { revision: Revision(7), unix_ms: 1000, lag_ms_max: 500 };
        let check = |standby, since, now_ms| {
            let described = describe(Replication { standby, ..Replication::default() }, since, now_ms).standby?;
            Some((described.lag_ms, !described.problem.is_empty()))
        };
        assert_eq!(check(Some(reported), Some(0), 1500), Some((500, false)));
        assert_eq!(check(Some(reported), Some(0), 1501), Some((501, true)));
        assert_eq!(check(Some(reported), Some(0), 900), Some((0, false)), "another member's clock may be ahead");
        assert_eq!(check(Some(reported), None, 1501), None, "the import is finished");
        assert_eq!(check(None, Some(100), 60_100), Some((60_000, false)));
        assert_eq!(check(None, Some(100), 60_101), Some((60_001, true)));
    }
}
