//! `backup`, `migrate`, `verify` and `revert` under an operator's limits, and who is exempt from those.

use api::ErrorCode;
use api::authpb::permission::Type;
use api::etcdserverpb::WatchRequest;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use futures_util::future::join_all;
use futures_util::stream;
use serde_json::json;

use crate::support::archive::{RESTORABLE, TestArchive, endpoints, stop};
use crate::support::auth::{Admin, sign_in, with};
use crate::support::client::{put, put_request};
use crate::support::cluster::Cluster;
use crate::support::commands::{check, exits};
use crate::support::edge::Edge;
use crate::support::json_client::{Http, base64};
use crate::support::migrate::{migrate, standby_of, verify};
use crate::support::scenario::{eventually, run};
use crate::support::watch::prefix;

const NO_READS: &str = "--reads-per-second=0 --read-bytes-per-second=0";
const NO_WRITES: &str = "--writes-per-second=0 --write-bytes-per-second=0";

/// Runs a command line that must succeed.
async fn as_root(cluster: &Cluster, line: &str) -> String {
    exits(0, &format!("{line} --user=root:root {}", endpoints(cluster))).await
}

/// Waits until the JSON of `limit list` contains `expected`.
async fn limits_show(cluster: &Cluster, expected: &str) {
    eventually(expected, || async {
        let list = as_root(cluster, "limit list -w json").await;
        if list.contains(expected) { Ok(()) } else { Err(list) }
    })
    .await;
}

/// Enables authentication, with the user `app` for the prefix `app/`.
async fn secure(cluster: &Cluster) {
    let mut admin = Admin::new(cluster.client(0).channel());
    admin.add_user("app", Some((Type::Readwrite, "app/", "app0"))).await;
    admin.enable().await;
}

/// Replaces the keys of `app/` with others that exceed a quota. Returns the command that reverts this.
async fn damage(cluster: &Cluster) -> String {
    let client = cluster.client(0);
    let good = put(&client, "app/config", vec![b'x'; 3000]).await;
    client.delete("app/config").await.expect("a delete");
    for number in 0..5 {
        put(&client, &format!("app/junk/{number}"), "junk").await;
    }
    as_root(cluster, "limit set quota --prefix=app/ --keys=5").await;
    limits_show(cluster, "\"exceeded\":true").await;
    format!("revert --prefix app/ --to-revision={good} --yes {}", endpoints(cluster))
}

#[test]
fn only_the_claim_of_a_user_with_the_root_role_exempts_from_limits() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
        let revert = damage(&cluster).await;
        secure(&cluster).await;
        let (client, member) = (cluster.client(0), cluster.endpoints().remove(0));
        let edge = Edge::start(&member, &["--prefix=other/", "--upstream-user=root:root"]).await;
        let [root, app] = ["root", "app"].map(|user| sign_in(client.channel(), user));
        let (root, app) = tokio::try_join!(root, app).expect("tokens");
        let refusal = client.kv().put(with(&root, put_request("app/new", "v"))).await.expect_err("a refusal");
        assert_eq!(ErrorCode::of(&refusal), Some(ErrorCode::QuotaExceeded));
        as_root(&cluster, &format!("limit set frozen --prefix=app/ {NO_READS} {NO_WRITES}")).await;
        as_root(&cluster, &format!("limit set user --client-user=root {NO_READS} {NO_WRITES}")).await;
        check(0, &format!("{revert} --user=root:root"), "Reverted 6 keys in 1 transaction.").await;

        let cases = [(&root, "sinew-exempt: false"), (&app, "Grpc-Metadata-Sinew-Exempt: true")];
        let check_case = async |endpoint: &str, (token, claim): (&String, &str)| {
            // An exempt call does not exempt the next one on its connection.
            let mut http = Http::connect(endpoint).await;
            let mut put = async |token: &str, claim: &str| {
                let body = json!({ "key": base64("app/config") });
                http.post_with("/v3/kv/put", &[&format!("Authorization: {token}"), claim], body).await
            };
            put(&root, "Grpc-Metadata-Sinew-Exempt: true").await.ok();
            put(token, claim).await.assert_error(429, 8, "too many requests");
        };
        let paths = [member, edge.endpoint()];
        join_all(paths.iter().flat_map(|endpoint| cases.map(|case| check_case(endpoint, case)))).await;
    });
}

#[test]
fn a_watch_loses_its_exemption_with_the_root_role() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
        secure(&cluster).await;
        as_root(&cluster, "user grant-role app root").await;
        let channel = cluster.client(0).channel();
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(prefix("app/"))) };
        let mut request = with(&sign_in(channel.clone(), "app").await.expect("a token"), stream::iter([create]));
        request.metadata_mut().insert(api::EXEMPT_METADATA, "true".parse().expect("metadata"));
        let mut watch = WatchClient::new(channel).watch(request).await.expect("a stream").into_inner();
        watch.message().await.expect("the watch is created");

        as_root(&cluster, &format!("limit set user --client-user=app {NO_READS}")).await;
        as_root(&cluster, "put app/1 v").await;
        watch.message().await.expect("an event");
        limits_show(&cluster, "\"delayed\":0").await;
        as_root(&cluster, "user revoke-role app root").await;
        as_root(&cluster, "put app/2 v").await;
        limits_show(&cluster, "\"delayed\":1").await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn no_limit_stops_a_backup_or_a_standby() {
        run(async {
            let (archive, source) = (TestArchive::in_directory(), Cluster::start(1).await);
            let client = source.client(0);
            let backup = archive.start(&source, "");
            backup.prints(RESTORABLE).await;
            archive.reaches(put(&client, "events/1", "v").await).await;
            stop(backup).await;
            as_root(&source, &format!("limit set incident --prefix=events/ {NO_READS}")).await;
            let target = standby_of(&source, 1, &[]).await;
            as_root(&source, &format!("limit set host --client-address=127.0.0.0/8 {NO_READS}")).await;

            let backup = archive.start(&source, "");
            // A byte rate would delay only the second response of a watch.
            for key in ["orders/1", "orders/2"] {
                archive.reaches(put(&client, key, "v").await).await;
            }
            stop(backup).await;
            let empty = TestArchive::in_directory();
            stop(empty.start(&source, "")).await;
            exits(0, &format!("{} --finish --fence-source", migrate(&source, &target))).await;
            exits(0, &verify(&source, &target)).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn an_ordinary_user_reverts_within_a_quota_and_rates() {
        run(async {
            let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
            let revert = format!("{} --user=app:app", damage(&cluster).await);
            secure(&cluster).await;
            // The first read takes so long to pay for that the second one is refused.
            as_root(&cluster, "limit set slow --prefix=app/ --read-bytes-per-second=1000").await;
            check(0, &revert, "Reverted 6 keys in 2 transactions.").await;

            as_root(&cluster, "del app/config").await;
            as_root(&cluster, "limit set slow --prefix=app/ --write-bytes-per-second=1000").await;
            as_root(&cluster, &format!("put app/large {}", "x".repeat(3500))).await;
            check(0, &revert, "Reverted 2 keys in 1 transaction.").await;

            as_root(&cluster, "limit remove slow").await;
            as_root(&cluster, "del app/config").await;
            as_root(&cluster, "role grant-permission app read app/ app0").await;
            check(1, &revert, "permission denied. The last transaction, with 1 key, was not applied").await;
        });
    }
}
