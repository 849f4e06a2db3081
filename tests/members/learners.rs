//! Learners: the limit on their number, how they refuse requests, and what their readiness probe reports.

use api::etcdserverpb::LeaseGrantRequest;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::support::client::{get_request, put_request, with_metadata};
use crate::support::cluster::{Cluster, peer_url, set_flag};
use crate::support::http;
use crate::support::members::{NOT_ENOUGH, renew};
use crate::support::ports::unused_url;
use crate::support::scenario::{eventually, run};

#[test]
fn max_learners_limits_learners() {
    run(async {
        let cluster = Cluster::start_with(1, &["--max-learners=2"]).await;
        let client = cluster.client(0);
        for _ in 0..2 {
            client.add(&unused_url(), true).await.expect("a learner");
        }
        let third = client.add(&unused_url(), true).await.expect_err("one too many");
        assert_eq!(third.message(), "etcdserver: too many learner members in cluster");
    });
}

#[test]
fn a_voter_can_be_added_beside_a_learner() {
    run(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        client.add(&unused_url(), true).await.expect("a learner");
        client.add(&unused_url(), false).await.expect("a voter beside learners");
        let second = client.add(&unused_url(), false).await.expect_err("the first voter has not started");
        assert_eq!(second.message(), NOT_ENOUGH);
    });
}

/// Starts a voter and, as member 1, a learner.
async fn start_with_learner() -> Cluster {
    let mut cluster = Cluster::prepare(2, &[]);
    let alone = format!("n0={}", peer_url(&cluster, 0));
    set_flag(&mut cluster.nodes[0].flags, "--initial-cluster", &alone);
    cluster.restart(0);
    cluster.wait_ready().await;
    let added = cluster.client(0).add(&peer_url(&cluster, 1), true).await.expect("a learner");
    renew(&mut cluster, 1, &added);
    cluster.restart(1);
    cluster
}

#[test]
fn a_learner_reports_its_levels() {
    run(async {
        let mut cluster = start_with_learner().await;
        let port = cluster.nodes[1].client_port;
        let readyz = |query: &'static str| async move {
            let response = tokio::task::spawn_blocking(move || http::get(port, &format!("/readyz?{query}"))).await;
            response.expect("a thread").map_err(|error| error.to_string())
        };
        eventually("the learner serves all levels", || async {
            let response = readyz("consistency=strong&consistency=bounded%3D1s&consistency=snapshot").await?;
            if response.0 == 200 { Ok(()) } else { Err(response.1) }
        })
        .await;
        assert_eq!(readyz("").await.expect("a response").0, 503);
        assert_eq!(readyz("consistency=weak").await.expect("a response").0, 400);

        let mut health = HealthClient::new(cluster.client(1).channel());
        let service = |level: &str| HealthCheckRequest { service: format!("sinew.consistency.{level}") };
        assert_eq!(health.check(service("weak")).await.expect_err("no such level").code(), Code::NotFound);
        let mut strong = health.watch(service("strong")).await.expect("a stream").into_inner();
        let mut next_status = async || strong.message().await.expect("no error").expect("a change").status();
        while next_status().await != ServingStatus::Serving {}

        cluster.kill(0);
        let (probed, changed) = tokio::join!(readyz("consistency=eventual&consistency=strong"), next_status());
        let (code, body) = probed.expect("a response");
        assert!(code == 503 && body.contains("[+]eventual_read ok") && body.contains("[-]strong_read"), "{body}");
        assert_eq!(changed, ServingStatus::NotServing);
        let eventual = health.check(service("eventual")).await.expect("a response").into_inner();
        assert_eq!(eventual.status(), ServingStatus::Serving);
    });
}

#[test]
fn a_learner_refuses_with_the_code_that_the_client_expects() {
    run(async {
        let cluster = start_with_learner().await;
        eventually("the learner has joined", || async {
            let status = cluster.client(1).status().await.map_err(|status| status.to_string())?;
            if status.is_learner && status.leader != 0 { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;
        let (mut kv, mut leases) = (cluster.client(1).kv(), cluster.client(1).leases());
        for (version, code) in
            [("3.4", Code::Unavailable), ("3.5", Code::Unavailable), ("3.6", Code::FailedPrecondition)]
        {
            let read = kv.range(with_metadata("client-api-version", version, get_request("k"))).await.map(drop);
            let write = kv.put(with_metadata("client-api-version", version, put_request("k", "v"))).await.map(drop);
            // With ID 0 the member retries IDs that are taken, which must not hide this error.
            let grant = with_metadata("client-api-version", version, LeaseGrantRequest { id: 0, ttl: 60 });
            let grant = leases.lease_grant(grant).await.map(drop);
            for refused in [read, write, grant] {
                let status = refused.expect_err("a learner");
                assert_eq!((status.code(), status.message()), (code, "etcdserver: rpc not supported for learner"));
            }
        }
    });
}
