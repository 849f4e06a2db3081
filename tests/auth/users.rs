//! Users and roles on a running cluster: every member authenticates a user, and a permission applies until it is
//! revoked.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use api::authpb::permission::Type;
use api::etcdserverpb as pb;
use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::watch_client::WatchClient;
use serde_json::Value;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

use crate::support::auth::{Admin, DENIED, sign_in, sign_in_with, with};
use crate::support::cli::Cli;
use crate::support::client::{get_request, prefix_request, put_op, put_request, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::{ctl, says};
use crate::support::scenario::{TIMEOUT, eventually, run};

#[test]
fn users_see_only_their_permitted_keys() {
    run(async {
        let mut cluster = Cluster::prepare(3, &["--bcrypt-cost=4"]);
        let folder = tempfile::tempdir().expect("a temporary folder");
        let audit = folder.path().join("audit.log");
        cluster.nodes[1].flags.push(format!("--audit-log={}", audit.display()));
        (0..3).for_each(|at| cluster.restart(at));
        cluster.wait_ready().await;
        let endpoints = cluster.endpoints();
        let root = |words: &[&str], part: &str| says(ctl(&endpoints[0], "root:top", words), true, part);
        says(ctl(&endpoints[0], "", &["user", "add", "root:top"]), true, "User root created\n");
        says(ctl(&endpoints[0], "", &["auth", "enable"]), true, "Authentication Enabled\n");
        says(ctl(&endpoints[1], "", &["get", "a"]), false, "etcdserver: user name is empty");
        says(
            ctl(&endpoints[1], "root:wrong", &["get", "a"]),
            false,
            "authentication failed, invalid user ID or password",
        );
        root(&["role", "add", "app"], "Role app created\n");
        root(&["role", "grant-permission", "app", "readwrite", "--prefix", "app/"], "Role app updated\n");
        root(&["user", "add", "alice:a"], "User alice created\n");
        root(&["user", "grant-role", "alice", "app"], "Role app is granted to user alice\n");
        root(&["role", "get", "app"], "KV Read:\n\t[app/, app0) (prefix app/)\nKV Write:\n\t[app/");
        // Whichever member is asked next knows what the first one has confirmed.
        for endpoint in endpoints.iter().rev() {
            says(ctl(endpoint, "alice:a", &["put", "app/key", "a value"]), true, "OK\n");
            says(ctl(endpoint, "alice:a", &["get", "--prefix", ""]), false, DENIED);
            says(ctl(endpoint, "alice:a", &["user", "get", "alice"]), true, "User: alice\nRoles: app\n");
        }
        says(ctl(&endpoints[1], "alice:a", &["member", "promote", "1"]), false, DENIED);
        let bench = ["bench", "--duration=100ms", "--warmup=0s", "--prefix=app/"];
        says(ctl(&endpoints[1], "alice:a", &bench), true, "put");
        says(ctl(&endpoints[1], "alice:wrong", &bench), false, "authentication failed");
        // Whether the machine is fast enough for it does not matter here.
        let load = ctl(&endpoints[1], "alice:a", &["check", "perf", "--load=s", "--duration=1s", "--prefix=app/perf/"]);
        assert!(load.output.contains("Throughput") && !load.output.contains("ERROR("), "{}", load.output);
        // The leader does it, whichever member has judged who asks.
        for endpoint in &endpoints {
            says(ctl(endpoint, "root:top", &["member", "promote", "1"]), false, "member not found");
        }
        let lines = eventually("the audit log", || async {
            let text = std::fs::read_to_string(&audit).map_err(|error| error.to_string())?;
            if text.contains("MemberPromote") { Ok(text) } else { Err(text) }
        })
        .await;
        assert!(!lines.contains("a value") && !lines.contains("top"), "neither values nor passwords: {lines}");
        let lines: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
        let find = |call: &str, allowed: bool| {
            let is_it = |line: &&Value| line["call"] == call && line["user"] == "alice" && line["allowed"] == allowed;
            lines.iter().find(is_it).unwrap_or_else(|| panic!("no {call} in {lines:?}"))
        };
        assert_eq!(find("etcdserverpb.KV/Put", true)["keys"][0]["write"], "app/key");
        let wrong = find("etcdserverpb.Auth/Authenticate", false);
        assert!(wrong["reason"].as_str().is_some_and(|reason| reason.contains("authentication failed")), "{wrong}");
        find("etcdserverpb.Auth/Authenticate", true);
        assert!(
            find("etcdserverpb.KV/Range", false)["from"].as_str().is_some_and(|from| from.starts_with("127.0.0.1:"))
        );
    });
}

#[test]
fn a_token_outlives_restarts_and_a_watch_ends_with_its_permission() {
    run(async {
        let mut cluster = Cluster::start_with(3, &["--bcrypt-cost=4"]).await;
        let channels: Vec<Channel> = cluster.clients().iter().map(|client| client.channel()).collect();
        let mut admin = Admin::new(channels[0].clone());
        admin.add_user("alice", Some((Type::Readwrite, "a", "b"))).await;
        admin.enable().await;
        let token = sign_in(channels[0].clone(), "alice").await.expect("a token");
        let root = sign_in(channels[0].clone(), "root").await.expect("a token");
        cluster.kill(1);
        cluster.restart(1);
        for at in 0..3 {
            let client = cluster.client(at);
            eventually("a put with the token", || async {
                let put = client.kv().put(with(&token, put_request("a1", "1"))).await;
                put.map(drop).map_err(|status| status.to_string())
            })
            .await;
        }
        let mut watches = Vec::new();
        for at in [0, 1, 2] {
            let create = pb::WatchCreateRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
            let create = pb::watch_request::RequestUnion::CreateRequest(create);
            let (sender, requests) = tokio::sync::mpsc::channel(1);
            sender.send(pb::WatchRequest { request_union: Some(create) }).await.expect("room");
            let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
            let watch = WatchClient::new(cluster.client(at).channel()).watch(with(&token, requests)).await;
            let mut responses = watch.expect("a stream").into_inner();
            assert!(responses.message().await.expect("an answer").is_some_and(|response| response.created));
            watches.push((sender, responses));
        }
        let mut users = AuthClient::new(cluster.client(2).channel());
        let revoke = pb::AuthUserRevokeRoleRequest { name: "alice".to_owned(), role: "alice".to_owned() };
        users.user_revoke_role(with(&root, revoke)).await.expect("revoked");
        let kv = cluster.client(0).kv();
        kv.clone().put(with(&root, put_request("a1", "secret"))).await.expect("a put");
        for (_, mut responses) in watches {
            // A member that lags may still tell of earlier puts.
            let last = loop {
                let response = responses.message().await.expect("an answer").expect("an answer");
                let received = response.events.iter().filter_map(|event| event.kv.as_ref());
                assert!(received.into_iter().all(|kv| kv.value != "secret"), "{response:?}");
                if response.canceled {
                    break response;
                }
            };
            assert!(last.cancel_reason.contains(DENIED), "{last:?}");
        }
        for at in 0..3 {
            let mut kv = cluster.client(at).kv();
            let read = kv.range(with(&token, get_request("a1"))).await.expect_err("not allowed any more");
            let write = kv.put(with(&token, put_request("a1", "2"))).await.expect_err("not allowed any more");
            assert_eq!((read.message(), write.message()), (DENIED, DENIED));
        }
        let all = kv.clone().range(with(&root, prefix_request("a"))).await.expect("root reads").into_inner();
        assert_eq!(all.kvs[0].value, "secret");
    });
}

#[test]
fn no_partition_writes_for_a_user_once_the_permission_is_gone() {
    run(async {
        let cluster = Cluster::start_with(3, &["--bcrypt-cost=4", "--partitions=4"]).await;
        let channel = cluster.client(0).channel();
        let mut admin = Admin::new(channel.clone());
        admin.add_user("alice", Some((Type::Readwrite, "a", "z"))).await;
        admin.enable().await;
        let token = sign_in(channel.clone(), "alice").await.expect("a token");
        let root = sign_in(channel.clone(), "root").await.expect("a token");
        // Several transactions are queued for the same keys when the role is taken away.
        let (written, mut revisions) = tokio::sync::mpsc::unbounded_channel();
        for writer in 0..9 {
            let (mut kv, token, written) = (cluster.client(writer % 3).kv(), token.clone(), written.clone());
            let success = ["a/1", "b/1", "c/1", "d/1"].map(|key| put_op(key, "v")).into();
            let txn = pb::TxnRequest { success, ..Default::default() };
            tokio::spawn(async move {
                loop {
                    match kv.txn(with(&token, txn.clone())).await {
                        Ok(done) => written.send(revision(done.get_ref().header.as_ref())).expect("the test listens"),
                        Err(status) if status.message() == DENIED => return,
                        Err(_) => {}
                    }
                }
            });
        }
        drop(written);
        let judged = async {
            for _ in 0..20 {
                revisions.recv().await.expect("writes while they are allowed");
            }
            let revoke = pb::AuthUserRevokeRoleRequest { name: "alice".to_owned(), role: "alice".to_owned() };
            AuthClient::new(channel).user_revoke_role(with(&root, revoke)).await.expect("revoked");
            let after = cluster.client(0).kv().put(with(&root, put_request("after", "v"))).await.expect("a put");
            let after = revision(after.get_ref().header.as_ref());
            while let Some(written) = revisions.recv().await {
                assert!(written < after, "written at {written}, and the role was gone at {after}");
            }
        };
        tokio::time::timeout(TIMEOUT, judged).await.expect("all writers are refused in the end");
    });
}

#[test]
fn a_job_ends_while_authentication_is_enabled() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
        cluster.client(0).put("machines/1", "v").await.expect("a put");
        Admin::new(cluster.client(0).channel()).enable().await;
        let root = |words: &[&str]| ctl(&cluster.endpoints()[0], "root:root", words);
        says(root(&["job", "submit", "late", "--from-keys", "machines/", "--deadline", "1s"]), true, "late");
        eventually("the member cancels the task", || async {
            let status = root(&["job", "status", "late"]).output;
            if status.contains("1 cancelled") { Ok(()) } else { Err(status) }
        })
        .await;
    });
}

