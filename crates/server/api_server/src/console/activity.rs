//! Hot prefixes, clients, limits, transactions and advice: the gRPC responses, in the console's encoding.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use api::sinew::v1 as pb;
use api::sinew::v1::insight_server::Insight as _;
use api::sinew::v1::partition_placement::Health;
use base::NodeId;
use member::errors::Error;
use member::request::{LimitEditor, Peers, RequestPath};
use member::state::MemberState;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Request;

use super::json::{base64, id, read_id};
use super::survey::Surveyor;
use crate::grpc::InsightService;
use crate::grpc::advice::Advisor;
use crate::grpc::member_calls::TOP;
use crate::grpc::transactions::Transactions;

/// The number of prefixes, keys and clients for each measure by which they are ranked.
const TOP_ENTRIES: u32 = 25;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct TopRequest {
    #[serde(deserialize_with = "read_id")]
    member: Option<u64>,
}

/// Reports what clients are doing.
pub(super) struct Activity {
    state: Arc<MemberState>,
    peers: Arc<Peers>,
    limits: Arc<LimitEditor>,
    advisor: Advisor,
    insight: InsightService,
    transactions: Transactions,
}

impl Activity {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            peers: Arc::clone(&path.peers),
            limits: Arc::clone(&path.limit_editor),
            advisor: Advisor::new(path),
            insight: InsightService::new(path),
            transactions: Transactions::new(path),
        }
    }

    pub(super) async fn advice(&self) -> Value {
        let advice = self.advisor.response().await;
        json!({ "finding": advice.finding, "command": advice.command, "caveat": advice.caveat })
    }

    pub(super) async fn top(&self, TopRequest { member }: TopRequest) -> Result<Value, Error> {
        let request = pb::TopRequest { limit: TOP_ENTRIES, clients_only: false };
        let Some(member) = member else {
            let (sum, silent_members) = self.sum(request).await?;
            let mut described = top(sum);
            described["silent_members"] = silent_members.into();
            return Ok(described);
        };
        if member == self.state.me.0 {
            return Ok(top(self.insight.top(Request::new(request)).await.map_err(Error::Foreign)?.into_inner()));
        }
        if !self.state.member_list.contains(NodeId(member)) {
            return Err(Error::not_found(format!("sinew: the cluster has no member with the ID {member:x}")));
        }
        let unreachable = |reason| Error::unavailable(format!("sinew: cannot reach member {member:x}: {reason}"));
        self.peers.open(NodeId(member)).await.map_err(unreachable)?.call(TOP, request).await.map(top)
    }

    /// The busiest clients of all members together.
    pub(super) async fn clients(&self) -> Result<Value, Error> {
        let (sum, silent_members) = self.sum(pb::TopRequest { limit: TOP_ENTRIES, clients_only: true }).await?;
        Ok(
            json!({ "clients": sum.clients.iter().map(client_load).collect::<Value>(), "silent_members": silent_members }),
        )
    }

    /// The statistics of all members, and the number of those that have not responded.
    async fn sum(&self, request: pb::TopRequest) -> Result<(pb::TopResponse, usize), Error> {
        let members: BTreeSet<_> = self.state.member_list.members().iter().map(|member| member.id).collect();
        let others = members.iter().copied().filter(|id| *id != self.state.me).collect();
        let mut responses: Vec<pb::TopResponse> = self.peers.call_each(others, TOP, &request).await;
        responses.push(self.insight.top(Request::new(request)).await.map_err(Error::Foreign)?.into_inner());
        let silent_members = members.len().saturating_sub(responses.len());
        Ok((connect::top::merge(responses, TOP_ENTRIES as usize), silent_members))
    }

    pub(super) async fn limits(&self) -> Value {
        let listed = self.limits.list().await;
        let limits: Value = listed.limits.into_iter().map(limit).collect();
        json!({ "limits": limits, "silent_members": listed.silent_members })
    }

    pub(super) async fn transactions(&self, surveyor: &Surveyor) -> Result<Value, Error> {
        let listing = self.transactions.list(pb::ListTransactionsRequest::default());
        let (listed, survey) = tokio::join!(listing, surveyor.recent());
        let mut listed = listed?;
        let unavailable = survey.placement.partitions.iter().filter(|it| it.health() == Health::Unavailable);
        listed.transactions.sort_by_key(|txn| Reverse(txn.age_ms));
        Ok(json!({
            "silent": listed.silent.iter().copied().map(id).collect::<Value>(),
            "unavailable": unavailable.map(|partition| partition.number).collect::<Value>(),
            "transactions": listed.transactions.iter().map(transaction).collect::<Value>(),
        }))
    }
}

