//! Provides the contents of a snapshot file, from the local replicas or through [`node::remote::snapshot`], and keeps
//! the views that other members' snapshots have pinned.
//!
//! Invariant: the contents include every partition. A member that cannot reach one fails instead.

use std::sync::Arc;
use std::time::Duration;

use base::limits::SNAPSHOT_CHUNK_BYTES;
use mvcc::{Joined, Reject, View};
use node::member::retry_moved;
use node::remote::read;
use node::remote::snapshot::{Download, Host, Pins, Rows};
use node::revision_oracle::WINDOW;
use parking_lot::Mutex;

use super::{LocalMember, OnLearner, ServerHost};
use crate::clock;
use crate::errors::{self, Error};
use crate::shared::fair_queue::Permit;
use crate::state::MemberState;
use crate::store::{Parts, StoreError};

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
    /// The arguments of [`node::backup::Backup::new`], and the permit to read them.
    Local { cluster: Box<dyn View>, partitions: Option<Joined>, permit: Permit },
    /// Some partitions are remote.
    Remote(RemoteBackup),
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
    /// Opens a snapshot. With several partitions and a leader, it has everything that was acknowledged before the call.
    /// Otherwise it has the local state.
    pub async fn open(&self) -> Result<Contents, Error> {
        retry_moved(&self.member.host(OnLearner::Reject), || self.open_once()).await
    }

    async fn open_once(&self) -> Result<Contents, Error> {
        self.wait_for_layout().await?;
        // While members disagree, the operator compares their snapshots, so each saves its own data if it has it all.
        let saves_own = self.state.quota.is_corrupt() && self.state.stores.holds_all();
        let is_remote = || self.state.node_status.has_leader() && self.state.locator.is_any_remote();
        if saves_own || !is_remote() {
            match self.open_local().await {
                // A replica has left this member in the meantime.
                Err(_) if !self.state.stores.holds_all() && is_remote() => {}
                contents => return contents,
            }
        }
        let permit = self.member.blocking.snapshot_permit().await?;
        let host = self.member.host(OnLearner::Reject);
        let download = Download::open(&host, clock::random(), self.state.stores.routing.founded(), WINDOW).await?;
        Ok(Contents::Remote(RemoteBackup { member: Arc::clone(&self.member), download, permit }))
    }

    /// A snapshot takes the bounds and the settings from group 0, which stores them just after a cluster's first start.
    async fn wait_for_layout(&self) -> Result<(), Error> {
        let is_stored = async {
            while self.state.topology.get().has_unstored_layout() {
                tokio::time::sleep(LAYOUT_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(LAYOUT_TIMEOUT, is_stored).await.map_err(|_| {
            Error::unavailable("sinew: cannot save a snapshot: the cluster has not had a leader since it was created")
        })
    }

    async fn open_local(&self) -> Result<Contents, Error> {
        let permit = self.member.blocking.snapshot_permit().await?;
        let (cluster, partitions) = match self.state.stores.routing.has_several() {
            // A store that is only sealed has all its keys, so a member without a leader can save them too.
            false => match self.state.stores.cluster() {
                cluster if mvcc::state(&*cluster)?.is_retired() => return Err(Reject::Moved.into()),
                cluster => (cluster, None),
            },
            true => self.parts().await.map(|(cluster, partitions)| (cluster, Some(partitions)))?,
        };
        Ok(Contents::Local { cluster, partitions, permit })
    }

    /// The local replicas of all partitions at one revision.
    async fn parts(&self) -> Result<Parts, Error> {
        if !self.state.stores.holds_all() {
            return Err(Error::unavailable(
                "sinew: cannot save a snapshot: this member has no leader, and holds only some of the partitions; use \
                 a member that has a leader, or restart members until a majority is running",
            ));
        }
        for _ in 0..ATTEMPTS_MAX {
            if !self.state.node_status.has_leader() {
                return Ok(self.state.stores.open_backup(None)?);
            }
            let epoch = self.state.stores.routing.epoch();
            let revision =
                self.member.node.read_barrier(self.state.stores.routing.partitions(), OnLearner::Reject).await?;
            // The leases of the snapshot's keys were granted earlier, in group 0, so catch up with that group too.
            self.member.node.read_point(OnLearner::Reject).await?;
            match self.state.stores.open_backup(Some(revision)) {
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

impl Host for ServerHost<'_> {
    fn page_bytes(&self) -> usize {
        SNAPSHOT_CHUNK_BYTES
    }

    fn pins<T>(&self, with: impl FnOnce(&mut Pins) -> T) -> T {
        self.member.pinned_views.with(with)
    }
}
