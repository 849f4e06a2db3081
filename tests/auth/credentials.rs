//! Passwords are stored as given, and tokens and watches survive changes that do not affect their user.

use std::io::{Seek as _, Write as _};
use std::time::Duration;

use api::authpb::permission::Type;
use api::etcdserverpb as pb;
use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::watch_client::WatchClient;
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::support::auth::{Admin, DENIED, sign_in, sign_in_with, with};
use crate::support::cli::Cli;
use crate::support::client::{get_request, put_op, put_request};
use crate::support::cluster::Cluster;
use crate::support::commands::{ctl, says};
use crate::support::scenario::{eventually, run, run_also_on_etcd};

/// The bcrypt hash of "U*U", in base64.
const HASH: &str = "JDJhJDA1JENDQ0NDQ0NDQ0NDQ0NDQ0NDQ0NDQy5FNVlQTzlrbXl1Ukd5aDBYb3VRWWI0WU1KS3Z5T2VX";

#[test]
fn a_piped_password_is_the_whole_line() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
        let (channel, endpoint) = (cluster.client(0).channel(), &cluster.endpoints()[0]);
        let add_piped = |name: &str, input: &str| {
            let mut file = tempfile::tempfile().expect("a temporary file");
            file.write_all(input.as_bytes()).and_then(|()| file.rewind()).expect("a write");
            Cli::new(["user", "add", name, "--interactive=false", "--endpoints", endpoint]).stdin(file).run()
        };
        says(add_piped("ann", "green tea\r\n"), true, "created");
        let blank = add_piped("blank", "\ntea\n");
        Admin::new(channel.clone()).enable().await;
        sign_in_with(channel.clone(), "ann", "green tea".to_owned()).await.expect("the whole line");
        sign_in_with(channel, "ann", "green".to_owned()).await.expect_err("only the first word");
        says(blank, false, "first line");
    });
}

#[test]
fn a_hashed_password_is_stored_as_given() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
        let channel = cluster.client(0).channel();
        let mut admin = Admin::new(channel.clone());
        admin.add_user("bob", None).await;
        let mut users = AuthClient::new(channel.clone());
        let change = |hash: &str| pb::AuthUserChangePasswordRequest {
            name: "bob".to_owned(),
            hashed_password: hash.to_owned(),
            ..Default::default()
        };
        users.user_change_password(change(HASH)).await.expect("a hash");
        let refused = users.user_change_password(change("dGVh")).await;
        let add = pb::AuthUserAddRequest { name: "eve".into(), hashed_password: HASH.into(), ..Default::default() };
        users.user_add(add).await.expect("a user");
        admin.enable().await;
        for name in ["bob", "eve"] {
            sign_in_with(channel.clone(), name, "U*U".to_owned()).await.expect(name);
        }
        assert_eq!(refused.expect_err("not a hash").code(), Code::InvalidArgument);
    });
}

#[test]
fn many_clients_of_one_host_authenticate_at_once() {
    run_also_on_etcd(async {
        // Slow enough for the attempts to queue up.
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=6"]).await;
        let channel = cluster.client(0).channel();
        Admin::new(channel.clone()).enable().await;
        let burst: JoinSet<_> = (0..200).map(|_| sign_in(channel.clone(), "root")).collect();
        for token in burst.join_all().await {
            token.expect("the right password");
        }
    });
}

#[test]
fn the_time_to_live_of_a_lease_requires_no_user() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
        let mut leases = LeaseClient::new(cluster.client(0).channel());
        leases.lease_grant(pb::LeaseGrantRequest { id: 8, ttl: 600 }).await.expect("a lease");
        Admin::new(cluster.client(0).channel()).enable().await;
        let endpoint = &cluster.endpoints()[0];
        says(ctl(endpoint, "", &["lease", "timetolive", "8"]), true, "TTL(600s)");
        says(ctl(endpoint, "", &["lease", "timetolive", "8", "--keys"]), false, "user name is empty");
    });
}

