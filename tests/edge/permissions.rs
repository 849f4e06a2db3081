//! An edge gives no client more than a member would: on any read path, along a chain, and while it is cut off.

use api::authpb::permission::Type;
use api::etcdserverpb as pb;
use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::request_op::Request as Operation;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::mvccpb::KeyValue;
use api::sinew::v1::replication_client::ReplicationClient;
use api::sinew::v1::{Reader, ReadersRequest, ReadersResponse, ReplicationStatusResponse};
use fake_server::Reply;
use prost::Message as _;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tonic::{Code, Request, Status, Streaming};

use crate::support::auth::{Admin, DENIED, sign_in, with};
use crate::support::certificates::{CLIENT_URLS, Certificates, with_tls};
use crate::support::client::{Client, get_request, prefix_request, put};
use crate::support::cluster::Cluster;
use crate::support::edge::{Edge, Mode, Relay, read};
use crate::support::history_id::history_id;
use crate::support::json_client::{Http, base64};
use crate::support::ports::free_port;
use crate::support::scenario::{eventually, run};
use crate::support::watch::{Stream, key, prefix, revisions};

const PUBLIC: &str = "k/app/1";
const SECRET: &str = "k/secret/db";
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

/// A member with authentication. `alice` and `bob` may read `k/app/`, `writer` may only write, and `server`, as which
/// edges follow, may read `k/`.
struct Site {
    certificates: Certificates,
    cluster: Cluster,
    root: Client,
}

/// An edge for `k/` with a plain port and one that requires certificates.
struct SecureEdge {
    edge: Edge,
    secure: String,
}

impl Site {
    async fn start(flags: &[&str]) -> Self {
        let certificates = Certificates::new();
        let mut cluster = Cluster::prepare(1, &[&["--bcrypt-cost=4", "--client-cert-auth"], flags].concat());
        with_tls(&mut cluster.nodes[0].flags, &CLIENT_URLS);
        cluster.nodes[0].flags.extend(certificates.flags(""));
        for name in ["root", "alice", "bob", "writer", "forward"] {
            certificates.issue(name, 1);
        }
        Self::install(certificates, cluster).await
    }

    /// Replaces the cluster by a new one with the same address, cluster ID, users and keys.
    async fn reinstall(mut self) -> Self {
        self.cluster.kill(0);
        std::fs::remove_dir_all(&self.cluster.nodes[0].data_dir).expect("a data directory");
        Self::install(self.certificates, self.cluster).await
    }

    async fn install(certificates: Certificates, mut cluster: Cluster) -> Self {
        cluster.restart(0);
        let endpoint = cluster.nodes[0].endpoint();
        let root = eventually("a connection", || certificates.client_as("root", &endpoint)).await;
        eventually("a write", || async { root.put(PUBLIC, "public").await.map_err(|status| status.to_string()) }).await;
        put(&root, SECRET, "secret").await;
        let mut admin = Admin::new(root.channel());
        admin.add_user("server", Some((Type::Read, "k/", "k0"))).await;
        admin.add_user("writer", Some((Type::Write, "k/", "k0"))).await;
        for user in ["alice", "bob"] {
            admin.add_user(user, Some((Type::Read, "k/app/", "k/app0"))).await;
        }
        admin.enable().await;
        Self { certificates, cluster, root }
    }

    fn endpoint(&self) -> String {
        self.cluster.nodes[0].endpoint()
    }

    /// An edge of the member, and one that follows that edge.
    async fn chain(&self) -> [SecureEdge; 2] {
        let first = self.edge(&self.endpoint()).await;
        let second = self.edge(&first.secure).await;
        [first, second]
    }

    async fn edge(&self, upstream: &str) -> SecureEdge {
        SecureEdge::start(&self.certificates, &format!("https://{upstream}")).await
    }

    async fn client(&self, name: &str, edge: &SecureEdge) -> Client {
        eventually("a connection", || self.certificates.client_as(name, &edge.secure)).await
    }

    async fn token(&self, name: &str) -> String {
        sign_in(self.root.channel(), name).await.expect("a token")
    }

