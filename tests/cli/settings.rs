//! etcd-style configuration: a configuration file, quoted environment variables, port 0, and external log rotation.

use std::fs::Permissions;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use serde_json::Value;

use crate::support::archive::{RESTORABLE, TestArchive};
use crate::support::background::Background;
use crate::support::certificates::Certificates;
use crate::support::cli::Cli;
use crate::support::client::Client;
use crate::support::cluster::{Cluster, serve, set_flag};
use crate::support::commands::{done, done_at, restore_words};
use crate::support::edge::Edge;
use crate::support::http::get;
use crate::support::ports::free_port;
use crate::support::scenario::{eventually, run, skip_for_lack_of};

/// A member that logs to a file in JSON; it is killed when the test ends.
struct Member {
    process: Background,
    log: PathBuf,
}

impl Member {
    fn start(command: Cli, log: PathBuf) -> Self {
        Self { process: command.spawn(), log }
    }

    /// The first line of the log with this message.
    async fn says(&self, message: &str) -> Value {
        eventually(message, || async {
            let text = std::fs::read_to_string(&self.log).map_err(|error| error.to_string())?;
            let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            lines.into_iter().find(|line| line["msg"] == message).ok_or(text.clone())
        })
        .await
    }
}

/// The one address in a field of a log line.
fn address(line: &Value, field: &str) -> SocketAddr {
    let text = line["fields"][field].as_str().unwrap_or_else(|| panic!("no {field} in {line}"));
    text.trim_matches(['[', ']']).parse().unwrap_or_else(|error| panic!("{text}: {error}"))
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}

#[test]
fn each_feature_gate_for_a_corruption_check_names_its_replacement() {
    run(async {
        let gates = ["--feature-gates=InitialCorruptCheck=true", "--feature-gates=CompactHashCheck=true"];
        let output = Cluster::start_with(1, &gates).await.output(0);
        for gate in gates {
            let advises = |line: &str| line.contains(gate) && line.contains("use --corrupt-check-time");
            assert!(output.lines().any(advises), "{gate}: {output}");
        }
    });
}

#[test]
fn member_of_a_configuration_file_serves_on_free_ports_and_outlives_a_hangup() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = |name: &str| folder.path().join(name);
        let settings = format!(
            "name: one\r\ndata-dir: {}\r\nlisten-client-urls: http://127.0.0.1:0\r\nadvertise-client-urls: \
             http://127.0.0.1:0\r\nlisten-peer-urls: http://127.0.0.1:0\r\nlisten-metrics-urls: \
             http://127.0.0.1:0\r\nlog-format: json\r\nlog-outputs: [{}]\r\nsnapshot-count: 10000\r\n",
            text(&path("data")),
            text(&path("log")),
        );
        std::fs::write(path("etcd.yml"), settings).expect("a file");
        let command = serve().args(["--config-file", text(&path("etcd.yml"))]);
        let member = Member::start(command, path("log"));

        let ports = member.says("serving").await;
        let clients = address(&ports, "clients");
        let client = Client::new(&clients.to_string());
        eventually("a put", || async { client.put("a", "1").await.map_err(|status| status.to_string()) }).await;
        let members = client.members().await.expect("the members").members;
        assert_eq!(members[0].client_urls, [format!("http://{clients}")]);

        let probes = address(&ports, "health_and_metrics").port();
        for path in ["/health", "/livez", "/readyz", "/metrics"] {
            let response = tokio::task::spawn_blocking(move || get(probes, path)).await.expect("a thread");
            let (code, body) = response.expect("an answer");
            assert_eq!(code, 200, "{path}: {body}");
        }

        std::fs::rename(path("log"), path("log.1")).expect("the log is moved away");
        member.process.signal(Signal::HUP);
        member.says("reopened the log file").await;
        client.put("a", "2").await.expect("the member goes on");
    });
}

#[test]
fn a_configuration_file_with_a_merge_key_requires_client_certificates() {
    run(async {
        let (certificates, foreign) = (Certificates::new(), Certificates::new());
        let file = |name: &str| text(&certificates.file(name)).to_owned();
        let start = |security: &str| {
            let settings = format!(
                "name: 01\ndata-dir: {}\nlisten-client-urls: https://127.0.0.1:0\nadvertise-client-urls: \
                 https://127.0.0.1:0\nlisten-peer-urls: http://127.0.0.1:0\nlog-format: json\nlog-outputs: [{}]\n\
                 common: &tls {{client-cert-auth: true, trusted-ca-file: {}}}\n\
                 client-transport-security: {{{security}, cert-file: {}, key-file: {}}}\n",
                file("data"),
                file("log"),
                file("ca.crt"),
                file("server.crt"),
                file("server.key"),
            );
            std::fs::write(file("etcd.yml"), settings).expect("a file");
            serve().args(["--config-file", &file("etcd.yml")])
        };
        let member = Member::start(start("<<: *tls"), certificates.file("log"));
        let clients = address(&member.says("serving").await, "clients").to_string();
        let members = async |name: &str| {
            let client = certificates.client_as(name, &clients).await?;
            client.members().await.map_err(|status| status.to_string())
        };
        let listed = eventually("the members", || members("client")).await.members;
        for extension in ["crt", "key"] {
            std::fs::copy(foreign.file(&format!("client.{extension}")), file(&format!("foreign.{extension}")))
                .expect("a copy");
        }
        assert!(members("foreign").await.is_err(), "the port accepts any client");
        assert_eq!(listed[0].name, "01");
        drop(member);

        let ended = start("client-cert-auht: true").run();
        assert!(!ended.status.success() && ended.output.contains("client-cert-auht"), "{}", ended.output);
    });
}

