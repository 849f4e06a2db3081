//! What a read sees: the state of the partitions that it is about, at one revision.
//!
//! Invariant: a linearizable read sees everything that was acknowledged anywhere before it came. A read over several
//! partitions sees all of them at the same revision, and a read of the latest state never fails as compacted.

use std::sync::Arc;
use std::time::Duration;

use base::{Fault, GroupId, Revision};
use mvcc::{ReadError, Reject, View};
use node::consistency::Consistency;
use node::{Request, Response};
use placement::Reach;
use tonic::Status;

use super::{Gateway, read_error};
use crate::errors;
use crate::shared::mailbox::Answer;
use crate::store::stores::{Parts, Stores};

/// How long a serializable read waits for a revision that all partitions have reached.
const FRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a read is overtaken by compactions before it fails.
const TRIES: usize = 8;

/// What a read sees.
#[derive(Clone)]
pub(crate) enum ReadView {
    /// The store of group 0 as it is when it is read: everything, if there is one partition.
    First,
    /// Several partitions, or one of them, at a revision.
    At(Arc<dyn View>, Reach, Revision),
}

impl ReadView {
    /// Runs `read` on this view.
    pub(crate) fn look<T>(&self, stores: &Stores, read: impl FnOnce(&dyn View) -> T) -> T {
        match self {
            Self::First => read(&*stores.cluster()),
            Self::At(view, ..) => read(&**view),
        }
    }

    /// A function that opens the same state again, for a read that goes on later. It holds on to no files meanwhile.
    pub(crate) fn reopener(&self) -> impl Fn(&Stores) -> Result<Self, ReadError> + use<> {
        let at = if let Self::At(_, reach, revision) = self { Some((*reach, *revision)) } else { None };
        move |stores| match at {
            None => Ok(Self::First),
            Some((reach, revision)) => Ok(Self::At(stores.at(reach, revision)?.into(), reach, revision)),
        }
    }
}

impl Gateway {
    /// Waits until a read may be answered here. A serializable read does not wait, unless it asks for a `revision` that
    /// this node has not reached: the client knows that revision from another member, so refusing it would be wrong.
    /// A level that the request names takes the place of `serializable`.
    pub(crate) async fn readable(
        &self,
        reach: Reach,
        serializable: bool,
        revision: Revision,
    ) -> Result<ReadView, Status> {
        self.refuse_if_corrupt()?;
        let stores = &self.context.stores;
        if let Some(level) = self.options.consistency {
            return Box::pin(self.at_level(reach, level, revision)).await;
        }
        if !serializable {
            return self.latest(reach).await;
        }
        let fault = |fault: Fault| errors::fault(&fault);
        if !stores.has_several() {
            if revision.0 > 0 && revision > stores.state().map_err(fault)?.revision {
                // If there is no leader, the local state answers: that this revision is in the future.
                drop(self.read_point().await);
            }
            return Ok(ReadView::First);
        }
        // An idle partition does not know the current revision, and clients must not see revisions go back. So the
        // local state alone is used only if no leader answers.
        let is_led = self.context.node_status.look(|status| status.leader.is_some());
        if is_led && let Ok(Ok(read_view)) = tokio::time::timeout(FRESH_TIMEOUT, self.latest(reach)).await {
            return Ok(read_view);
        }
        // If the local state is too old as well, this waits for the leader, which may only be busy.
        Box::pin(self.at_level(reach, Consistency::Eventual, Revision(0))).await
    }

    /// A view of these partitions that includes everything acknowledged, anywhere, before the call.
    pub(crate) async fn latest(&self, reach: Reach) -> Result<ReadView, Status> {
        let stores = &self.context.stores;
        if !stores.has_several() {
            return self.read_point().await.map(|()| ReadView::First);
        }
        for _ in 0..TRIES {
            let revision = self.read_barrier(reach).await?;
            match stores.at(reach, revision) {
                Ok(view) => return Ok(ReadView::At(view.into(), reach, revision)),
                Err(ReadError::Reject(Reject::Compacted)) => {}
                Err(error) => return Err(read_error(&error)),
            }
        }
        Err(errors::overloaded())
    }

    /// What a snapshot for clients is made of, if there are several partitions: all of them with everything that was
    /// acknowledged before the call, at one revision. Without a leader it is what this member has, as with one
    /// partition.
    pub(crate) async fn parts(&self) -> Result<Parts, Status> {
        let stores = &self.context.stores;
        for _ in 0..TRIES {
            if self.context.node_status.look(|status| status.leader.is_none()) {
                return stores.salvaged().map_err(|fault| errors::fault(&fault));
            }
            let revision = self.read_barrier(Reach::All).await?;
            // The leases of the snapshot's keys were granted earlier, in group 0: catch up on that group too.
            self.read_point().await?;
            match stores.parts_at(revision) {
                Err(ReadError::Reject(Reject::Compacted)) => {}
                parts => return parts.map_err(|error| read_error(&error)),
            }
        }
        Err(errors::overloaded())
    }

    /// A revision up to which these partitions are complete here, and at which everything acknowledged before the call
    /// is to be seen.
    pub(crate) async fn read_barrier(&self, reach: Reach) -> Result<Revision, Status> {
        self.read_barrier_in(self.context.stores.groups(reach)).await
    }

    /// Like [`Self::read_barrier`], for the partitions of these groups.
    pub(super) async fn read_barrier_in(&self, groups: Vec<GroupId>) -> Result<Revision, Status> {
        let stores = &self.context.stores;
        let request = Request::ReadPartitions { groups: groups.clone() };
        match self.ask(request).await?.ok_or_else(errors::stopped)? {
            Answer::Node(Response::ReadReadyAt(revision)) => {
                stores.completed(&groups, revision);
                Ok(revision)
            }
            answer => Err(self.read_failure(answer)),
        }
    }

    /// Returns when the store of group 0 contains everything acknowledged, anywhere, before the call: all data with one
    /// partition, otherwise the cluster-wide state.
    pub(crate) async fn read_point(&self) -> Result<(), Status> {
        match self.ask(Request::Read { group: GroupId::META }).await?.ok_or_else(errors::stopped)? {
            Answer::Node(Response::ReadReady) => Ok(()),
            answer => Err(self.read_failure(answer)),
        }
    }

    /// Why a read cannot be answered.
    fn read_failure(&self, answer: Answer) -> Status {
        match answer {
            Answer::Node(response) => {
                let metrics = &self.context.metrics;
                let counter = if response == Response::TimedOut { &metrics.slow_reads } else { &metrics.failed_reads };
                counter.add(1);
                errors::refused(&response)
            }
            Answer::Applied(..) => Status::internal("a read was answered like a write"),
        }
    }
}
