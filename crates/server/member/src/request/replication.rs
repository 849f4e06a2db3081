//! The progress of backups and of a standby, and the fence of a planned switch (decisions 0046 and 0072).
//!
//! Invariants: a lag is computed from the time of the last report, so it grows while none arrives. A linearizable read
//! that begins after the commit of a switch is refused, unless its caller is exempt.

use std::sync::Arc;
use std::time::Duration;

use api::sinew::v1 as pb;
use base::{Consistency, HistoryId, Revision};
use mvcc::{Command, CopyProgress, OutcomeResult, Replication, ReplicationChange};
use procedures::consistency::Recency;
use procedures::read::ReadView;

use super::{Authorizer, BlockingReads, Context, NodeClient, OnLearner, Writer, history_id};
use crate::clock;
use crate::errors::{self, Denial, Error};
use crate::state::MemberState;

/// The longest name of an archive.
const ARCHIVE_BYTES_MAX: usize = 1024;
/// The text of a failure is truncated to this length.
const FAILURE_BYTES_MAX: usize = 1024;
/// A standby that has never had a report needs attention after this time.
const FIRST_REPORT_MS_MAX: u64 = 60_000;
/// How long a fence waits for the keys of ended leases to be deleted. It is below the default command timeout.
const LEASE_ENDS_TIMEOUT: Duration = Duration::from_secs(4);
const LEASE_ENDS_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Records progress, and sets the fence.
pub struct ReplicationEditor {
    pub(super) state: Arc<MemberState>,
    pub(super) node: Arc<NodeClient>,
    pub(super) writer: Arc<Writer>,
    pub(super) blocking: Arc<BlockingReads>,
}

impl ReplicationEditor {
    /// Waits until this member has applied every earlier change, and the history ID.
    pub async fn catch_up(&self) -> Result<(), Error> {
        self.node.read_point(OnLearner::Reject).await?;
        history_id::settled(&self.state).await.map(drop)
    }

    /// Records the progress of a backup, or of this standby.
    pub async fn report(&self, context: &Context, report: pb::CopyProgress) -> Result<(), Error> {
        let pb::CopyProgress { archive, revision, lag_ms, lag_ms_max, failure, source_history_id, .. } = report;
        if archive.len() > ARCHIVE_BYTES_MAX || archive.contains(char::is_control) {
            return Err(Error::invalid(format!(
                "sinew: the name of an archive has at most {ARCHIVE_BYTES_MAX} bytes, and no control characters"
            )));
        }
        let unix_ms = clock::unix_ms().saturating_sub(lag_ms);
        let progress = CopyProgress { revision: Revision(revision), unix_ms, lag_ms_max };
        let change = match archive.is_empty() {
            true => ReplicationChange::StandbyReport(progress, one_line(&failure), HistoryId::new(source_history_id)),
            false => ReplicationChange::BackupReport(archive, progress, one_line(&failure)),
        };
        self.change(context, change, || {
            let most = Replication::BACKUPS_MAX;
            Error::precondition(format!("sinew: there are already {most} backups; see `sinew backup forget`"))
        })
        .await
    }

    /// Removes the progress and the failure of a backup.
    pub async fn forget(&self, context: &Context, archive: String) -> Result<(), Error> {
        let missing = format!("sinew: there is no backup to {archive:?}; `sinew status` lists the backups");
        self.change(context, ReplicationChange::Forget(archive), || Error::not_found(missing)).await
    }

    /// Sets the fence, and returns its number. Afterwards no key changes any more.
    pub async fn set_fence(&self, context: &Context, standby: u64, history: Option<HistoryId>) -> Result<u64, Error> {
        self.refuse_on_standby()?;
        let change = ReplicationChange::NumberedFence(standby, history);
        let conflict = || Error::precondition("sinew: this cluster is fenced for another one; see `sinew status`");
        self.change(context, change, conflict).await?;
        // It is read before the wait, which says nothing about the leases that end before a later fence.
        let number = self.fence_number()?;
        tokio::time::timeout(LEASE_ENDS_TIMEOUT, self.leases_have_ended()).await.unwrap_or_else(|_| {
            Err(Error::conflict("sinew: the cluster is fenced, but still deletes the keys of ended leases: retry"))
        })?;
        Ok(number)
    }

    /// Commits the switch to `standby`, and returns the number of the fence. Fails if that is not the given one.
    pub async fn commit(
        &self,
        context: &Context,
        standby: u64,
        history: Option<HistoryId>,
        number: Option<u64>,
    ) -> Result<u64, Error> {
        let lifted = || Error::precondition("sinew: the fence was lifted, so the target remains a standby");
        self.change(context, ReplicationChange::NumberedCommit(standby, history, number), lifted).await?;
        self.fence_number()
    }

