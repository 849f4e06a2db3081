//! `sinew limit`: rate limits and quotas, and how an operator finds the client that needs one.

use std::time::Instant;

use api::ErrorCode;
use api::authpb::permission::Type;
use api::etcdserverpb::LeaseGrantRequest;
use api::etcdserverpb::lease_client::LeaseClient;
use api::v3lockpb::lock_client::LockClient;
use api::v3lockpb::{LockRequest, UnlockRequest};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::support::auth::{Admin, DENIED, sign_in, with};
use crate::support::client::{create_request, get_request, prefix_request, put_request};
use crate::support::cluster::Cluster;
use crate::support::commands::{ctl, says, sinew};
use crate::support::json_client::{Http, base64};
use crate::support::metrics::metrics;
use crate::support::scenario::{eventually, run};
use crate::support::watch::{Stream, prefix};

const TOO_MANY: &str = "etcdserver: too many requests";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

fn arguments(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, message: &str, limit: &str) {
    let status = result.expect_err("a refusal");
    let code = if message == TOO_MANY { ErrorCode::RateLimited } else { ErrorCode::QuotaExceeded };
    assert_eq!(
        (status.code(), status.message(), ErrorCode::of(&status)),
        (Code::ResourceExhausted, message, Some(code))
    );
    assert_eq!(status.metadata().get("sinew-limit").expect("the name of the limit"), limit);
}

async fn listed(cluster: &Cluster, at: usize) -> Value {
    serde_json::from_str::<Value>(&cluster.succeeds(at, &["limit", "list", "-w", "json"]).await).expect("JSON")["limits"].take()
}

/// Waits until every running member reports the usage that a scan of `q/` finds, and returns its keys.
async fn assert_usage_equals_a_scan(cluster: &Cluster) -> i64 {
    let client = cluster.client(cluster.running()[0]);
    let scan =
        eventually("a scan", || async { client.range(prefix_request("q/")).await.map_err(|it| it.to_string()) }).await;
    let bytes: usize = scan.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
    for at in cluster.running() {
        eventually("the usage equals a scan", || async {
            let quota = &listed(cluster, at).await[0];
            let is_equal = quota["bounds"]["keys"]["used"] == scan.count && quota["bounds"]["bytes"]["used"] == bytes;
            if is_equal && quota["incomplete"] == false { Ok(()) } else { Err(format!("{quota}, not {bytes} bytes")) }
        })
        .await;
    }
    scan.count
}

