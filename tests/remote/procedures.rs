//! Requests with several steps, through members that lack the replicas: transactions, leases, compaction and rules.

use api::etcdserverpb as pb;
use api::sinew::v1::partitions_client::PartitionsClient;
use api::sinew::v1::transaction_part::State;
use api::sinew::v1::{AddRuleRequest, ListTransactionsRequest, ResolveRequest, TransactionPart};
use tonic::Code;

use crate::support::client::{Client, prefix_request, put_request, revision, with_metadata};
use crate::support::cluster::Cluster;
use crate::support::holders::Holders;
use crate::support::partitions::{ABSENT_REPLICAS, keys};
use crate::support::scenario::{eventually, run};

fn put_all(prefix: &str, value: &[u8], lease: i64) -> pb::TxnRequest {
    let put = |key: String| pb::request_op::Request::RequestPut(pb::PutRequest { lease, ..put_request(&key, value) });
    let success = keys(prefix).into_iter().map(|key| pb::RequestOp { request: Some(put(key)) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

async fn count(client: &Client, prefix: &str, revision: i64) -> Result<i64, Code> {
    let response = client.range(pb::RangeRequest { revision, ..prefix_request(prefix) }).await;
    response.map(|response| response.count).map_err(|status| status.code())
}

/// Commits a transaction with a lease, inspects both, revokes the lease, and compacts the history of its keys.
/// The transaction is looked up through the `other` member.
async fn commit_revoke_and_compact(client: &Client, other: &Client, protocol: &str) {
    let id = client.grant(600).await.expect("a lease");
    let committed = client.kv().txn(with_metadata("sinew-commit", protocol, put_all("t", b"v", id))).await;
    let committed = revision(committed.expect("a transaction").get_ref().header.as_ref());
    let attached = client.leases().lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true }).await;
    let attached = attached.expect("the lease").into_inner();
    assert_eq!(attached.keys, keys("t"));
    assert!(revision(attached.header.as_ref()) >= committed);

    let txn_id = eventually("both participants report the commit", || async {
        let request = ListTransactionsRequest { revision: committed, ..Default::default() };
        let listed = PartitionsClient::new(other.channel()).transactions(request).await.expect("a list").into_inner();
        let is_committed = |part: &TransactionPart| part.state() == State::Committed;
        match &listed.transactions[..] {
            [txn] if txn.parts.len() == 2 && txn.parts.iter().all(is_committed) => Ok(txn.id.clone()),
            _ => Err(format!("{listed:?}")),
        }
    })
    .await;
    let resolved = PartitionsClient::new(other.channel()).resolve(ResolveRequest { id: txn_id }).await;
    resolved.expect("some member knows the transaction");

    let revoked = client.leases().lease_revoke(pb::LeaseRevokeRequest { id }).await.expect("a revocation");
    let revoked = revision(revoked.get_ref().header.as_ref());
    assert_eq!((count(client, "t", committed).await, count(client, "t", revoked).await), (Ok(10), Ok(0)));
    assert_eq!(client.txn(put_all("t", b"v", id)).await.expect_err("the lease has ended").code(), Code::NotFound);

    let compact = async |revision| client.kv().compact(pb::CompactionRequest { revision, physical: true }).await;
    compact(revoked).await.expect("a compaction");
    assert_eq!(count(client, "t", committed).await, Err(Code::OutOfRange));
    assert!(compact(revoked).await.expect_err("it is compacted").message().contains("compacted"));
    assert!(compact(revoked + 1_000_000).await.expect_err("it is not reached").message().contains("future"));
}

/// The `NOSPACE` alarm of a member refuses writes only in its partition.
async fn check_alarm_of_one_holder(client: &Client, holder: &Client) {
    let (action, alarm) = (pb::alarm_request::AlarmAction::Activate.into(), pb::AlarmType::Nospace.into());
    let request = pb::AlarmRequest { action, alarm, member_id: holder.id().await };
    // The holder clears the alarm when it finds that it has space.
    eventually("only some writes are refused", || async {
        client.maintenance().alarm(request).await.map_err(|status| status.to_string())?;
        client.grant(600).await.expect("a lease");
        let mut codes = Vec::new();
        for key in keys("alarm") {
            codes.push(client.put(&key, [7; 2000]).await.err().map(|status| status.code()));
        }
        let is_partial = codes.contains(&None) && codes.contains(&Some(Code::ResourceExhausted));
        if is_partial { Ok(()) } else { Err(format!("{codes:?}")) }
    })
    .await;
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn members_without_replicas_serve_transactions_leases_compaction_and_rules() {
        run(async {
            let mut cluster =
                Cluster::start_with(3, &[&ABSENT_REPLICAS[..], &["--quota-backend-bytes=1000000"]].concat()).await;
            let (clients, Holders { leaders, empty, .. }) = (cluster.clients(), cluster.holders().await);
            let (holder, without_replicas) = (leaders[0], &clients[empty[0]]);
            eventually("both partitions have leaders", || async {
                count(without_replicas, "t", 0).await.map_err(|code| code.to_string())
            })
            .await;

            for protocol in ["parallel", "two-phase", "three-phase"] {
                commit_revoke_and_compact(without_replicas, &clients[holder], protocol).await;
                commit_revoke_and_compact(&clients[holder], without_replicas, protocol).await;
            }

            // The lease is granted again if it expires before the transaction arrives.
            eventually("keys with a short lease", || async {
                let lease = without_replicas.grant(2).await.expect("a lease");
                without_replicas.txn(put_all("expiring", b"v", lease)).await.map_err(|status| status.to_string())
            })
            .await;

            let mut partitions = PartitionsClient::new(without_replicas.channel());
            without_replicas.put("used/key", "v").await.expect("a put");
            let refused = partitions.add_rule(AddRuleRequest { rule: "used/=keys".to_owned() }).await;
            assert_eq!(refused.expect_err("the prefix has a key").code(), Code::FailedPrecondition);
            partitions.add_rule(AddRuleRequest { rule: "new/=keys".to_owned() }).await.expect("a rule");
            clients[holder].txn(put_all("new/", b"v", 0)).await.expect("a transaction");
            assert_eq!(count(without_replicas, "new/", 0).await, Ok(10));

            eventually("the keys of the short lease expire", || async {
                let left = count(without_replicas, "expiring", 0).await;
                if left == Ok(0) { Ok(()) } else { Err(format!("{left:?} keys")) }
            })
            .await;

            check_alarm_of_one_holder(without_replicas, &clients[holder]).await;
            let too_large = without_replicas.txn(put_all("large", &[7; 110_000], 0)).await;
            assert!(
                too_large.expect_err("it exceeds the quota of a holder").message().contains("database space exceeded")
            );

            let unknown = || ResolveRequest { id: "1-1".to_owned() };
            assert_eq!(partitions.resolve(unknown()).await.expect_err("no such id").code(), Code::NotFound);
            cluster.kill(holder);
            let list = partitions.transactions(ListTransactionsRequest::default()).await.map(drop);
            for result in [list, partitions.resolve(unknown()).await.map(drop)] {
                let status = result.expect_err("a partition has no holder");
                assert!(status.code() == Code::Unavailable && status.message().contains("partition 1"), "{status}");
            }
        });
    }
}