    async fn revoke(&self, name: &str) {
        let request = pb::AuthUserRevokeRoleRequest { name: name.to_owned(), role: name.to_owned() };
        AuthClient::new(self.root.channel()).user_revoke_role(request).await.expect("revoked");
    }

    async fn grant(&self, user: &str, role: &str) {
        let request = pb::AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
        AuthClient::new(self.root.channel()).user_grant_role(request).await.expect("granted");
    }
}

impl SecureEdge {
    async fn start(certificates: &Certificates, upstream: &str) -> Self {
        let secure = format!("127.0.0.1:{}", free_port());
        let forward = certificates.pair("forward");
        let mut edge = Edge::prepare(upstream, &["--prefix=k/", "--upstream-timeout=60s"]);
        edge.flags[1].push_str(&format!(",https://{secure}"));
        edge.flags.extend(certificates.flags(""));
        edge.flags.push(format!("--forward-cert={}", forward.certificate.display()));
        edge.flags.push(format!("--forward-key={}", forward.key.display()));
        edge.restart();
        edge.wait_metric("sinew_edge_following", |is_following| is_following == 1.0).await;
        Self { edge, secure }
    }
}

/// Starts a relay that passes only so many bytes from the server on each connection. Returns its endpoint and that
/// limit, which may be raised later.
async fn limited_relay(target: String) -> (String, tokio::sync::watch::Sender<usize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let endpoint = listener.local_addr().expect("an address").to_string();
    let (bytes_max, limit) = tokio::sync::watch::channel(usize::MAX);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(carry(client, target.clone(), limit.clone()));
        }
    });
    (endpoint, bytes_max)
}

async fn carry(
    client: TcpStream,
    target: String,
    mut limit: tokio::sync::watch::Receiver<usize>,
) -> std::io::Result<()> {
    let (mut responses, mut to_server) = TcpStream::connect(target).await?.into_split();
    let (mut requests, mut to_client) = client.into_split();
    let back = async {
        let mut chunk = Vec::with_capacity(16 * 1024);
        let mut total_bytes = 0;
        while responses.read_buf(&mut chunk).await? > 0 {
            total_bytes += chunk.len();
            limit.wait_for(|bytes_max| total_bytes <= *bytes_max).await.map(drop).map_err(std::io::Error::other)?;
            to_client.write_all(&chunk).await?;
            chunk.clear();
        }
        Ok(())
    };
    tokio::select! {
        ended = tokio::io::copy(&mut requests, &mut to_server) => ended.map(drop),
        ended = back => ended,
    }
}

fn request<M>(token: Option<&str>, message: M) -> Request<M> {
    match token {
        Some(token) => with(token, message),
        None => Request::new(message),
    }
}

/// A serializable get. Returns whether the copy has served it.
async fn get(client: &Client, token: Option<&str>, key: &str) -> Result<bool, Status> {
    let range = pb::RangeRequest { serializable: true, ..get_request(key) };
    Ok(client.kv().range(request(token, range)).await?.metadata().contains_key("sinew-staleness-ms"))
}

/// Opens a watch, and returns it with its first response.
async fn watch(
    client: &Client,
    token: Option<&str>,
    create: pb::WatchCreateRequest,
) -> (pb::WatchResponse, Streaming<pb::WatchResponse>) {
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let opened = WatchClient::new(client.channel()).watch(request(token, tokio_stream::once(create))).await;
    let mut responses = opened.expect("a stream").into_inner();
    (responses.message().await.expect("a response").expect("an open stream"), responses)
}

