//! Restoring etcd's snapshots and data directories, and standbys.
//!
//! The test of a million keys prints its figures:
//! `cargo test --release -p sinew --test black_box etcd_restore:: -- --ignored --nocapture`

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use api::etcdserverpb::RangeRequest;
use base::{LeaseId, Revision};
use etcd_files::{Lease, Metadata};
use rustix::process::Signal;
use serde_json::Value;

use crate::support::cli::Cli;
use crate::support::client::{prefix_request, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::{ctl, done, refused, restore_words, says, sinew};
use crate::support::environment::has_partitions;
use crate::support::etcd_files::{
    Fixture, History, check_leases, check_users, creation, everything, files_in, path_in, start_restored,
    wait_for_root, write_etcd_file,
};
use crate::support::resources::peak_resident_bytes;
use crate::support::scenario::{eventually, run, say, skip};

/// Spreads even the keys of one directory.
const SPREAD: [&str; 4] = ["--partitions", "4", "--partition-rule", "=keys"];

/// Restores one input of a fixture, checks all of its contents, and continues to write.
async fn check_restore(version: &str, input: &str, size: usize, flags: &[&str]) -> Cluster {
    let fixture = Fixture::unpack(version);
    let (history, before) = (fixture.history(), fixture.files());
    let (mut cluster, output) = start_restored(&fixture.path(input), size, flags);
    assert!(
        output.contains(&format!("at revision {} in", history.revision)) && !output.contains("Warning"),
        "{output}"
    );
    assert!(fixture.files() == before, "the source was changed");
    check_users(&mut cluster).await;
    for client in cluster.clients() {
        history.check(&client, flags.is_empty()).await;
    }
    let client = cluster.client(size - 1);
    check_leases(&client).await;

    let written = revision(client.put("/old/overwritten", "new").await.expect("a put").header.as_ref());
    assert!(written == history.revision + 1 || (written > history.revision && !flags.is_empty()), "at {written}");
    let pair = client.get("/old/overwritten").await.expect("a read").kvs.remove(0);
    assert_eq!((pair.create_revision, pair.version), (2, 5));
    says(ctl(&cluster.nodes[0].endpoint(), "", &["lease", "revoke", "64"]), true, "revoked");
    assert_eq!(client.get("/old/leased").await.expect("a read").kvs, []);
    cluster
}

#[test]
fn a_snapshot_of_etcd_keeps_its_revisions_history_leases_and_users() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        let mut cluster = check_restore("3.5", "snapshot.db", 1, &[]).await;
        cluster.kill(0);
        cluster.restart(0);
        cluster.wait_ready().await;
        assert_eq!(cluster.client(0).get("/old/overwritten").await.expect("a read").kvs[0].version, 5);
    });
}

#[test]
fn the_snapshot_and_the_data_directory_of_etcd_3_6_are_restored() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        for input in ["snapshot.db", "killed-idle"] {
            check_restore("3.6", input, 1, &[]).await;
        }
    });
}

#[test]
fn the_data_directory_of_a_stopped_etcd_is_restored_into_identical_members() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        let cluster = check_restore("3.4", "stopped", 3, &SPREAD).await;
        let mut hashes = Vec::new();
        for node in &cluster.nodes {
            let shown = done(&["endpoint", "hashkv", "--rev", "139", "--endpoints", &node.endpoint()]);
            hashes.push(shown.split(", ").nth(1).expect("a hash").to_owned());
        }
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    });
}

#[test]
fn members_that_hold_only_some_partitions_are_restored_from_etcd() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    let flags = [&SPREAD[..], &["--replication-factor", "1"]].concat();
    run(async { drop(check_restore("3.5", "killed-idle", 3, &flags).await) });
}

