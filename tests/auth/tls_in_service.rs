//! TLS in operation: commands that outlive their certificate, and flags that must not prevent startup.

use crate::support::auth::{Admin, sign_in, with};
use crate::support::certificates::{CLIENT_URLS, Certificates, PEER_URLS, with_tls};
use crate::support::cli::Cli;
use crate::support::client::get_request;
use crate::support::cluster::{Cluster, set_flag};
use crate::support::ports::free_port;
use crate::support::scenario::{eventually, run};

async fn logs(cluster: &Cluster, expected: &str) {
    eventually(expected, || async {
        let log = cluster.output(0);
        if log.contains(expected) { Ok(()) } else { Err(log) }
    })
    .await;
}

#[test]
fn flags_that_release_0_1_ignored_only_warn() {
    run(async {
        let metrics = format!("--listen-metrics-urls=ftp://metrics:0,https://127.0.0.1:{}", free_port());
        let cluster = Cluster::start_with(1, &[&metrics, "--cipher-suites=AES"]).await;
        for warning in ["has an unknown scheme", "needs a certificate", "does not use TLS: --cipher-suites"] {
            logs(&cluster, warning).await;
        }
    });
}

#[test]
fn a_certificate_can_be_the_public_key_for_tokens() {
    run(async {
        // An RSA certificate, and its PKCS#8 key with the label of PKCS#1.
        let pair = xtask::root().join("crates/client/tls/tests/certificates/mislabelled.pem");
        let jwt = format!("--auth-token=jwt,sign-method=RS256,pub-key={0},priv-key={0}", pair.display());
        let cluster = Cluster::start_with(1, &[&jwt, "--bcrypt-cost=4"]).await;
        let client = cluster.client(0);
        Admin::new(client.channel()).enable().await;
        let token = sign_in(client.channel(), "root").await.expect("a token");
        client.kv().range(with(&token, get_request("a"))).await.expect("the token is accepted");
    });
}

#[test]
fn a_weak_cipher_suite_is_ignored_with_a_warning() {
    run(async {
        let suites = "--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256";
        let cluster = Cluster::start_with(1, &[suites]).await;
        logs(&cluster, "weak cipher suites: TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256").await;
    });
}

#[test]
fn a_member_that_changed_to_tls_is_not_advised_to_change_back() {
    run(async {
        let certificates = Certificates::new();
        let mut cluster = Cluster::prepare(2, &[]);
        let node = &mut cluster.nodes[0];
        node.flags.extend(certificates.flags("peer-"));
        with_tls(&mut node.flags, &["--listen-peer-urls"]);
        let outdated = node.flags.clone();
        with_tls(&mut node.flags, &["--initial-advertise-peer-urls", "--initial-cluster"]);
        cluster.restart(0);
        logs(&cluster, "serving").await;
        cluster.kill(0);
        cluster.nodes[0].flags = outdated;
        cluster.restart(0);
        logs(&cluster, "in --initial-advertise-peer-urls and in --initial-cluster").await;
        assert!(!cluster.output(0).contains("--peer-urls=http://"), "{}", cluster.output(0));
    });
}

/// Waits until `status` and `node list` report that the second node runs, and the former has this cause.
async fn reports_a_running_node(cluster: &Cluster, cause: &str) {
    eventually(cause, || async {
        let (status, list) = tokio::join!(
            cluster.command(0, &["status", "--command-timeout=3s"]),
            cluster.command(0, &["node", "list"])
        );
        let output = status.out + &list.out;
        let is_expected = output.contains(cause) && list.out.contains("node n1 runs") && !output.contains("recover");
        if is_expected { Ok(()) } else { Err(output) }
    })
    .await;
}