/// Asserts that every way to read a range is served from the copy, or else that every one is denied.
async fn check(client: &Client, token: Option<&str>, range: pb::RangeRequest, is_allowed: bool) {
    let pb::RangeRequest { key, range_end, .. } = range.clone();
    let compare = pb::Compare { key: key.clone(), range_end: range_end.clone(), ..Default::default() };
    let operation = |request| pb::RequestOp { request: Some(request) };
    let branch =
        pb::TxnRequest { failure: vec![operation(Operation::RequestRange(range.clone()))], ..Default::default() };
    let nested = pb::TxnRequest { success: vec![operation(Operation::RequestTxn(branch))], ..Default::default() };
    let comparing = pb::TxnRequest { compare: vec![compare], ..Default::default() };
    let counting = pb::RangeRequest { serializable: true, count_only: true, ..range.clone() };
    let results = [
        client.kv().range(request(token, range.clone())).await.map(|response| response.into_parts().0),
        client.kv().range(request(token, counting)).await.map(|response| response.into_parts().0),
        client.kv().range_stream(request(token, range.clone())).await.map(|response| response.into_parts().0),
        client.kv().txn(request(token, nested)).await.map(|response| response.into_parts().0),
        client.kv().txn(request(token, comparing)).await.map(|response| response.into_parts().0),
    ];
    let outcomes = results.map(|result| {
        result.map(|metadata| metadata.contains_key("sinew-staleness-ms")).map_err(|status| status.message().to_owned())
    });
    let expected = if is_allowed { Ok(true) } else { Err(DENIED.to_owned()) };
    assert!(outcomes.iter().all(|outcome| *outcome == expected), "{range:?}: {outcomes:?}");
    let (created, _) = watch(client, token, pb::WatchCreateRequest { key, range_end, ..Default::default() }).await;
    assert_eq!([created.canceled, created.cancel_reason.contains(DENIED)], [!is_allowed; 2], "{range:?}: {created:?}");
}

#[test]
fn every_read_path_needs_the_permission_of_the_certificate_or_token() {
    run(async {
        let site = Site::start(&[]).await;
        let token = site.token("alice").await;
        for edge in &site.chain().await {
            let alice = site.client("alice", edge).await;
            let root = site.client("root", edge).await;
            // As on a member, a token takes precedence over a certificate.
            for (client, token) in [(&alice, None), (&root, Some(token.as_str())), (&edge.edge.client(), Some(&token))]
            {
                check(client, token, get_request(SECRET), false).await;
                check(client, token, prefix_request("k/"), false).await;
                check(client, token, prefix_request("k/app/"), true).await;
            }
            check(&root, None, prefix_request("k/"), true).await;
            assert_eq!(get(&root, Some("forged"), PUBLIC).await.expect_err("a wrong token").message(), INVALID_TOKEN);
            // No user has the name `client`.
            for name in ["client", "writer"] {
                check(&site.client(name, edge).await, None, get_request(PUBLIC), false).await;
            }
            let mut http = Http::connect(&edge.edge.endpoint()).await;
            let header = format!("Authorization: Bearer {token}");
            let mut post = async |key| http.post_with("/v3/kv/range", &[&header], json!({ "key": base64(key) })).await;
            assert_eq!(post(PUBLIC).await.ok()["kvs"][0]["value"], base64("public"));
            post(SECRET).await.assert_error(403, 7, DENIED);
        }
    });
}

#[test]
fn an_open_watch_is_cancelled_before_the_change_that_follows_its_revocation() {
    run(async {
        let site = Site::start(&[]).await;
        let edges = site.chain().await;
        let token = site.token("bob").await;
        site.grant("alice", "server").await;
        let mut clients = Vec::new();
        for edge in &edges {
            let alice = site.client("alice", edge).await;
            let mut stream = Stream::open(&alice).await;
            stream.created(key(PUBLIC)).await;
            let lost = stream.created(prefix("k/secret/")).await.watch_id;
            let (created, of_bob) = watch(&site.client("root", edge).await, Some(&token), key(PUBLIC)).await;
            assert!(!created.canceled, "{created:?}");
            clients.push((alice, stream, lost, of_bob));
        }

        let mut auth = AuthClient::new(site.root.channel());
        let revoke = pb::AuthUserRevokeRoleRequest { name: "alice".to_owned(), role: "server".to_owned() };
        auth.user_revoke_role(revoke).await.expect("revoked");
        put(&site.root, SECRET, "later").await;
        let password = "another".to_owned();
        let change = pb::AuthUserChangePasswordRequest { name: "bob".to_owned(), password, ..Default::default() };
        auth.user_change_password(change).await.expect("changed");
        let mut written = Vec::new();
        for number in 0..50 {
            written.push(put(&site.root, PUBLIC, number.to_string()).await);
        }
        for (alice, stream, lost, of_bob) in &mut clients {
            let ended = stream.next().await;
            assert!(ended.watch_id == *lost && ended.events.is_empty(), "{ended:?}");
            assert!(ended.cancel_reason.contains(DENIED), "{ended:?}");
            assert_eq!(revisions(&stream.events(written.len()).await), written);
            assert_eq!(get(alice, None, SECRET).await.expect_err("revoked").message(), DENIED);
            assert_eq!(get(alice, Some(&token), PUBLIC).await.expect_err("an old password").message(), INVALID_TOKEN);
            let ended = of_bob.message().await.expect("a response").expect("an open stream");
            assert!(ended.events.is_empty() && ended.cancel_reason.contains(DENIED), "{ended:?}");
        }

        // Neither a grant nor a revocation needs a write to take effect.
        for (alice, ..) in &clients {
            site.revoke("alice").await;
            assert_eq!(read(alice, "strong", PUBLIC).await.expect_err("revoked").message(), DENIED);
            site.grant("alice", "alice").await;
            assert!(get(alice, None, PUBLIC).await.expect("granted"));
        }
    });
}

