//! The `sinew.v1.Partitions` service: the placement of keys, partition rules and cross-partition transactions.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::sinew::v1 as pb;
use base::{GroupId, NodeId};
use member::access::caller::FromMember;
use member::errors::{self, Error};
use member::request::{Authorizer, Partitioned, Peers, RequestPath, run_to_completion};
use member::state::MemberState;
use member::store::StoreError;
use mvcc::Need;
use placement::{BadRule, KeyRange, PartitionId, PartitionMap};
use tonic::{Request, Response, Status};

use super::transactions::Transactions;

/// Serves `sinew.v1.Partitions`.
#[derive(Clone)]
pub(crate) struct PartitionsService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    transactions: Arc<Transactions>,
    partitioned: Arc<Partitioned>,
    peers: Arc<Peers>,
}

impl PartitionsService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            transactions: Arc::new(Transactions::new(path)),
            partitioned: Arc::clone(&path.partitioned),
            peers: Arc::clone(&path.peers),
        }
    }

    /// Whether only bounds place the keys, or will at the first split.
    fn is_ordered(&self, map: &PartitionMap) -> bool {
        map.is_ordered() || map.partitions().len() == 1 && self.state.topology.get().auto.is_some()
    }

    /// What this member's replica of a partition shows, if it has one.
    fn describe(&self, group: GroupId, leader: NodeId) -> Result<pb::Partition, Error> {
        let number = u32::try_from(group.0).unwrap_or(u32::MAX);
        let range =
            u16::try_from(number).ok().and_then(|it| range_of(self.state.stores.routing.get().map(), PartitionId(it)));
        let view = match self.state.stores.view(group) {
            Err(StoreError::NotHere(_) | StoreError::Moved) => {
                return Ok(pb::Partition { number, unreachable: true, range, ..Default::default() });
            }
            view => view?,
        };
        let state = mvcc::state(&*view)?;
        Ok(pb::Partition {
            number,
            leader: leader.0,
            keys: state.keys,
            revision: state.revision.0,
            missing: self.state.node_status.missing_in(group).iter().map(|node| node.0).collect(),
            leader_answered: leader == self.state.me,
            unreachable: false,
            range,
        })
    }

    /// Fetches the missing replicas of partitions from their leaders, and absent partitions from their holders.
    async fn query_others(&self, partitions: &mut [pb::Partition]) {
        let led_elsewhere = partitions.iter().filter(|partition| partition.leader != 0 && !partition.leader_answered);
        let mut members: BTreeSet<_> = led_elsewhere.map(|partition| NodeId(partition.leader)).collect();
        if let Some(table) = self.state.stores.placement() {
            let absent = partitions.iter().filter(|partition| partition.unreachable);
            members.extend(absent.flat_map(|partition| table.holders(GroupId(partition.number.into()))));
        }
        let responses: Vec<pb::ListPartitionsResponse> =
            self.peers.call_each(members, "/sinew.v1.Partitions/List", &pb::ListPartitionsRequest {}).await;
        complete(partitions, responses);
    }
}

#[tonic::async_trait]
impl pb::partitions_server::Partitions for PartitionsService {
    async fn list(
        &self,
        request: Request<pb::ListPartitionsRequest>,
    ) -> Result<Response<pb::ListPartitionsResponse>, Status> {
        let leaders = self.state.node_status.leaders();
        let first = self.state.node_status.look(|status| status.leader);
        let leader = |group| {
            let known = leaders.iter().find(|(found, _)| *found == group);
            known.map_or(first, |(_, leader)| *leader).unwrap_or_default()
        };
        let described =
            self.state.stores.routing.partitions().into_iter().map(|group| self.describe(group, leader(group)));
        let mut partitions = described.collect::<Result<Vec<_>, _>>()?;
        if request.extensions().get::<FromMember>().is_none() {
            self.query_others(&mut partitions).await;
        }
        let routing = self.state.stores.routing.get();
        Ok(Response::new(pb::ListPartitionsResponse {
            member_id: self.state.me.0,
            rules: routing.map().rules().map(ToString::to_string).collect(),
            partial_rules: partial_rules(routing.map()),
            ordered: self.is_ordered(routing.map()),
            partitions,
            clock: leader(GroupId::META).0,
        }))
    }