    /// Lifts the fence, and returns the number that it had.
    pub async fn lift_fence(&self, context: &Context, is_forced: bool) -> Result<u64, Error> {
        self.refuse_on_standby()?;
        let committed = || {
            Error::precondition(
                "sinew: the switch is committed, so the target may accept writes at any moment: repeat `sinew migrate \
                 --finish`, or stop the target for good and add --force",
            )
        };
        if is_forced {
            self.change(context, ReplicationChange::Commit(None), committed).await?;
        }
        self.change(context, ReplicationChange::Fence(None), committed).await?;
        self.fence_number()
    }

    fn refuse_on_standby(&self) -> Result<(), Error> {
        match self.state.stores.is_importing() {
            true => Err(Error::precondition("sinew: a standby cannot be fenced, because its import continues")),
            false => Ok(()),
        }
    }

    fn fence_number(&self) -> Result<u64, Error> {
        Ok(Replication::load(&*self.state.stores.cluster())?.fence_number)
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
        match self.writer.write(context, &Command::Replication(Box::new(change))).await? {
            (_, OutcomeResult::Replication(is_accepted)) => is_accepted.ok_or_else(refusal),
            _ => Err(errors::mismatched_response()),
        }
    }
}

impl Authorizer {
    /// Fails if this member has applied the commit of a switch. The tools that finish and verify it are exempt.
    pub fn check_switch(&self, context: &Context) -> Result<(), Error> {
        if self.state.access.state.is_superseded() && !self.remains_exempt(context) {
            return Err(Denial::Superseded.into());
        }
        Ok(())
    }

    /// Passes on the result of a read, unless a switch was committed before the read began.
    pub(super) async fn unless_superseded<T>(
        &self,
        context: &Context,
        recency: Recency,
        result: Result<T, Error>,
    ) -> Result<T, Error> {
        // A rejection may be outdated too: a revision of the new cluster is in the future of this one.
        let describes_data = matches!(result, Ok(_) | Err(Error::Rejected(_)));
        let access = &self.state.access.state;
        if !access.is_fenced() || !describes_data || accepts_old_data(recency) || self.remains_exempt(context) {
            return result;
        }
        if !access.is_superseded() {
            // The barrier of a partition includes the fence, but not the commit.
            Box::pin(self.node.read_point(OnLearner::Serve)).await?;
        }
        self.check_switch(context).and(result)
    }
}

/// Whether a read is content with the data before a switch, however long ago that was.
const fn accepts_old_data(recency: Recency) -> bool {
    match recency.level {
        Some(Consistency::Eventual | Consistency::Snapshot) => true,
        Some(Consistency::Strong | Consistency::Bounded(_) | Consistency::Session(_)) => false,
        None => recency.serializable,
    }
}

/// The state that this member has applied.
pub fn replication_status(state: &MemberState) -> Result<pb::ReplicationStatusResponse, Error> {
    let stored = Replication::load(&*state.stores.cluster())?;
    let standby_since = state.stores.is_importing().then_some(state.started_unix_ms);
    Ok(describe(stored, standby_since, clock::unix_ms()))
}

/// `standby_since` is the time from which a standby without any report counts its lag.
fn describe(stored: Replication, standby_since: Option<u64>, now_ms: u64) -> pb::ReplicationStatusResponse {
    let copy = |archive: String, CopyProgress { revision, unix_ms, lag_ms_max }| {
        let lag_ms = now_ms.saturating_sub(unix_ms);
        let problem = if lag_ms > lag_ms_max { problem(&archive, revision, unix_ms) } else { String::new() };
        let failure = stored.failures.get(&archive).cloned().unwrap_or_default();
        let source_history_id = stored.source_history.filter(|_| archive.is_empty()).map_or(0, HistoryId::get);
        pb::CopyProgress { archive, revision: revision.0, lag_ms, lag_ms_max, problem, failure, source_history_id }
    };
    let unreported = |unix_ms| CopyProgress { revision: Revision(0), unix_ms, lag_ms_max: FIRST_REPORT_MS_MAX };
    let backups = stored.backups.into_iter().filter(|(name, _)| !name.starts_with(api::STANDBY_COPY_PREFIX));
    pb::ReplicationStatusResponse {
        backups: backups.map(|(archive, progress)| copy(archive, progress)).collect(),
        standby: standby_since.map(|since| copy(String::new(), stored.standby.unwrap_or(unreported(since)))),
        fenced_for: stored.fenced_for.unwrap_or(0),
        history_id: stored.history.map_or(0, HistoryId::get),
        source_history_id: stored.source_history.map_or(0, HistoryId::get),
        fenced_for_history_id: stored.fenced_for_history.map_or(0, HistoryId::get),
        fence_number: stored.fence_number,
        is_committed: stored.is_committed,
    }
}

/// The text of a failure as it is stored. Refusing a long or unprintable one would hide the failure.
fn one_line(failure: &str) -> String {
    let kept = &failure[..failure.floor_char_boundary(FAILURE_BYTES_MAX)];
    kept.split(char::is_control).filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")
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
