//! Members that are restored separately: a majority serves everything, and one with other data stops.

use std::fs;
use std::time::Duration;

use base::ClusterVersion;
use mvcc::metadata::replication::restore::Restore;
use mvcc::{Engine as _, Space};
use storage::LsmEngine;

use crate::support::auth::Admin;
use crate::support::client::put;
use crate::support::cluster::{Cluster, Node};
use crate::support::commands::{done, done_at, restore_words};
use crate::support::queues::Queue;
use crate::support::scenario::run;
use crate::support::stored::unpack;
use crate::support::versions::format;

const ONE_PARTITION: &[&str] = &["--partitions", "1"];
const TWO_PARTITIONS: &[&str] = &["--partitions", "2"];
const REFUSAL: &str = "was restored from another snapshot than the first leader";

/// Two snapshots at the same revision, in which `k` is `right` and `wrong`.
struct Snapshots {
    right: String,
    wrong: String,
    _folder: tempfile::TempDir,
}

impl Snapshots {
    async fn save() -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let save = async |value: &str| {
            let (cluster, file) = (Cluster::start_with(1, ONE_PARTITION).await, folder.path().join(value));
            put(&cluster.client(0), "k", value).await;
            done_at(&cluster, &["snapshot", "save", &file.display().to_string()]);
            file.display().to_string()
        };
        let (right, wrong) = tokio::join!(save("right"), save("wrong"));
        Self { right, wrong, _folder: folder }
    }
}

/// Restores and starts two of three members.
async fn start_majority(file: &str, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(3, flags);
    for at in 0..2 {
        done(&restore_words(file, &cluster.nodes[at]));
        cluster.restart(at);
    }
    cluster.wait_ready().await;
    cluster
}

