//! How `txn`, `txn begin` and `put` read standard input.

use std::fs::File;

use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::environment::client_binary;
use crate::support::files::file;
use crate::support::scenario::run_also_on_etcd;

/// Runs a command with at most 1.5 GB of address space.
const WITH_MEMORY_LIMIT: &str = r#"ulimit -c 0 && ulimit -v 1500000 && exec "$0" "$@""#;

fn check(cluster: &Cluster, line: &str, input: impl AsRef<[u8]>, code: i32, expected: &str) {
    check_file(cluster, line, file(input).reopen().expect("a temporary file"), code, expected);
}

fn check_file(cluster: &Cluster, line: &str, input: File, code: i32, expected: &str) {
    let ended = Cli::program("sh")
        .args(["-c", WITH_MEMORY_LIMIT])
        .arg(client_binary())
        .args(line.split(' '))
        .env("SINEW_ENDPOINTS", cluster.endpoints().join(","))
        .stdin(input)
        .run();
    assert_eq!(ended.status.code(), Some(code), "{line}: {}", ended.output);
    assert!(ended.output.contains(expected), "{line}: {}", ended.output);
}

#[test]
fn only_ascii_white_space_separates_words() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        client.put("rooms/west", "1").await.expect("a put");
        for space in ['\u{3000}', '\u{a0}', '\u{0b}'] {
            let key = format!("rooms/east{space}wing");
            client.put(&key, "1").await.expect("a put");
            check(&cluster, "txn", format!("\ndel {key}\n\n\n"), 0, "SUCCESS");
            assert_eq!(client.get(&key).await.expect("a read").count, 0);
            assert_eq!(client.get("rooms/west").await.expect("a read").count, 1);
        }
    });
}

#[test]
fn lines_after_the_end_are_reported() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        check(&cluster, "txn begin", "put a 1\ncommit\n\nput b 2\ncommit\n", 2, "line 4 comes after commit");
        let shifted = "create(\"c\") = \"0\"\n\n\nput c 1\n\n\nget c\n\n";
        check(&cluster, "txn", shifted, 0, "Warning: the input from line 7 on is ignored");
    });
}

#[test]
fn a_byte_order_mark_is_skipped() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        check(&cluster, "txn", "\u{feff}create(\"a\") = \"0\"\r\n\r\n\r\n\r\n", 0, "SUCCESS");
        check(&cluster, "txn begin", "\u{feff}put a 1\ncommit\n\nexit\n", 0, "committed");
        check(&cluster, "txn begin", b"\xff\xfep\0", 2, "line 1 is not UTF-8");
    });
}

#[test]
fn input_beyond_the_limits_is_rejected_by_name() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        for (line, code, limit) in [("txn", 2, "40 MiB"), ("txn begin", 2, "40 MiB"), ("put a", 1, "10 MiB")] {
            check_file(&cluster, line, File::open("/dev/zero").expect("endless input"), code, limit);
        }
    });
}

#[test]
fn too_many_operations_or_tasks_are_rejected_by_name() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        // They fit into the memory limit only if they are counted before they are parsed.
        check(&cluster, "job submit a -f -", "1\n".repeat(10_000_001), 2, "at most 10000000 tasks");
        check(&cluster, "txn", "\n".to_owned() + &"get a\n".repeat(100_001), 2, "100000 operations");
    });
}
