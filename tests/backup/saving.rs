//! Backups: saving from an up-to-date member, periodic snapshots, and restoring a single key.

use std::fs;
use std::path::PathBuf;

use rustix::process::Signal;

use crate::support::cli::Cli;
use crate::support::client::{prefix_request, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::{done, refused};
use crate::support::environment::has_partitions;
use crate::support::members::wait_until_leaderless;
use crate::support::scenario::{eventually, run};

#[test]
fn a_snapshot_spares_the_leader_and_needs_no_member_in_particular() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = |name: &str| folder.path().join(name).to_str().expect("a path in UTF-8").to_owned();
        let mut cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        let (dead, left) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.kill(dead);
        let put = cluster.client(leader).put("k", "v").await.expect("a put");
        let last = revision(put.header.as_ref());
        let (all, alone) = (cluster.endpoints().join(","), cluster.nodes[left].endpoint());
        let said = done(&["snapshot", "save", &path("three"), "--endpoints", &all]);
        assert!(said.contains(&format!("from {alone} (not the leader) and ends at revision {last}")), "{said}");

        cluster.kill(leader);
        wait_until_leaderless(&cluster, left).await;
        refused(&["snapshot", "save", &path("one"), "--endpoints", &all], &format!("--endpoints {alone}"));
        let said = done(&["snapshot", "save", &path("one"), "--endpoints", &alone]);
        assert!(said.contains("may be out of date") && said.contains(&format!("revision {last}")), "{said}");
        assert!(done(&["snapshot", "status", &path("one")]).contains(&format!(", {last}, ")));
        assert_eq!(fs::read_dir(folder.path()).expect("a folder").count(), 2, "something was left behind");
    });
}

#[test]
fn a_member_without_a_leader_saves_although_the_oracle_is_ahead_of_the_last_write() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = folder.path().join("snapshot").to_str().expect("a path in UTF-8").to_owned();
        let mut cluster = Cluster::start_with(3, &["--partitions=4"]).await;
        let leader = cluster.leader().await;
        let (dead, left) = ((leader + 1) % 3, (leader + 2) % 3);
        let last = revision(cluster.client(left).put("k", "v").await.expect("a put").header.as_ref());
        cluster.kill(leader);
        eventually("a new leader skips revisions", || async {
            let read = cluster.client(left).range(prefix_request("k")).await.map_err(|status| status.to_string())?;
            if revision(read.header.as_ref()) > last { Ok(()) } else { Err(format!("{read:?}")) }
        })
        .await;
        cluster.kill(dead);
        wait_until_leaderless(&cluster, left).await;
        let said = done(&["snapshot", "save", &file, "--endpoints", &cluster.nodes[left].endpoint()]);
        assert!(said.contains("may be out of date"), "{said}");
    });
}

#[test]
fn regular_snapshots_replace_the_oldest_and_outlive_failures_and_restarts() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let directory = folder.path().join("new/backups");
        let start = |flags: &[&str]| Cli::new(["snapshot", "save"]).arg(&directory).args(flags).spawn_split();
        let foreign = directory.join("sinew-20000229T000000Z-r7-00000000000000ab.snap");
        let files = || {
            let names = fs::read_dir(&directory).expect("a folder").map(|entry| entry.expect("an entry").path());
            let mut names: Vec<PathBuf> = names.filter(|name| *name != foreign).collect();
            names.sort();
            names
        };
        let mut cluster = Cluster::start(1).await;
        cluster.client(0).put("k", "v").await.expect("a put");
        let endpoint = format!("--endpoints={}", cluster.nodes[0].endpoint());
        let often = ["--every=1s", "--keep=2", &endpoint];
        let mut series = start(&often);
        series.prints("saving snapshots").await;
        fs::write(&foreign, "of another cluster").expect("a file");
        series.prints_times(2, "removed an old snapshot").await;
        refused(&[&["snapshot", "save", directory.to_str().expect("text")], &often[..]].concat(), "another");
        cluster.kill(0);
        series.prints("no snapshot was saved").await;
        cluster.restart(0);
        let before = series.output().matches("saved a snapshot").count();
        series.prints_times(before + 1, "saved a snapshot").await;
        assert_eq!(series.stop(Signal::TERM).await.code(), Some(0));
        let left = files();
        assert!(left.len() == 2 && foreign.exists(), "{left:?}");
        for file in &left {
            done(&["snapshot", "status", file.to_str().expect("text")]);
        }

        let mut series = start(&["--every=1h", "--keep=1", &endpoint]);
        series.prints("recent enough").await;
        assert_eq!((series.stop(Signal::INT).await.code(), files()), (Some(0), left));
    });
}