/// Checks that the third member stops at each start without serving a read, and keeps its directory.
async fn check_refused(cluster: &mut Cluster) {
    for starts in 1..=2 {
        cluster.restart(2);
        let client = cluster.client(2);
        let reads = async {
            loop {
                if let Ok(found) = client.get("k").await {
                    return found;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            found = reads => panic!("the member has served {found:?}"),
            status = cluster.wait_exit(2) => assert_eq!(status.code(), Some(1)),
        }
        let output = cluster.output(2);
        assert!(output.matches(REFUSAL).count() >= starts && output.contains("from the same file"), "{output}");
        let data_dir = &cluster.nodes[2].data_dir;
        assert!(data_dir.join("engine").exists() && !data_dir.join("damaged").exists());
    }
    for at in 0..2 {
        assert_eq!(cluster.client(at).get("k").await.expect("a read").kvs[0].value, "right");
    }
}

async fn check_features(cluster: &Cluster) {
    for node in &cluster.nodes[..2] {
        assert_eq!(format(&node.data_dir), format!("sinew-data {}", ClusterVersion::LATEST));
    }
    Admin::new(cluster.client(0).channel()).add_user("restored", None).await;
    let queue = Queue::open(&cluster.client(1), "restored", Default::default()).await;
    queue.add("task", "payload", 0).await.expect("a task");
}

#[test]
fn two_of_three_members_serve_everything_and_one_from_another_snapshot_stops() {
    run(async {
        let snapshots = Snapshots::save().await;
        let mut cluster = start_majority(&snapshots.right, ONE_PARTITION).await;
        check_features(&cluster).await;
        done(&restore_words(&snapshots.wrong, &cluster.nodes[2]));
        check_refused(&mut cluster).await;
    });
}

#[test]
fn two_of_three_members_serve_everything_from_a_snapshot_of_release_0_6() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        unpack("0.6/snapshot", folder.path());
        check_features(&start_majority(&folder.path().join("snapshot").display().to_string(), &[]).await).await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_member_with_another_bump_or_other_partitions_stops() {
        run(async {
            let snapshots = Snapshots::save().await;
            let mut cluster = start_majority(&snapshots.right, ONE_PARTITION).await;
            done(&[restore_words(&snapshots.right, &cluster.nodes[2]), vec!["--bump-revision", "5"]].concat());
            check_refused(&mut cluster).await;

            let mut cluster = start_majority(&snapshots.right, TWO_PARTITIONS).await;
            done(&restore_words(&snapshots.wrong, &cluster.nodes[2]));
            check_refused(&mut cluster).await;
        });
    }

    /// As if it had received a snapshot of group 0, but only the logs of the partitions.
    #[test]
    #[ignore = "slow"]
    fn a_member_stops_if_only_its_partitions_are_from_another_snapshot() {
        run(async {
            let snapshots = Snapshots::save().await;
            let mut cluster = start_majority(&snapshots.right, TWO_PARTITIONS).await;
            let open = |node: &Node| LsmEngine::open(node.data_dir.join("engine"), Default::default());
            let late = &cluster.nodes[2];
            done(&restore_words(&snapshots.right, late));
            let right = Restore::load(&*open(late).expect("an engine").view()).expect("a row").expect("a restore");
            fs::remove_dir_all(&late.data_dir).expect("a data directory");
            done(&restore_words(&snapshots.wrong, late));
            let engine = open(late).expect("an engine");
            engine.write(Space::FIRST.place(right.batch()).expect("a row of group 0")).expect("a write");
            engine.flush_all().expect("a flush");
            drop(engine);
            check_refused(&mut cluster).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_late_member_serves_with_the_right_data_and_also_with_snapshots_from_the_others() {
        run(async {
            let snapshots = Snapshots::save().await;
            for (flags, is_restored) in [(TWO_PARTITIONS, true), (ONE_PARTITION, false)] {
                let mut cluster = start_majority(&snapshots.right, flags).await;
                let written = put(&cluster.client(0), "later", "v").await;
                if is_restored {
                    done(&restore_words(&snapshots.right, &cluster.nodes[2]));
                }
                cluster.restart(2);
                cluster.wait_ready().await;
                let client = cluster.client(2);
                assert_eq!(client.get("k").await.expect("a read").kvs[0].value, "right");
                assert_eq!(client.get("later").await.expect("a read").kvs[0].mod_revision, written);
            }
        });
    }
}

mod soak {
    use super::*;
    use crate::support::cli::Cli;
    use crate::support::history_id::history_id;
    use crate::support::releases::{program, start_as, start_with_release};

    const PREVIOUS: ClusterVersion = ClusterVersion::PREVIOUS;

    #[test]
    #[ignore = "soak"]
    fn a_snapshot_from_a_rolling_upgrade_is_restored_and_served_by_both_releases() {
        run(async {
            let mut old = start_with_release(PREVIOUS, 3, ONE_PARTITION).await;
            start_as(&mut old, 0, None).await;
            put(&old.client(0), "k", "right").await;
            let file = old.nodes[0].data_dir.with_extension("snap").display().to_string();
            done_at(&old, &["snapshot", "save", &file]);
            for at in 0..3 {
                old.kill(at);
            }
            // How many members the previous release restores, and how many it runs.
            for (restored, running) in [(3, 3), (3, 0), (1, 0), (0, 2)] {
                for flags in [ONE_PARTITION, TWO_PARTITIONS] {
                    let mut cluster = Cluster::prepare(3, flags);
                    for (at, node) in cluster.nodes.iter_mut().enumerate() {
                        let words = restore_words(&file, node);
                        let restore =
                            if at < restored { Cli::program(program(PREVIOUS)).args(words) } else { Cli::new(words) };
                        restore.succeeds();
                        assert_eq!(format(&node.data_dir) == format!("sinew-data {PREVIOUS}"), at >= restored);
                        node.program = (at < running).then(|| program(PREVIOUS));
                    }
                    for at in 0..3 {
                        cluster.restart(at);
                    }
                    cluster.wait_ready().await;
                    history_id(&cluster.client(2)).await;
                    let written = put(&cluster.client(0), "later", "v").await;
                    assert!(written > 1_000_000_000, "revision {written}");
                    for client in cluster.clients() {
                        assert_eq!(client.get("k").await.expect("a read").kvs[0].value, "right");
                        assert_eq!(client.get("later").await.expect("a read").kvs[0].mod_revision, written);
                    }
                }
            }
        });
    }
}
