//! What all steps of a migration use.

use std::cell::Cell;

use api::sinew::v1::{ImportStatusResponse, ReplicationStatusResponse};
use base::HistoryId;

use super::monitor::Monitor;
use super::settings::SettingsCopier;
use crate::snapshot::SnapshotFiles;
use crate::store::{Error, Store};

/// Prints a line to standard error, which concurrent steps share.
pub(super) type Print<'a> = &'a dyn Fn(&str) -> Result<(), Error>;

/// The history IDs of the two clusters. A source that is etcd, or below cluster version 5, has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Histories {
    pub(super) source: Option<HistoryId>,
    pub(super) target: Option<HistoryId>,
}

/// The two clusters, and the means to read snapshots and to report progress.
pub(super) struct Context<'a> {
    pub(super) source: Store,
    pub(super) target: &'a Store,
    pub(super) snapshots: &'static dyn SnapshotFiles,
    /// The last complete revision of the target, as far as this process knows.
    pub(super) cursor: Cell<i64>,
    /// The histories with which the present attempt began.
    pub(super) histories: Cell<Histories>,
    pub(super) monitor: Monitor<'a>,
    pub(super) settings: SettingsCopier<'a>,
    pub(super) print: Print<'a>,
}

impl Context<'_> {
    /// The state of the target's import.
    pub(super) async fn status(&self) -> Result<ImportStatusResponse, Error> {
        status(self.target).await
    }

    /// Prints a line of progress.
    pub(super) fn report(&self, line: &str) -> Result<(), Error> {
        (self.print)(line)
    }

    pub(super) async fn read_histories(&self) -> Result<Histories, Error> {
        let (source, target) = tokio::try_join!(self.source.history(), self.target.history())?;
        Ok(Histories { source, target })
    }

    /// Ends the attempt if a cluster was replaced, recovered or upgraded since it began. Any request may reconnect to
    /// another cluster with the same cluster ID, so this belongs between reading the source and changing the target.
    pub(super) async fn check_histories(&self) -> Result<(), Error> {
        let (before, now) = (self.histories.get(), self.read_histories().await?);
        if before == now {
            return Ok(());
        }
        let changed = if before.source == now.source { self.target } else { &self.source };
        Err(Error::Unavailable(format!("{} has a new history ID, so it must be checked again", changed.name())))
    }

    /// Whether this status of the source shows a fence for the target. A fence of release 0.4 names no history.
    pub(super) fn is_own_fence(&self, status: &ReplicationStatusResponse) -> bool {
        let history = HistoryId::new(status.fenced_for_history_id);
        status.fenced_for == self.target.id() && (history.is_none() || history == self.histories.get().target)
    }

    /// Whether the source is fenced for the target.
    pub(super) async fn is_fenced(&self) -> Result<bool, Error> {
        Ok(self.is_own_fence(&self.source.replication_status().await?))
    }

    /// Whether a switch to the target may be committed. A source of release 0.4, whose fences have no number, does not
    /// reveal it.
    pub(super) async fn may_be_committed(&self) -> Result<bool, Error> {
        let status = self.source.replication_status().await?;
        Ok(self.is_own_fence(&status) && (status.is_committed || status.fence_number == 0))
    }
}

/// The state of the import of `target`. Fails unless it is a standby or was one.
pub(super) async fn status(target: &Store) -> Result<ImportStatusResponse, Error> {
    match target.import_status().await? {
        Some(status) if status.importing || status.cursor > 0 => Ok(status),
        Some(_) => Err(Error::fatal(
            "the target is not a standby, so it cannot import. Check --endpoints, or create the target with \
             `sinew snapshot restore --standby`"
                .to_owned(),
        )),
        None => Err(Error::fatal(
            "the target is etcd, so it cannot import. --endpoints must name the standby, and --from the source"
                .to_owned(),
        )),
    }
}
