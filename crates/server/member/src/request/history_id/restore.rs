//! The first start of a restored cluster (decision 0075). Its leader has every member check its data, and raises the
//! revision by its clock. It commits the history ID afterwards, which marks these steps as complete.
//!
//! Invariant: once [`MemberState::is_restoring`] is false, the replicas of this member are those of the cluster, and
//! have no revision that an earlier restore may have used. Every step can be repeated, also by another leader.

use base::{Fault, GroupId, Revision};
use mvcc::metadata::replication::restore::Restore;
use mvcc::snapshot::restore::first_revision;
use mvcc::{Command, Compact, Replication, ReplicationChange};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::POLL_INTERVAL;
use crate::clock;
use crate::errors::Error;
use crate::request::{Context, OnLearner, Writer};
use crate::state::MemberState;

/// How far the start of a restored cluster has come on this member.
#[derive(Debug)]
pub(crate) enum Progress {
    /// It is complete, or the cluster was not restored.
    Complete,
    /// The leader has steps left, or this member has not applied them.
    Pending,
    /// A partition of this member was restored from other data than group 0, so the member must stop.
    Diverged(Fault),
}

impl MemberState {
    /// Whether clients and duties must wait, because the cluster was restored and has not completed its first start.
    /// That start itself uses the node client, the writer and the holders, which therefore cannot wait.
    pub fn is_restoring(&self) -> bool {
        // Requests report a damaged store themselves, and its repair must not wait.
        !self.was_ready() && matches!(progress(self), Ok(Progress::Pending | Progress::Diverged(_)))
    }

    /// Waits until this member is no longer [restoring](Self::is_restoring).
    pub(crate) async fn wait_for_restore(&self) {
        while self.is_restoring() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Holds a request until this member is no longer [restoring](Self::is_restoring), or the request times out.
    pub async fn admit_after_restore(&self) -> Result<(), Error> {
        timeout(self.config.request_timeout(), self.wait_for_restore()).await.map_err(|_| {
            Error::unavailable(
                "sinew: the restored cluster has not completed its first start, which needs a majority of the members \
                 and of the replicas of each partition: retry",
            )
        })
    }
}

/// Reads the progress from the local replicas.
pub(crate) fn progress(state: &MemberState) -> Result<Progress, Fault> {
    let cluster = state.stores.cluster();
    let Some(restore) = Restore::load(&*cluster)? else { return Ok(Progress::Complete) };
    if Replication::load(&*cluster)?.history.is_none() {
        return Ok(Progress::Pending);
    }
    let floor = restore.revision.filter(|_| restore.is_confirmed);
    let mut progress = Progress::Complete;
    for store in state.stores.each().into_values() {
        let view = store.view();
        let Some(own) = Restore::load(&*view)? else { continue };
        // A member that starts late may receive group 0 as a snapshot, and so never apply the check in its log.
        if let Err(fault) = own.check_source(restore.source) {
            return Ok(Progress::Diverged(fault));
        }
        // A watch that begins before the compaction would pass it without an error.
        if state.stores.is_live(store.space().group()) && Some(mvcc::state(&*view)?.compacted) < floor {
            progress = Progress::Pending;
        }
    }
    Ok(progress)
}

/// Performs the steps that precede the history ID, if the cluster was restored. For the leader of group 0.
pub(crate) async fn start(state: &MemberState, writer: &Writer) -> Result<(), Error> {
    // After this barrier, an unused cluster has chosen its version, and the steps of earlier leaders are applied.
    writer.node.read_point(OnLearner::Reject).await?;
    let Some(restore) = Restore::load(&*state.stores.cluster())? else { return Ok(()) };
    let revision = if restore.is_confirmed { restore.revision } else { confirm(state, writer, restore).await? };
    match revision {
        Some(revision) if state.stores.routing.has_several() => raise_partitions(state, writer, revision).await,
        Some(_) | None => Ok(()),
    }
}

/// Has all members check their source, and returns the revision at which the cluster begins. With one partition, the
/// same command raises the revision.
async fn confirm(state: &MemberState, writer: &Writer, restore: Restore) -> Result<Option<Revision>, Error> {
    let revision = restore.revision.map(|restored| first_revision(restored, clock::unix_ms()));
    if let Some(revision) = revision
        && Some(revision) == restore.revision
    {
        warn!(
            %revision,
            "the clock of this member does not raise the restored revision: check the clock. Another restore of this \
             snapshot would repeat revisions and fencing tokens, unless it has a higher --bump-revision"
        );
    }
    let command = Command::Replication(Box::new(ReplicationChange::Restored(restore.source, revision)));
    if state.member_list.cluster_version() < command.since() {
        warn!(
            "the restored cluster starts at the previous cluster version, so the data of its members is not compared"
        );
        if revision.is_some() && !state.stores.routing.has_several() {
            warn!(
                "its revision is not raised either. Another restore of this snapshot would repeat revisions and \
                 fencing tokens, unless it has a higher --bump-revision"
            );
        }
        return Ok(revision);
    }
    writer.write(&Context::MEMBER, &command).await?;
    // The delayed command of an earlier leader may have come first.
    let revision = Restore::load(&*state.stores.cluster())?.and_then(|confirmed| confirmed.revision);
    if let Some(revision) = revision {
        info!(%revision, "the restored cluster begins at this revision");
    }
    Ok(revision)
}

/// Makes the revision oracle continue after `revision`, and compacts every partition above that.
async fn raise_partitions(state: &MemberState, writer: &Writer, revision: Revision) -> Result<(), Error> {
    // The first reservation must cover the revisions that the oracle has issued without one.
    if mvcc::reserved_revisions(&*state.stores.cluster())?.is_none() {
        return Err(Error::unavailable("sinew: the revision oracle has not reserved any revisions yet"));
    }
    // The writer would add the number of partition rules, and the oracle recognizes only the plain command.
    writer.node.propose(GroupId::META, Command::ReserveRevisions(revision).encode()).await?;
    // An earlier attempt may have compacted only some partitions. A higher floor reaches all.
    let floor = writer.node.skip_revisions().await?;
    if floor < revision {
        return Err(Error::unavailable(format!("sinew: the revision oracle is at {floor} instead of {revision}")));
    }
    writer.write(&Context::MEMBER, &Command::Compact(Compact { revision: floor })).await.map(drop)
}
