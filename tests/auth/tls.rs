//! TLS: which connections are rejected and with which errors, certificate renewal, and enabling TLS on a running
//! cluster.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use crate::support::auth::Admin;
use crate::support::background::Ran;
use crate::support::certificates::{CLIENT_URLS, Certificates, PEER_URLS, with_tls};
use crate::support::cli::Cli;
use crate::support::client::{Client, prefix_request};
use crate::support::cluster::Cluster;
use crate::support::damage::forget_source;
use crate::support::environment::binary;
use crate::support::http;
use crate::support::ports::{free_port, free_ports};
use crate::support::scenario::{eventually, run};

#[track_caller]
fn says(output: &Ran, code: i32, expected: &str) {
    let text = format!("{}{}", output.out, output.err);
    assert!(output.code == Some(code) && text.contains(expected), "no `{expected}` in {text}");
}

#[test]
fn a_client_without_a_token_is_the_user_that_its_certificate_names() {
    run(async {
        let certificates = Certificates::new();
        ["root", "alice"].iter().for_each(|name| drop(certificates.issue(name, 1)));
        let mut cluster = Cluster::prepare(1, &["--bcrypt-cost=4"]);
        with_tls(&mut cluster.nodes[0].flags, &CLIENT_URLS);
        cluster.nodes[0].flags.extend(certificates.flags(""));
        cluster.restart(0);
        let address = cluster.nodes[0].endpoint();
        let verb = |words: &[&str], name: &str| certificates.verb(words, &address, name);
        let first = || async {
            let output = verb(&["user", "add", "root:top"], "client");
            if output.code == Some(0) { Ok(()) } else { Err(format!("{output:?}")) }
        };
        eventually("the first user", first).await;
        says(&verb(&["auth", "enable"], "client"), 0, "Authentication Enabled");
        // Certificates that are merely verified name nobody.
        says(&verb(&["get", "a"], "root"), 1, "etcdserver: user name is empty");

        cluster.terminate(0);
        assert!(cluster.wait_exit(0).await.success(), "stopped in order");
        cluster.nodes[0].flags.push("--client-cert-auth".to_owned());
        cluster.restart(0);
        let add = || async {
            let output = verb(&["user", "add", "alice", "--no-password"], "root");
            if output.code == Some(0) { Ok(()) } else { Err(format!("{output:?}")) }
        };
        eventually("root by its certificate", add).await;
        says(&verb(&["role", "add", "app"], "root"), 0, "Role app created");
        says(
            &verb(&["role", "grant-permission", "app", "readwrite", "--prefix", "app/"], "root"),
            0,
            "Role app updated",
        );
        says(&verb(&["user", "grant-role", "alice", "app"], "root"), 0, "granted to user alice");
        says(&verb(&["put", "app/key", "1"], "alice"), 0, "OK");
        says(&verb(&["put", "key", "1"], "alice"), 1, "etcdserver: permission denied");
        says(&verb(&["put", "key", "1", "--user", "root:top"], "alice"), 0, "OK");
        says(&verb(&["put", "app/key", "1"], "client"), 1, "etcdserver: ");
    });
}

#[test]
fn certificates_are_renewed_without_a_dropped_connection() {
    run(async {
        let certificates = Certificates::new();
        let mut cluster = Cluster::prepare(1, &[]);
        let node = &mut cluster.nodes[0];
        with_tls(&mut node.flags, &CLIENT_URLS);
        node.flags.extend(certificates.flags(""));
        let port = free_port();
        node.flags.push(format!("--listen-metrics-urls=http://127.0.0.1:{port}"));
        certificates.issue("server", 10);
        cluster.restart(0);
        let address = cluster.nodes[0].endpoint();
        let client = eventually("a client", || certificates.client(&address)).await;
        eventually("a first write", || async { client.put("a", "1").await.map_err(|status| status.to_string()) }).await;
        let expiry = || {
            let (_, metrics) = http::get(port, "/metrics").expect("an answer");
            let line = metrics.lines().find(|line| {
                line.starts_with("sinew_certificate_expiry_timestamp_seconds{") && line.contains("server.crt")
            });
            line.and_then(|line| line.rsplit(' ').next()?.parse::<i64>().ok()).expect("the metric")
        };
        let before = expiry();
        certificates.issue("server", 100);
        eventually("the new certificate", || async {
            let now = expiry();
            if now > before + 80 * 24 * 3600 { Ok(()) } else { Err(format!("still {now}")) }
        })
        .await;
        client.put("a", "2").await.expect("the connection stays");
        certificates.client(&address).await.expect("new connections are made").put("a", "3").await.expect("a put");
        std::fs::write(certificates.file("server.key"), "nonsense").expect("written");
        eventually("a word about the broken key", || async {
            let log = cluster.output(0);
            if log.contains("server.key: no private key in it") { Ok(()) } else { Err("nothing yet".to_owned()) }
        })
        .await;
        certificates.client(&address).await.expect("the last good certificate goes on");
    });
}