#[test]
fn status_without_a_user_names_the_flag() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
        Admin::new(cluster.client(0).channel()).enable().await;
        says(ctl(&cluster.endpoints()[0], "", &["status"]), false, "--user");
    });
}

#[test]
fn a_restricted_user_can_explain_and_see_the_status_but_not_list_transactions_or_nodes() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4", "--partitions=4"]).await;
        let mut admin = Admin::new(cluster.client(0).channel());
        admin.add_user("alice", Some((Type::Readwrite, "a", "b"))).await;
        admin.enable().await;
        let endpoint = &cluster.endpoints()[0];
        let mut file = tempfile::tempfile().expect("a temporary file");
        let input = b"\nput a1/x v\nput a2/x v\nput a3/x v\nput a4/x v\n\n\n";
        file.write_all(input).and_then(|()| file.rewind()).expect("a write");
        let command = Cli::new(["explain", "--user", "alice:alice", "--endpoints", endpoint]).stdin(file);
        says(command.run(), true, "spanned several partitions");
        says(ctl(endpoint, "alice:alice", &["txn", "list"]), false, DENIED);
        says(ctl(endpoint, "alice:alice", &["status", "-w", "json"]), true, r#""partitions":4"#);
        says(ctl(endpoint, "alice:alice", &["node", "list"]), false, DENIED);
    });
}

async fn watch(channel: Channel, token: &str) -> Result<Streaming<pb::WatchResponse>, Status> {
    let create = pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let requests = with(token, tokio_stream::once(create).chain(tokio_stream::pending()));
    let mut responses = WatchClient::new(channel).watch(requests).await?.into_inner();
    let created = responses.message().await?.expect("a response");
    assert!(created.created, "{created:?}");
    if created.canceled { Err(Status::unauthenticated(created.cancel_reason)) } else { Ok(responses) }
}

/// Makes a call as root, with a new token each time that one has expired before its first use.
async fn with_new_token<T>(channel: &Channel, call: impl AsyncFn(&str) -> Result<T, Status>) -> (String, T) {
    eventually("a token that is still valid", || async {
        let token = sign_in(channel.clone(), "root").await.expect("a token");
        match call(&token).await {
            Err(status) if status.code() == Code::Unauthenticated => Err(status.to_string()),
            response => Ok((token, response.expect("a response"))),
        }
    })
    .await
}

#[test]
fn a_watch_survives_unrelated_changes_after_its_simple_token_expired() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4", "--auth-token-ttl=1"]).await;
        let client = cluster.client(0);
        let channel = client.channel();
        Admin::new(channel.clone()).enable().await;
        let (idle, mut events) = with_new_token(&channel, async |token| watch(channel.clone(), token).await).await;
        // Polling would count as a use, and keep the token valid.
        tokio::time::sleep(Duration::from_millis(1100)).await;
        let expired = client.kv().range(with(&idle, get_request("a"))).await.expect_err("the token has expired");
        assert_eq!(expired.code(), Code::Unauthenticated, "{expired}");

        let role = || pb::AuthRoleAddRequest { name: "unrelated".into() };
        with_new_token(&channel, async |token| AuthClient::new(channel.clone()).role_add(with(token, role())).await)
            .await;
        with_new_token(&channel, async |token| client.kv().put(with(token, put_request("a", "v"))).await).await;
        let response = events.message().await.expect("a response").expect("a response");
        assert_eq!(response.events.len(), 1, "{response:?}");
    });
}

