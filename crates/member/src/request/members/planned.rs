//! etcd's membership changes under a managed topology. Runs on any member.
//!
//! Invariant: these calls only record an intent. The planner changes the members of group 0 and of the partitions.

use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, NodeId};
use mvcc::{MemberRecord, MemberStep};
use placement::admin::{Cluster, Refusal};
use placement::{Intent, Topology};

use crate::errors::{self, Error};
use crate::request::topology::{Proposal, Reports};
use crate::request::{Context, TopologyEditor};
use crate::state::MemberState;

/// How long a removal waits for the planner. A forwarded call must end within the timeout of calls between members.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(7);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Adds, promotes and removes the members of a managed cluster.
pub(crate) struct ManagedMembers {
    pub(crate) state: Arc<MemberState>,
    pub(crate) editor: Arc<TopologyEditor>,
}

impl ManagedMembers {
    /// Whether the cluster is managed, as far as this member knows.
    pub(crate) fn applies(&self) -> bool {
        self.editor.current().is_managed
    }

    /// Announces a node. It gets replicas once it has started.
    pub(crate) async fn add(&self, context: &Context, record: MemberRecord) -> Result<(), Error> {
        self.editor.catch_up().await?;
        let is_learner = !record.promotes;
        let decide = |cluster: &Cluster| {
            let learners = cluster.topology.nodes.values().filter(|node| node.intent == Intent::Learn);
            if is_learner && learners.count() >= self.state.config.max_learners {
                return Err(errors::too_many_learners());
            }
            let topology = cluster.announce(record.id, is_learner).map_err(etcd_error)?;
            Ok(Proposal { topology, step: Some(MemberStep::Add(record.clone())), detail: () })
        };
        self.editor.change(context, Reports::new(), decide).await.map(drop)
    }

    /// Lets a learner serve clients and hold replicas.
    pub(crate) async fn promote(&self, context: &Context, id: NodeId) -> Result<(), Error> {
        self.change(context, |cluster| cluster.promote(id)).await
    }

    /// Removes a member without draining it, and waits until it is shut out. Its replicas are rebuilt afterwards.
    pub(crate) async fn remove(&self, context: &Context, id: NodeId) -> Result<(), Error> {
        self.change(context, |cluster| cluster.remove_at_once(id)).await?;
        let removed = async {
            while self.editor.current().nodes.contains_key(&id) || self.state.member_list.contains(id) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(REMOVAL_TIMEOUT, removed).await.map_err(|_| {
            Error::unknown(format!(
                "sinew: the removal of member {:x} is recorded, but not complete: follow it with `sinew node list`",
                id.0
            ))
        })
    }

    async fn change(
        &self,
        context: &Context,
        decide: impl Fn(&Cluster) -> Result<Topology, Refusal>,
    ) -> Result<(), Error> {
        self.editor.catch_up().await?;
        let decide = |cluster: &Cluster| decide(cluster).map(|next| Proposal::of(next, ())).map_err(etcd_error);
        self.editor.change(context, self.editor.reports().await, decide).await.map(drop)
    }
}

/// The error for a refusal, in etcd's words if etcd has any for it.
fn etcd_error(refusal: Refusal) -> Error {
    match refusal {
        Refusal::UnknownNode(_) => errors::member_not_found(),
        Refusal::NotLearner(_) => errors::not_a_learner(),
        Refusal::LearnerNotReady(_) => errors::learner_not_ready(),
        Refusal::LastNode(_) | Refusal::LosesMajority { group: GroupId::META, .. } => errors::not_enough_started(),
        other => errors::placement_refused("change the members", &other),
    }
}
