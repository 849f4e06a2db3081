//! Provides the contents of a snapshot file, from the local replicas or through [`procedures::remote::snapshot`], and
//! keeps the views that other members' snapshots have pinned.
//!
//! Invariant: the contents include every partition, and either every acknowledged write or this member's whole log. A
//! member that can provide neither fails instead.

use std::sync::Arc;
use std::time::Duration;

use base::limits::SNAPSHOT_CHUNK_BYTES;
use mvcc::{Joined, Reject, View};
use node::revision_oracle::WINDOW;
use parking_lot::Mutex;
use procedures::host::retry_moved;
use procedures::remote::read;
use procedures::remote::snapshot::{Download, Pins, Rows, SnapshotHost};

use super::{LocalMember, OnLearner, ServerHost};
use crate::errors::{self, Error};
use crate::shared::fair_queue::Permit;
use crate::state::MemberState;
use crate::store::{Incomplete, Parts, StoreError};
use crate::{clock, memory};

/// The maximum number of attempts for a snapshot whose revision is compacted concurrently.
const ATTEMPTS_MAX: usize = 8;
/// How long a snapshot waits for the first decision of a new cluster's planner, and how often it checks for it.
const LAYOUT_TIMEOUT: Duration = Duration::from_secs(10);
const LAYOUT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often pins are checked for their timeout.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// The contents of a snapshot file.
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Contents {
    /// The arguments of [`procedures::backup::Backup::new`], and the permit to read them.
    Local { cluster: Box<dyn View>, partitions: Option<Joined>, permit: Permit },
    /// Some partitions are remote.
    Remote(RemoteBackup),
}

/// What a member does if no leader confirms that its state is current.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WithoutLeader {
    /// It saves its whole log, including entries that a later leader may discard.
    SaveWholeLog,
    /// It fails, for a client that continues the snapshot with the cluster's later changes.
    Fail,
}

/// A snapshot that is merged from the pages of holders.
pub struct RemoteBackup {
    member: Arc<LocalMember>,
    download: Download,
    permit: Permit,
}

/// The views that this member has pinned as a holder.
#[derive(Default)]
pub(super) struct PinnedViews(Mutex<Expiring>);

#[derive(Default)]
struct Expiring {
    pins: Pins,
    /// Whether a task expires the pins. It runs only while there are any.
    has_task: bool,
}

/// Opens snapshots for clients.
pub struct Backups {
    pub(super) state: Arc<MemberState>,
    pub(super) member: Arc<LocalMember>,
}

impl Backups {
    /// Opens a snapshot. With a leader, it has everything that was acknowledged before the call.
    pub async fn open(&self, without_leader: WithoutLeader) -> Result<Contents, Error> {
        let current = retry_moved(&self.member.host(OnLearner::Reject), || self.open_current()).await?;
        match (current, without_leader) {
            (Some(contents), _) => Ok(contents),
            (None, WithoutLeader::SaveWholeLog) => self.open_whole_log().await,
            (None, WithoutLeader::Fail) => Err(errors::no_leader()),
        }
    }

    /// The current state of the cluster; `None` if no leader confirms it.
    async fn open_current(&self) -> Result<Option<Contents>, Error> {
        if !self.wait_for_layout().await || !self.state.node_status.has_leader() {
            return Ok(None);
        }
        // While members disagree, the operator compares their snapshots, so each saves its own data if it has it all.
        let saves_own = self.state.quota.is_corrupt() && self.state.stores.holds_all();
        let is_remote = || self.state.locator.is_any_remote();
        if saves_own || !is_remote() {
            match self.open_local().await {
                Err(_) if !self.state.node_status.has_leader() => return Ok(None),
                // A replica has left this member in the meantime.
                Err(_) if !self.state.stores.holds_all() && is_remote() => {}
                contents => return contents,
            }
        }
        let permit = self.member.blocking.snapshot_permit().await?;
        let host = self.member.host(OnLearner::Reject);
        let download = Download::open(&host, clock::random(), self.state.stores.routing.founded(), WINDOW).await?;
        Ok(Some(Contents::Remote(RemoteBackup { member: Arc::clone(&self.member), download, permit })))
    }