#[test]
fn a_key_that_was_overwritten_and_deleted_comes_back() {
    run(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        let endpoint = format!("--endpoints={}", cluster.nodes[0].endpoint());
        let get = |words: &[&str]| done(&[&["get", "color", &endpoint], words].concat());
        let put = |word: &str| done(&["put", "color", &endpoint, word]);
        let cannot_put = |word: &str, expected: &str| refused(&["put", "color", &endpoint, word], expected);
        let mut at = Vec::new();
        for value in ["blue", "light\ngreen\n", "red"] {
            at.push(revision(client.put("color", value).await.expect("a put").header.as_ref()));
            client.put("other", value).await.expect("a put");
        }
        let deleted = revision(client.delete("color").await.expect("a delete").header.as_ref());
        let [blue, green, red] = at[..] else { panic!("three puts") };
        let newest = format!("revision {red}, version 3, deleted at revision {deleted}\nred\n");
        let second = format!("revision {green}, version 2\nlight\ngreen\n\n");
        let all = format!("{newest}{second}revision {blue}, version 1\nblue\n");
        assert_eq!(get(&["--history"]), all);
        assert_eq!(get(&["--history", "--limit=1"]), newest);
        assert_eq!(get(&["--history", "--limit=1", "--rev", &green.to_string()]), second);

        let from = |revision: i64| format!("--from-revision={revision}");
        cannot_put(&from(deleted), "did not exist at revision");
        cannot_put(&from(1_000_000), "future revision");
        assert_eq!(put(&from(green)), "OK\n");
        let back = client.get("color").await.expect("a read").kvs.remove(0);
        assert_eq!((&back.value[..], back.version), (&b"light\ngreen\n"[..], 1));
        assert_eq!(get(&["--history"]), format!("revision {}, version 1\nlight\ngreen\n\n{all}", back.mod_revision));

        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = folder.path().join("backup.snap");
        let file = format!("--snapshot={}", file.to_str().expect("a path in UTF-8"));
        done(&["snapshot", "save", file.trim_start_matches("--snapshot="), &endpoint]);
        let gone = revision(client.delete("color").await.expect("a delete").header.as_ref());
        done(&["compaction", &gone.to_string(), &endpoint]);
        assert!(get(&["--history"]).contains("no versions of \"color\" are retained"));
        cannot_put(&from(red), &format!("revision {red} is compacted"));
        // Of several partitions the file has no past.
        let past = if has_partitions() { "" } else { &newest };
        let saved = format!("revision {}, version 1\nlight\ngreen\n\n{past}", back.mod_revision);
        assert_eq!(get(&["--history", "--limit=2", &file]), saved);
        assert_eq!(get(&[&file]), "color\nlight\ngreen\n\n");
        assert_eq!(put(&file), "OK\n");
        assert_eq!(client.get("color").await.expect("a read").kvs[0].value, "light\ngreen\n");
        if has_partitions() {
            return refused(&["put", "color", &endpoint, &file, &from(red)], "compacted");
        }
        done(&["put", "color", &endpoint, &file, &from(red)]);
        assert_eq!(client.get("color").await.expect("a read").kvs[0].value, "red");
    });
}
