//! Reads that name a consistency level. [`node::consistency`] decides whether the local state will do; here the read
//! waits, or passes a read barrier, if it does not.

use std::time::Duration;

use base::Revision;
use mvcc::{ReadError, Reject};
use node::consistency::{Consistency, Plan};
use placement::Reach;
use tokio::time::Instant;
use tonic::Status;

use super::{Gateway, ReadView, read_error};
use crate::{clock, errors};

/// How long a read waits for a revision to be replicated here before it asks the leader.
const REPLICATION_WAIT: Duration = Duration::from_millis(50);

impl Gateway {
    /// A view of these partitions that meets `level`. `named` is the highest revision that the request asks for, or 0.
    pub(super) async fn at_level(&self, reach: Reach, level: Consistency, named: Revision) -> Result<ReadView, Status> {
        if level == Consistency::Snapshot && named.0 <= 0 {
            return Err(errors::snapshot_without_revision());
        }
        let stores = &self.context.stores;
        let mut give_up_at = None;
        loop {
            // Made before the plan, so that no change is missed in between.
            let advanced = stores.advanced.notified();
            match stores.plan(reach, level, named) {
                Plan::Local { revision, refresh } => {
                    if refresh {
                        let gateway = self.clone();
                        // If this fails, a later read finds the state too old and reports why.
                        tokio::spawn(async move { drop(gateway.confirm_latest(reach).await) });
                    }
                    match self.local_view(reach, revision)? {
                        Some(read_view) => return Ok(read_view),
                        None => break,
                    }
                }
                Plan::Behind => {
                    let give_up_at = *give_up_at.get_or_insert_with(|| Instant::now() + REPLICATION_WAIT);
                    if Instant::now() >= give_up_at || tokio::time::timeout_at(give_up_at, advanced).await.is_err() {
                        break;
                    }
                }
                Plan::Barrier => break,
            }
        }
        if level == Consistency::Eventual && !self.context.node_status.look(|status| status.leader.is_some()) {
            return Err(errors::no_leader());
        }
        let read_view = self.confirm_latest(reach).await?;
        if let Consistency::Session(least) = level
            && read_view.look(stores, mvcc::state).map_err(|fault| errors::fault(&fault))?.revision < least
        {
            return Err(errors::rejected(Reject::FutureRevision));
        }
        Ok(read_view)
    }

    /// The local state at a revision that [`Plan::Local`] gave; nothing if a compaction has overtaken it.
    pub(super) fn local_view(&self, reach: Reach, revision: Revision) -> Result<Option<ReadView>, Status> {
        let stores = &self.context.stores;
        if !stores.has_several() {
            return Ok(Some(ReadView::First));
        }
        match stores.at(reach, revision) {
            Ok(view) => Ok(Some(ReadView::At(view.into(), reach, revision))),
            Err(ReadError::Reject(Reject::Compacted)) => Ok(None),
            Err(error) => Err(read_error(&error)),
        }
    }

    /// Like [`Gateway::latest`], and the age of the local state counts from this call.
    async fn confirm_latest(&self, reach: Reach) -> Result<ReadView, Status> {
        let asked_at = clock::now();
        let read_view = self.latest(reach).await?;
        self.context.stores.confirmed(reach, asked_at);
        Ok(read_view)
    }
}
