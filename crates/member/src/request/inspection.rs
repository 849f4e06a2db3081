//! Inspects the whole store: its hash, a sample of its keys, and its revisions.
//!
//! A member that holds every partition reads one joined view. Any other runs [`node::remote::inspect`], which this file
//! connects to the node and the stores.
//!
//! Invariant: all members of a cluster hash in the same way. With a placement table, that is one partition at a time,
//! even on a member that happens to hold them all.

use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Revision};
use bytes::Bytes;
use mvcc::{ReadError, Sampled, StateHash, View};
use node::consistency::Recency;
use node::remote::inspect::{self, Finding, Host, Query, ReplicaHashes};
use placement::{Reach, Table};

use super::{BlockingReads, NodeClient, OnLearner, Remote, Views, retry_moved};
use crate::errors::Error;
use crate::state::MemberState;

/// How long [`Inspection::revision`] waits for the revision oracle.
const ORACLE_TIMEOUT: Duration = Duration::from_millis(500);

/// Inspects the store, and serves inspections for other members.
pub struct Inspection {
    pub(super) state: Arc<MemberState>,
    pub(super) node: Arc<NodeClient>,
    pub(super) remote: Arc<Remote>,
    pub(super) views: Arc<Views>,
    pub(super) blocking: Arc<BlockingReads>,
}

impl Inspection {
    /// The newest revision that this member knows. One that lacks replicas does not see all writes, so it requests the
    /// revision from the oracle, unless no leader responds.
    pub async fn revision(&self) -> Result<Revision, Error> {
        let known = self.state.stores.revision()?;
        if self.state.stores.holds_all() || !self.has_leader() {
            return Ok(known);
        }
        match tokio::time::timeout(ORACLE_TIMEOUT, self.read_barrier(Vec::new())).await {
            Ok(Ok(current)) => Ok(current.max(known)),
            Ok(Err(_)) | Err(_) => Ok(known),
        }
    }

    /// Hashes the whole store at a revision; 0 or less means the latest.
    pub async fn hash(&self, revision: Revision) -> Result<StateHash, Error> {
        let attempt = || async move {
            if self.state.stores.placement().is_some() {
                return Ok(inspect::hash(self, revision).await?);
            }
            let view = self.views.complete().await?;
            Ok(self.blocking.read(view, move |view| mvcc::hash(view, revision)).await??)
        };
        retry_moved(&self.state.stores, attempt).await
    }

    /// See [`inspect::hash_replicas`].
    pub(crate) async fn hash_replicas(&self, table: &Table) -> Result<ReplicaHashes<Error>, Error> {
        Ok(inspect::hash_replicas(self, table).await?)
    }

    /// The revision of the change before the last `count` ones; `None` if the history is shorter.
    pub(crate) async fn revision_before_last(&self, count: i64) -> Result<Option<Revision>, Error> {
        let attempt = || async move {
            match self.views.if_all_held(self.views.latest()).await? {
                Some(view) => {
                    Ok(self.blocking.read(view, move |view| mvcc::revision_before_last(view, count)).await??)
                }
                None => Ok(inspect::revision_before_last(self, count.unsigned_abs()).await?),
            }
        };
        retry_moved(&self.state.stores, attempt).await
    }

    /// See [`inspect::sample`].
    pub(super) async fn sample(&self, candidates: Vec<Bytes>) -> Result<Vec<Sampled>, Error> {
        retry_moved(&self.state.stores, || self.sample_once(candidates.clone())).await
    }

    async fn sample_once(&self, candidates: Vec<Bytes>) -> Result<Vec<Sampled>, Error> {
        match self.views.if_all_held(self.views.open_all(Recency::SERIALIZABLE)).await? {
            Some(view) => Ok(self.blocking.read(view, move |view| sample_locally(view, &candidates)).await??),
            None => Ok(inspect::sample(self, candidates).await?),
        }
    }

    /// Serves an inspection call of another member.
    pub(super) async fn serve(&self, partitions: &[GroupId], body: Bytes) -> Result<Bytes, Error> {
        Ok(inspect::serve(self, partitions, body).await?)
    }
}

impl Host for Inspection {
    type Error = Error;
    type Caller = Remote;

    fn caller(&self) -> &Remote {
        &self.remote
    }

    fn partitions(&self) -> Vec<GroupId> {
        self.state.stores.routing.groups(Reach::All)
    }

    fn has_leader(&self) -> bool {
        self.state.node_status.has_leader()
    }

    fn complete_to(&self, partitions: &[GroupId]) -> Revision {
        self.state.stores.freshness.with(|freshness| freshness.complete_to(partitions))
    }

    async fn read_barrier(&self, partitions: Vec<GroupId>) -> Result<Revision, Error> {
        self.node.read_barrier(partitions, OnLearner::Serve).await
    }

    async fn run(&self, partitions: &[GroupId], query: &Query) -> Result<Vec<Finding>, Error> {
        let (stores, partitions, query) = (Arc::clone(&self.state.stores), partitions.to_vec(), query.clone());
        let run = move |partition| Ok(query.run(&*stores.view(partition)?)?);
        self.blocking.run(move || partitions.into_iter().map(run).collect()).await?
    }
}

fn sample_locally(view: &dyn View, candidates: &[Bytes]) -> Result<Vec<Sampled>, ReadError> {
    let stores = view.stores();
    if stores.is_empty() {
        return inspect::sample_partition(view, 1, candidates);
    }
    let samples = stores.iter().map(|store| inspect::sample_partition(&**store, stores.len(), candidates));
    Ok(samples.collect::<Result<Vec<_>, _>>()?.concat())
}