#[test]
fn restored_leases_expire_but_keys_that_etcd_never_expires_stay() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = path_in(&folder, "etcd.db");
        let leased = (0..8).map(|number| creation(format!("leased/{number}"), "v", 2 + number, 7));
        let others = [creation("orphan", "v", 10, 8), creation("sinew-jobs/mine", vec![1; 1_600_000], 11, 0)];
        let mut metadata =
            Metadata { leases: vec![Lease { id: LeaseId(7), ttl_s: 2, remaining_s: 0 }], ..Metadata::default() };
        let password = Some(mvcc::Secret("plain".into()));
        metadata.auth.users.insert("broken".to_owned(), etcd_files::User { password, ..Default::default() });
        write_etcd_file(&file, leased.chain(others), metadata);
        for (cluster, output) in [start_restored(&file, 1, &[]), start_restored(&file, 1, &SPREAD)] {
            for part in ["\"orphan\" names lease", "--max-request-bytes", "begin with sinew-jobs/", "user \"broken\""] {
                assert!(output.contains(part), "{part}: {output}");
            }
            let client = cluster.client(0);
            eventually("the keys of the lease are deleted", || async {
                let left = client.range(prefix_request("leased/")).await.map_err(|status| status.to_string())?.kvs;
                if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
            })
            .await;
            let past = client.range(RangeRequest { revision: 11, ..prefix_request("leased/") }).await;
            assert_eq!(past.expect("a past range").count, 8);
            assert_eq!(client.get("orphan").await.expect("a read").kvs[0].lease, 8);
        }
    });
}

#[test]
fn status_and_get_read_the_files_of_etcd() {
    run(async {
        for version in ["3.4", "3.5"] {
            let fixture = Fixture::unpack(version);
            let file = fixture.path("snapshot.db");
            let status: Value =
                serde_json::from_str(&done(&["snapshot", "status", &file, "-w", "json"])).expect("JSON");
            assert_eq!(status, fixture.expected["status"]);
            assert_eq!(done(&["get", "/old/overwritten", "--snapshot", &file]), "/old/overwritten\nversion 4\n");
            assert_eq!(done(&["get", "/app/099", "--snapshot", &file, "--rev", "138"]), "/app/099\nvalue 99\n");
            let versions = done(&["get", "/app/010", "--history", "--snapshot", &fixture.path("stopped")]);
            assert!(
                ["created again", "value 110", "value 10"].iter().all(|value| versions.contains(value)),
                "{versions}"
            );
            refused(&["get", "/app/099", "--snapshot", &file, "--rev", "7"], "has been compacted");
            let output =
                done(&["snapshot", "restore", &fixture.path("with-v2"), "--data-dir", &fixture.path("target")]);
            assert!(output.contains("Warning:") && output.contains("v2"), "{output}");
        }
    });
}

#[test]
fn unusable_files_of_etcd_are_refused_and_leave_nothing_behind() {
    run(async {
        let fixture = Fixture::unpack("3.5");
        let whole = fs::read(fixture.path("snapshot.db")).expect("the snapshot");
        let mut altered = whole.clone();
        altered[whole.len() / 2] ^= 1;
        for (name, contents) in [("cut", &whole[..20_480]), ("bare", &whole[..whole.len() - 32]), ("altered", &altered)]
        {
            fs::write(fixture.path(name), contents).expect("a file");
        }
        write_etcd_file(&fixture.path("long-key"), [creation(vec![b'k'; 32_001], "v", 2, 0)], Metadata::default());
        write_etcd_file(
            &fixture.path("created-twice"),
            [2, 3].map(|at| creation("k", "v", at, 0)),
            Metadata::default(),
        );
        fs::create_dir(fixture.path("empty")).expect("a directory");
        let before = fixture.files();
        for (name, is_damaged, part) in [
            ("cut", true, "truncated"),
            ("bare", true, "--skip-hash-check"),
            ("altered", true, "checksum"),
            ("killed-lagging", true, "log"),
            ("empty", true, "not a data directory of etcd"),
            ("long-key", false, "the limit is 32000"),
            ("created-twice", false, "inconsistent"),
        ] {
            let input = fixture.path(name);
            for target in ["new", "empty"] {
                refused(&["snapshot", "restore", &input, "--data-dir", &fixture.path(target)], part);
            }
            assert_eq!(sinew(&["snapshot", "status", &input]).status.success(), !is_damaged, "{name}");
        }
        let stopped = fixture.path("stopped");
        refused(&["snapshot", "restore", &stopped, "--data-dir", &stopped], "not empty");
        assert!(fixture.files() == before, "something was left behind");
        done(&["snapshot", "restore", &fixture.path("bare"), "--data-dir", &fixture.path("new"), "--skip-hash-check"]);
    });
}

