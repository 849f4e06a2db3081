//! Less common commands of etcdctl and etcdutl: `get --stream`, `hashkv`, `make-mirror`, `check datascale` and
//! `completion`.

use std::os::unix::process::CommandExt as _;

use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::commands::prints;
use crate::support::scenario::{eventually, run};

/// Runs the binary as if through a link with this name.
fn linked(name: &str, arguments: &[&str]) -> Cli {
    let mut command = Cli::new(arguments);
    command.as_std_mut().arg0(name);
    command
}

/// Writes the keys `PREFIX0`, `PREFIX1` and so on at one revision.
fn put_keys(endpoint: &str, prefix: &str, count: usize) {
    let puts: Vec<String> = (0..count).map(|number| format!("put {prefix}{number} v{number}")).collect();
    prints(endpoint, &["txn"], &format!("\n{}\n\n\n", puts.join("\n")));
}

#[test]
fn a_streamed_get_prints_the_same_as_a_plain_one() {
    run(async {
        let cluster = Cluster::start(1).await;
        let endpoint = cluster.nodes[0].endpoint();
        // More than the first chunk holds.
        put_keys(&endpoint, "k", 25);
        for flags in [&[][..], &["--limit=12", "-w=json"], &["--keys-only"], &["--count-only", "-w=fields"]] {
            let plain = [&["get", "k", "--prefix"][..], flags].concat();
            let streamed = [&plain[..], &["--stream"]].concat();
            assert_eq!(prints(&endpoint, &streamed, ""), prints(&endpoint, &plain, ""), "{flags:?}");
        }
        let get = |flag| Cli::new(["get", "k", "--prefix", "--stream", flag]).endpoints(&cluster.endpoints());
        get("--min-mod-rev=1").fails(1, "range stream does not support");
        get("--history").fails(2, "--stream");
    });
}

#[test]
fn the_hash_of_a_snapshot_is_that_of_its_member() {
    run(async {
        let cluster = Cluster::start(1).await;
        let endpoint = cluster.nodes[0].endpoint();
        for value in ["2", "3", "4", "5"] {
            prints(&endpoint, &["put", "k", value], "");
        }
        prints(&endpoint, &["compaction", "3"], "");
        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = folder.path().join("backup.snap").display().to_string();
        prints(&endpoint, &["snapshot", "save", &file], "");
        let of_member = |revision| {
            let line = prints(&endpoint, &["endpoint", "hashkv", "--rev", revision], "");
            line.trim_end().rsplit_once(", ").expect("two columns").1.to_owned()
        };
        let of_file = |flag| linked("etcdutl", &["hashkv", &file, flag]).isolate_temporary_files();
        assert_eq!(of_file("--rev=4").succeeds(), format!("{}, 4, 3\n", of_member("4")));
        let json = format!("{{\"hash\":{},\"hashRevision\":5,\"compactRevision\":3}}\n", of_member("5"));
        assert_eq!(of_file("-w=json").succeeds(), json);
        of_file("--rev=2").fails(1, "has the revisions 3 to 5");
        of_file("--rev=6").fails(1, "has the revisions 3 to 5");

        let exported = folder.path().join("etcd.db").display().to_string();
        Cli::new(["snapshot", "export", &file, &exported, "--format=etcd"]).succeeds();
        linked("etcdutl", &["hashkv", &exported]).fails(1, "is in etcd's format");
    });
}

#[test]
fn a_mirror_receives_the_keys_and_changes_of_a_prefix() {
    run(async {
        let cluster = Cluster::start(1).await;
        let endpoint = cluster.nodes[0].endpoint();
        let mirror = |flags: &[&str]| {
            linked("etcdctl", &["make-mirror", &endpoint, "--prefix=from/"]).args(flags).endpoints(&cluster.endpoints())
        };
        let has = async |prefix: &str, expected: &str| {
            eventually(expected, || async {
                let found = prints(&endpoint, &["get", "--prefix", prefix], "");
                if found == expected { Ok(()) } else { Err(found) }
            })
            .await;
        };
        prints(&endpoint, &["put", "from/old", "1"], "");
        prints(&endpoint, &["put", "other", "1"], "");
        let _all = mirror(&["--dest-prefix=to/", "--max-txn-ops=2"]).spawn();
        has("to/", "to/old\n1\n").await;
        let _changes = mirror(&["--dest-prefix=late/", "--rev=3"]).spawn();

        put_keys(&endpoint, "from/k", 3);
        has("late/", "late/k0\nv0\nlate/k1\nv1\nlate/k2\nv2\n").await;
        prints(&endpoint, &["del", "from/old"], "");
        has("to/", "to/k0\nv0\nto/k1\nv1\nto/k2\nv2\n").await;

        prints(&endpoint, &["compaction", "5"], "");
        mirror(&["--dest-prefix=never/", "--rev=3"]).fails(1, "has compacted the changes after revision 2");
        mirror(&["--dest-prefix=to/", "--no-dest-prefix"]).fails(2, "choose one");
    });
}

#[test]
fn a_link_generates_completions_for_its_own_name() {
    let script = linked("etcdctl", &["completion", "bash"]).succeeds();
    assert!(script.contains("complete -F _etcdctl"), "{script}");
    assert!(script.contains("make-mirror"), "{script}");
    assert!(!script.contains("compare-protocols"), "{script}");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn check_datascale_reports_memory_and_deletes_its_keys() {
        run(async {
            let cluster = Cluster::start(1).await;
            let endpoint = cluster.nodes[0].endpoint();
            let output = prints(&endpoint, &["check", "datascale", "--auto-compact"], "");
            assert!(output.starts_with("Start data scale check for work load [10000 key-value pairs"), "{output}");
            assert!(output.contains("Compacted with revision 100"), "{output}");
            assert!(output.contains("\nPASS: Approximate system memory used : "), "{output}");
            assert_eq!(prints(&endpoint, &["get", "--prefix", "", "--limit=1"], ""), "");
        });
    }
}
