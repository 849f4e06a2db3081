//! Sinew's own errors have a code in the metadata, through any member, an edge and the JSON gateway.

use api::sinew::v1::ImportFinishRequest;
use serde_json::json;
use tonic::{Code, Status};

use crate::support::cluster::Cluster;
use crate::support::edge::{Edge, read};
use crate::support::import::standby;
use crate::support::json_client::Http;
use crate::support::leases::lose_fence;
use crate::support::library::{connect, write};
use crate::support::scenario::run;

#[track_caller]
fn check(status: &Status, code: Code, name: Option<&str>) {
    let sent = status.metadata().get("sinew-error").map(|name| name.to_str().expect("text"));
    assert_eq!((status.code(), sent), (code, name), "{status:?}");
}

#[test]
fn codes_are_the_same_through_every_member_and_an_edge() {
    run(async {
        // Each partition is absent from two members.
        let mut cluster = Cluster::start_with(3, &["--partitions=4", "--replication-factor=1"]).await;
        cluster.settled().await;
        let edge = Edge::start(&cluster.nodes[0].endpoint(), &[]).await;
        for client in cluster.clients().into_iter().chain([edge.client()]) {
            check(&lose_fence(&client, "a/key").await, Code::FailedPrecondition, Some("fence-lost"));
            let long = client.put(&"k".repeat(100_000), "v").await.expect_err("the key is too long");
            check(&long, Code::InvalidArgument, Some("key-too-long"));
            check(&client.put("", "v").await.expect_err("etcd's error"), Code::InvalidArgument, None);
        }
        (0..3).for_each(|at| cluster.kill(at));
        // The edge forwards this read once it has noticed that it is cut off.
        let unsent = read(&edge.client(), "strong", "a/key").await.expect_err("there is no upstream");
        check(&unsent, Code::Unavailable, Some("upstream-unreachable"));
    });
}

#[test]
fn the_codes_of_a_standby_reach_grpc_and_json_clients() {
    run(async {
        let cluster = standby(1, &[]).await;
        let (client, endpoint) = (cluster.client(0), cluster.nodes[0].endpoint());
        check(&client.put("key", "v").await.expect_err("a standby"), Code::FailedPrecondition, Some("standby"));
        let early = client.import().finish(ImportFinishRequest { cursor: 1000 }).await.expect_err("another revision");
        check(&early, Code::FailedPrecondition, Some("import-cursor-moved"));

        let reply = Http::connect(&endpoint).await.post("/v3/kv/put", &json!({"key": "a2V5"})).await;
        assert_eq!((reply.status, reply.headers["sinew-error"].as_str()), (400, "standby"), "{}", reply.body);

        let library = connect(&[endpoint]).await;
        let refusal = write(&library, "key", "v").await.expect_err("a standby");
        assert_eq!(refusal.code(), Some(sinew_client::ErrorCode::Standby));
    });
}

mod slow {
    use api::ErrorCode;
    use api::etcdserverpb::request_op::Request;
    use api::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};

    use super::*;
    use crate::support::client::{prefix_request, put, put_op};
    use crate::support::import::Source;
    use crate::support::scenario::TIMEOUT;

    #[test]
    #[ignore = "slow"]
    fn a_delete_and_a_response_that_are_too_large_have_codes() {
        run(async {
            let cluster = Cluster::start(1).await;
            let client = cluster.client(0).with_timeout(TIMEOUT);
            for number in 0..135 {
                put(&client, &format!("large/{number}"), vec![7; 1_000_000]).await;
            }
            let RangeRequest { key, range_end, .. } = prefix_request("large/");
            let deleted = client.kv().delete_range(DeleteRangeRequest { key, range_end, prev_kv: true }).await;
            assert_eq!(ErrorCode::of(&deleted.map(drop).expect_err("135 MB")), Some(ErrorCode::DeleteTooLarge));

            let read = RequestOp { request: Some(Request::RequestRange(prefix_request("large/"))) };
            let success = vec![put_op("written", ""), read.clone(), read];
            let dropped = client.txn(TxnRequest { success, ..Default::default() }).await.map(drop).expect_err("270 MB");
            assert_eq!(ErrorCode::of(&dropped), Some(ErrorCode::ResponseDropped));
            // This write is applied, so it must be recognized even behind a proxy that removes the metadata.
            let without_code = Status::new(dropped.code(), dropped.message());
            assert_eq!(ErrorCode::of(&without_code), Some(ErrorCode::ResponseDropped));
        });
    }

    #[test]
    #[ignore = "slow"]
    fn an_import_whose_finish_waits_for_a_partition_reports_that_it_is_frozen() {
        run(async {
            let mut cluster = standby(3, &["--partitions", "2", "--replication-factor", "1"]).await;
            let holders = cluster.holders().await.leaders;
            let leader = cluster.leader().await;
            let client = cluster.client(leader).with_timeout(TIMEOUT);
            let mut source = Source::new(9);
            let cursor = client.import_changes(&source.random(1)).await;

            cluster
                .kill(holders.into_iter().find(|holder| *holder != leader).expect("the partitions are on two nodes"));
            client.import().finish(ImportFinishRequest { cursor }).await.expect_err("a partition is unavailable");
            let frozen = client.import().changes(source.random(1)).await.expect_err("the finish has begun");
            assert_eq!(ErrorCode::of(&frozen), Some(ErrorCode::ImportFrozen));
        });
    }
}