/// Writes a snapshot of etcd with keys in 64 directories, which were created in no order, one per revision.
fn write_many_keys(file: &str, count: i64, value_bytes: usize) {
    let put = |number: i64| {
        let mixed = number.unsigned_abs().wrapping_mul(0x9e37_79b9_7f4a_7c15);
        creation(format!("directory-{:02}/{mixed:016x}", number % 64), vec![number as u8; value_bytes], number + 2, 0)
    };
    write_etcd_file(
        file,
        (0..count).map(put),
        Metadata { compaction_floor: Revision(count / 2), ..Metadata::default() },
    );
}

/// Sends a signal once the command has created something in `directory`, and returns its exit code.
async fn interrupt(words: &[&str], directory: &Path, signal: Signal) -> Option<i32> {
    let mut child = Cli::new(words).interactive().spawn();
    // A pipe that has not ended yet.
    child.write("SINEW");
    eventually("the command begins to write", || async {
        fs::read_dir(directory).expect("a directory").next().map(drop).ok_or_else(String::new)
    })
    .await;
    child.stop(signal).await.code()
}

#[test]
fn an_interrupted_restore_or_export_leaves_nothing_behind_and_can_be_repeated() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        let (inputs, outputs) = (tempfile::tempdir().expect("a folder"), tempfile::tempdir().expect("a folder"));
        let (file, target) = (path_in(&inputs, "etcd.db"), path_in(&outputs, "target"));
        write_many_keys(&file, 30_000, 10);
        let piped = ["snapshot", "restore", "/dev/stdin", "--data-dir", &target];
        assert_eq!(interrupt(&piped, outputs.path(), Signal::TERM).await, Some(130));
        assert_eq!(files_in(outputs.path()).len(), 0);

        let (mut cluster, _) = start_restored(&file, 1, &[]);
        cluster.wait_ready().await;
        let saved = path_in(&inputs, "sinew.snap");
        done(&["snapshot", "save", &saved, "--endpoints", &cluster.nodes[0].endpoint()]);
        drop(cluster);
        let restore = ["snapshot", "restore", &file, "--data-dir", &target];
        let export = ["snapshot", "export", &saved, &target, "--format", "etcd"];
        for (words, signal) in
            [(&restore[..], Signal::INT), (&export, Signal::INT), (&restore, Signal::KILL), (&export, Signal::KILL)]
        {
            let code = interrupt(words, outputs.path(), signal).await;
            // On a fast machine the command may finish first.
            if !fs::exists(&target).expect("the folder") {
                assert!(
                    signal == Signal::KILL || (code, files_in(outputs.path()).len()) == (Some(130), 0),
                    "{words:?}"
                );
                if signal != Signal::KILL {
                    continue;
                }
                done(words);
            }
            assert_eq!(fs::read_dir(outputs.path()).expect("the folder").count(), 1, "{words:?}");
            fs::remove_dir_all(&target).or_else(|_| fs::remove_file(&target)).expect("the output");
        }
    });
}