#[test]
fn an_operator_finds_one_of_two_users_at_an_address_and_throttles_it() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let audit = folder.path().join("audit");
        let mut cluster = Cluster::prepare(3, &["--bcrypt-cost=4"]);
        cluster.nodes[0].flags.push(format!("--audit-log={}", audit.display()));
        (0..3).for_each(|at| cluster.restart(at));
        cluster.wait_ready().await;
        let (client, endpoint) = (cluster.client(1), &cluster.endpoints()[0]);
        let mut admin = Admin::new(client.channel());
        for (user, end) in [("importer", "z"), ("app", "z"), ("guest", "b")] {
            admin.add_user(user, Some((Type::Readwrite, "a", end))).await;
        }
        admin.enable().await;
        let [importer, app, guest] = ["importer", "app", "guest"].map(|user| sign_in(client.channel(), user));
        let (importer, app, guest) = tokio::try_join!(importer, app, guest).expect("tokens");
        let put = async |token: &str, key: &str| client.kv().put(with(token, put_request(key, vec![7; 1000]))).await;
        let root = |line: &str| ctl(endpoint, "root:root", &arguments(line));

        assert!(join_all((0..100).map(|_| put(&importer, "import/k"))).await.iter().all(Result::is_ok));
        client.kv().range(with(&app, get_request("app"))).await.expect("a get");
        let top: Value = serde_json::from_str(&root("top -w json").output).expect("JSON");
        let of =
            |user: &str| top["users"].as_array().expect("a list").iter().find(|it| it["user"] == user).expect(user);
        assert_eq!(
            (&top["users"][0]["user"], &of("app")["address"]),
            (&json!("importer"), &json!("127.0.0.1")),
            "{top}"
        );
        assert!(of("importer")["methods"]["KV/Put"].is_number() && of("app")["methods"]["KV/Put"].is_null(), "{top}");
        assert!(of("importer")["received_bytes_per_second"].as_f64() > Some(1000.0), "{top}");

        says(
            ctl(endpoint, "app:app", &arguments("limit set l --client-user importer --writes-per-second 0")),
            false,
            DENIED,
        );
        says(root("limit set batch --client-user importer --writes-per-second 20"), true, "Limit batch set");
        says(root("limit set shared --prefix shared/ --writes-per-second 1"), true, "Limit shared set");
        // A linearizable read makes the member apply the limits.
        client.kv().range(with(&app, get_request("app"))).await.expect("a get");
        let (keys, began) = ((0..200).map(|number| format!("new/{number}")).collect::<Vec<_>>(), Instant::now());
        let results = join_all(keys.iter().map(|key| put(&importer, key))).await;
        let (written, refused): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
        let allowed = 11.0 + 20.0 * began.elapsed().as_secs_f64();
        assert!(written.len() >= 30 && written.len() as f64 <= allowed, "{} of {allowed}", written.len());
        let stored = client.kv().range(with(&app, prefix_request("new/"))).await.expect("a range").into_inner();
        assert_eq!(stored.kvs.len(), written.len(), "a refused write is not applied");
        let list: Value = serde_json::from_str(&root("limit list -w json").output).expect("JSON");
        assert!(
            list["limits"][0]["refused"] == refused.len() && list["limits"][0]["delayed"].as_u64() > Some(0),
            "{list}"
        );
        refused.into_iter().for_each(|result| assert_refused(result, TOO_MANY, "batch"));
        says(root("status"), true, "limit batch refuses");

        let denied = join_all((0..20).map(|_| put(&guest, "shared/k"))).await;
        assert!(denied.iter().all(|result| result.as_ref().is_err_and(|status| status.message() == DENIED)));
        put(&app, "shared/k").await.expect("neither the other user nor denied writes have taken tokens");

        says(root("limit remove batch"), true, "Limit batch removed");
        client.kv().range(with(&app, get_request("app"))).await.expect("a get");
        assert!(join_all(keys.iter().map(|key| put(&importer, key))).await.iter().all(Result::is_ok));
        eventually("the change is audited", || async {
            let log = std::fs::read_to_string(&audit).map_err(|error| error.to_string())?;
            let is_change = |line: &str| {
                ["Limits/Remove", r#""about":["batch"]"#, r#""user":"root""#].iter().all(|it| line.contains(it))
            };
            if log.lines().any(is_change) { Ok(()) } else { Err(log) }
        })
        .await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn bad_input_changes_nothing_and_no_rate_locks_the_operator_out() {
        run(async {
            let cluster = Cluster::start_with(1, &["--cache-bytes=64MiB"]).await;
            let client = cluster.client(0);
            for (line, part) in [
                ("l --client-user nobody --reads-per-second 1", "no user \"nobody\""),
                ("l --prefix p --bytes 5parsecs", "optional unit"),
                ("l --prefix p --keys -1", "not negative"),
                ("l --prefix p --bytes=-1MB", "optional unit"),
                ("l --client-address 10.0.3.0/33 --reads-per-second 1", "such as 10.0.3.7"),
                ("l --client-address 10.0.3.0/24 --keys 1", "needs --prefix"),
                ("l --keys 1", "--prefix"),
                ("l --prefix= --keys 1", "1 to 1024 bytes"),
                ("l --prefix p", "--writes-per-second"),
                ("l --prefix p --keys 1 --for 0", "positive duration"),
                ("l\"x --prefix p --keys 1", "letters, digits"),
            ] {
                let ran = cluster.command(0, &arguments(&format!("limit set {line}"))).await;
                assert!(ran.code == Some(2) && ran.err.contains(part), "{line}: {ran:?}");
            }
            assert_eq!(
                (listed(&cluster, 0).await, cluster.command(0, &arguments("limit remove l")).await.code),
                (json!([]), Some(1))
            );

            let lease = LeaseClient::new(client.channel()).lease_grant(LeaseGrantRequest { id: 0, ttl: 600 }).await;
            let (lease, mut locks) = (lease.expect("a lease").into_inner().id, LockClient::new(client.channel()));
            let held = locks.lock(LockRequest { name: "lock".into(), lease }).await.expect("a lock").into_inner();
            let mut watch = Stream::open(&client).await;
            watch.created(prefix("w/")).await;
            cluster
                .succeeds(0, &arguments("limit set bytes --client-address 127.0.0.1 --read-bytes-per-second 0"))
                .await;
            client.put("w/1", "v").await.expect("a put");
            assert_eq!(watch.events(1).await.len(), 1);
            client.put("w/2", "v").await.expect("a put");

            let closed = "--client-address 0.0.0.0/0 --writes-per-second 0 --reads-per-second 0";
            cluster.succeeds(0, &arguments(&format!("limit set all {closed}"))).await;
            let mut json = Http::connect(&cluster.endpoints()[0]).await;
            let (put, get, reply, command) = tokio::join!(
                client.put("k", "v"),
                client.get("k"),
                json.post("/v3/kv/put", json!({ "key": base64("k") })),
                cluster.command(0, &["del", "w/1"])
            );
            assert_refused(put, TOO_MANY, "all");
            assert_refused(get, TOO_MANY, "all");
            reply.assert_error(429, 8, TOO_MANY);
            assert!(
                reply.headers["sinew-limit"] == "all" && command.err.contains("(limit all;"),
                "{reply:?}, {command:?}"
            );
            locks.unlock(UnlockRequest { key: held.key }).await.expect("a lock can be released");
            let file = tempfile::tempdir().expect("a temporary folder");
            let [snapshot, data] = ["snapshot", "data"].map(|name| file.path().join(name).display().to_string());
            for line in
                ["status", "endpoint health", "top", "compaction 2", &format!("lease keep-alive --once {lease:x}")]
            {
                cluster.succeeds(0, &arguments(line)).await;
            }
            cluster.succeeds(0, &["snapshot", "save", &snapshot]).await;
            says(
                sinew(&["snapshot", "restore", &snapshot, "--data-dir", &data]),
                true,
                &format!("the limit all {closed}"),
            );

            assert!(
                futures_util::poll!(std::pin::pin!(watch.next_without_timeout())).is_pending(),
                "the watch is paused"
            );
            cluster.succeeds(0, &arguments("limit remove bytes")).await;
            assert_eq!(watch.events(1).await[0].kv.as_ref().expect("a pair").key, "w/2");
            cluster.succeeds(0, &arguments(&format!("limit set all {closed} --observe"))).await;
            client.put("k", "v").await.expect("an observed limit refuses nothing");
            assert_eq!(metrics(&cluster, 0).await.values("sinew_limit_refused_total", "mode=\"observe\""), [1.0]);
            cluster.succeeds(0, &arguments(&format!("limit set all {closed} --for 300ms"))).await;
            client.put("k", "v").await.expect("the limit expires while the put waits");
            assert_eq!(listed(&cluster, 0).await, json!([]));
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_quota_refuses_new_keys_and_equals_a_scan_after_a_split_a_merge_a_move_and_a_restart() {
        run(async {
            let mut cluster = Cluster::start_with(3, &["--partitions=1"]).await;
            let client = cluster.client(0);
            for number in 0..40 {
                client.put(&format!("q/{number:02}"), vec![7; 100 + number]).await.expect("a put");
            }
            cluster.succeeds(0, &arguments("limit set q --prefix q/ --bytes 1GB --keys 1000")).await;
            assert_eq!(assert_usage_equals_a_scan(&cluster).await, 40);
            for line in [
                "partition split --at=q/20 --replication-factor=1",
                "partition split --at=q/10",
                "partition merge 3 4",
                "node drain n1",
            ] {
                // Keys are created, changed and deleted meanwhile. Some writes time out at the switch.
                let writes = async {
                    for number in 0..usize::MAX {
                        drop(client.put(&format!("q/{:02}", number * 7 % 50), vec![7; number % 300]).await);
                        drop(client.delete(&format!("q/{:02}", number * 13 % 47)).await);
                    }
                };
                let words = arguments(line);
                tokio::select! { () = writes => {}, _ = cluster.succeeds(0, &words) => {} }
                cluster.settled().await;
                assert_usage_equals_a_scan(&cluster).await;
            }
            (0..3).for_each(|at| cluster.kill(at));
            (0..3).for_each(|at| cluster.restart(at));
            cluster.wait_ready().await;
            let client = cluster.client(1);
            eventually("a put", || async { client.put("q/old", vec![7; 9000]).await.map_err(|it| it.to_string()) })
                .await;
            let keys = assert_usage_equals_a_scan(&cluster).await;

            // The drained member has no replica, and enforces the quota all the same.
            let set = async |bounds: &str| {
                let ran = cluster.command(1, &arguments(&format!("limit set q --prefix q/ {bounds}"))).await;
                assert!(ran.code == Some(0) && ran.err.contains("warning:"), "{ran:?}");
                assert_usage_equals_a_scan(&cluster).await;
            };
            set(&format!("--bytes 1GB --keys {keys}")).await;
            assert_refused(client.put("q/new", "v").await, NO_SPACE, "q");
            assert_refused(client.txn(create_request("q/new", "v")).await, NO_SPACE, "q");
            client.put("q/old", vec![7; 9500]).await.expect("an update");
            client.put("other", "v").await.expect("a key outside the prefix");
            assert!(
                cluster
                    .succeeds(0, &["status"])
                    .await
                    .contains("limit q is at 100 % of its keys, and refuses new keys")
            );
            assert_eq!(metrics(&cluster, 2).await.values("sinew_limit_used", "\"keys\""), [keys as f64]);
            set("--bytes 7kB --keys 1000").await;
            assert_refused(client.put("q/old", vec![7; 9501]).await, NO_SPACE, "q");
            eventually("an event", || async {
                let events = cluster.succeeds(0, &["events"]).await;
                if events.contains("the quota q refuses larger values") { Ok(()) } else { Err(events) }
            })
            .await;
            client.put("q/old", vec![7; 9400]).await.expect("a value may shrink");
            cluster.succeeds(1, &arguments("del --prefix q/")).await;
            eventually("writes resume", || async { client.put("q/new", "v").await.map_err(|it| it.to_string()) }).await;
            assert_eq!(assert_usage_equals_a_scan(&cluster).await, 1);
        });
    }
}
