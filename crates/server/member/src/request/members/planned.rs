//! The controller of a managed cluster. Runs on any member.
//!
//! Invariant: these calls only record an intent. The planner changes the members of group 0 and of the partitions.

use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, NodeId};
use mvcc::{MemberRecord, MemberStep};
use placement::admin::{Cluster, Refusal};
use placement::{Intent, NodeRecord, Topology};
use tracing::info;

use super::{Controller, ListedMember};
use crate::errors::{self, Error};
use crate::request::topology::{Proposal, Reports};
use crate::request::{Context, OtherMember, TopologyEditor};
use crate::shared::member_list::Member;
use crate::state::MemberState;

/// How long a removal waits for the planner. A forwarded call must end within the timeout of calls between members.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(7);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Planned {
    pub(super) state: Arc<MemberState>,
    pub(super) editor: Arc<TopologyEditor>,
}

#[tonic::async_trait]
impl Controller for Planned {
    fn list(&self) -> Vec<ListedMember> {
        let topology = self.editor.current();
        let listed = |member: Member| {
            let node = topology.nodes.get(&member.id)?;
            Some(ListedMember { member, is_learner: node.intent == Intent::Learn || !node.has_started })
        };
        self.state.member_list.members().into_iter().filter_map(listed).collect()
    }

    async fn executor(&self, _: bool, removes_me: bool) -> Result<Option<OtherMember>, Error> {
        // This member would stop before it could confirm its own removal.
        if !removes_me {
            return Ok(None);
        }
        let (topology, me) = (self.state.topology.get(), self.state.me);
        let serves =
            |(id, node): &(&NodeId, &NodeRecord)| **id != me && node.intent == Intent::Serve && node.has_started;
        let mut others: Vec<NodeId> = topology.nodes.iter().filter(serves).map(|(id, _)| *id).collect();
        // The leader is known to run.
        let leader = self.state.node_status.look(|status| status.leader);
        others.sort_by_key(|id| Some(*id) != leader);
        for id in others {
            if let Ok(other) = self.editor.peers.connect(id).await {
                return Ok(Some(other));
            }
        }
        Err(errors::not_enough_started())
    }

    /// Announces a node. It gets replicas once it has started.
    async fn add(&self, context: &Context, record: MemberRecord) -> Result<(), Error> {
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
        self.editor.change(context, Reports::new(), decide).await?;
        info!(id = %format_args!("{:x}", record.id.0), "member added");
        Ok(())
    }

    /// Lets a learner serve clients and hold replicas.
    async fn promote(&self, context: &Context, id: NodeId) -> Result<(), Error> {
        self.change(context, |cluster| cluster.promote(id)).await
    }

    /// Removes a member without draining it, and waits until it is shut out. Its replicas are rebuilt afterwards.
    async fn remove(&self, context: &Context, id: NodeId) -> Result<(), Error> {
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
        })?;
        info!(id = %format_args!("{:x}", id.0), "member removed");
        Ok(())
    }
}

impl Planned {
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
