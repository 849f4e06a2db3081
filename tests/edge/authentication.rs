//! Edges and authentication: who reads the copy, and that no request is sent with an edge's identity.

use api::authpb::permission::Type;
use api::etcdserverpb as pb;
use api::etcdserverpb::auth_client::AuthClient;
use tonic::Code;

use crate::support::auth::{Admin, DENIED, sign_in, with};
use crate::support::certificates::{CLIENT_URLS, Certificates, with_tls};
use crate::support::client::{get_request, put, put_request};
use crate::support::cluster::Cluster;
use crate::support::commands::{ctl, says};
use crate::support::edge::{Edge, Mode, Relay, metric, read, read_at};
use crate::support::ports::free_port;
use crate::support::scenario::{eventually, run};
use crate::support::watch::{Stream, from, prefix};

const NO_USER: &str = "etcdserver: user name is empty";
const AUTHENTICATION: &str = "sinew_edge_authentication";

#[test]
fn authentication_that_is_enabled_later_closes_a_chain_unless_it_is_waived() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
        let (direct, relay) = (cluster.client(0), Relay::to(cluster.nodes[0].endpoint()).await);
        let mut admin = Admin::new(direct.channel());
        admin.add_user("edge", Some((Type::Readwrite, "a/", "a0"))).await;
        admin.add_user("alice", Some((Type::Readwrite, "a/alice", ""))).await;
        put(&direct, "a/1", "public").await;
        let flags = ["--prefix=a/", "--upstream-user=edge:edge", "--allow-unauthenticated-reads"];
        let waived = Edge::start(&relay.endpoint, &flags).await;
        let mut closed = Edge::start(&waived.endpoint(), &flags[..2]).await;
        let without_user = Edge::start(&relay.endpoint, &flags[..1]).await;
        let mut streams = Vec::new();
        for edge in [&waived, &closed, &without_user] {
            let mut stream = Stream::open(&edge.client()).await;
            stream.created(prefix("a/")).await;
            streams.push(stream);
        }

        admin.enable().await;
        let root = sign_in(direct.channel(), "root").await.expect("a token");
        direct.kv().put(with(&root, put_request("a/1", "secret"))).await.expect("a put");
        for (edge, stream) in [&closed, &without_user].into_iter().zip(&mut streams[1..]) {
            let client = edge.client();
            assert_eq!(read(&client, "strong", "a/1").await.expect_err("no user").message(), NO_USER);
            let ended = stream.next().await;
            assert!(ended.events.is_empty() && ended.cancel_reason.contains(DENIED), "{ended:?}");
            assert_eq!(read(&client, "eventual", "a/1").await.expect_err("no user").message(), NO_USER);
            assert!(stream.created(prefix("a/")).await.canceled);
            // A client's own token decides, whatever the edge's user may do.
            let alice = sign_in(client.channel(), "alice").await.expect("a token");
            client.kv().put(with(&alice, put_request("a/alice", "hers"))).await.expect("her key");
            assert_eq!(client.kv().range(with(&alice, get_request("a/1"))).await.expect_err("a get").message(), DENIED);
        }
        assert_eq!(streams[0].events(3).await[0].kv.as_ref().expect("a pair").value, "secret");
        assert_eq!(read(&waived.client(), "strong", "a/1").await.expect("the waiver").value, "secret");
        // The upstream would refuse these for the missing token.
        let older = read_at(&waived.client(), "snapshot", "a/1", 1).await.expect_err("below the floor");
        assert_eq!(older.code(), Code::OutOfRange, "{older}");
        streams[0].created(from(1, prefix("a/"))).await;
        let resume_at = streams[0].next().await.compact_revision;
        streams[0].created(from(resume_at, prefix("a/"))).await;
        assert_eq!(streams[0].events(3).await[0].kv.as_ref().expect("a pair").value, "secret");
        assert_eq!(waived.client().put("a/1", "x").await.expect_err("not the edge's user").message(), NO_USER);

        // The edge remembers it while it is cut off.
        closed.wait_status("/readyz", 200).await;
        relay.set(Mode::Cut);
        closed.kill();
        closed.restart();
        closed.wait_metric("etcd_debugging_mvcc_keys_total", |keys| keys > 0.0).await;
        closed.wait_status("/readyz?consistency=eventual", 503).await;
        assert_eq!(read(&closed.client(), "eventual", "a/1").await.expect_err("no user").code(), Code::Unavailable);

        relay.set(Mode::Open);
        AuthClient::new(direct.channel()).auth_disable(with(&root, pb::AuthDisableRequest {})).await.expect("disabled");
        for edge in [&closed, &without_user] {
            edge.wait_metric(AUTHENTICATION, |is_enabled| is_enabled == 0.0).await;
            assert!(read(&edge.client(), "eventual", "a/1").await.expect("a read").staleness.is_some());
        }
    });
}