    /// A snapshot takes the bounds and the settings from group 0, which stores them just after a cluster's first start.
    /// Returns whether they are stored.
    async fn wait_for_layout(&self) -> bool {
        let is_stored = async {
            while self.state.topology.get().has_unstored_layout() {
                tokio::time::sleep(LAYOUT_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(LAYOUT_TIMEOUT, is_stored).await.is_ok()
    }

    /// The current state from the local replicas; `None` if the only partition cannot catch up.
    async fn open_local(&self) -> Result<Option<Contents>, Error> {
        let permit = self.member.blocking.snapshot_permit().await?;
        if self.state.stores.routing.has_several() {
            let (cluster, partitions) = self.parts().await?;
            return Ok(Some(Contents::Local { cluster, partitions: Some(partitions), permit }));
        }
        // The leader may be gone although this member has not noticed yet.
        if let Err(error) = self.member.node.read_point(OnLearner::Serve).await {
            tracing::warn!(%error, "cannot catch up with the leader for a snapshot");
            return Ok(None);
        }
        // A store that is only sealed has all its keys.
        let cluster = self.state.stores.cluster();
        if mvcc::state(&*cluster)?.is_retired() {
            return Err(Reject::Moved.into());
        }
        Ok(Some(Contents::Local { cluster, partitions: None, permit }))
    }

    /// The local replicas, with all entries of their logs.
    async fn open_whole_log(&self) -> Result<Contents, Error> {
        let permit = self.member.blocking.snapshot_permit().await?;
        let state = Arc::clone(&self.state);
        let replay = move || {
            if state.damage.lacks_state() {
                return Err(Incomplete::Repairing);
            }
            state.stores.local_replicas().with_whole_log(state.me, &state.log, memory::response_bytes_max())
        };
        let (cluster, partitions) = self.member.blocking.run(replay).await?.map_err(|incomplete| {
            Error::unavailable(format!(
                "sinew: cannot save a snapshot: no leader confirms the state of this member, and {incomplete}; use \
                 another member, restart members until a majority is running, or stop the survivors and run \
                 `sinew recover --snapshot FILE` with their data directories"
            ))
        })?;
        Ok(Contents::Local { cluster, partitions, permit })
    }

    /// The local replicas of all partitions at one revision.
    async fn parts(&self) -> Result<Parts, Error> {
        for _ in 0..ATTEMPTS_MAX {
            let epoch = self.state.stores.routing.epoch();
            let revision =
                self.member.node.read_barrier(self.state.stores.routing.partitions(), OnLearner::Reject).await?;
            // The leases of the snapshot's keys were granted earlier, in group 0, so catch up with that group too.
            self.member.node.read_point(OnLearner::Reject).await?;
            match self.state.stores.open_backup(revision) {
                _ if self.state.stores.routing.epoch() != epoch => return Err(Reject::Moved.into()),
                Err(StoreError::Compacted) => {}
                parts => return Ok(parts?),
            }
        }
        Err(errors::overloaded())
    }
}

impl RemoteBackup {
    /// See [`Download::next`].
    pub async fn next(self) -> Result<Option<(Rows, Self)>, Error> {
        let Self { member, download, permit } = self;
        let next = download.next(&member.host(OnLearner::Reject)).await;
        match next {
            Err(read::Error::Rejected(Reject::Compacted)) => Err(Error::unavailable(
                "sinew: the snapshot was interrupted on a member that holds some of its partitions, and its revision \
                 has since been compacted; restart the download",
            )),
            Err(read::Error::Rejected(Reject::Moved)) => Err(errors::split_timed_out()),
            next => Ok(next?.map(|(rows, download)| (rows, Self { member, download, permit }))),
        }
    }
}

impl PinnedViews {
    fn with<T>(self: &Arc<Self>, with: impl FnOnce(&mut Pins) -> T) -> T {
        let mut state = self.0.lock();
        let result = with(&mut state.pins);
        if !state.pins.is_empty() && !std::mem::replace(&mut state.has_task, true) {
            tokio::spawn(Arc::clone(self).expire());
        }
        result
    }

    async fn expire(self: Arc<Self>) {
        loop {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
            let mut state = self.0.lock();
            state.pins.expire(clock::now());
            if state.pins.is_empty() {
                state.has_task = false;
                return;
            }
        }
    }
}

impl SnapshotHost for ServerHost<'_> {
    fn page_bytes(&self) -> usize {
        SNAPSHOT_CHUNK_BYTES
    }

    fn pins<T>(&self, with: impl FnOnce(&mut Pins) -> T) -> T {
        self.member.pinned_views.with(with)
    }
}
