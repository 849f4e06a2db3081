//! Opens a view of the local state that is as recent as a read requires.
//!
//! For a read that names a consistency level, [`node::consistency`] decides whether the local state suffices. If it
//! does not, the read waits for replication or passes a read barrier.
//!
//! Only [`Views::open`] and [`Views::catch_up`] consider remote partitions. The other methods serve hashes,
//! statistics and health checks, and fail unless this member holds every partition.
//!
//! Invariant: a linearizable read sees everything that any member acknowledged before it arrived. A read of several
//! partitions sees all of them at the same revision, and a read of the latest state never fails as compacted. A view
//! has the partitions that the read was routed to and has waited for. During a split, opening or reading it may fail
//! with [`Reject::Moved`]; see [`super::retry_moved`].

use std::sync::Arc;
use std::time::Duration;

use base::{Consistency, Revision};
use mvcc::Reject;
use node::consistency::{Plan, Recency};
use node::remote::read::Subject;
use placement::Reach;
use tokio::time::Instant;

use super::{NodeClient, OnLearner, RemoteReads, retry_moved};
use crate::clock;
use crate::errors::{self, Error};
use crate::state::MemberState;
use crate::store::{Layout, ReadView, StoreError, Stores};

/// How long a serializable read waits for a revision that all partitions have reached.
const FRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a read waits for a revision to be replicated to this member before it contacts the leader.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(50);
/// The maximum number of attempts for a read whose revision is compacted concurrently.
const ATTEMPTS_MAX: usize = 8;

/// What a view must show.
#[derive(Clone)]
struct Scope {
    reach: Reach,
    /// If present, the view may lack the writes of open transactions to other keys.
    keys: Option<Vec<txn::Span>>,
}

impl Scope {
    const ALL: Self = Self { reach: Reach::All, keys: None };
}

/// Opens views for reads.
#[derive(Clone)]
pub(crate) struct Views {
    pub(super) state: Arc<MemberState>,
    pub(super) node: Arc<NodeClient>,
    pub(super) remote: Arc<RemoteReads>,
}

impl Views {
    /// Opens a view for the keys of `subject`, or for all keys, using a routing table that is recent enough for the
    /// read. Returns `None` if one of its partitions is remote, so that the read needs [`RemoteReads`].
    pub(super) async fn open(&self, subject: Option<Subject<'_>>, recency: Recency) -> Result<Option<ReadView>, Error> {
        let MemberState { stores, locator, .. } = &*self.state;
        loop {
            let layout = stores.routing.layout();
            let scope = match (&layout, subject) {
                (Layout::Partitioned(routing), Some(subject)) => {
                    Scope { reach: subject.reach(routing), keys: Some(subject.keys()) }
                }
                (Layout::Single, _) | (Layout::Partitioned(_), None) => Scope::ALL,
            };
            let reach = scope.reach;
            if locator.is_any_remote(reach) {
                return self.check(recency).map(|()| None);
            }
            let view = match self.open_in(&layout, &scope, recency).await {
                // A partition has been split, or a replica has left this member in the meantime.
                Err(_) if stores.routing.epoch() != layout.epoch() || locator.has_lost_any(reach) => continue,
                view => Some(view?),
            };
            let Layout::Partitioned(routing) = layout else { return Ok(view) };
            if stores.routing.newest_rule() <= routing.known() {
                return Ok(view);
            }
            // A partition has applied a rule that the local replica of group 0 lacks.
            let caught_up = self.node.read_point(OnLearner::of(recency.level)).await;
            if !recency.serializable || recency.level.is_some() {
                caught_up?;
            }
            if stores.routing.get().known() == routing.known() {
                return Ok(view);
            }
        }
    }