#[test]
fn a_certificate_admits_to_the_copy_and_is_never_lent() {
    run(async {
        let certificates = Certificates::new();
        let mut cluster = Cluster::prepare(1, &["--bcrypt-cost=4", "--client-cert-auth"]);
        with_tls(&mut cluster.nodes[0].flags, &CLIENT_URLS);
        cluster.nodes[0].flags.extend(certificates.flags(""));
        cluster.restart(0);
        let upstream = cluster.nodes[0].endpoint();
        certificates.issue("root", 1);
        certificates.issue("alice", 1);
        let direct = eventually("a connection", || certificates.client_as("root", &upstream)).await;
        eventually("a write", || async { direct.put("k", "public").await.map_err(|status| status.to_string()) }).await;
        let mut admin = Admin::new(direct.channel());
        for user in ["server", "forward", "alice"] {
            admin.add_user(user, Some((Type::Readwrite, "k", "l"))).await;
        }

        // It follows with --cert-file, as the user `server`.
        let secure = format!("127.0.0.1:{}", free_port());
        let mut edge = Edge::prepare(&format!("https://{upstream}"), &["--prefix=k"]);
        edge.flags[1].push_str(&format!(",https://{secure}"));
        edge.flags.extend(certificates.flags(""));
        edge.restart();
        edge.wait_status("/readyz", 200).await;
        eventually("a warning", || async {
            Some(edge.output()).filter(|log| log.contains("--forward-cert")).ok_or_else(String::new)
        })
        .await;
        let refused = edge.client().put("k", "x").await.expect_err("no certificate to forward with");
        assert!(refused.code() == Code::Unavailable && refused.message().contains("--forward-cert"), "{refused}");

        let forward = |name: &str| {
            let pair = certificates.pair(name);
            [format!("--forward-cert={}", pair.certificate.display()), format!("--forward-key={}", pair.key.display())]
        };
        edge.kill();
        let same = edge.command(&edge.data_dir()).args(forward("server"));
        says(same.run(), false, "--forward-cert is the certificate with which the edge follows");
        certificates.issue("forward", 1);
        edge.flags.extend(forward("forward"));
        edge.restart();
        edge.wait_status("/readyz", 200).await;

        admin.enable().await;
        put(&direct, "k", "secret").await;
        let (plain, certified) = (edge.client(), certificates.client_as("alice", &secure).await.expect("connected"));
        assert_eq!(read(&certified, "strong", "k").await.expect("a certificate").value, "secret");
        assert_eq!(metric(edge.port, AUTHENTICATION).await, Ok(1.0));
        assert_eq!(read(&plain, "eventual", "k").await.expect_err("no certificate").message(), NO_USER);
        for client in [&plain, &certified] {
            assert_eq!(
                client.put("k", "x").await.expect_err("no certificate identifies a forwarded request").message(),
                NO_USER
            );
        }
        says(ctl(&edge.endpoint(), "alice:alice", &["put", "k", "hers"]), true, "OK");
    });
}
