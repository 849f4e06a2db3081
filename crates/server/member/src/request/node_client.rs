//! Typed calls to the local node, one for each [`Request`], with admission control and the metrics of their failures.
//!
//! Invariant: no request for the cluster reaches the node before [the baseline](MemberList::is_at_baseline). Until
//! then, it waits as for a leader. Status, the member list and serializable reads need no such request.

use std::sync::Arc;
use std::time::Duration;

use base::{Consistency, GroupId, LeaseId, NodeId, Revision};
use bytes::Bytes;
use mvcc::{Outcome, OutcomeResult};
use node::protocol::{CallGrants, KnownGrants};
use node::{
    LeaseRequestKind, LeaseTimes, Reconfiguration, Request, Response, Transact, TxnQuery, TxnView, Uncertainty,
};
use procedures::procedure::Decision;
use txn::TxnId;

use super::Shared;
use super::admission::Admission;
use crate::errors::{self, Denial, Error};
use crate::metrics::Metrics;
use crate::metrics::refusals::Reason;
use crate::shared::call_timing::{self, Stage};
use crate::shared::mailbox::{Completion, Mailbox};
use crate::shared::member_list::MemberList;
use crate::shared::node_status::NodeStatus;
use crate::state::MemberState;
use crate::store::Stores;

/// How a learner handles a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OnLearner {
    /// A learner rejects the request.
    Reject,
    /// A learner serves the request like a voter.
    Serve,
}

impl OnLearner {
    /// As in etcd, a learner rejects everything, except reads that name their consistency level.
    pub(super) const fn of(level: Option<Consistency>) -> Self {
        if level.is_some() { Self::Serve } else { Self::Reject }
    }
}

/// One client thread's handle to the node.
pub struct NodeClient {
    mailbox: Arc<Mailbox>,
    admission: Arc<Admission>,
    node_status: Arc<NodeStatus>,
    stores: Arc<Stores>,
    metrics: Arc<Metrics>,
    member_list: Arc<MemberList>,
    request_timeout: Duration,
}

impl NodeClient {
    pub(super) fn new(state: &MemberState, shared: &Shared, mailbox: &Arc<Mailbox>) -> Self {
        Self {
            mailbox: Arc::clone(mailbox),
            admission: Arc::clone(&shared.admission),
            node_status: Arc::clone(&state.node_status),
            stores: Arc::clone(&state.stores),
            metrics: Arc::clone(&state.metrics),
            member_list: Arc::clone(&state.member_list),
            request_timeout: state.config.request_timeout(),
        }
    }

    /// The number of writes in flight on this member.
    pub fn pending_proposals(&self) -> usize {
        self.admission.proposals()
    }

    /// Proposes an entry in one group, and waits until this member has applied it.
    pub(crate) async fn propose(&self, group: GroupId, payload: Bytes) -> Result<Outcome, Error> {
        let refusals = &self.metrics.refusals;
        match self.call_write(Request::Propose { group, payload }).await? {
            Completion::Applied(outcome, _) => Ok(outcome),
            Completion::Node(response) => {
                self.metrics.proposals_failed.add(u64::from(response != Response::UsersChanged));
                Err(refusals.of_node(&response))
            }
        }
    }

    /// [`Self::propose`] for a partitioned cluster, where later local reads must include the revision.
    pub(super) async fn propose_partitioned(&self, group: GroupId, payload: Bytes) -> Result<Outcome, Error> {
        let outcome = self.propose(group, payload).await?;
        if !matches!(outcome.result, OutcomeResult::Rejected(_)) {
            self.stores.freshness.acknowledged(&[group], outcome.revision);
        }
        Ok(outcome)
    }

    /// Runs a cross-partition transaction once.
    pub(super) async fn transact(&self, transact: Transact) -> Result<Decision, Error> {
        let groups: Vec<GroupId> = transact.parts.keys().copied().collect();
        match self.call_write(Request::Transact(Box::new(transact))).await? {
            Completion::Node(Response::Committed { revision, evaluations }) => {
                self.stores.freshness.acknowledged(&groups, revision);
                Ok(Decision { committed_at: Some(revision), evaluations })
            }
            Completion::Node(Response::Aborted { evaluations }) => Ok(Decision { committed_at: None, evaluations }),
            Completion::Node(response) => {
                self.metrics.proposals_failed.add(1);
                Err(self.metrics.refusals.of_node(&response))
            }
            other => Err(other.into_error()),
        }
    }

    /// Waits until the local store of group 0 contains everything that any member acknowledged before the call: all
    /// data with one partition, otherwise the cluster-wide state.
    pub async fn read_point(&self, on_learner: OnLearner) -> Result<(), Error> {
        match self.call(Request::Read { group: GroupId::META }, on_learner).await?.ok_or_else(errors::stopped)? {
            Completion::Node(Response::ReadReady) => Ok(()),
            other => Err(self.read_failure(other)),
        }
    }

    /// Returns a revision up to which the local replicas of these partitions are complete, and which includes
    /// everything that was acknowledged before the call.
    pub async fn read_barrier(&self, groups: Vec<GroupId>, on_learner: OnLearner) -> Result<Revision, Error> {
        self.barrier(groups, None, None, on_learner).await
    }

