//! Sinew's own errors have a code in the metadata, through any member, an edge and the JSON gateway.

use api::sinew::v1::ImportFinishRequest;
use base::ClusterVersion;
use serde_json::json;
use tonic::{Code, Status};

use crate::support::cluster::Cluster;
use crate::support::edge::{Edge, read};
use crate::support::error_texts::check_error_texts;
use crate::support::import::standby;
use crate::support::json_client::Http;
use crate::support::leases::lose_fence;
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

        let library = crate::support::library::connect(&[endpoint]).await;
        let refused = crate::support::library::write(&library, "key", "v").await.expect_err("a standby");
        assert_eq!(refused.code(), Some(sinew_client::ErrorCode::Standby));
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn the_texts_that_released_tools_match_are_unchanged() {
        check_error_texts(ClusterVersion::LATEST);
    }
}