    async fn locate(&self, request: Request<pb::LocateRequest>) -> Result<Response<pb::LocateResponse>, Status> {
        let routing = self.state.stores.routing.get();
        let (map, context) = (routing.map(), self.authorizer.context(&request));
        // Bounds are parts of keys that other users may not read.
        let (is_ordered, is_root) = (self.is_ordered(map), self.authorizer.check(&context, &[Need::Root]).is_ok());
        let locate = |key: &bytes::Bytes| {
            let (partition, (rule, directory)) =
                (map.partition_of(key), map.placement_of(key).filter(|_| !is_ordered).unzip());
            pb::Location {
                partition: partition.0.into(),
                rule: rule.map_or_default(ToString::to_string),
                directory: directory.flatten().map_or_default(bytes::Bytes::copy_from_slice),
                range: range_of(map, partition).filter(|_| is_root),
            }
        };
        let locations = request.into_inner().keys.iter().map(locate).collect();
        Ok(Response::new(pb::LocateResponse { locations }))
    }

    async fn add_rule(&self, request: Request<pb::AddRuleRequest>) -> Result<Response<pb::AddRuleResponse>, Status> {
        let text = request.into_inner().rule;
        let rule = text.parse().map_err(|error: BadRule| Status::invalid_argument(format!("sinew: {error}")))?;
        let refused = |refusal| errors::placement_refused("add a rule", &refusal);
        self.state.topology.get().check_hashing().map_err(refused)?;
        // The rule would abort the split in progress.
        if self.state.topology.get().growth.is_some() {
            let advice = "wait until the growth has finished, or drop it with `sinew partition grow --cancel`";
            return Err(
                Error::precondition(format!("sinew: cannot add a rule while the cluster grows: {advice}")).into()
            );
        }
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
        let (transactions, request) = (&self.transactions, request.into_inner());
        let response =
            if is_from_member { transactions.list_local(&request).await } else { transactions.list(request).await };
        Ok(Response::new(response?))
    }

    async fn resolve(&self, request: Request<pb::ResolveRequest>) -> Result<Response<pb::ResolveResponse>, Status> {
        let is_from_member = request.extensions().get::<FromMember>().is_some();
        self.transactions.end(request.into_inner(), is_from_member).await?;
        Ok(Response::new(pb::ResolveResponse {}))
    }
}

fn range_of(map: &PartitionMap, partition: PartitionId) -> Option<pb::KeyRange> {
    let KeyRange { start, end } = map.range_of(partition)?.clone();
    Some(pb::KeyRange { start, end: end.unwrap_or_default() })
}

/// The rules that a growth has not applied everywhere.
fn partial_rules(map: &PartitionMap) -> Vec<pb::PartialRule> {
    let describe = |rule: &placement::Rule| {
        let partitions = map.scope_of(rule)?.iter().map(|partition| partition.0.into()).collect();
        Some(pb::PartialRule { rule: rule.to_string(), partitions })
    };
    map.rules().filter_map(describe).collect()
}

/// Adds what other members report. A partition that is not held here is described by its leader, or else by the most
/// advanced replica, and stays unreachable if no holder has responded.
fn complete(partitions: &mut [pb::Partition], responses: Vec<pb::ListPartitionsResponse>) {
    let absent: Vec<bool> = partitions.iter().map(|partition| partition.unreachable).collect();
    let rank = |partition: &pb::Partition| (!partition.unreachable, partition.leader_answered, partition.revision);
    for response in responses {
        for reported in response.partitions {
            // During a growth, members may know different partitions.
            let Ok(nth) = partitions.binary_search_by_key(&reported.number, |own| own.number) else { continue };
            let (own, is_absent) = (&mut partitions[nth], &absent[nth]);
            if *is_absent && rank(&reported) > rank(own) {
                *own = reported;
            } else if !is_absent && reported.leader_answered {
                (own.missing, own.leader_answered) = (reported.missing, true);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_partitions_are_described_by_their_best_holder() {
        let absent = || pb::Partition { unreachable: true, ..Default::default() };
        let follower = |revision| pb::Partition { leader: 7, keys: 1, revision, ..Default::default() };
        let leader = |revision| pb::Partition { missing: vec![9], leader_answered: true, ..follower(revision) };
        let numbered = |partitions: [pb::Partition; 4]| -> Vec<pb::Partition> {
            (1..).zip(partitions).map(|(number, partition)| pb::Partition { number, ..partition }).collect()
        };
        let mut reports =
            [[absent(), follower(6), follower(4), absent()], [leader(5), leader(5), follower(3), absent()]]
                .map(numbered);
        reports[0].remove(0);
        reports[0].push(pb::Partition { number: 5, ..leader(9) });
        for order in [[0, 1], [1, 0]] {
            let response =
                |at: usize| pb::ListPartitionsResponse { partitions: reports[at].clone(), ..Default::default() };
            let mut partitions = numbered([follower(2), absent(), absent(), absent()]);
            complete(&mut partitions, order.map(response).into());
            assert_eq!(partitions, numbered([leader(2), leader(5), follower(4), absent()]));
        }
    }
}
