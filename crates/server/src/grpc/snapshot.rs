//! Streams the store to a client in the format of `sinew snapshot save`. Several partitions are merged into one store.

use std::sync::Arc;

use api::etcdserverpb as pb;
use base::limits;
use mvcc::{Joined, View};
use node::backup::Backup;
use node::revision_oracle::WINDOW;
use placement::Reach;
use storage::{SnapshotFrames, SnapshotReader};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::errors::{self, Error};
use crate::host::maintenance::Maintenance;
use crate::request::{BlockingReads, NodeClient, OnLearner, RequestPath};
use crate::shared::node_status::NodeStatus;
use crate::state::MemberState;
use crate::store::{Layout, Parts, StoreError, Stores};

/// The storage version of the etcd release whose API is served.
pub(super) const STORAGE_VERSION: &str = "3.7.0";
/// Chunks of a snapshot read ahead of the client.
const SNAPSHOT_AHEAD: usize = 2;
/// The maximum number of attempts for a snapshot whose revision is compacted concurrently.
const ATTEMPTS_MAX: usize = 8;

/// Serves snapshots to clients.
#[derive(Clone)]
pub(super) struct Snapshots {
    node: Arc<NodeClient>,
    blocking: Arc<BlockingReads>,
    stores: Arc<Stores>,
    node_status: Arc<NodeStatus>,
    maintenance: Arc<Maintenance>,
}

impl Snapshots {
    pub(super) fn new(state: &MemberState, path: &RequestPath) -> Self {
        Self {
            node: Arc::clone(&path.node),
            blocking: Arc::clone(&path.blocking),
            stores: Arc::clone(&state.stores),
            node_status: Arc::clone(&state.node_status),
            maintenance: Arc::clone(&state.maintenance),
        }
    }

    /// The pieces of a snapshot, produced at the client's pace.
    pub(super) async fn stream(&self) -> Result<ReceiverStream<Result<pb::SnapshotResponse, Status>>, Error> {
        let permit = self.blocking.read_permit().await?;
        let (cluster, partitions) = self.contents().await?;
        let (stores, sizes) = (Arc::clone(&self.stores), Arc::clone(&self.maintenance.sizes));
        let (sender, pieces) = mpsc::channel(SNAPSHOT_AHEAD);
        let runtime = tokio::runtime::Handle::current();
        tokio::task::spawn_blocking(move || {
            let rows = match Backup::new(cluster, partitions, &stores.partitioning(), WINDOW) {
                Ok(backup) => backup.rows,
                Err(fault) => return drop(sender.blocking_send(Err(Error::from(fault).into()))),
            };
            // Omit the token secret: it would let any holder of the file authenticate as any user.
            let mut reader = SnapshotReader::new(rows).without(mvcc::is_secret);
            let mut frames = SnapshotFrames::default();
            let mut left = sizes.taken();
            loop {
                let piece = match reader.next_chunk() {
                    Ok(None) => break,
                    Ok(Some(chunk)) => {
                        let blob = frames.frame(&chunk);
                        left = left.saturating_sub(blob.len() as u64).max(1);
                        // An estimate; only the zero at the end is exact.
                        let remaining_bytes = if chunk.last { 0 } else { left };
                        let version = if chunk.sequence == 0 { STORAGE_VERSION.into() } else { String::new() };
                        Ok(pb::SnapshotResponse { header: None, remaining_bytes, blob, version })
                    }
                    Err(fault) => Err(Error::from(fault).into()),
                };
                let failed = piece.is_err();
                // Sends at the client's pace. A client that stops reading loses its permit to others.
                match runtime.block_on(sender.send_timeout(piece, limits::SNAPSHOT_STALL_MAX)) {
                    Ok(()) if !failed => {}
                    Ok(()) | Err(SendTimeoutError::Closed(_)) => break,
                    Err(SendTimeoutError::Timeout(_)) => {
                        // The error is sent by a separate task, so that the permit is released immediately.
                        runtime.spawn(async move { drop(sender.send(Err(errors::snapshot_stalled())).await) });
                        break;
                    }
                }
            }
            drop(permit);
        });
        Ok(ReceiverStream::new(pieces))
    }

    /// The contents of a snapshot for a client: the store of group 0, and the partitions if there are several.
    async fn contents(&self) -> Result<(Box<dyn View>, Option<Joined>), Error> {
        match self.stores.layout() {
            Layout::Single => Ok((self.stores.cluster(), None)),
            Layout::Partitioned(_) => self.parts().await.map(|(cluster, partitions)| (cluster, Some(partitions))),
        }
    }

    /// All partitions at one revision, with everything that was acknowledged before the call. Without a leader, this is
    /// the local state, as with one partition.
    async fn parts(&self) -> Result<Parts, Error> {
        for _ in 0..ATTEMPTS_MAX {
            if self.node_status.look(|status| status.leader.is_none()) {
                return Ok(self.stores.salvaged()?);
            }
            let revision = self.node.read_barrier(self.stores.groups(Reach::All), OnLearner::Reject).await?;
            // The leases of the snapshot's keys were granted earlier, in group 0, so catch up with that group too.
            self.node.read_point(OnLearner::Reject).await?;
            match self.stores.parts_at(revision) {
                Err(StoreError::Compacted) => {}
                parts => return Ok(parts?),
            }
        }
        Err(errors::overloaded())
    }
}
