//! The `sinew.v1.Partitions` service: the placement of keys, partition rules and cross-partition transactions.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::sinew::v1 as pb;
use base::{GroupId, NodeId};
use placement::{BadRule, Reach};
use tonic::{Request, Response, Status};

use super::transactions;
use crate::access::caller::FromMember;
use crate::errors::Error;
use crate::request::{NodeClient, Partitioned, Peers, RequestPath, run_to_completion};
use crate::shared::member_list::MemberList;
use crate::shared::node_status::NodeStatus;
use crate::state::MemberState;
use crate::store::Stores;

/// Serves `sinew.v1.Partitions`.
#[derive(Clone)]
pub(crate) struct PartitionsService {
    node: Arc<NodeClient>,
    partitioned: Arc<Partitioned>,
    peers: Arc<Peers>,
    stores: Arc<Stores>,
    member_list: Arc<MemberList>,
    node_status: Arc<NodeStatus>,
}

impl PartitionsService {
    pub(crate) fn new(state: &MemberState, path: &RequestPath) -> Self {
        Self {
            node: Arc::clone(&path.node),
            partitioned: Arc::clone(&path.partitioned),
            peers: Arc::clone(&path.peers),
            stores: Arc::clone(&state.stores),
            member_list: Arc::clone(&state.member_list),
            node_status: Arc::clone(&state.node_status),
        }
    }

    /// Fetches from other members the missing replicas of the partitions that they lead.
    async fn query_leaders(&self, partitions: &mut [pb::Partition]) {
        let led_elsewhere = partitions.iter().filter(|partition| partition.leader != 0 && !partition.leader_answered);
        let leaders: BTreeSet<_> = led_elsewhere.map(|partition| NodeId(partition.leader)).collect();
        let responses: Vec<pb::ListPartitionsResponse> =
            self.peers.call_each(leaders, "/sinew.v1.Partitions/List", &pb::ListPartitionsRequest {}).await;
        for response in responses {
            for (own, reported) in
                partitions.iter_mut().zip(response.partitions).filter(|(_, reported)| reported.leader_answered)
            {
                (own.missing, own.leader_answered) = (reported.missing, true);
            }
        }
    }
}

#[tonic::async_trait]
impl pb::partitions_server::Partitions for PartitionsService {
    async fn list(
        &self,
        request: Request<pb::ListPartitionsRequest>,
    ) -> Result<Response<pb::ListPartitionsResponse>, Status> {
        let leaders = self.node_status.leaders();
        let first = self.node_status.look(|status| status.leader);
        let leader = |group| {
            let known = leaders.iter().find(|(found, _)| *found == group);
            known.map_or(first, |(_, leader)| *leader).unwrap_or_default().0
        };
        let (stores, me) = (&self.stores, self.member_list.me().id);
        let partition = |group| {
            let state = mvcc::state(&*stores.of(group)?.view())?;
            Ok(pb::Partition {
                number: u32::try_from(group.0).unwrap_or(u32::MAX),
                leader: leader(group),
                keys: state.keys,
                revision: state.revision.0,
                missing: self.node_status.missing_in(group).iter().map(|node| node.0).collect(),
                leader_answered: leader(group) == me.0,
            })
        };
        let mut partitions = stores.groups(Reach::All).into_iter().map(partition).collect::<Result<Vec<_>, Error>>()?;
        if request.extensions().get::<FromMember>().is_none() {
            self.query_leaders(&mut partitions).await;
        }
        Ok(Response::new(pb::ListPartitionsResponse {
            member_id: me.0,
            rules: stores.routing().map().rules().map(ToString::to_string).collect(),
            partitions,
            clock: leader(GroupId::META),
        }))
    }

    async fn locate(&self, request: Request<pb::LocateRequest>) -> Result<Response<pb::LocateResponse>, Status> {
        let routing = self.stores.routing();
        let map = routing.map();
        let locate = |key: &bytes::Bytes| pb::Location {
            partition: u32::from(map.partition_of(key).0),
            rule: map.rule_of(key).to_string(),
            directory: map.directory_of(key).map(bytes::Bytes::copy_from_slice).unwrap_or_default(),
        };
        let locations = request.into_inner().keys.iter().map(locate).collect();
        Ok(Response::new(pb::LocateResponse { locations }))
    }

    async fn add_rule(&self, request: Request<pb::AddRuleRequest>) -> Result<Response<pb::AddRuleResponse>, Status> {
        let text = request.into_inner().rule;
        let rule = text.parse().map_err(|error: BadRule| Status::invalid_argument(format!("sinew: {error}")))?;
        let partitioned = Arc::clone(&self.partitioned);
        // An undecided rule would block writes until another request decides it.
        run_to_completion(async move { partitioned.add_rule(&rule).await }).await?;
        Ok(Response::new(pb::AddRuleResponse {}))
    }

    async fn transactions(
        &self,
        request: Request<pb::ListTransactionsRequest>,
    ) -> Result<Response<pb::ListTransactionsResponse>, Status> {
        let is_from_member = request.extensions().get::<FromMember>().is_some();
        let peers = (!is_from_member).then_some(&*self.peers);
        transactions::list(&self.node, &self.member_list, peers, request.into_inner()).await.map(Response::new)
    }

    async fn resolve(&self, request: Request<pb::ResolveRequest>) -> Result<Response<pb::ResolveResponse>, Status> {
        let id = request.into_inner().id;
        match self.node.end_transaction(transactions::read_id(&id)?).await? {
            true => Ok(Response::new(pb::ResolveResponse {})),
            false => Err(Status::not_found(format!(
                "sinew: no transaction {id} is known to this member: it never existed, or its record has expired"
            ))),
        }
    }
}