#[test]
fn variables_may_have_quotes_and_the_log_stays_on_its_own_disk() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = |name: &str| folder.path().join(name);
        let start = |log: &str, flags: &[&str]| {
            serve()
                .args(["--data-dir", text(&path("data")), "--log-format=json", "--debug=false"])
                .args(flags)
                .env("ETCD_LISTEN_CLIENT_URLS", "\"http://127.0.0.1:0\"")
                .env("ETCD_LISTEN_PEER_URLS", "http://127.0.0.1:0\r")
                .env("ETCD_LOG_LEVEL", "INFO")
                .env("ETCD_ENABLE_V2", "true")
                .env("ETCD_QUOTA_BACKEND_BYTES", "0x100000000")
                .env("ETCD_LOG_OUTPUTS", path(log))
        };
        let fast = path("fast/wal");
        for (log, flags) in [("first", &["--wal-dir", text(&fast)][..]), ("second", &[])] {
            let member = Member::start(start(log, flags), path(log));
            let client = Client::new(&address(&member.says("serving").await, "clients").to_string());
            if log == "first" {
                eventually("a put", || async { client.put("a", "1").await.map_err(|status| status.to_string()) }).await;
            }
            let found =
                eventually("a get", || async { client.get("a").await.map_err(|status| status.to_string()) }).await;
            assert_eq!(found.count, 1);
        }
        assert!(std::fs::read_dir(&fast).expect("a directory").count() > 0);

        std::fs::rename(path("fast"), path("unmounted")).expect("the disk is gone");
        let ended = start("third", &[]).run();
        assert!(!ended.status.success() && ended.output.contains("mount the disk"), "{}", ended.output);
    });
}

#[test]
fn either_wildcard_accepts_ipv4_and_ipv6_unless_another_listener_has_the_port() {
    run(async {
        if TcpListener::bind("[::1]:0").is_err() {
            return skip_for_lack_of("IPv6 on the loopback interface");
        }
        let (both, shared) = (free_port(), free_port());
        let metrics = format!("--listen-metrics-urls=http://0.0.0.0:{both},http://[::]:{both},http://0.0.0.0:{shared}");
        let mut cluster = Cluster::prepare(1, &[&metrics, &format!("--listen-client-http-urls=http://[::1]:{shared}")]);
        let (client, peer) = (cluster.nodes[0].client_port, cluster.nodes[0].peer_port);
        set_flag(&mut cluster.nodes[0].flags, "--listen-client-urls", &format!("http://0.0.0.0:{client}"));
        set_flag(&mut cluster.nodes[0].flags, "--listen-peer-urls", &format!("http://[::]:{peer}"));
        cluster.restart(0);
        cluster.wait_ready().await;
        let of_edge = free_port();
        let _edge =
            Edge::start(&cluster.endpoints()[0], &[&format!("--listen-metrics-urls=http://[::]:{of_edge}")]).await;
        let (archive, one, two) = (TestArchive::in_directory(), free_port(), free_port());
        let metrics = format!("--listen-metrics-urls=http://0.0.0.0:{one},http://[::]:{two},http://0.0.0.0:{two}");
        let backup = archive.start(&cluster, &metrics);
        backup.prints(RESTORABLE).await;
        for port in [client, peer, both, shared, of_edge, one, two] {
            for host in ["127.0.0.1", "::1"] {
                TcpStream::connect((host, port)).unwrap_or_else(|error| panic!("{host}, port {port}: {error}"));
            }
        }
    });
}

#[test]
fn the_files_of_an_installer_stay_unchanged_in_a_new_data_directory() {
    run(async {
        let (mut cluster, mut restored) = (Cluster::prepare(1, &[]), Cluster::prepare(1, &[]));
        let mut edge = Edge::prepare(&cluster.endpoints()[0], &[]);
        let directories = [cluster.nodes[0].data_dir.clone(), restored.nodes[0].data_dir.clone(), edge.data_dir()];
        let files = Vec::from_iter(directories.iter().flat_map(|it| [it.join("config"), it.join("name")]));
        for file in &files {
            std::fs::create_dir_all(file.parent().expect("a parent")).expect("a directory");
            std::fs::write(file, "text").expect("a file");
            std::fs::set_permissions(file, Permissions::from_mode(0o644)).expect("permissions");
        }
        cluster.restart(0);
        cluster.wait_ready().await;
        edge.restart();
        edge.wait_status("/readyz", 200).await;
        let snapshot = directories[0].with_extension("snap").display().to_string();
        done_at(&cluster, &["snapshot", "save", &snapshot]);
        done(&restore_words(&snapshot, &restored.nodes[0]));
        restored.restart(0);
        restored.wait_ready().await;
        for file in &files {
            assert_eq!(std::fs::read_to_string(file).expect("the file"), "text");
            assert_eq!(file.metadata().expect("the file").permissions().mode() & 0o777, 0o644);
        }
    });
}
