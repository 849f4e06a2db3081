//! `sinew.v1.Partitions`: how the keys are spread.

use std::sync::Arc;

use api::sinew::v1 as pb;
use placement::{BadRule, Reach};
use tonic::{Request, Response, Status};

use super::transactions;
use crate::access::caller::FromMember;
use crate::errors;
use crate::gateway::{Gateway, seen_through};
use crate::shared::GROUP;

#[derive(Clone)]
pub(crate) struct PartitionsService {
    pub(crate) gateway: Arc<Gateway>,
}

#[tonic::async_trait]
impl pb::partitions_server::Partitions for PartitionsService {
    async fn list(
        &self,
        _: Request<pb::ListPartitionsRequest>,
    ) -> Result<Response<pb::ListPartitionsResponse>, Status> {
        let context = &self.gateway.context;
        let leaders = context.node_status.leaders();
        let first = context.node_status.look(|status| status.leader);
        let leader = |group| {
            let known = leaders.iter().find(|(found, _)| *found == group);
            known.map_or(first, |(_, leader)| *leader).unwrap_or_default().0
        };
        let stores = &context.stores;
        let partition = |group| {
            let state = mvcc::state(&*stores.of(group).view()).map_err(|fault| errors::fault(&fault))?;
            Ok(pb::Partition {
                number: u32::try_from(group.0).unwrap_or(u32::MAX),
                leader: leader(group),
                keys: state.keys,
                revision: state.revision.0,
            })
        };
        Ok(Response::new(pb::ListPartitionsResponse {
            member_id: context.member_list.me().id.0,
            rules: stores.routing().map().rules().map(ToString::to_string).collect(),
            partitions: stores.groups(Reach::All).into_iter().map(partition).collect::<Result<_, Status>>()?,
            clock: leader(GROUP),
        }))
    }

    async fn locate(&self, request: Request<pb::LocateRequest>) -> Result<Response<pb::LocateResponse>, Status> {
        let routing = self.gateway.context.stores.routing();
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
        let gateway = Arc::clone(&self.gateway);
        // Half a rule would hold up writes until somebody completes it.
        seen_through(async move { gateway.add_rule(&rule).await }).await?;
        Ok(Response::new(pb::AddRuleResponse {}))
    }

    async fn transactions(
        &self,
        request: Request<pb::ListTransactionsRequest>,
    ) -> Result<Response<pb::ListTransactionsResponse>, Status> {
        let is_from_member = request.extensions().get::<FromMember>().is_some();
        let request = request.into_inner();
        let transactions = transactions::tell(&self.gateway, request, !is_from_member).await?;
        let member_id = self.gateway.context.member_list.me().id.0;
        Ok(Response::new(pb::ListTransactionsResponse { member_id, transactions }))
    }

    async fn resolve(&self, request: Request<pb::ResolveRequest>) -> Result<Response<pb::ResolveResponse>, Status> {
        let id = request.into_inner().id;
        match self.gateway.end_transaction(transactions::read_id(&id)?).await? {
            true => Ok(Response::new(pb::ResolveResponse {})),
            false => Err(Status::not_found(format!(
                "sinew: no transaction {id} is known here: it was forgotten, or never was"
            ))),
        }
    }
}