#[test]
fn a_cut_off_edge_uses_the_last_permissions_and_refuses_unknown_clients() {
    run(async {
        let site = Site::start(&[]).await;
        let relay = Relay::to(site.endpoint()).await;
        let mut edge = site.edge(&relay.endpoint).await;
        let token = site.token("alice").await;
        for (name, token) in [("alice", None), ("bob", None), ("client", Some(token.as_str()))] {
            assert!(get(&site.client(name, &edge).await, token, PUBLIC).await.expect("permitted"));
        }
        site.revoke("bob").await;
        put(&site.root, PUBLIC, "later").await;
        let alice = site.client("alice", &edge).await;
        assert_eq!(read(&alice, "strong", PUBLIC).await.expect("permitted").value, "later");

        relay.set(Mode::Cut);
        edge.edge.wait_status("/readyz", 503).await;
        assert!(get(&alice, Some(&token), PUBLIC).await.expect("a known token"));
        assert_eq!(get(&alice, Some(&token), SECRET).await.expect_err("not her key").message(), DENIED);
        assert_eq!(get(&alice, Some("forged"), PUBLIC).await.expect_err("an unknown token").code(), Code::Unavailable);
        assert_eq!(get(&site.client("bob", &edge).await, None, PUBLIC).await.expect_err("revoked").message(), DENIED);

        edge.edge.kill();
        let saved = std::fs::read_to_string(edge.edge.data_dir().join("PERMISSIONS")).expect("a file");
        assert!(saved.contains("alice") && !saved.contains("bob") && !saved.contains(&token), "{saved}");
        edge.edge.restart();
        let alice = site.client("alice", &edge).await;
        assert_eq!(read(&alice, "eventual", PUBLIC).await.expect("a known certificate").value, "later");
        assert_eq!(get(&alice, None, SECRET).await.expect_err("not her key").message(), DENIED);
        for (name, token) in [("root", None), ("bob", None), ("alice", Some(token.as_str()))] {
            let refusal = get(&site.client(name, &edge).await, token, PUBLIC).await.expect_err("an unknown client");
            assert_eq!(refusal.code(), Code::Unavailable, "{name}: {refusal}");
        }
    });
}

#[test]
fn each_copy_is_read_only_with_the_permissions_of_its_own_history() {
    run(async {
        let site = Site::start(&[]).await;
        let (upstream, bytes_max) = limited_relay(site.endpoint()).await;
        let mut edge = site.edge(&upstream).await;
        for name in ["alice", "bob"] {
            assert!(get(&site.client(name, &edge).await, None, PUBLIC).await.expect("permitted"));
        }

        bytes_max.send_replace(0);
        let site = site.reinstall().await;
        site.grant("alice", "server").await;
        site.revoke("bob").await;
        put(&site.root, SECRET, "new").await;
        put(&site.root, "k/large", vec![7; 1 << 20]).await;
        // Only the list of keys exceeds this.
        bytes_max.send_replace(1 << 18);
        eventually("a reload", || async {
            if edge.edge.output().contains("another history") { Ok(()) } else { Err(edge.edge.output()) }
        })
        .await;
        let reads = async |edge: &SecureEdge| {
            let alice = read(&site.client("alice", edge).await, "eventual", SECRET).await;
            let bob = read(&site.client("bob", edge).await, "eventual", PUBLIC).await;
            [alice, bob].map(|result| result.map_or_else(|status| status.message().to_owned(), |read| read.value))
        };
        assert_eq!(reads(&edge).await, [DENIED, "public"]);
        edge.edge.kill();
        edge.edge.restart();
        assert_eq!(reads(&edge).await, [DENIED, "public"]);

        bytes_max.send_replace(usize::MAX);
        edge.edge.wait_metric("sinew_edge_following", |is_following| is_following == 1.0).await;
        assert_eq!(reads(&edge).await, ["new", DENIED]);
        let saved = std::fs::read_to_string(edge.edge.data_dir().join("PERMISSIONS")).expect("a file");
        assert!(saved.contains("alice") && !saved.contains("bob"), "{saved}");
    });
}

