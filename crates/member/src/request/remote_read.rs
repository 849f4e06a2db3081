//! Connects [`node::remote::read`], which the simulator runs too, to the node, the stores and the limits on reads.
//!
//! Invariant: a read is safe to repeat, so none of its errors is reported as an unknown outcome.

use std::sync::Arc;

use base::{GroupId, Revision};
use bytes::Bytes;
use mvcc::partial::{Found, PAGE_BYTES_MAX, Query};
use mvcc::{Joined, ListCounts, ReadError, View};

use node::remote::read::{self, Confirmations, Host};
use node::routing::Routing;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, OwnedSemaphorePermit};

use super::{BlockingReads, NodeClient, OnLearner, Remote};
use crate::errors::{self, Error};
use crate::state::MemberState;

/// Reads remote partitions, and serves such reads for other members.
pub(crate) struct RemoteReads {
    pub(super) state: Arc<MemberState>,
    pub(super) remote: Arc<Remote>,
    pub(super) node: Arc<NodeClient>,
    pub(super) blocking: Arc<BlockingReads>,
    pub(super) confirmations: Arc<Mutex<Confirmations>>,
}

/// The host of one read.
pub(super) struct ReadHost {
    member: Arc<RemoteReads>,
    on_learner: OnLearner,
    /// Held from when the response becomes large until the read ends.
    merge_permit: OnceCell<OwnedSemaphorePermit>,
}

impl RemoteReads {
    pub(super) fn host(self: &Arc<Self>, on_learner: OnLearner) -> ReadHost {
        ReadHost { member: Arc::clone(self), on_learner, merge_permit: OnceCell::new() }
    }

    /// Serves a read call of another member. A learner is a holder like any other.
    pub(super) async fn serve(self: &Arc<Self>, partitions: &[GroupId], body: Bytes) -> Result<Bytes, Error> {
        Ok(read::serve(&self.host(OnLearner::Serve), partitions, body).await?)
    }
}

impl ReadHost {
    /// See [`read::make_visible`].
    pub(super) async fn make_visible(self, revision: Revision) -> Result<(), Error> {
        Ok(read::make_visible(&self, revision).await?)
    }
}

impl Host for ReadHost {
    type Error = Error;
    type Caller = Remote;

    fn caller(&self) -> &Remote {
        &self.member.remote
    }

    fn routing(&self) -> Arc<Routing> {
        self.member.state.stores.routing.get()
    }

    fn newest_rule(&self) -> u32 {
        self.member.state.stores.routing.newest_rule()
    }

    fn has_leader(&self) -> bool {
        self.member.state.node_status.has_leader()
    }

    fn page_bytes(&self) -> usize {
        PAGE_BYTES_MAX
    }

    fn complete_to(&self, partitions: &[GroupId]) -> Revision {
        self.member.state.stores.freshness.with(|freshness| freshness.complete_to(partitions))
    }

    fn readable_to(&self, partitions: &[GroupId], keys: &[txn::Span]) -> Revision {
        self.member.state.stores.freshness.with(|freshness| freshness.readable_to(partitions, Some(keys)))
    }

    fn frontier(&self) -> Revision {
        self.member.state.stores.freshness.complete_to()
    }

    fn acknowledged(&self, partitions: &[GroupId]) -> Revision {
        self.member.state.stores.freshness.with(|freshness| freshness.acknowledged(partitions))
    }

    fn acknowledge(&self, partitions: &[GroupId], revision: Revision) {
        self.member.state.stores.freshness.acknowledged(partitions, revision);
    }

    fn confirmations<T>(&self, with: impl FnOnce(&mut Confirmations) -> T) -> T {
        with(&mut self.member.confirmations.lock())
    }

    fn list_counts(&self) -> Arc<ListCounts> {
        self.member.blocking.list_counts()
    }

    fn confirm_in_background(&self, partitions: Vec<GroupId>) {
        let host = self.member.host(self.on_learner);
        // If this fails, a later read finds the confirmation too old and reports why.
        tokio::spawn(async move { drop(read::confirm(&host, &partitions).await) });
    }

    fn views(&self, partitions: &[GroupId]) -> Result<Vec<Box<dyn View>>, Error> {
        partitions.iter().map(|partition| Ok(self.member.state.stores.view(*partition)?)).collect()
    }

    async fn catch_up(&self) -> Result<(), Error> {
        self.member.node.read_point(self.on_learner).await
    }

    async fn read_barrier(&self, partitions: Vec<GroupId>) -> Result<Revision, Error> {
        self.member.node.read_barrier(partitions, self.on_learner).await
    }

    async fn key_barrier(&self, partitions: Vec<GroupId>, keys: Vec<txn::Span>) -> Result<Revision, Error> {
        self.member.node.barrier(partitions, Some(keys), self.on_learner).await
    }

    async fn run(&self, view: Joined, query: Query) -> Result<Result<Found, ReadError>, Error> {
        let metrics = Arc::clone(&self.member.state.metrics);
        self.member.blocking.run(move || metrics.time_read(|| query.run(&view))).await
    }

    async fn admit_large_response(&self) -> Result<(), Error> {
        self.merge_permit.get_or_try_init(|| self.member.blocking.merge_permit()).await.map(drop)
    }
}

impl From<read::Error<Self>> for Error {
    fn from(error: read::Error<Self>) -> Self {
        match error {
            read::Error::Rejected(reject) => reject.into(),
            read::Error::TooLarge => errors::response_too_large(),
            read::Error::NoLeader => errors::no_leader(),
            read::Error::Overtaken => errors::overloaded(),
            read::Error::Call(error) if error.is_unknown() => Self::unavailable(Self::from(error).to_string()),
            read::Error::Call(error) => error.into(),
            read::Error::Malformed(error) => Self::internal(format!("cannot decode a remote read: {error}")),
            read::Error::Mismatched(what) => {
                Self::internal(format!("the response to a remote read does not match its request: wrong {what}"))
            }
            read::Error::Fault(fault) => fault.into(),
            read::Error::Host(error) => error,
        }
    }
}
