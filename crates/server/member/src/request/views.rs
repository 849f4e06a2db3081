//! Connects [`procedures::read`], which the simulator runs too, to the stores and the limits on reads. [`Views`] opens
//! views of all keys for hashes, statistics and health checks; those fail unless this member holds every partition.
//!
//! Invariant: a read is safe to repeat, so none of its errors is reported as an unknown outcome.

use std::sync::Arc;

use base::{ClusterVersion, GroupId, Revision};
use mvcc::partial::{Found, PAGE_BYTES_MAX, Query};
use mvcc::{Joined, ListCounts, ReadError, ScanLimit, View};
use node::protocol::{CallGrants, KnownGrants};
use placement::Reach;
use procedures::consistency::{Recency, Refresh};
use procedures::host::Member as _;
use procedures::read::{self, ReadView};
use procedures::remote::read as remote;
use procedures::routing::Layout;

use super::read::INLINE_READ_BYTES;
use super::{LocalMember, OnLearner, ServerHost};
use crate::errors::{self, Error};
use crate::store::StoreError;

/// Opens views of all keys.
pub(crate) struct Views {
    pub(super) member: Arc<LocalMember>,
}

impl Views {
    /// See [`read::make_visible`].
    pub(super) async fn catch_up(&self, revision: Revision) -> Result<(), Error> {
        read::make_visible(&self.member.host(OnLearner::Serve), revision).await
    }

    /// Runs a request that needs every partition. Returns `None` if this member lacks one, or loses one meanwhile.
    pub(super) async fn if_all_held<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<Option<T>, Error> {
        if !self.member.state.stores.holds_all() {
            return Ok(None);
        }
        match request.await {
            Err(_) if !self.member.state.stores.holds_all() => Ok(None),
            result => result.map(Some),
        }
    }

    /// See [`read::open_all`].
    pub(super) async fn open_all(&self, recency: Recency) -> Result<ReadView, Error> {
        read::open_all(&self.member.host(OnLearner::of(recency.level)), recency).await
    }

    /// A view of all keys that includes everything that any member acknowledged before the call.
    pub(super) async fn latest(&self) -> Result<ReadView, Error> {
        read::open_latest(&self.member.host(OnLearner::Reject)).await
    }

    /// A view of all keys at one revision. A single partition is read without contacting the leader, as in etcd.
    pub(super) async fn complete(&self) -> Result<ReadView, Error> {
        if self.member.state.stores.routing.has_several() { self.latest().await } else { Ok(ReadView::Meta) }
    }
}

impl read::ReadHost for ServerHost<'_> {
    fn layout(&self) -> Layout {
        self.member.state.stores.routing.layout()
    }

    fn check_intact(&self) -> Result<(), Error> {
        if self.member.state.quota.is_corrupt() { Err(errors::corrupt()) } else { Ok(()) }
    }

    fn open_at(&self, reach: &Reach, revision: Revision) -> Result<Option<Box<dyn View>>, Error> {
        match self.member.state.stores.open(reach, Some(revision)) {
            Err(StoreError::Compacted) => Ok(None),
            view => Ok(Some(view?)),
        }
    }

    fn advanced(&self) -> impl Future<Output = ()> {
        self.member.state.stores.freshness.advanced.notified()
    }
}

impl remote::RemoteReadHost for ServerHost<'_> {
    fn read_grants(&self) -> impl Future<Output = Result<(Revision, KnownGrants), Error>> {
        self.member.node.read_grants(self.on_learner)
    }

    fn barrier_at(
        &self,
        partitions: Vec<GroupId>,
        keys: Vec<txn::Span>,
        grants: Arc<CallGrants>,
    ) -> impl Future<Output = Result<Revision, Error>> {
        self.member.node.barrier(partitions, Some(keys), Some(grants), self.on_learner)
    }

    fn newest_rule(&self) -> u32 {
        self.member.state.stores.routing.newest_rule()
    }

    fn auth_version(&self) -> remote::AuthVersion {
        let access = &self.member.state.access.state;
        if access.is_fenced() { remote::AuthVersion::FENCED } else { remote::AuthVersion::of(&access.get().1) }
    }

    fn cluster_version(&self) -> ClusterVersion {
        self.member.state.member_list.cluster_version()
    }

    fn may_read_directly(&self) -> bool {
        let state = &self.member.state;
        state.member_list.is_at_baseline()
            && !state.stores.is_importing()
            && !state.access.state.is_fenced()
            && !state.node_status.is_learner()
            // The log would show a read as allowed that is then refused.
            && state.access.audit.is_none()
    }

    fn page_bytes(&self) -> usize {
        PAGE_BYTES_MAX
    }

    fn list_counts(&self) -> Arc<ListCounts> {
        self.member.blocking.list_counts()
    }

    fn refresh_in_background(&self, refresh: Refresh) {
        let (member, on_learner) = (Arc::clone(self.member), self.on_learner);
        tokio::spawn(async move { drop(read::refresh(&member.host(on_learner), refresh).await) });
    }

    async fn run_query(&self, view: Joined, query: Query) -> Result<Result<Found, ReadError>, Error> {
        // As for a local read, a short range costs less than the handoff to a blocking thread.
        if matches!(&query, Query::Page { range, .. } if range.is_cheap())
            && let Some(found) = ScanLimit::Bytes(INLINE_READ_BYTES).apply(|| query.run(&view))
        {
            return Ok(found);
        }
        let metrics = Arc::clone(&self.member.state.metrics);
        self.run(move || metrics.time_read(|| query.run(&view))).await
    }

    fn may_hold(&self, bytes: usize) -> bool {
        self.reservation.is_none_or(|reservation| reservation.lock().try_cover(bytes))
    }
}

impl From<remote::Error<Self>> for Error {
    fn from(error: remote::Error<Self>) -> Self {
        match error {
            remote::Error::Rejected(reject) => reject.into(),
            remote::Error::TooLarge => errors::response_too_large(),
            remote::Error::NoLeader => errors::no_leader(),
            remote::Error::Overtaken => errors::overloaded(),
            remote::Error::Call(error) if error.is_unknown() => Self::unavailable(Self::from(error).to_string()),
            remote::Error::Call(error) => error.into(),
            remote::Error::Malformed(error) => Self::internal(format!("cannot decode a remote read: {error}")),
            remote::Error::Mismatched(what) => {
                Self::internal(format!("the response to a remote read does not match its request: wrong {what}"))
            }
            remote::Error::Fault(fault) => fault.into(),
            remote::Error::Host(error) => error,
        }
    }
}
