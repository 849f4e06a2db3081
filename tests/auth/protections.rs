//! A security setting takes effect, or the member refuses to start.

use std::net::SocketAddr;

use hyper_util::rt::TokioIo;
use tokio::net::{TcpSocket, TcpStream};
use tonic::Code;
use tonic::transport::Endpoint;

use crate::support::auth::{Admin, sign_in, with};
use crate::support::certificates::{CLIENT_URLS, Certificates, PEER_URLS, with_tls};
use crate::support::client::{Client, get_request};
use crate::support::cluster::{Cluster, serve};
use crate::support::http::exchange;
use crate::support::scenario::{eventually, run};

/// Starts the only member of `cluster`, and returns its error if it refuses its settings instead of serving.
async fn refusal(mut cluster: Cluster) -> Option<String> {
    cluster.restart(0);
    let has_failed = eventually("the end of the start", || async {
        match cluster.output(0) {
            output if output.contains("serving") => Ok(false),
            output if output.to_lowercase().contains("error: ") => Ok(true),
            output => Err(output),
        }
    });
    if !has_failed.await {
        return None;
    }
    assert!(!cluster.wait_exit(0).await.success(), "{}", cluster.output(0));
    Some(cluster.output(0))
}

/// A member with TLS on both ports, which has these flags but no trusted CA.
fn without_authority(certificates: &Certificates, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(1, flags);
    let own = [certificates.flags(""), certificates.flags("peer-")].concat();
    let flags = &mut cluster.nodes[0].flags;
    with_tls(flags, &[&CLIENT_URLS[..], &PEER_URLS, &["--initial-cluster"]].concat());
    flags.extend(own.into_iter().filter(|flag| !flag.contains("trusted-ca-file")));
    // This CA stands for those of the system.
    let variable = format!("SSL_CERT_FILE={}", certificates.file("ca.crt").display());
    cluster.nodes[0].wrapper = vec!["env".to_owned(), variable];
    cluster
}

#[test]
fn a_port_does_not_admit_every_certificate_of_the_system_cas() {
    run(async {
        let certificates = Certificates::new();
        for (flag, names) in [
            ("--client-cert-auth", "--client-cert-allowed-hostname=app.example"),
            ("--peer-client-cert-auth", "--peer-cert-allowed-hostname=127.0.0.1"),
        ] {
            let error = refusal(without_authority(&certificates, &[flag])).await.expect(flag);
            assert!(error.contains("a certificate from any public CA would be accepted"), "{error}");
            assert_eq!(refusal(without_authority(&certificates, &[flag, names])).await, None);
        }
    });
}

#[test]
fn a_check_that_does_not_exist_cannot_be_requested() {
    run(async {
        for (flag, advice) in [
            ("--peer-skip-client-san-verification=false", "--peer-cert-allowed-cn"),
            ("--experimental-peer-skip-client-san-verification=false", "--peer-cert-allowed-cn"),
            ("--auth-token=simple,ttl=10s", "--auth-token-ttl"),
        ] {
            let error = refusal(Cluster::prepare(1, &[flag])).await.expect(flag);
            assert!(error.contains(advice), "{error}");
        }
    });
}

#[test]
fn a_configuration_file_cancels_no_protection() {
    run(async {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let settings = "listen-client-urls: http://127.0.0.1:0\nlisten-peer-urls: http://127.0.0.1:0\n\
                        client-transport-security: {client-cert-auth: false}\n";
        std::fs::write(directory.path().join("etcd.yml"), settings).expect("a file");
        let command = serve().current_dir(&directory).args(["--config-file=etcd.yml", "--client-cert-auth"]);
        let member = command.env("ETCD_DATA_DIR", "volume").env("SINEW_LOG_LEVEL", "info").spawn();
        let output = eventually("the end of the start", || async {
            let output = member.output();
            if output.contains("serving") || output.contains("remove them") { Ok(output) } else { Err(output) }
        });
        let output = output.await;
        assert!(output.contains("would have no effect: ETCD_DATA_DIR, --client-cert-auth;"), "{output}");
        assert_eq!(member.ended().await.status.code(), Some(2));
    });
}

/// Adds the certificate with this name to the empty revocation list, and waits until the first member has loaded it.
async fn revoke(certificates: &Certificates, name: &str, cluster: &Cluster) {
    let revoked = ::tls::files::certificates(&certificates.pair(name).certificate).expect("read");
    std::fs::write(certificates.file("next"), certificates.authority.revoke(&revoked).expect("made")).expect("written");
    std::fs::rename(certificates.file("next"), certificates.file("list")).expect("replaced");
    logs(cluster, "reloaded the certificates").await;
}