/// Runs a command, and returns its duration and its peak resident memory in MiB.
fn measure(words: &[&str]) -> (Duration, u64) {
    let begun = Instant::now();
    let mut child = Cli::new(words).spawn();
    let mut peak_bytes = None;
    loop {
        peak_bytes = peak_resident_bytes(child.pid().as_raw_nonzero().get()).or(peak_bytes);
        if let Some(exit) = child.exited() {
            assert!(exit.success(), "{words:?}: {exit}: {}", child.output());
            let peak_bytes = peak_bytes.expect("the command ran long enough for a sample of its memory");
            return (begun.elapsed(), peak_bytes >> 20);
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn revisions_are_bumped_and_compacted_only_on_request() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            let fixture = Fixture::unpack("3.4");
            let (file, original) = (fixture.path("snapshot.db"), fixture.history());
            for (flags, revision, floor) in [
                (&["--bump-revision", "20"][..], 159, original.floor),
                (&["--mark-compacted"], 139, 139),
                (&["--bump-revision", "1000", "--mark-compacted"], 1139, 1139),
            ] {
                let (mut cluster, _) = start_restored(&file, 1, flags);
                check_users(&mut cluster).await;
                History { revision, floor, ..original.clone() }.check(&cluster.client(0), true).await;
            }
            let target = fixture.path("target");
            refused(
                &["snapshot", "restore", &file, "--data-dir", &target, "--bump-revision", &i64::MAX.to_string()],
                "large",
            );
            let both =
                sinew(&["snapshot", "restore", &file, "--data-dir", &target, "--bump-revision", "1", "--standby"]);
            assert_eq!(both.status.code(), Some(2), "{}", both.output);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_standby_has_the_revisions_and_history_of_either_format_and_refuses_writes() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            let fixture = Fixture::unpack("3.5");
            let (of_etcd, of_sinew, history) =
                (fixture.path("snapshot.db"), fixture.path("sinew.snap"), fixture.history());
            let (standby, output) = start_restored(&of_etcd, 1, &["--standby"]);
            assert!(output.contains("is a standby"), "{output}");
            wait_for_root(&standby).await;
            let root = |words: &[&str]| ctl(&standby.nodes[0].endpoint(), "root:root-secret", words);
            says(root(&["put", "new", "v"]), false, "standby");
            says(root(&["get", "/old/overwritten", "--rev", "8"]), true, "version 3");

            // The snapshot of a standby is an ordinary one.
            says(root(&["snapshot", "save", &of_sinew]), true, "saved");
            let (mut ordinary, _) = start_restored(&of_sinew, 1, &[]);
            check_users(&mut ordinary).await;
            ordinary.client(0).put("new", "v").await.expect("a put");

            let (mut source, _) = start_restored(&of_etcd, 1, &[]);
            check_users(&mut source).await;
            let open = fixture.path("open.snap");
            done(&["snapshot", "save", &open, "--endpoints", &source.nodes[0].endpoint()]);
            for flags in [&[][..], &SPREAD] {
                let (mut standby, _) = start_restored(&open, 1, &[flags, &["--standby"]].concat());
                standby.wait_ready().await;
                let client = standby.client(0);
                history.check(&client, flags.is_empty()).await;
                check_leases(&client).await;
                let status = client.put("new", "v").await.expect_err("a standby");
                assert!(status.message().contains("standby"), "{status}");
                assert_eq!(revision(client.get("new").await.expect("a read").header.as_ref()), history.revision);
            }
        });
    }
}

mod soak {
    use super::*;

    /// `SINEW_TEST_KEYS` and `SINEW_TEST_VALUE_BYTES` change the size.
    #[test]
    #[ignore = "soak"]
    fn a_million_keys_are_restored_from_etcd_with_300_mib() {
        let setting = |name| std::env::var(name).ok().map(|text| text.parse::<u32>().expect("a number"));
        let count = i64::from(setting("SINEW_TEST_KEYS").unwrap_or(1_000_000));
        let value_bytes = setting("SINEW_TEST_VALUE_BYTES").unwrap_or(256) as usize;
        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = path_in(&folder, "etcd.db");
        write_many_keys(&file, count, value_bytes);
        say(&format!(
            "{count} keys with values of {value_bytes} bytes: {} MiB",
            fs::metadata(&file).expect("a file").len() >> 20
        ));
        for partitions in ["1", "16"] {
            let mut cluster = Cluster::prepare(1, &[]);
            let (took, peak_mib) =
                measure(&[&restore_words(&file, &cluster.nodes[0])[..], &["--partitions", partitions]].concat());
            say(&format!("restore into {partitions} partitions: {took:.1?}, {peak_mib} MiB"));
            let (saved, exported) = (path_in(&folder, "sinew.snap"), path_in(&folder, "exported.db"));
            cluster.restart(0);
            run(async {
                cluster.wait_ready().await;
                let found = cluster.client(0).range(RangeRequest { count_only: true, ..everything(0) }).await;
                assert_eq!(found.expect("a count").count, count);
            });
            done(&["snapshot", "save", &saved, "--endpoints", &cluster.nodes[0].endpoint()]);
            drop(cluster);
            let (export_took, export_peak_mib) =
                measure(&["snapshot", "export", &saved, &exported, "--format", "etcd"]);
            say(&format!("export from {partitions} partitions: {export_took:.1?}, {export_peak_mib} MiB"));
            [saved, exported].iter().try_for_each(fs::remove_file).expect("the files");
            assert!(peak_mib < 300, "the restore took {peak_mib} MiB");
            // The time limit is for an optimized server. The soak runs the debug build.
            if !cfg!(debug_assertions) || std::env::var_os("SINEW_TEST_BINARY").is_some() {
                assert!(took < Duration::from_secs(60), "the restore took {took:?}");
            }
        }
    }
}