    /// Waits until reads at any consistency level on this member include everything up to a revision.
    pub(super) async fn catch_up(&self, revision: Revision) -> Result<(), Error> {
        let attempt = || async move {
            match self.open(None, Recency::at(Consistency::Session(revision))).await {
                // The replicas have the revision, and whatever serves the keys of a sealed one later has it too.
                Ok(_) | Err(Error::Rejected(Reject::Moved)) => {}
                Err(error) => return Err(error),
            }
            // This is needed even if all partitions are local now, since one may be remote for a later read.
            if self.state.locator.is_enabled() {
                Box::pin(self.remote.host(OnLearner::Serve).make_visible(revision)).await?;
            }
            Ok(())
        };
        retry_moved(&self.state.stores, attempt).await
    }

    /// Runs a request that needs every partition. Returns `None` if this member lacks one, or loses one meanwhile.
    pub(super) async fn if_all_held<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<Option<T>, Error> {
        if !self.state.stores.holds_all() {
            return Ok(None);
        }
        match request.await {
            Err(_) if !self.state.stores.holds_all() => Ok(None),
            result => result.map(Some),
        }
    }

    /// A view of all keys, which needs no routing.
    pub(super) async fn open_all(&self, recency: Recency) -> Result<ReadView, Error> {
        self.open_in(&self.state.stores.routing.layout(), &Scope::ALL, recency).await
    }

    /// Waits until a read of all keys could be served at `level`.
    pub(crate) async fn wait_until_readable(&self, level: Consistency) -> Result<(), Error> {
        self.open_all(Recency::at(level)).await.map(drop)
    }

    /// A view of all keys that includes everything that any member acknowledged before the call.
    pub(crate) async fn latest(&self) -> Result<ReadView, Error> {
        self.latest_in(&self.state.stores.routing.layout(), &Scope::ALL, OnLearner::Reject).await
    }

    /// A view of all keys at one revision. A single partition is read without contacting the leader, as in etcd.
    pub(super) async fn complete(&self) -> Result<ReadView, Error> {
        match self.state.stores.routing.layout() {
            Layout::Single => Ok(ReadView::Meta),
            layout @ Layout::Partitioned(_) => self.latest_in(&layout, &Scope::ALL, OnLearner::Reject).await,
        }
    }

    /// The checks that apply wherever the partitions of a read are.
    fn check(&self, recency: Recency) -> Result<(), Error> {
        if self.state.quota.is_corrupt() {
            return Err(errors::corrupt());
        }
        if recency.level == Some(Consistency::Snapshot) && recency.revision.0 <= 0 {
            return Err(errors::snapshot_without_revision());
        }
        Ok(())
    }

    async fn open_in(&self, layout: &Layout, scope: &Scope, recency: Recency) -> Result<ReadView, Error> {
        self.check(recency)?;
        if let Some(level) = recency.level {
            return Box::pin(self.at_level(layout, scope, level, recency.revision, OnLearner::Serve)).await;
        }
        if !recency.serializable {
            return self.latest_in(layout, scope, OnLearner::Reject).await;
        }
        match layout {
            Layout::Single => {
                // A serializable read waits only for a revision that this member has not reached. The client knows that
                // revision from another member, so rejecting it would be wrong.
                if recency.revision.0 > 0 && recency.revision > self.state.stores.revision()? {
                    // Without a leader, the local state reports that the revision is in the future.
                    drop(self.node.read_point(OnLearner::Reject).await);
                }
                Ok(ReadView::Meta)
            }
            Layout::Partitioned(_) => {
                // An idle partition does not know the current revision, and clients must not see revisions decrease. So
                // the local state alone is used only if no leader responds.
                if self.state.node_status.has_leader()
                    && let Ok(view @ (Ok(_) | Err(Error::Rejected(Reject::Moved)))) =
                        tokio::time::timeout(FRESH_TIMEOUT, self.latest_in(layout, scope, OnLearner::Reject)).await
                {
                    return view;
                }
                // If the local state is too old as well, this waits for the leader, which may only be busy.
                Box::pin(self.at_level(layout, scope, Consistency::Eventual, Revision(0), OnLearner::Reject)).await
            }
        }
    }