#[test]
fn a_jwt_and_its_watch_survive_unrelated_changes_and_the_watch_outlives_the_key() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let key = folder.path().join("key");
        std::fs::write(&key, [b'1'; 32]).expect("a key");
        let jwt = format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl=1h", key.display());
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4", "--partitions=4", &jwt]).await;
        let client = cluster.client(0);
        let mut admin = Admin::new(client.channel());
        admin.add_user("alice", Some((Type::Readwrite, "a", "b"))).await;
        admin.enable().await;
        let token = async |name| sign_in(client.channel(), name).await.expect("a token");
        let put = async |token: &str| client.kv().put(with(token, put_request("a", "v"))).await;
        let mut users = AuthClient::new(client.channel());
        let (alice, root) = (token("alice").await, token("root").await);
        let mut events = watch(client.channel(), &alice).await.expect("a watch");
        let mut next = async || events.message().await.expect("a response").expect("a response");

        users.role_add(with(&root, pb::AuthRoleAddRequest { name: "one".into() })).await.expect("a role");
        put(&alice).await.expect("the token is still valid");
        assert_eq!(next().await.events.len(), 1);

        // A new key invalidates the token as expiry does, at a moment that the test chooses.
        std::fs::write(folder.path().join("new"), [b'2'; 32]).expect("a key");
        std::fs::rename(folder.path().join("new"), &key).expect("a rename");
        eventually("the token is refused", || async {
            let request = with(&alice, pb::AuthUserGetRequest { name: "alice".into() });
            match AuthClient::new(client.channel()).user_get(request).await {
                Err(status) if status.code() == Code::Unauthenticated => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        let (alice, root) = (token("alice").await, token("root").await);
        users.role_add(with(&root, pb::AuthRoleAddRequest { name: "two".into() })).await.expect("a role");
        put(&root).await.expect("a put");
        assert_eq!(next().await.events.len(), 1);

        let change =
            pb::AuthUserChangePasswordRequest { name: "alice".into(), password: "new".into(), ..Default::default() };
        users.user_change_password(with(&root, change)).await.expect("a password");
        let last = next().await;
        assert!(last.canceled && last.cancel_reason.contains(DENIED), "{last:?}");
        assert!(put(&alice).await.expect_err("the password has changed").message().contains("auth store is old"));

        let alice = sign_in_with(client.channel(), "alice", "new".to_owned()).await.expect("a token");
        users.user_delete(with(&root, pb::AuthUserDeleteRequest { name: "alice".into() })).await.expect("deleted");
        let grant = with(&alice, pb::LeaseGrantRequest { id: 0, ttl: 60 });
        let refused = LeaseClient::new(client.channel()).lease_grant(grant).await.expect_err("the user is deleted");
        assert!(refused.message().contains("auth store is old"), "{refused:?}");
    });
}

#[test]
fn writes_succeed_while_other_roles_change_all_the_time() {
    // etcd rejects a write that any change has overtaken.
    run(async {
        let cluster = Cluster::start_with(3, &["--partitions=4", "--bcrypt-cost=4"]).await;
        let mut admin = Admin::new(cluster.client(0).channel());
        admin.add_user("alice", Some((Type::Readwrite, "a", "z"))).await;
        admin.enable().await;
        let token = async |user| sign_in(cluster.client(0).channel(), user).await.expect("a token");
        let (root, alice) = (token("root").await, token("alice").await);
        let mut users = AuthClient::new(cluster.client(0).channel());
        let change = async {
            loop {
                users.role_add(with(&root, pb::AuthRoleAddRequest { name: "other".into() })).await.expect("added");
                let delete = pb::AuthRoleDeleteRequest { role: "other".into() };
                users.role_delete(with(&root, delete)).await.expect("deleted");
            }
        };
        // The puts conflict with the transactions, so that an attempt takes longer than a change.
        let mut writers = JoinSet::new();
        for number in 0..9 {
            let (client, token) = (cluster.client(number % 3), [&root, &alice][number % 2].clone());
            writers.spawn(async move {
                for _ in 0..3 {
                    client.kv().put(with(&token, put_request("directory0/key", "v"))).await.expect("a put");
                    let success = (0..8).map(|number| put_op(&format!("directory{number}/key"), "v")).collect();
                    let transaction = pb::TxnRequest { success, ..Default::default() };
                    client.kv().txn(with(&token, transaction)).await.expect("a transaction");
                }
            });
        }
        tokio::select! {
            () = change => {}
            _ = writers.join_all() => {}
        }
    });
}