/// Writes through whichever member answers until it is told to stop, and counts what was acknowledged.
async fn keep_writing(clients: Vec<Client>, written: &Cell<usize>, stop: &Cell<bool>) {
    for number in 0.. {
        if stop.get() {
            break;
        }
        let client = clients[number % clients.len()].with_timeout(Duration::from_secs(3));
        if client.put(&format!("during/{number}"), "x").await.is_ok() {
            written.set(written.get() + 1);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Gives one member TLS: first the others are told, then it restarts.
async fn change(cluster: &mut Cluster, certificates: &Certificates, at: usize) {
    let other = (at + 1) % cluster.nodes.len();
    let port = cluster.nodes[at].peer_port;
    let url = format!("--peer-urls=https://127.0.0.1:{port}");
    let id = cluster.client(at).status().await.expect("a status").header.expect("a header").member_id;
    let endpoint = format!("http://{}", cluster.nodes[other].endpoint());
    eventually("the others are told", || async {
        let output = certificates.verb(&["member", "update", &format!("{id:x}"), &url], &endpoint, "client");
        if output.code == Some(0) { Ok(()) } else { Err(output.err) }
    })
    .await;
    cluster.terminate(at);
    assert!(cluster.wait_exit(at).await.success(), "stopped in order");
    let node = &mut cluster.nodes[at];
    with_tls(&mut node.flags, &PEER_URLS);
    with_tls(&mut node.flags, &CLIENT_URLS[1..]);
    // Clients find both at the same port, until the last of them has changed.
    let address = node.endpoint();
    let listened = node.flags.iter().position(|flag| flag == CLIENT_URLS[0]).expect("a flag") + 1;
    node.flags[listened] = format!("http://{address},https://{address}");
    node.flags.extend(certificates.flags(""));
    node.flags.extend(certificates.flags("peer-"));
    cluster.restart(at);
    cluster.wait_ready().await;
}

#[test]
fn a_running_cluster_changes_to_tls_member_by_member_under_writes() {
    run(async {
        let certificates = Certificates::new();
        let mut cluster = Cluster::start(3).await;
        let (clients, written, stop) = (cluster.clients(), Cell::new(0), Cell::new(false));
        let changing = async {
            for at in 0..3 {
                change(&mut cluster, &certificates, at).await;
                let enough = written.get() + 20;
                eventually("more writes", || async {
                    if written.get() >= enough { Ok(()) } else { Err(format!("{} of {enough}", written.get())) }
                })
                .await;
            }
            stop.set(true);
        };
        tokio::join!(keep_writing(clients, &written, &stop), changing);
        let written = written.get();
        let secure = certificates.client(&cluster.nodes[0].endpoint()).await.expect("TLS for clients");
        let found = secure.range(prefix_request("during/")).await.expect("a range").count;
        assert!(found >= written as i64, "{found} of {written} acknowledged writes are there");
        let members = secure.members().await.expect("members").members;
        assert!(members.iter().all(|member| member.peer_urls.iter().all(|url| url.starts_with("https://"))));
        // A change of members is passed on to the leader at the peer port, whatever clients need.
        let leader = cluster.leader().await;
        let follower = &cluster.nodes[(leader + 1) % 3].endpoint();
        let new = &*format!("--peer-urls=https://127.0.0.1:{}", free_port());
        let output = certificates.verb(&["member", "add", "new", new, "--learner"], follower, "client");
        says(&output, 0, "added as learner to cluster");
    });
}

#[test]
fn a_member_without_the_right_certificate_is_refused_by_name() {
    run(async {
        let (certificates, stranger) = (Certificates::new(), Certificates::new());
        let mut cluster = Cluster::prepare(3, &[]);
        for (at, node) in cluster.nodes.iter_mut().enumerate() {
            with_tls(&mut node.flags, &PEER_URLS);
            with_tls(&mut node.flags, &["--initial-cluster"]);
            let trusted = if at == 2 { &stranger } else { &certificates };
            node.flags.extend(trusted.flags("peer-"));
        }
        (0..3).for_each(|at| cluster.restart(at));
        eventually("two members work", || async {
            cluster.client(0).put("a", "1").await.map_err(|status| status.to_string())
        })
        .await;
        eventually("the third is refused by name", || async {
            let log = cluster.output(0);
            let is_named =
                log.contains("certificate server (serial") && log.contains("not signed by a trusted authority");
            if is_named { Ok(()) } else { Err("nothing yet".to_owned()) }
        })
        .await;
        assert!(cluster.client(2).get("a").await.is_err(), "the third has no part in it");
    });
}

#[test]
fn members_that_make_their_own_certificates_find_each_other() {
    run(async {
        let mut cluster = Cluster::prepare(3, &["--auto-tls", "--peer-auto-tls"]);
        for node in &mut cluster.nodes {
            with_tls(&mut node.flags, &[&CLIENT_URLS[..], &PEER_URLS, &["--initial-cluster"]].concat());
        }
        (0..3).for_each(|at| cluster.restart(at));
        let verb = |cluster: &Cluster, words: &[&str], at: usize| {
            Cli::new(words)
                .args(["--insecure-skip-tls-verify", "--endpoints"])
                .arg(format!("https://{}", cluster.nodes[at].endpoint()))
                .run_split()
        };
        let put = || async {
            let output = verb(&cluster, &["put", "a", "1"], 0);
            if output.code == Some(0) { Ok(()) } else { Err(cluster.output(0)) }
        };
        eventually("a put", put).await;
        let certificate = cluster.nodes[1].data_dir.join("fixtures/peer/cert.pem");
        let made = || std::fs::read(&certificate).expect("a certificate");
        let before = made();
        cluster.kill(1);
        cluster.restart(1);
        let get = || async {
            let output = verb(&cluster, &["get", "a", "--print-value-only"], 1);
            if output.out == "1\n" { Ok(()) } else { Err(cluster.output(1)) }
        };
        eventually("a get after a restart", get).await;
        assert_eq!(made(), before, "it is made once");
    });
}

/// Saves a member on which users count, after it was given these values one after the other.
async fn save(values: &[&str], file: &Path) {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
    for value in values {
        cluster.client(0).put("a", *value).await.expect("a put");
    }
    Admin::new(cluster.client(0).channel()).enable().await;
    let command =
        Cli::new(["snapshot", "save", "--user=root:root", "--endpoints", &cluster.nodes[0].endpoint()]).arg(file);
    says(&command.run_split(), 0, "Snapshot saved");
}

#[test]
fn restored_members_compare_their_data_whatever_clients_need() {
    run(async {
        let certificates = Certificates::new();
        let (whole, short) = (certificates.file("whole"), certificates.file("short"));
        save(&["1", "2"], &whole).await;
        save(&["2"], &short).await;
        let mut cluster = Cluster::prepare(3, &["--corrupt-check-time=1s"]);
        for (node, file) in cluster.nodes.iter_mut().zip([&whole, &whole, &short]) {
            with_tls(&mut node.flags, &[&CLIENT_URLS[..], &PEER_URLS, &["--initial-cluster"]].concat());
            let own = ["--name", "--data-dir", "--initial-cluster", "--initial-advertise-peer-urls"];
            let flags = node.flags.chunks(2).filter(|pair| own.contains(&pair[0].as_str())).flatten();
            let restored = Cli::new(["snapshot", "restore"]).arg(file).args(flags).run_split();
            says(&restored, 0, "Restored member");
            forget_source(&node.data_dir);
            node.flags.extend([certificates.flags(""), certificates.flags("peer-")].concat());
        }
        (0..3).for_each(|at| cluster.restart(at));
        let endpoint = format!("https://{}", cluster.nodes[0].endpoint());
        let verb = |words: &[&str]| certificates.verb(&[words, &["--user=root:root"]].concat(), &endpoint, "client");
        // Nothing if the alarm is up already.
        let done = async |words: &[&str]| {
            eventually(words[0], || async {
                let output = verb(words);
                let is_corrupt = output.err.contains("corrupt cluster");
                if output.code == Some(0) || is_corrupt {
                    Ok((!is_corrupt).then_some(output.out.into_bytes()))
                } else {
                    Err(format!("{output:?}"))
                }
            })
            .await
        };
        done(&["put", "b", "1", "--prev-kv"]).await;
        done(&["put", "b", "1", "--prev-kv"]).await;
        // Members with different floors hash different history. The one that lacks something is a revision behind.
        if let Some(found) = done(&["get", "b", "-w", "json"]).await {
            let found: serde_json::Value = serde_json::from_slice(&found).expect("JSON");
            let revision = found["header"]["revision"].as_i64().expect("a revision");
            done(&["compaction", &(revision - 1).to_string()]).await;
        }
        eventually("an alarm about the member that lacks something", || async {
            let output = certificates.verb(&["alarm", "list", "--user=root:root"], &endpoint, "client");
            let text = &output.out;
            if text.contains("alarm:CORRUPT") { Ok(()) } else { Err(format!("{output:?}")) }
        })
        .await;
    });
}

#[test]
fn the_demo_serves_tls_and_prints_what_clients_need() {
    run(async {
        let folder = tempfile::tempdir().expect("a folder");
        let demo = Cli::new(["demo", "--tls", "--nodes=1", "--data-dir=data"])
            .current_dir(folder.path())
            .arg(format!("--base-port={}", free_ports(2)))
            .spawn_split();
        demo.rest_of_line("Ctrl-C stops it").await;
        let said = demo.stdout();
        let exports: Vec<&str> = said.lines().filter(|line| line.trim_start().starts_with("export ")).collect();
        let typed = format!("{}\n\"$0\" put greeting hello", exports.join("\n"));
        let output = Cli::program("sh").args(["-c", &typed]).arg(binary()).run_split();
        says(&output, 0, "OK");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn clients_need_a_valid_certificate_and_both_sides_report_the_reason() {
        run(async {
            let certificates = Certificates::new();
            let mut cluster = Cluster::prepare(1, &[]);
            let revoked = certificates.file("revoked");
            std::fs::write(&revoked, certificates.authority.revoke(&[]).expect("made")).expect("written");
            with_tls(&mut cluster.nodes[0].flags, &CLIENT_URLS);
            cluster.nodes[0].flags.extend(certificates.flags(""));
            cluster.nodes[0].flags.push(format!("--client-crl-file={}", revoked.display()));
            cluster.restart(0);
            let address = cluster.nodes[0].endpoint();
            let verb = |words: &[&str], name: &str| certificates.verb(words, &address, name);
            let client = eventually("a client with a certificate", || certificates.client(&address)).await;
            eventually("a first write", || async { client.put("a", "1").await.map_err(|status| status.to_string()) })
                .await;
            says(&verb(&["get", "a", "--print-value-only"], "client"), 0, "1");
            says(&verb(&["bench", "--endpoints", &address, "--duration=100ms", "--warmup=0s"], "client"), 0, "put");

            let (port, plain) = (cluster.nodes[0].client_port, format!("http://{address}"));
            let (_, body) = http::get(port, "/health").expect("an answer");
            assert_eq!(body, "Client sent an HTTP request to an HTTPS server.\n");
            let message = format!("{plain}: the server requires TLS; use https://");
            says(&certificates.verb(&["get", "a"], &plain, "client"), 1, &message);
            // Another one may serve it, as while a cluster changes to TLS.
            says(&certificates.verb(&["get", "a"], &format!("{plain},https://{address}"), "client"), 0, "1");
            certificates.issue("expired", -1);
            says(&verb(&["get", "a"], "expired"), 1, "refuses our certificate: expired");
            let stranger = Certificates::new();
            let own = (stranger.pair("client"), certificates.pair("stranger"));
            std::fs::copy(&own.0.certificate, &own.1.certificate).expect("copied");
            std::fs::copy(&own.0.key, &own.1.key).expect("copied");
            says(&verb(&["get", "a"], "stranger"), 1, "does not trust the authority");
            says(&stranger.verb(&["get", "a"], &address, "client"), 1, "it is not signed by a trusted authority");

            let certificate = ::tls::files::certificates(&certificates.pair("client").certificate).expect("read");
            let list = certificates.authority.revoke(&certificate).expect("made");
            std::fs::write(&revoked, list).expect("written");
            eventually("a revoked client is refused", || async {
                let output = verb(&["get", "a"], "client");
                // The revocation may also end a connection that was just accepted, which is no refusal.
                let is_refused = output.code != Some(0) && cluster.output(0).contains("revocation list");
                is_refused.ok_or("it is still accepted".to_owned())
            })
            .await;
            for expected in
                ["expired (serial", "plaintext to a TLS port", "it expired on", "not signed by a trusted authority"]
            {
                // The client may hear of a refusal before the line is written.
                let is_logged = || async { cluster.output(0).contains(expected).ok_or("not in the log".to_owned()) };
                eventually(expected, is_logged).await;
            }
            client.put("a", "2").await.expect_err("an open connection ends with its certificate");
        });
    }
}
