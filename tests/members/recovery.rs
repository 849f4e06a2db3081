//! A cluster that has permanently lost its majority is recovered from one surviving member, with all of its data.

use std::fs;
use std::path::Path;

use api::etcdserverpb::RangeRequest;
use test_machine::SmallDisk;

use crate::support::background::Ended;
use crate::support::cli::Cli;
use crate::support::client::{assert_next, prefix_request, revision};
use crate::support::cluster::Cluster;
use crate::support::files::copy;
use crate::support::scenario::{eventually, run};

/// The least amount by which the revision grows.
const BUMP: i64 = 1_000_000_000;

fn recover(words: &[&str], data_dir: &Path) -> Ended {
    Cli::new(["recover"]).args(words).arg(data_dir).run()
}

/// Writes keys that all members acknowledge; the last revision.
async fn write(cluster: &Cluster, count: usize) -> i64 {
    let mut last = 0;
    for number in 0..count {
        let put = cluster.client(number % cluster.nodes.len()).put(&format!("left/{number:04}"), "v").await;
        last = revision(put.expect("a put").header.as_ref());
    }
    last
}

/// Waits until this member has stored what the others have.
async fn catch_up(cluster: &Cluster, at: usize) {
    cluster.client(at).get("left/").await.expect("a linearizable read waits for everything before it");
}

/// The data of the old cluster, and that it can be written; the revision of that.
async fn check(cluster: &Cluster, at: usize, count: i64, last: i64) -> i64 {
    let client = cluster.client(at);
    let found = eventually("the survivor serves", || async {
        client.range(prefix_request("left/")).await.map_err(|status| status.to_string())
    })
    .await;
    assert_eq!(found.count, count);
    let first = revision(found.header.as_ref());
    assert!(first >= last + BUMP, "revision {first} after {last}");
    let put = client.put("after", "v").await.expect("a put");
    let written = revision(put.header.as_ref());
    assert_next(written, first + 1);
    written
}

/// Most of `members` are lost. The survivor was killed with everything in its log and nothing in its tables, and has
/// perhaps tried to start since.
fn survivor_keeps_everything(members: usize, protocol: &str, was_restarted: bool, by_flag: bool) {
    run(async {
        let mut cluster = Cluster::start_with(members, &["--consensus", protocol]).await;
        let last = write(&cluster, 300).await;
        let leader = cluster.leader().await;
        let left = (leader + 1) % members;
        catch_up(&cluster, left).await;
        (0..members).for_each(|at| cluster.kill(at));
        if was_restarted {
            cluster.restart(left);
            // Nobody can tell it what is decided, but its log knows of most.
            eventually("it shows what it knows", || async {
                let request = RangeRequest { serializable: true, ..prefix_request("left/") };
                let found = cluster.client(left).range(request).await.map_err(|status| status.to_string())?;
                if found.count >= 200 { Ok(()) } else { Err(format!("{} keys", found.count)) }
            })
            .await;
            let busy = recover(&["--dry-run"], &cluster.nodes[left].data_dir);
            assert!(busy.status.code() == Some(1) && busy.output.contains("in use"), "{}", busy.output);
            cluster.kill(left);
        }
        let data_dir = cluster.nodes[left].data_dir.clone();
        let before = data_dir.join("before-recovery-1");
        if by_flag {
            cluster.nodes[left].flags.push("--force-new-cluster".to_owned());
            cluster.restart(left);
            let written = check(&cluster, left, 300, last).await;
            // The flag stays in a file, and the next start must not do it again.
            cluster.kill(left);
            cluster.restart(left);
            let kept = eventually("it serves", || async {
                cluster.client(left).get("after").await.map_err(|status| status.to_string())
            })
            .await;
            assert_eq!(kept.count, 1);
            assert_next(revision(kept.header.as_ref()), written);
            assert!(cluster.output(left).contains("is ignored, because"));
        } else {
            for _ in 0..2 {
                let looked = recover(&["--dry-run"], &data_dir);
                assert_eq!(looked.status.code(), Some(0), "{}", looked.output);
                assert!(looked.output.contains(&format!("300 keys, up to revision {last}.")), "{}", looked.output);
            }
            assert!(!before.exists());
            let done = recover(&[], &data_dir);
            assert_eq!(done.status.code(), Some(0), "{}", done.output);
            let start = done.output.split_once("at revision ").and_then(|(_, rest)| rest.split_once(':'));
            let start: i64 = start.and_then(|(start, _)| start.parse().ok()).expect("the new revision");
            cluster.restart(left);
            assert_next(check(&cluster, left, 300, last).await, start + 1);
        }
        assert!(before.join("IDENTITY").exists() && !data_dir.join("before-recovery-2").exists());

        // One that was thought to be lost comes back; of five it may be a second survivor.
        cluster.restart(leader);
        eventually("the old member is refused", || async {
            let said = cluster.output(leader);
            if said.contains("cluster ID mismatch") { Ok(()) } else { Err("not yet".to_owned()) }
        })
        .await;
        let members = cluster.client(left).members().await.expect("members");
        assert_eq!(members.members.len(), 1);
    });
}