#[test]
fn status_reports_a_member_with_a_failed_handshake_as_running() {
    run(async {
        let (certificates, foreign) = (Certificates::new(), Certificates::new());
        let mut cluster = Cluster::prepare(1, &[]);
        let (plain, secure) = (cluster.nodes[0].endpoint(), format!("https://127.0.0.1:{}", free_port()));
        let flags = &mut cluster.nodes[0].flags;
        flags.extend(certificates.flags(""));
        set_flag(flags, "--listen-client-urls", &format!("http://{plain},{secure}"));
        set_flag(flags, "--advertise-client-urls", &secure);
        cluster.restart(0);
        cluster.wait_ready().await;
        // The first error occurs during the handshake, the second after it.
        for (trusted, reason) in [(&foreign, "not signed by a trusted"), (&certificates, "requires a client")] {
            eventually(reason, || async {
                let output =
                    Cli::new(["status", "--dial-timeout=200ms", "--endpoints", &format!("http://{plain}"), "--cacert"])
                        .arg(trusted.file("ca.crt"))
                        .run()
                        .output;
                if output.contains(reason) && output.contains("n0 runs") { Ok(()) } else { Err(output) }
            })
            .await;
        }
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn running_commands_report_a_revoked_certificate_and_use_its_replacement() {
        run(async {
            let certificates = Certificates::new();
            let (own, list) = (certificates.issue("renewed", 1), certificates.file("list"));
            std::fs::write(&list, certificates.authority.revoke(&[]).expect("made")).expect("written");
            let mut cluster = Cluster::prepare(1, &[&format!("--client-crl-file={}", list.display())]);
            with_tls(&mut cluster.nodes[0].flags, &CLIENT_URLS);
            cluster.nodes[0].flags.extend(certificates.flags(""));
            cluster.restart(0);
            let address = cluster.nodes[0].endpoint();
            let put = async |value: &str| {
                eventually("a put", || async {
                    let client = certificates.client_as("client", &address).await?;
                    client.put("a", value).await.map_err(|status| status.to_string())
                })
                .await
            };
            let command = |words: &[&str]| {
                Cli::new(words)
                    .env("ETCDCTL_ENDPOINTS", &address)
                    .env("ETCDCTL_CACERT", certificates.file("ca.crt"))
                    .env("ETCDCTL_CERT", &own.certificate)
                    .env("ETCDCTL_KEY", &own.key)
                    .env("ETCDCTL_DIAL_TIMEOUT", "60s")
                    .env("ETCDCTL_COMMAND_TIMEOUT", "60s")
            };
            put("first").await;
            // The task ends when the file appears, or when the worker is gone.
            let gate = certificates.file("gate");
            let script = r#"echo started >&2; until [ -e "$0" ]; do kill -0 $PPID || exit 1; sleep 0.1; done"#;
            let start_worker = |job: &str, flags: &[&str]| {
                let submitted = command(&["job", "submit", job, "--from-keys", "a"]).run();
                assert!(submitted.status.success(), "{}", submitted.output);
                // A direct worker reports a failure to connect only after the dial timeout.
                let worker = command(&["job", "work", job]).env("ETCDCTL_DIAL_TIMEOUT", "5s");
                worker.args(flags).args(["--", "sh", "-c", script]).arg(&gate).spawn()
            };
            // With a free slot, the second worker keeps reading while its task runs.
            let workers = [start_worker("one", &[]), start_worker("two", &["--direct", "--parallel=2", "--ttl=3600"])];
            let backups = tempfile::tempdir().expect("a temporary folder");
            // It reports a failure only after the dial timeout.
            let series = command(&["snapshot", "save", "--every=1s", "--keep=1"])
                .arg(backups.path())
                .env("ETCDCTL_DIAL_TIMEOUT", "2s")
                .spawn();
            let watch = command(&["watch", "a", "--rev=1"]).spawn();
            for worker in &workers {
                worker.prints("started").await;
            }
            series.prints("saved a snapshot").await;
            watch.prints("first").await;

            let old = ::tls::files::certificates(&own.certificate).expect("read");
            std::fs::write(&list, certificates.authority.revoke(&old).expect("made")).expect("written");
            cluster.kill(0);
            cluster.restart(0);
            for running in workers.iter().chain([&watch, &series]) {
                running.prints("refuses our certificate: revoked").await;
            }
            let before_renewal = series.output().len();

            certificates.issue("renewed", 1);
            put("second").await;
            watch.prints("second").await;
            series.prints_after(before_renewal, "saved a snapshot").await;
            std::fs::write(&gate, "").expect("written");
            for worker in workers {
                worker.succeeds().await;
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn status_names_an_expired_certificate_and_a_wrong_address_instead_of_lost_partitions() {
        run(async {
            let certificates = Certificates::new();
            let mut cluster = Cluster::prepare(2, &["--partitions=2", "--replication-factor=1"]);
            for node in &mut cluster.nodes {
                with_tls(&mut node.flags, &[PEER_URLS[0], PEER_URLS[1], "--initial-cluster"]);
                let flags = certificates.flags("peer-").into_iter().map(|flag| flag.replace("/server.", "/client."));
                node.flags.extend(flags);
            }
            // Only the first node's outbound connections need the certificate that expires.
            for (kind, file) in [("cert", "server.crt"), ("key", "server.key")] {
                cluster.nodes[0].flags.push(format!("--peer-client-{kind}-file={}", certificates.file(file).display()));
            }
            (0..2).for_each(|at| cluster.restart(at));
            cluster.settled().await;
            // An open connection outlives its certificate.
            cluster.kill(1);
            certificates.issue("server", -1);
            logs(&cluster, "reloaded the certificates").await;
            cluster.restart(1);
            reports_a_running_node(&cluster, "server.crt, used for members, expired on").await;

            certificates.issue("server", 1);
            let (id, url) = (cluster.client(1).id().await, format!("https://127.0.0.1:{}", free_port()));
            cluster.kill(1);
            PEER_URLS.iter().for_each(|flag| set_flag(&mut cluster.nodes[1].flags, flag, &url));
            cluster.restart(1);
            reports_a_running_node(&cluster, &format!("run: sinew member update {id:x} --peer-urls={url}")).await;
        });
    }
}