/// Passwords tried at a time, all wrong.
const GUESSES: usize = 40;
/// What each of them costs, however fast the machine is.
const PAUSE: Duration = Duration::from_millis(500);

#[test]
fn password_guessing_is_throttled_without_delaying_other_clients() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
        let mut admin = Admin::new(cluster.client(0).channel());
        admin.add_user("alice", None).await;
        admin.add_user("bob", None).await;
        admin.enable().await;
        let from = |last: u8| {
            let endpoint = Endpoint::from_shared(format!("http://{}", cluster.nodes[0].endpoint()));
            endpoint.expect("an address").local_address(Some(IpAddr::from([127, 0, 0, last]))).connect_lazy()
        };
        let (guesser, elsewhere) = (from(2), from(3));
        let mut guesses = JoinSet::new();
        let begun = Instant::now();
        for number in 0..GUESSES {
            let channel = guesser.clone();
            guesses.spawn(async move { sign_in_with(channel, "alice", number.to_string()).await });
        }
        for responded in 1..=4 {
            let refused = guesses.join_next().await.expect("a guess").expect("no panic").expect_err("a wrong password");
            assert!(refused.message().contains("authentication failed"), "{refused}");
            assert!(begun.elapsed() >= PAUSE * responded, "{responded} answers after {:?}", begun.elapsed());
        }
        sign_in(elsewhere, "alice").await.expect("the same user at another address");
        sign_in(guesser, "bob").await.expect("another user at the same address");
        while guesses.try_join_next().is_some() {}
        assert!(!guesses.is_empty(), "others had to wait until the last guess was answered");
    });
}