fn top(top: pb::TopResponse) -> Value {
    let prefix = |prefix: &pb::Prefix| {
        json!({
            "prefix": base64(&prefix.prefix),
            "reads_per_second": prefix.reads_per_second,
            "writes_per_second": prefix.writes_per_second,
            "written_bytes_per_second": prefix.written_bytes_per_second,
            "keys": prefix.keys,
            "bytes": prefix.bytes,
        })
    };
    let client = |client: &pb::Caller| {
        json!({
            "address": client.address,
            "connections": client.connections,
            "calls_per_second": client.calls_per_second,
            "watches": client.watches,
        })
    };
    let large = |large: &pb::LargeKey| json!({ "key": base64(&large.key), "bytes": large.bytes });
    let stored = top.stored.unwrap_or_default();
    json!({
        "member": id(top.member_id),
        "reads_per_second": top.reads_per_second,
        "writes_per_second": top.writes_per_second,
        "connections": top.connections,
        "stored_keys": stored.keys,
        "stored_bytes": stored.bytes,
        "estimated": stored.keys_seen < stored.keys,
        "prefixes": top.prefixes.iter().map(prefix).collect::<Value>(),
        "largest": stored.largest.iter().map(large).collect::<Value>(),
        "clients": top.callers.iter().map(client).collect::<Value>(),
    })
}

pub(super) fn client_load(load: &pb::ClientLoad) -> Value {
    json!({
        "user": load.user,
        "address": load.address,
        "calls_per_second": load.calls_per_second(),
        "methods": load.methods.iter().map(|method| &method.name[..]).collect::<Value>(),
        "received_bytes_per_second": load.received_bytes_per_second,
        "sent_bytes_per_second": load.sent_bytes_per_second,
        "queued": load.queued,
        "wait_ms": load.wait_ms(),
    })
}

fn limit(status: pb::LimitStatus) -> Value {
    let limit = status.limit.unwrap_or_default();
    let (kind, subject) = match limit.subject {
        Some(pb::limit::Subject::Prefix(prefix)) => ("prefix", json!(base64(&prefix))),
        Some(pb::limit::Subject::User(user)) => ("user", json!(user)),
        Some(pb::limit::Subject::Address(range)) => ("address", json!(range)),
        None => ("address", Value::Null),
    };
    let bound = |bound: &pb::LimitBound| json!({ "resource": bound.resource, "max": bound.max, "used": bound.used });
    json!({
        "name": limit.name,
        kind: subject,
        "bounds": limit.bounds.iter().map(bound).collect::<Value>(),
        "observe": limit.observe,
        "remaining_ms": limit.duration_ms,
        "delayed": status.delayed,
        "refused": status.refused,
        "incomplete": status.incomplete,
        "exceeded": status.exceeded,
    })
}

fn transaction(txn: &pb::Transaction) -> Value {
    let part = |part: &pb::TransactionPart| {
        let state = part.state().as_str_name().to_ascii_lowercase();
        let step = connect::describe_step(part.step());
        json!({ "partition": part.partition, "state": state, "step": step, "waits_for": part.waits_for })
    };
    json!({
        "id": txn.id,
        "coordinator": id(txn.coordinator),
        "age_ms": txn.age_ms,
        "protocol": txn.commit_protocol,
        "attempts": txn.tries,
        "waits_for": txn.parts.iter().flat_map(|part| &part.waits_for).collect::<BTreeSet<_>>(),
        "blocks": txn.parts.iter().flat_map(|part| &part.waiting).collect::<BTreeSet<_>>(),
        "blocked": txn.waiting,
        "blocked_writes": txn.parts.iter().map(|part| part.waiting_writes).fold(0, u64::saturating_add),
        "parts": txn.parts.iter().map(part).collect::<Value>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_marked_as_estimates_unless_all_keys_were_sampled() {
        for (keys_seen, is_estimated) in [(90, true), (9000, false)] {
            let stored = Some(pb::Stored { keys: 9000, keys_seen, ..Default::default() });
            let encoded = top(pb::TopResponse { stored, ..Default::default() });
            assert_eq!(encoded["estimated"].as_bool(), Some(is_estimated), "{keys_seen}");
        }
    }
}
