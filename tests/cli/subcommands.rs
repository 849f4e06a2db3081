//! The command line: starting a cluster with one command, and the output and exit codes of subcommands.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::cli::{self, prints, verb};
use crate::support::cluster::Cluster;
use crate::support::environment::binary;
use crate::support::ports::{free_port, free_ports};
use crate::support::scenario::{TIMEOUT, run};

/// The verb must fail with this exit code and say `words_said`.
fn fails(endpoints: &str, words: &[&str], code: i32, words_said: &str) {
    let output = verb(endpoints, words, "");
    let err = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{words:?} said\n{err}");
    assert!(err.contains(words_said), "no `{words_said}` in\n{err}");
    assert!(output.stdout.is_empty(), "an error belongs on standard error");
}

#[test]
fn subcommands_print_what_etcdctl_prints_and_exit_with_a_code_that_scripts_can_use() {
    run(async {
        let cluster = Cluster::start(3).await;
        let each = cluster.endpoints();
        let all = each.join(",");
        assert_eq!(prints(&all, &["put", "cli/a", "1"], ""), "OK\n");
        assert_eq!(prints(&all, &["get", "cli/a"], ""), "cli/a\n1\n");
        assert_eq!(prints(&all, &["put", "cli/b"], "from standard input"), "OK\n");
        assert_eq!(prints(&each[1], &["get", "cli/b", "--print-value-only"], ""), "from standard input\n");
        assert_eq!(prints(&all, &["get", "cli/missing"], ""), "");
        assert_eq!(prints(&all, &["get", "cli/", "--prefix", "--limit", "1"], ""), "cli/a\n1\n");
        let txn = "value(\"cli/a\") = \"1\"\n\nput cli/a 2\nget cli/a\n\nput cli/a 3\n\n";
        assert_eq!(prints(&all, &["txn"], txn), "SUCCESS\n\nOK\n\ncli/a\n2\n");
        assert!(prints(&all, &["txn"], txn).starts_with("FAILURE\n"));
        assert_eq!(prints(&all, &["del", "cli/", "--prefix"], ""), "2\n");
        assert_eq!(prints(&all, &["member", "list"], "").lines().count(), 3);
        assert!(prints(&all, &["endpoint", "status", "--cluster", "-w", "table"], "").contains("IS LEADER"));
        assert!(!prints(&all, &["status"], "").is_empty());
        assert_eq!(prints(&all, &["ctl", "put", "cli/c", "1"], ""), "OK\n");

        fails(&all, &["put", "", "1"], 1, "etcdserver: key is not provided");
        fails(
            &all,
            &["get", "cli/a", "--rev", "1000000"],
            1,
            "etcdserver: mvcc: required revision is a future revision",
        );
        fails(&all, &["get"], 2, "get");
        fails(&all, &["get", "a", "--no-such-flag"], 2, "--no-such-flag");
        let nobody = format!("127.0.0.1:{}", free_port());
        fails(&nobody, &["get", "a", "--dial-timeout", "1s", "--command-timeout", "2s"], 1, &nobody);
    });
}

#[test]
fn a_range_too_large_for_one_request_is_deleted_in_parts() {
    run(async {
        let cluster = Cluster::start(1).await;
        let endpoint = cluster.endpoints().remove(0);
        let client = cluster.client(0);
        let pairs = 130;
        for number in 0..pairs {
            client.put(&format!("large/{number:03}"), vec![b'v'; 1 << 20]).await.expect("a put");
        }
        fails(&endpoint, &["del", "large/", "--prefix"], 1, "delete smaller ranges, or add --in-parts");
        let counted = || prints(&endpoint, &["get", "large/", "--prefix", "--count-only", "-w", "fields"], "");
        assert!(counted().contains("\"Count\" : 130"), "{}", counted());
        assert_eq!(prints(&endpoint, &["del", "large/", "--prefix", "--in-parts"], ""), "130\n");
        assert!(counted().contains("\"Count\" : 0"), "{}", counted());
        assert_eq!(prints(&endpoint, &["del", "large/", "--prefix", "--in-parts"], ""), "0\n");
    });
}

#[test]
fn demo_says_where_it_listens_works_at_once_and_leaves_nothing_behind() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let output: PathBuf = folder.path().join("output");
        let log = std::fs::File::create(&output).expect("a file");
        let scratch = folder.path().join("scratch");
        std::fs::create_dir(&scratch).expect("a folder");
        let mut command = Command::new(binary());
        command.args(["demo", "--base-port", &free_ports(6).to_string()]).env("TMPDIR", &scratch);
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("a handle")).stderr(log);
        let mut demo = command.spawn().expect("the program starts");
        let said = || std::fs::read_to_string(&output).expect("output");

        let outcome = std::panic::catch_unwind(|| {
            let endpoints = wait_for(|| {
                let line = said()
                    .lines()
                    .find_map(|line| line.split_once("ETCDCTL_ENDPOINTS=").map(|(_, all)| all.to_owned()));
                line.ok_or_else(said)
            });
            assert_eq!(endpoints.split(',').count(), 3, "{endpoints}");
            assert_eq!(prints(&endpoints, &["put", "greeting", "hello"], ""), "OK\n");
            for endpoint in endpoints.split(',') {
                assert_eq!(prints(endpoint, &["get", "greeting"], ""), "greeting\nhello\n");
            }
        });
        kill_process(Pid::from_child(&demo), Signal::INT).expect("Ctrl-C");
        let deadline = Instant::now() + TIMEOUT;
        let status = loop {
            if let Some(status) = demo.try_wait().expect("a child process") {
                break Some(status);
            }
            if Instant::now() > deadline {
                demo.kill().expect("kill -9");
                demo.wait().expect("a dead process");
                break None;
            }
            std::thread::sleep(Duration::from_millis(20));
        };
        if let Err(panic) = outcome {
            std::panic::resume_unwind(panic);
        }
        assert_eq!(status.and_then(|status| status.code()), Some(0), "after Ctrl-C, having said\n{}", said());
        let left = std::fs::read_dir(&scratch).expect("a folder").count();
        assert_eq!(left, 0, "the demo left its data behind");
    });
}

/// Asks until there is an answer.
fn wait_for<T>(attempt: impl Fn() -> Result<T, String>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt() {
            Ok(found) => return found,
            Err(reason) => assert!(Instant::now() < deadline, "not after {TIMEOUT:?}: {reason}"),
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn a_write_skips_an_endpoint_that_closes_the_connection_before_it_is_sent() {
    run(async {
        let stopping = fake_server::start(|_, _| fake_server::Reply::HangUp).await;
        let healthy = fake_server::start(|_, _| fake_server::Reply::Message(Vec::new())).await;
        let line = format!("put k v --endpoints {stopping},{healthy} --dial-timeout 30s --command-timeout 30s");
        cli::check(0, &line, "OK").await;
    });
}