#[test]
fn an_expired_token_reads_nothing_but_its_watch_continues() {
    run(async {
        let folder = tempfile::tempdir().expect("a folder");
        let secret = folder.path().join("key");
        std::fs::write(&secret, "a key that is long enough for HS256").expect("written");
        let site =
            Site::start(&[&format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl=2s", secret.display())]).await;
        let edges = site.chain().await;
        let relay = Relay::to(site.endpoint()).await;
        let cut_off = site.edge(&relay.endpoint).await;
        let client = site.client("root", &edges[0]).await;
        let clients = [&edges[0], &edges[1], &cut_off].map(|edge| edge.edge.client());
        let (token, mut responses) = eventually("a watch before its token expires", || async {
            let token = site.token("alice").await;
            for client in &clients {
                let is_local = get(client, Some(&token), PUBLIC).await.map_err(|status| status.to_string())?;
                is_local.ok_or_else(|| String::from("the read was forwarded"))?;
            }
            let (created, responses) = watch(&client, Some(&token), key(PUBLIC)).await;
            if created.canceled { Err(created.cancel_reason) } else { Ok((token, responses)) }
        })
        .await;
        relay.set(Mode::Cut);
        eventually("the expiry at the member", || async {
            match get(&site.root, Some(&token), PUBLIC).await {
                Err(status) if status.message() == INVALID_TOKEN => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        for (client, expected) in clients.iter().zip([Code::Unauthenticated, Code::Unauthenticated, Code::Unavailable])
        {
            assert_eq!(get(client, Some(&token), PUBLIC).await.expect_err("an expired token").code(), expected);
        }
        site.revoke("bob").await;
        put(&site.root, PUBLIC, "later").await;
        assert_eq!(responses.message().await.expect("a response").expect("an open stream").events.len(), 1);
    });
}

#[test]
fn permissions_are_reported_only_for_keys_that_the_caller_may_read() {
    run(async {
        let site = Site::start(&[]).await;
        let edge = site.edge(&site.endpoint()).await;
        for endpoint in [&site.endpoint(), &edge.secure] {
            let alice = site.certificates.client_as("alice", endpoint).await.expect("a connection");
            let readers = async |prefix: &str, users: &[&str]| {
                let pb::RangeRequest { key, range_end, .. } = prefix_request(prefix);
                let reader = |user: &&str| Reader { user: (*user).to_owned(), password_revision: 0 };
                let request =
                    ReadersRequest { key, range_end, readers: users.iter().map(reader).collect(), tokens: vec![] };
                ReplicationClient::new(alice.channel()).readers(request).await.map(|it| it.into_inner().readers)
            };
            let found = readers("k/app/", &["root", "server", "writer", "nobody"]).await.expect("her own keys");
            let ranges: Vec<Vec<_>> = found
                .iter()
                .map(|access| access.ranges.iter().map(|it| [&it.key[..], &it.range_end]).collect())
                .collect();
            let hers = vec![[&b"k/app/"[..], b"k/app0"]];
            assert_eq!(ranges, [hers.clone(), hers, vec![], vec![]]);
            assert_eq!(readers("k/", &["root"]).await.expect_err("other keys").message(), DENIED);
            assert_eq!(readers("k/app/", &["root"; 129]).await.expect_err("too many").code(), Code::InvalidArgument);
        }
    });
}

#[test]
fn a_lookup_reports_its_history_and_the_lifetime_of_a_simple_token() {
    run(async {
        let site = Site::start(&["--auth-token-ttl=1000"]).await;
        let edge = site.edge(&site.endpoint()).await;
        let pb::RangeRequest { key, range_end, .. } = prefix_request("k/");
        let tokens = vec![site.token("alice").await.into()];
        let request = ReadersRequest { key, range_end, readers: vec![], tokens };
        for client in [&site.root, &site.client("root", &edge).await] {
            let response = ReplicationClient::new(client.channel()).readers(request.clone()).await;
            let response = response.expect("a lookup").into_inner();
            assert_eq!(response.history_id, history_id(&site.root).await.get());
            assert_eq!((response.tokens[0].token_ttl_ms, response.tokens[0].is_renewed_by_use), (1_000_000, true));
        }
    });
}

#[test]
fn permissions_of_another_history_end_the_link() {
    run(async {
        let header = Some(pb::ResponseHeader { revision: 2, ..Default::default() });
        let upstream = fake_server::start(move |_, path| {
            Reply::Message(match path {
                "/etcdserverpb.Auth/AuthStatus" => {
                    pb::AuthStatusResponse { header, enabled: true, auth_revision: 1 }.encode_to_vec()
                }
                "/etcdserverpb.KV/RangeStream" => {
                    let range_response = Some(pb::RangeResponse { header, ..Default::default() });
                    pb::RangeStreamResponse { range_response }.encode_to_vec()
                }
                "/sinew.v1.Replication/Status" => {
                    ReplicationStatusResponse { history_id: 7, ..Default::default() }.encode_to_vec()
                }
                "/sinew.v1.Replication/Readers" => {
                    ReadersResponse { auth_enabled: true, history_id: 8, ..Default::default() }.encode_to_vec()
                }
                _ => pb::RangeResponse { header, ..Default::default() }.encode_to_vec(),
            })
        });
        let mut edge = Edge::prepare(&upstream.await, &[]);
        edge.restart();
        eventually("a refusal", || async {
            edge.output().contains("the history ID of the upstream has changed").ok_or_else(|| edge.output())
        })
        .await;
        assert_eq!(edge.metric("sinew_edge_loads_total").await, 0.0);
    });
}

#[test]
fn the_copy_is_closed_if_the_upstream_does_not_report_permissions() {
    run(async {
        let header = Some(pb::ResponseHeader { revision: 2, ..Default::default() });
        let upstream = fake_server::start(move |_, path| match path {
            "/etcdserverpb.Auth/AuthStatus" => {
                Reply::Message(pb::AuthStatusResponse { header, enabled: true, auth_revision: 1 }.encode_to_vec())
            }
            "/etcdserverpb.KV/Range" => {
                Reply::Message(pb::RangeResponse { header, ..Default::default() }.encode_to_vec())
            }
            "/etcdserverpb.KV/RangeStream" => {
                let pair = KeyValue {
                    key: SECRET.into(),
                    create_revision: 2,
                    mod_revision: 2,
                    version: 1,
                    ..Default::default()
                };
                let range_response = Some(pb::RangeResponse { header, kvs: vec![pair], count: 1, more: false });
                Reply::Message(pb::RangeStreamResponse { range_response }.encode_to_vec())
            }
            "/etcdserverpb.Watch/Watch" => {
                Reply::Open(pb::WatchResponse { header, created: true, ..Default::default() }.encode_to_vec())
            }
            _ => Reply::HeadersOnly("12", "unknown method"),
        });
        let certificates = Certificates::new();
        certificates.issue("forward", 1);
        let edge = SecureEdge::start(&certificates, &format!("http://{}", upstream.await)).await;
        let client = certificates.client(&edge.secure).await.expect("a connection");
        let refusal = get(&client, None, SECRET).await.expect_err("a certificate cannot be forwarded");
        assert!(refusal.message().contains("does not report permissions"), "{refusal}");
        assert!(!get(&client, Some("token"), SECRET).await.expect("forwarded"));
        assert_eq!(edge.edge.output().matches("the upstream reports no permissions").count(), 1);
    });
}
