//! Inspects the whole store: its hash, a sample of its keys, and its revisions.
//!
//! A member that holds every partition reads one joined view. Any other runs [`procedures::remote::inspect`].
//!
//! Invariant: all members of a cluster hash in the same way. With a placement table, that is one partition at a time,
//! even on a member that happens to hold them all.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use base::Revision;
use bytes::Bytes;
use mvcc::{ReadError, Sampled, StateHash, View};
use placement::Table;
use procedures::consistency::Recency;
use procedures::host::{Member as _, if_leader_responds, retry_moved};
use procedures::read::ReadView;
use procedures::remote::inspect::{self, ReplicaHashes};

use super::{BlockingReads, LocalMember, OnLearner, ServerHost, Views};
use crate::errors::Error;
use crate::state::MemberState;

/// Inspects the store.
pub struct Inspection {
    pub(super) state: Arc<MemberState>,
    pub(super) member: Arc<LocalMember>,
    pub(super) views: Arc<Views>,
    pub(super) blocking: Arc<BlockingReads>,
}

impl Inspection {
    /// The newest revision that this member knows. One that lacks replicas does not see all writes, so it requests the
    /// revision from the oracle, unless no leader responds.
    pub async fn revision(&self) -> Result<Revision, Error> {
        let known = self.state.stores.revision()?;
        if self.state.stores.holds_all() {
            return Ok(known);
        }
        let host = self.host();
        let current = if_leader_responds(&host, pin!(host.read_barrier(Vec::new()))).await;
        Ok(current.and_then(Result::ok).map_or(known, |current| current.max(known)))
    }

    /// Hashes the whole store at a revision; 0 or less means the latest.
    pub async fn hash(&self, revision: Revision) -> Result<StateHash, Error> {
        let end = self.blocking.scanned_bytes() + self.state.stores.stored_bytes();
        self.blocking.hash_end.store(end, Ordering::Relaxed);
        let attempt = || async move {
            if self.state.stores.placement().is_some() {
                return Ok(inspect::hash(&self.host(), revision).await?);
            }
            let view = self.views.complete().await?;
            Ok(self.blocking.read(view, move |view| mvcc::hash(view, revision)).await??)
        };
        retry_moved(&self.host(), attempt).await
    }

    /// An estimate of the bytes that the latest [hash](Self::hash) has yet to read here. Other large reads count too.
    pub fn hash_bytes_left(&self) -> u64 {
        self.blocking.hash_end.load(Ordering::Relaxed).saturating_sub(self.blocking.scanned_bytes())
    }

    /// See [`inspect::hash_replicas`].
    pub(crate) async fn hash_replicas(&self, table: &Table) -> Result<ReplicaHashes<Error>, Error> {
        Ok(inspect::hash_replicas(&self.host(), table).await?)
    }

    /// The revision of the change before the last `count` ones; `None` if the history is shorter.
    pub(crate) async fn revision_before_last(&self, count: i64) -> Result<Option<Revision>, Error> {
        let attempt = || async move {
            match self.views.if_all_held(self.views.latest()).await? {
                // Its revisions have no gaps.
                Some(ReadView::Meta) => {
                    Ok(Some(Revision(self.state.stores.revision()?.0 - count)).filter(|it| it.0 > 0))
                }
                Some(view) => {
                    Ok(self.blocking.read(view, move |view| mvcc::revision_before_last(view, count)).await??)
                }
                None => Ok(inspect::revision_before_last(&self.host(), count.unsigned_abs()).await?),
            }
        };
        retry_moved(&self.host(), attempt).await
    }

    /// See [`inspect::sample`].
    pub(super) async fn sample(&self, candidates: Vec<Bytes>) -> Result<Vec<Sampled>, Error> {
        retry_moved(&self.host(), || self.sample_once(candidates.clone())).await
    }

    async fn sample_once(&self, candidates: Vec<Bytes>) -> Result<Vec<Sampled>, Error> {
        match self.views.if_all_held(self.views.open_all(Recency::SERIALIZABLE)).await? {
            Some(view) => Ok(self.blocking.read(view, move |view| sample_locally(view, &candidates)).await??),
            None => Ok(inspect::sample(&self.host(), candidates).await?),
        }
    }

    fn host(&self) -> ServerHost<'_> {
        self.member.host(OnLearner::Serve)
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