#[test]
fn a_directory_without_data_is_not_recovered() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let refused = recover(&[], folder.path());
        assert!(
            refused.status.code() == Some(1) && refused.output.contains("not a member's data directory"),
            "{}",
            refused.output
        );
        let refused = recover(&[], &folder.path().join("absent"));
        assert_eq!(refused.status.code(), Some(1), "{}", refused.output);
        assert_eq!(fs::read_dir(folder.path()).expect("a folder").count(), 0, "nothing is left behind");
    });
}

#[test]
fn a_snapshot_on_a_full_disk_fails_with_advice_and_can_be_repeated() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let Some(disk) = SmallDisk::with_size(folder.path(), "1m") else { return };
        let mut cluster = Cluster::start(1).await;
        write(&cluster, 10).await;
        cluster.kill(0);
        let snapshot = disk.path().join("recovered.snap");
        let command = || Cli::new(["recover", "--snapshot"]).arg(&snapshot).arg(&cluster.nodes[0].data_dir);

        let ballast = disk.fill();
        command().fails(1, &format!("free space on the file system that holds {}", snapshot.display()));
        fs::remove_file(ballast).expect("the ballast");
        assert_eq!(fs::read_dir(disk.path()).expect("a folder").count(), 0, "nothing is left behind");

        command().succeeds();
        assert!(snapshot.is_file());
    });
}

fn put_back(copy: &Path, data_dir: &Path) {
    fs::remove_dir_all(data_dir).expect("removed");
    fs::rename(copy, data_dir).expect("put back");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn the_only_member_that_is_left_keeps_what_it_had_under_raft() {
        survivor_keeps_everything(3, "raft", true, false);
    }

    #[test]
    #[ignore = "slow"]
    fn force_new_cluster_recovers_a_grown_cluster_each_time_that_the_flag_is_added() {
        run(async {
            let mut cluster = Cluster::start(1).await;
            let restart = async |cluster: &mut Cluster| {
                cluster.kill(0);
                cluster.restart(0);
                cluster.wait_ready().await;
                cluster.client(0).members().await.expect("members").members.len()
            };
            let mut other = cluster.join(&[]).await;
            for _ in 0..2 {
                cluster.kill(other);
                cluster.nodes[0].flags.push("--force-new-cluster".to_owned());
                assert_eq!(restart(&mut cluster).await, 1);
                other = cluster.join(&[]).await;
                assert_eq!(restart(&mut cluster).await, 2, "the flag has stayed");
                cluster.nodes[0].flags.pop();
                assert_eq!(restart(&mut cluster).await, 2);
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_stale_copy_is_refused_unless_all_copies_are_simultaneous() {
        // etcd takes the copy, and loses what was written since.
        run(async {
            let mut cluster = Cluster::start(3).await;
            write(&cluster, 10).await;
            let data_dirs: Vec<_> = cluster.nodes.iter().map(|node| node.data_dir.clone()).collect();
            let copies: Vec<_> = data_dirs.iter().map(|data_dir| data_dir.with_extension("copy")).collect();
            for at in 0..3 {
                cluster.kill(at);
            }
            for at in 0..3 {
                copy(&data_dirs[at], &copies[at]);
                cluster.restart(at);
            }
            cluster.wait_ready().await;
            write(&cluster, 20).await;

            cluster.kill(0);
            let latest = data_dirs[0].with_extension("latest");
            fs::rename(&data_dirs[0], &latest).expect("moved away");
            copy(&copies[0], &data_dirs[0]);
            // It must not talk itself in by starting again and again.
            for _ in 0..3 {
                cluster.restart(0);
                assert_eq!(cluster.wait_exit(0).await.code(), Some(1));
            }
            let said = cluster.output(0);
            assert!(
                ["is an old copy", "sinew member remove", "sinew recover"].iter().all(|message| said.contains(message))
            );
            cluster.client(1).put("without", "it").await.expect("the others work");
            put_back(&latest, &data_dirs[0]);
            cluster.restart(0);
            cluster.wait_ready().await;

            for at in 0..3 {
                cluster.kill(at);
                put_back(&copies[at], &data_dirs[at]);
            }
            for at in 0..3 {
                cluster.restart(at);
            }
            cluster.wait_ready().await;
            let found = cluster.client(0).range(prefix_request("left/")).await.expect("a range");
            assert_eq!(found.count, 10);
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn the_only_member_that_is_left_keeps_what_it_had_under_zab() {
        survivor_keeps_everything(3, "zab", false, true);
    }

    #[test]
    #[ignore = "soak"]
    fn the_only_member_that_is_left_keeps_what_it_had_under_paxos_raft() {
        survivor_keeps_everything(3, "paxos-raft", true, true);
    }

    #[test]
    #[ignore = "soak"]
    fn one_of_five_members_keeps_what_it_had_under_multi_paxos() {
        survivor_keeps_everything(5, "multi-paxos", false, false);
    }
}
