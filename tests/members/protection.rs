//! No port is open although certificates are required: neither a member's own, nor the default one of a new node.

use crate::support::certificates::{CLIENT_URLS, Certificates, PEER_URLS, with_tls};
use crate::support::cli::Cli;
use crate::support::cluster::{Cluster, peer_url, serve, set_flag};
use crate::support::netns::Namespaces;
use crate::support::ports::{free_ports, unused_url};
use crate::support::scenario::{eventually, run};

const READY: &str = "ready to serve client requests";
const CLIENT_FLAGS: &str = "set --cert-file, --key-file, --client-cert-auth, --trusted-ca-file as on the members";

/// A node whose client URLs are defaults. With `--join`, they are at the port below its peer port.
struct NewNode {
    folder: tempfile::TempDir,
    client_port: u16,
}

impl NewNode {
    fn new() -> Self {
        Self { folder: tempfile::tempdir().expect("a folder"), client_port: free_ports(2) }
    }

    fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.client_port + 1)
    }

    fn command(&self) -> Cli {
        serve().args(["--name=new", "--listen-peer-urls", &self.peer_url()]).current_dir(self.folder.path())
    }

    fn join(&self, cluster: &Cluster, token: &str) -> Cli {
        self.command().args(["--join", &peer_url(cluster, 0), "--join-token", token])
    }
}

/// Runs a command at the first member until it succeeds, and returns its output.
async fn administer(cluster: &Cluster, certificates: &Certificates, words: &[&str]) -> String {
    let endpoint = format!("https://{}", cluster.nodes[0].endpoint());
    eventually(words[0], || async {
        let ran = certificates.verb(words, &endpoint, "client");
        if ran.code == Some(0) { Ok(ran.out.trim().to_owned()) } else { Err(ran.err) }
    })
    .await
}

/// Starts the first member so that it requires certificates from clients.
fn start_with_certificates(cluster: &mut Cluster, certificates: &Certificates) {
    with_tls(&mut cluster.nodes[0].flags, &CLIENT_URLS);
    cluster.nodes[0].flags.extend(certificates.flags(""));
    cluster.nodes[0].flags.push("--client-cert-auth".to_owned());
    cluster.restart(0);
}

#[test]
fn a_node_joins_only_with_the_client_protection_of_the_members() {
    run(async {
        let (certificates, mut cluster, new) = (Certificates::new(), Cluster::prepare(1, &[]), NewNode::new());
        start_with_certificates(&mut cluster, &certificates);
        let token = administer(&cluster, &certificates, &["node", "token"]).await;
        let flags = certificates.flags("");
        new.join(&cluster, &token).fails(1, CLIENT_FLAGS);
        new.join(&cluster, &token).args(&flags[..2]).fails(1, "set --client-cert-auth, --trusted-ca-file as on");
        assert_eq!(administer(&cluster, &certificates, &["member", "list"]).await.lines().count(), 1);

        let joined = new.join(&cluster, &token).args(&flags).spawn();
        joined.prints(READY).await;
        let client = certificates.client(&format!("127.0.0.1:{}", new.client_port)).await.expect("a connection");
        client.put("a", "1").await.expect("a put");
    });
}

#[test]
fn a_node_joins_only_with_the_peer_protection_of_the_members() {
    run(async {
        let certificates = Certificates::new();
        let mut cluster = Cluster::prepare(1, &["--peer-cert-allowed-cn=server"]);
        with_tls(&mut cluster.nodes[0].flags, &[PEER_URLS[0], PEER_URLS[1], "--initial-cluster"]);
        cluster.nodes[0].flags.extend(certificates.flags("peer-"));
        cluster.restart(0);
        cluster.wait_ready().await;
        let (folder, own) = (tempfile::tempdir().expect("a folder"), unused_url().replace("http:", "https:"));
        let join = || {
            let address = format!("127.0.0.1:{}", cluster.nodes[0].peer_port);
            let urls = ["--initial-advertise-peer-urls", &own, "--listen-client-urls", &unused_url()];
            serve().args(["--join", &address]).args(urls).args(certificates.flags("peer-")).current_dir(folder.path())
        };
        join().fails(1, "set --peer-cert-allowed-cn or --peer-cert-allowed-hostname as on the members");
        join().arg("--peer-cert-allowed-cn=server").spawn().prints(READY).await;
    });
}

