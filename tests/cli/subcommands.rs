//! The command line: starting a cluster with one command, and the output and exit codes of subcommands.

use rustix::process::Signal;

use crate::support::background::Ran;
use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::commands::{self, prints};
use crate::support::ports::{free_port, free_ports};
use crate::support::scenario::run;

/// The verb must fail with this exit code and say `words_said`.
fn fails(endpoints: &str, words: &[&str], code: i32, words_said: &str) {
    let Ran { code: found, out, err } = Cli::new(words).env("ETCDCTL_ENDPOINTS", endpoints).input("").run_split();
    assert_eq!(found, Some(code), "{words:?} said\n{err}");
    assert!(err.contains(words_said), "no `{words_said}` in\n{err}");
    assert!(out.is_empty(), "an error belongs on standard error");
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
fn demo_says_where_it_listens_works_at_once_and_leaves_nothing_behind() {
    run(async {
        let command = Cli::new(["demo", "--base-port", &free_ports(6).to_string()]);
        let demo = command.isolate_temporary_files().spawn_split();
        let endpoints = demo.rest_of_line("ETCDCTL_ENDPOINTS=").await;
        assert_eq!(endpoints.split(',').count(), 3, "{endpoints}");
        assert_eq!(prints(&endpoints, &["put", "greeting", "hello"], ""), "OK\n");
        for endpoint in endpoints.split(',') {
            assert_eq!(prints(endpoint, &["get", "greeting"], ""), "greeting\nhello\n");
        }
        demo.signal(Signal::INT);
        demo.succeeds().await;
    });
}

#[test]
fn a_write_skips_an_endpoint_that_closes_the_connection_before_it_is_sent() {
    run(async {
        let stopping = fake_server::start(|_, _| fake_server::Reply::HangUp).await;
        let healthy = fake_server::start(|_, _| fake_server::Reply::Message(Vec::new())).await;
        let line = format!("put k v --endpoints {stopping},{healthy} --dial-timeout 30s --command-timeout 30s");
        commands::check(0, &line, "OK").await;
    });
}

#[test]
fn the_flags_of_a_subcommand_may_precede_its_name() {
    run(async {
        let cluster = Cluster::start(1).await;
        let directory = tempfile::tempdir().expect("a directory");
        let sinew = |line: &str| Cli::new(line.split(' ')).endpoints(&cluster.endpoints()).current_dir(&directory);
        sinew("put get kept").succeeds();
        sinew("snapshot save file").succeeds();
        for (line, restored) in [
            ("--data-dir one snapshot restore file", "one"),
            ("-w simple snapshot --data-dir=two --skip-hash-check restore file", "two"),
            ("ctl --data-dir snapshot snapshot restore file", "snapshot"),
        ] {
            sinew(line).succeeds();
            assert!(directory.path().join(restored).join("IDENTITY").exists(), "{line}");
        }
        sinew("--data-dir one get get").fails(2, "--data-dir");
        // This must not become `del --prefix get`.
        sinew("--prefix get del").fails(2, "--prefix");
        assert_eq!(sinew("--print-value-only get get").succeeds().trim(), "kept");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_range_too_large_for_one_request_is_deleted_in_parts() {
        run(async {
            let cluster = Cluster::start(1).await;
            let endpoint = cluster.endpoints().remove(0);
            let client = cluster.client(0);
            let pairs = 130;
            for number in 0..pairs {
                client.put(&format!("large/{number:03}"), vec![b'v'; 1 << 20]).await.expect("a put");
            }
            fails(&endpoint, &["del", "large/", "--prefix", "--prev-kv"], 1, "or omit prev_kv, or add --in-parts");
            let counted = || prints(&endpoint, &["get", "large/", "--prefix", "--count-only", "-w", "fields"], "");
            assert!(counted().contains("\"Count\" : 130"), "{}", counted());
            assert_eq!(prints(&endpoint, &["del", "large/", "--prefix", "--in-parts"], ""), "130\n");
            assert!(counted().contains("\"Count\" : 0"), "{}", counted());
            assert_eq!(prints(&endpoint, &["del", "large/", "--prefix", "--in-parts"], ""), "0\n");
        });
    }
}