#[test]
fn auth_init_sets_the_password_of_root_only_while_authentication_is_disabled() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
        let endpoint = &cluster.endpoints()[0];
        for user in ["alice:secret", "root:"] {
            says(ctl(endpoint, user, &["auth", "init"]), false, "needs --user root:PASSWORD");
        }
        for (user, other) in [("root:first", "root:second"), ("root:second", "root:first")] {
            says(ctl(endpoint, user, &["auth", "init"]), true, "Authentication Enabled");
            says(ctl(endpoint, user, &["auth", "init"]), true, "Authentication Enabled");
            says(ctl(endpoint, other, &["auth", "init"]), true, "root has another password");
            says(ctl(endpoint, "", &["get", "key"]), false, "user name is empty");
            says(ctl(endpoint, user, &["auth", "disable"]), true, "Authentication Disabled");
        }
    });
}

#[test]
fn a_final_line_break_in_credentials_is_kept_and_named() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
        let check = |line: &str, variables: &[(&str, &str)], code: i32, named: &str| {
            let command = Cli::new(line.split(' ')).endpoints(&cluster.endpoints());
            let ran = command.envs(variables.iter().copied()).run_split();
            assert_eq!(ran.code, Some(code), "{line}: {}", ran.err);
            assert!(ran.err.contains(&format!("Warning: {named} ends with a line break")), "{line}: {}", ran.err);
            assert!(!ran.err.contains("secret"), "{line}: {}", ran.err);
            ran.out
        };
        check("user add ann:secret\r", &[], 0, "the new password");
        assert_eq!(check("auth init", &[("SINEW_USER", "root:secret\n")], 0, "SINEW_USER"), "Authentication Enabled\n");
        check("get key --user root", &[("SINEW_PASSWORD", "secret\n")], 0, "SINEW_PASSWORD");
        check("get key", &[("ETCDCTL_USER", "root:secret\r")], 1, "ETCDCTL_USER");
        check("get key --user root:secret\r", &[], 1, "--user");
    });
}