#[test]
fn a_joined_node_does_not_restart_with_a_default_that_bypasses_certificates() {
    run(async {
        let (certificates, mut cluster, new) = (Certificates::new(), Cluster::start(1).await, NewNode::new());
        let token = cluster.succeeds(0, &["node", "token"]).await;
        new.join(&cluster, &token).spawn().prints(READY).await;
        cluster.kill(0);
        let before = cluster.output(0).len();
        start_with_certificates(&mut cluster, &certificates);
        eventually("the member listens", || async {
            cluster.output(0)[before..].contains("health_and_metrics").ok_or_else(String::new)
        })
        .await;
        new.join(&cluster, &token).fails(1, CLIENT_FLAGS);
        let chosen = format!("--listen-client-urls={}", unused_url());
        new.join(&cluster, &token).arg(chosen).spawn().prints(READY).await;
    });
}

/// The namespace gives the added member a loopback interface on which the default port is free.
#[test]
fn no_default_client_port_is_opened_if_the_members_have_only_unix_sockets() {
    run(async {
        let mut cluster = Cluster::prepare(1, &[]);
        let new = cluster.prepare_node(&[]);
        let Some(_namespaces) = Namespaces::around(&mut cluster) else { return };
        let socket = format!("unix://{}", cluster.nodes[0].log.with_extension("sock").display());
        for flag in CLIENT_URLS {
            set_flag(&mut cluster.nodes[0].flags, flag, &socket);
        }
        cluster.restart(0);
        let administer = async |line: &str| {
            eventually(line, || async {
                let ran = Cli::new(line.split(' ')).args(["--endpoints", &socket]).run_split();
                if ran.code == Some(0) { Ok(ran.out) } else { Err(ran.err) }
            })
            .await
        };
        let [first, own] =
            [0, new].map(|at| format!("http://{}:{}", cluster.nodes[at].host, cluster.nodes[at].peer_port));
        let node = &cluster.nodes[new];
        let command = || {
            let command = serve().args(["--name=n1", "--listen-peer-urls", &own, "--data-dir"]);
            command.arg(&node.data_dir).wrapped_in(&node.wrapper)
        };
        let refusal = "would admit clients that cannot connect to that member at all";
        command().args(["--join", &first, "--join-token", &administer("node token").await]).fails(1, refusal);

        administer(&format!("member add n1 --learner --peer-urls={own}")).await;
        let added = ["--initial-cluster-state=existing", &format!("--initial-cluster=n0={first},n1={own}")];
        command().args(added).fails(1, refusal);
        command().args(added).arg("--listen-client-urls=http://127.0.0.1:2379").spawn().prints("serving").await;
    });
}

#[test]
fn flags_that_require_certificates_need_a_url_that_checks_them() {
    let certificates = Certificates::new();
    let authority = format!("--trusted-ca-file={}", certificates.file("ca.crt").display());
    let mut cluster = Cluster::prepare(1, &[]);
    let node = &mut cluster.nodes[0];
    let required = ["--client-cert-auth", &authority];
    serve().args(&node.flags).args(required).fails(2, "no client URL uses TLS");
    let edge = Cli::new(["edge", "--upstream", &unused_url(), "--listen-client-urls", &unused_url(), "--data-dir"]);
    edge.arg(&node.data_dir).args(required).fails(2, "no client URL uses TLS");
    with_tls(&mut node.flags, &CLIENT_URLS);
    serve().args(&node.flags).args(required).arg("--auto-tls").fails(2, "--auto-tls verifies no certificate");

    set_flag(&mut node.flags, "--listen-peer-urls", &format!("http://0.0.0.0:{}", node.peer_port));
    serve().args(&node.flags).arg("--auto-tls").args(certificates.flags("peer-")).fails(2, "no peer URL uses TLS");
    assert!(!node.data_dir.exists());
}