    /// Like [`Self::read_barrier`], but if `keys` are given, only those are complete. With `grants`, it returns their
    /// revision instead of the current one.
    pub(super) async fn barrier(
        &self,
        groups: Vec<GroupId>,
        keys: Option<Vec<txn::Span>>,
        grants: Option<Arc<CallGrants>>,
        on_learner: OnLearner,
    ) -> Result<Revision, Error> {
        let request = Request::barrier(groups.clone(), keys, grants);
        match self.call(request, on_learner).await?.ok_or_else(errors::stopped)? {
            Completion::Node(Response::KeysReadyAt(revision, open)) => {
                self.stores.freshness.with(|freshness| freshness.passed_keys(&groups, revision, &open));
                Ok(revision)
            }
            Completion::Node(Response::ReadReadyAt(revision)) => {
                self.stores.freshness.completed(&groups, revision);
                Ok(revision)
            }
            other => Err(self.read_failure(other)),
        }
    }

    /// Returns the current revision, and the grants that the revision oracle has reported.
    pub(super) async fn read_grants(&self, on_learner: OnLearner) -> Result<(Revision, KnownGrants), Error> {
        match self.call(Request::ReadGrants, on_learner).await?.ok_or_else(errors::stopped)? {
            Completion::Node(Response::Granted(revision, grants)) => {
                self.stores.freshness.completed(&[], revision);
                Ok((revision, *grants))
            }
            other => Err(self.read_failure(other)),
        }
    }

    /// Makes the revision oracle skip ahead, and returns a revision above any that a partition may have used.
    pub async fn skip_revisions(&self) -> Result<Revision, Error> {
        if self.stores.is_importing() {
            return Err(Error::precondition(
                "sinew: a standby issues no revisions, so it cannot recover a partition: restore the standby again",
            ));
        }
        match self.call_voter(Request::SkipRevisions).await? {
            Completion::Node(Response::ReadReadyAt(revision)) => Ok(revision),
            other => Err(other.into_error()),
        }
    }

    /// Renews a lease or reads its time to live, at the leader; `None` if there is no such lease.
    pub(super) async fn lease_times(
        &self,
        lease: LeaseId,
        kind: LeaseRequestKind,
    ) -> Result<Option<LeaseTimes>, Error> {
        match self.call_voter(Request::Lease { group: GroupId::META, lease, kind }).await? {
            Completion::Node(Response::Lease(times)) => Ok(times),
            other => Err(other.into_error()),
        }
    }

    /// Requests that the leader copy a lease to a partition, or waits until a lease has ended. Returns false if there
    /// is no such lease.
    pub(super) async fn lease_step(&self, lease: LeaseId, kind: LeaseRequestKind) -> Result<bool, Error> {
        match self.call_voter(Request::Lease { group: GroupId::META, lease, kind }).await? {
            Completion::Node(Response::Done) => Ok(true),
            Completion::Node(Response::Lease(_)) => Ok(false),
            other => Err(other.into_error()),
        }
    }

    /// Lists the cross-partition transactions that this member knows.
    pub async fn transactions(&self, query: TxnQuery) -> Result<Vec<TxnView>, Error> {
        match self.call_voter(Request::Transactions(query)).await? {
            Completion::Node(Response::Transactions(views)) => Ok(views),
            other => Err(other.into_error()),
        }
    }

    /// Recovers a transaction whose coordinator may be gone; false if this member does not know `id`.
    pub async fn end_transaction(&self, id: TxnId) -> Result<bool, Error> {
        match self.call_voter(Request::EndTransaction(id)).await? {
            Completion::Node(response) => Ok(response == Response::Done),
            other => Err(other.into_error()),
        }
    }

    /// Transfers leadership to the given node, or to the most suitable one.
    pub async fn move_leader(&self, to: Option<NodeId>) -> Result<(), Error> {
        match self.call_voter(Request::TransferLeadership { group: GroupId::META, to }).await? {
            Completion::Node(Response::Done) => Ok(()),
            other => Err(other.into_error()),
        }
    }

    /// Requests a vote in group 0 for a node that is to lead. The caller waits until the membership shows it.
    pub async fn nominate(&self, node: NodeId) -> Result<(), Error> {
        match self.call_voter(Request::Nominate(node)).await? {
            Completion::Node(Response::Done) => Ok(()),
            other => Err(other.into_error()),
        }
    }

    /// Starts a membership change. The error is the node's response, whose meaning depends on the change.
    pub(crate) async fn reconfigure(&self, change: Reconfiguration) -> Result<(), Response> {
        match self.call(Request::Reconfigure { group: GroupId::META, change }, OnLearner::Reject).await {
            Ok(Some(Completion::Node(Response::Done))) => Ok(()),
            Ok(Some(Completion::Node(response))) => Err(response),
            // The node stopped, possibly after it had proposed the change.
            Ok(None) => Err(Response::Unknown(Uncertainty::LeaderFailed)),
            Ok(Some(Completion::Applied(..))) | Err(_) => Err(Response::TimedOut),
        }
    }