    async fn latest_in(&self, layout: &Layout, scope: &Scope, on_learner: OnLearner) -> Result<ReadView, Error> {
        if let Layout::Single = layout {
            return self.node.read_point(on_learner).await.map(|()| ReadView::Meta);
        }
        for _ in 0..ATTEMPTS_MAX {
            let revision = self
                .node
                .barrier(self.state.stores.routing.groups(scope.reach), scope.keys.clone(), on_learner)
                .await?;
            if let Some(view) = self.local(layout, scope.reach, revision)? {
                return Ok(view);
            }
        }
        Err(errors::overloaded())
    }

    /// A view that satisfies `level`. `named` is the highest revision that the request names, or 0.
    async fn at_level(
        &self,
        layout: &Layout,
        scope: &Scope,
        level: Consistency,
        mut named: Revision,
        on_learner: OnLearner,
    ) -> Result<ReadView, Error> {
        let Stores { routing, freshness, .. } = &*self.state.stores;
        if self.state.locator.is_enabled() {
            // These partitions may have been remote, and their holders ahead of the local replicas.
            let groups = routing.groups(scope.reach);
            named = named.max(freshness.with(|freshness| freshness.acknowledged(&groups)));
        }
        let mut deadline = None;
        loop {
            // Created before the plan, so that no change is missed in between.
            let advanced = freshness.advanced.notified();
            let groups = routing.groups(scope.reach);
            match freshness.with(|known| known.plan(clock::now(), &groups, scope.keys.as_deref(), level, named)) {
                Plan::Local { revision, refresh } => {
                    if refresh {
                        let (views, scope) = (self.clone(), scope.clone());
                        // If this fails, a later read finds the state too old and reports why.
                        tokio::spawn(async move {
                            drop(views.refresh(&views.state.stores.routing.layout(), &scope, on_learner).await)
                        });
                    }
                    match self.local(layout, scope.reach, revision)? {
                        Some(view) => return Ok(view),
                        None => break,
                    }
                }
                Plan::Behind => {
                    let deadline = *deadline.get_or_insert_with(|| Instant::now() + REPLICATION_TIMEOUT);
                    if Instant::now() >= deadline || tokio::time::timeout_at(deadline, advanced).await.is_err() {
                        break;
                    }
                }
                Plan::Barrier => break,
            }
        }
        if level == Consistency::Eventual && !self.state.node_status.has_leader() {
            return Err(errors::no_leader());
        }
        let view = self.refresh(layout, scope, on_learner).await?;
        if let Consistency::Session(least) = level
            && view.read(&self.state.stores, mvcc::state)?.revision < least
        {
            return Err(Reject::FutureRevision.into());
        }
        Ok(view)
    }

    /// The local state at a revision up to which it is complete; `None` if that revision is compacted.
    fn local(&self, layout: &Layout, reach: Reach, revision: Revision) -> Result<Option<ReadView>, Error> {
        match layout {
            Layout::Single => Ok(Some(ReadView::Meta)),
            Layout::Partitioned(routing) => match ReadView::at(&self.state.stores, reach, revision) {
                // The successors of a partition may not be complete up to the revision.
                _ if self.state.stores.routing.epoch() != routing.epoch() => Err(Reject::Moved.into()),
                Err(StoreError::Compacted) => Ok(None),
                view => Ok(Some(view?)),
            },
        }
    }

    /// Opens the latest state, and resets the age of the local state to the start of this call.
    async fn refresh(&self, layout: &Layout, scope: &Scope, on_learner: OnLearner) -> Result<ReadView, Error> {
        let requested_at = clock::now();
        let view = self.latest_in(layout, scope, on_learner).await?;
        let groups = self.state.stores.routing.groups(scope.reach);
        self.state.stores.freshness.with(|freshness| freshness.confirmed(&groups, requested_at));
        Ok(view)
    }
}