async fn logs(cluster: &Cluster, expected: &str) {
    eventually(expected, || async {
        let output = cluster.output(0);
        if output.contains(expected) { Ok(()) } else { Err(output) }
    })
    .await;
}

/// Writes an empty revocation list, and returns `flag` with its path.
fn empty_list(certificates: &Certificates, flag: &str) -> String {
    let list = certificates.file("list");
    std::fs::write(&list, certificates.authority.revoke(&[]).expect("made")).expect("written");
    format!("{flag}={}", list.display())
}

#[test]
fn revoking_a_certificate_ends_the_connections_of_that_client() {
    run(async {
        let certificates = Certificates::new();
        certificates.issue("stolen", 1);
        let mut cluster = Cluster::prepare(1, &[&empty_list(&certificates, "--client-crl-file")]);
        with_tls(&mut cluster.nodes[0].flags, &CLIENT_URLS);
        cluster.nodes[0].flags.extend(certificates.flags(""));
        cluster.restart(0);
        let address = cluster.nodes[0].endpoint();
        let client = eventually("a connection", || certificates.client(&address)).await;
        eventually("a put", || async { client.put("a", "1").await.map_err(|status| status.to_string()) }).await;
        let thief = certificates.client_as("stolen", &address).await.expect("a connection");
        thief.get("a").await.expect("the certificate is still valid");

        revoke(&certificates, "stolen", &cluster).await;
        thief.put("a", "2").await.expect_err("the certificate is revoked");
        assert_eq!(client.get("a").await.expect("other connections stay").kvs[0].value, "1");
    });
}

#[test]
fn revoking_a_certificate_ends_the_connections_of_that_member() {
    run(async {
        let certificates = Certificates::new();
        let mut cluster = Cluster::prepare(2, &[]);
        for (node, name) in cluster.nodes.iter_mut().zip(["/server.", "/client."]) {
            with_tls(&mut node.flags, &[PEER_URLS[0], PEER_URLS[1], "--initial-cluster"]);
            node.flags.extend(certificates.flags("peer-").iter().map(|flag| flag.replace("/server.", name)));
        }
        cluster.nodes[0].flags.push(empty_list(&certificates, "--peer-crl-file"));
        cluster.restart(0);
        cluster.restart(1);
        cluster.wait_ready().await;

        revoke(&certificates, "client", &cluster).await;
        // Only a new handshake is refused with this reason.
        logs(&cluster, "it is on the revocation list").await;
        let client = cluster.client(1).with_timeout(std::time::Duration::from_secs(1));
        client.put("a", "1").await.expect_err("the revoked member has no majority");
    });
}

/// Connects to `port` from another address of this machine.
async fn connect_from_elsewhere(port: u16) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::from(([127, 0, 0, 2], 0)))?;
    socket.connect(SocketAddr::from(([127, 0, 0, 1], port))).await
}

#[test]
fn other_addresses_are_refused_until_a_required_authentication_is_enabled() {
    run(async {
        let mut cluster = Cluster::prepare(1, &["--bcrypt-cost=4"]);
        // The chart sets this variable.
        cluster.nodes[0].wrapper = ["env", "SINEW_REQUIRE_AUTH=true"].map(str::to_owned).into();
        cluster.restart(0);
        cluster.wait_ready().await;
        let port = cluster.nodes[0].client_port;
        let connect = tower::service_fn(move |_| async move { connect_from_elsewhere(port).await.map(TokioIo::new) });
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}")).expect("an address");
        let remote = Client::over(endpoint.connect_with_connector(connect).await.expect("a connection"));
        let status = remote.put("a", "1").await.expect_err("authentication is disabled");
        assert_eq!(status.code(), Code::Unavailable, "{status}");

        let stream = connect_from_elsewhere(port).await.and_then(TcpStream::into_std).expect("a connection");
        stream.set_nonblocking(false).expect("a socket");
        let reply = exchange(stream, ("POST /v3/kv/range", r#"{"key":"YQ=="}"#), &["Host: localhost"]);
        assert_eq!(reply.status, 503, "{}", reply.body);
        assert!(reply.body.contains("sinew auth init"), "{}", reply.body);

        Admin::new(cluster.client(0).channel()).enable().await;
        let token = sign_in(remote.channel(), "root").await.expect("a token");
        let response = remote.kv().range(with(&token, get_request("a"))).await.expect("a response");
        assert_eq!(response.into_inner().count, 0);
    });
}