    /// Admits and sends a request. Returns `None` if the node stopped before it responded.
    async fn call(&self, request: Request, on_learner: OnLearner) -> Result<Option<Completion>, Error> {
        if on_learner == OnLearner::Reject && self.node_status.is_learner() {
            return Err(Denial::Learner.into());
        }
        let _admitted = self.admission.admit(&request).ok_or_else(errors::overloaded)?;
        if !self.member_list.is_at_baseline() && needs_baseline(&request) && !Box::pin(self.reaches_baseline()).await {
            return Ok(Some(Completion::Node(Response::TimedOut)));
        }
        let completion = call_timing::waits(Stage::Deciding, self.mailbox.submit(request).completion()).await;
        if let Some(Completion::Applied(_, took)) = &completion {
            call_timing::applied(*took);
        }
        Ok(completion)
    }

    async fn reaches_baseline(&self) -> bool {
        let waiting = tokio::time::timeout(self.request_timeout, self.member_list.wait_for_baseline());
        call_timing::waits(Stage::Deciding, waiting).await.is_ok()
    }

    /// Sends a write, and counts it if it is not admitted.
    async fn call_write(&self, request: Request) -> Result<Completion, Error> {
        let completion = self.call(request, OnLearner::Reject).await.inspect_err(|error| {
            let is_learner = matches!(error, Error::Denied(Denial::Learner));
            self.metrics.refusals.count(if is_learner { Reason::Learner } else { Reason::Overloaded });
        })?;
        completion.ok_or_else(errors::stopped_while_deciding)
    }

    /// Sends a request that a learner rejects, and that is safe to repeat if the node stops.
    async fn call_voter(&self, request: Request) -> Result<Completion, Error> {
        self.call(request, OnLearner::Reject).await?.ok_or_else(errors::stopped)
    }

    fn read_failure(&self, completion: Completion) -> Error {
        let timed_out = matches!(completion, Completion::Node(Response::TimedOut));
        let counter = if timed_out { &self.metrics.slow_reads } else { &self.metrics.failed_reads };
        counter.add(1);
        completion.into_error()
    }
}

/// A leader that cannot apply the raise must be able to hand over, and a list of transactions is only a status.
const fn needs_baseline(request: &Request) -> bool {
    !matches!(request, Request::TransferLeadership { .. } | Request::Transactions(_))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use base::{Ballot, ClusterId, ClusterVersion, Index};
    use kernel::{Membership, Role, Status};
    use placement::Partitioning;
    use storage::{EngineOptions, LsmEngine};

    use super::*;

    fn leader_status(me: NodeId) -> Status {
        Status {
            role: Role::Leader,
            ballot: Ballot::ZERO,
            leader: Some(me),
            last: Index(0),
            commit: Index(0),
            applied: Index(0),
            first: Index(1),
            membership: Membership::default(),
            peers: Vec::new(),
            removed: None,
            suspicious: 0,
        }
    }

    fn client_at(version: ClusterVersion, directory: &std::path::Path) -> NodeClient {
        let engine = LsmEngine::open(directory, EngineOptions::default()).expect("an engine");
        let member_list = MemberList::empty(ClusterId(1), NodeId(1));
        member_list.reached(version);
        NodeClient {
            mailbox: Mailbox::new(0),
            admission: Arc::default(),
            node_status: Arc::new(NodeStatus::new(NodeId(1), leader_status(NodeId(1)))),
            stores: Arc::new(Stores::new(Arc::new(engine), Partitioning::default()).expect("stores")),
            metrics: Arc::default(),
            member_list: Arc::new(member_list),
            request_timeout: Duration::from_millis(1),
        }
    }

    #[tokio::test]
    async fn below_the_baseline_a_write_times_out_without_reaching_the_node() {
        let directory = tempfile::tempdir().expect("a directory");
        let client = client_at(ClusterVersion(5), directory.path());
        let (sender, mut node) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(Arc::clone(&client.mailbox).hand_over(sender));
        let error = tokio::select! {
            biased;
            events = node.recv() => panic!("the node has received {events:?}"),
            result = client.propose(GroupId::META, Bytes::new()) => result.expect_err("a timeout"),
        };
        assert_eq!(error.to_string(), "etcdserver: request timed out");
        assert!(!matches!(error, Error::Unknown(_)), "{error:?}");
    }

    #[tokio::test]
    async fn a_membership_change_is_unknown_if_the_node_stops_after_receiving_it() {
        let directory = tempfile::tempdir().expect("a directory");
        let client = client_at(ClusterVersion::BASELINE, directory.path());
        let (sender, mut node) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(Arc::clone(&client.mailbox).hand_over(sender));
        let stop_node = async {
            node.recv().await.expect("the change");
            drop(node);
            // The mailbox notices at its next request that the node is gone.
            client.read_point(OnLearner::Serve).await.expect_err("the node has stopped");
        };
        let (result, ()) = tokio::join!(client.reconfigure(Reconfiguration::AddLearner(NodeId(2))), stop_node);
        let error = errors::refused(&result.expect_err("no response"));
        assert_matches!(error, Error::Unknown(_));
    }
}
