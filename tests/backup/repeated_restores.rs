//! Revisions and fencing tokens keep rising if the same data is restored, recovered or promoted more than once.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use api::etcdserverpb::RangeRequest;
use api::v3lockpb::LockRequest;
use api::v3lockpb::lock_client::LockClient;
use tonic::Code;

use crate::support::client::{get_request, put, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::{done, done_at, exits, restore_words};
use crate::support::files::copy;
use crate::support::migrate::standby_of;
use crate::support::scenario::{eventually, run};
use crate::support::watch::{Stream, from, key};

const ONE_PARTITION: &[&str] = &["--partitions", "1"];
/// With several partitions, these are in different ones.
const KEYS: [&str; 4] = ["a", "h", "p", "z"];

/// 1,000 for each millisecond since the start of 2026.
fn clock_revision() -> i64 {
    let unix_ms = SystemTime::now().duration_since(UNIX_EPOCH).expect("a time after 1970").as_millis();
    (i64::try_from(unix_ms).expect("a plausible time") - 1_767_225_600_000) * 1000
}

/// A cluster with [`KEYS`], and a snapshot of it.
async fn source(flags: &[&str], commands: &[&[&str]]) -> (Cluster, String) {
    let cluster = Cluster::start_with(1, flags).await;
    for name in KEYS {
        put(&cluster.client(0), name, "saved").await;
    }
    for command in commands {
        done_at(&cluster, command);
    }
    let file = save(&cluster);
    (cluster, file)
}

fn save(cluster: &Cluster) -> String {
    let file = cluster.nodes[0].data_dir.with_extension("snap").display().to_string();
    done_at(cluster, &["snapshot", "save", &file]);
    file
}

/// Restores and starts the first `running` members of a new cluster. It does not wait until they are ready.
fn restore(file: &str, (running, size): (usize, usize), flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(size, flags);
    for node in &cluster.nodes[..running] {
        done(&restore_words(file, node));
    }
    for at in 0..running {
        cluster.restart(at);
    }
    cluster
}

/// Checks that a starting cluster never shows the token of its predecessor or a lower revision, and that every member
/// reports it as compacted. Returns a token of its own.
async fn check(cluster: &Cluster, earlier: i64) -> i64 {
    let client = cluster.client(0);
    let first = eventually("a read", || async { client.get("a").await.map_err(|status| status.to_string()) }).await;
    let first = revision(first.header.as_ref());
    assert!(first > earlier, "revision {first} after token {earlier}");
    for at in cluster.running() {
        let client = cluster.client(at);
        for name in KEYS {
            let found = eventually("a read", || async { client.get(name).await.map_err(|status| status.to_string()) });
            assert_eq!(found.await.kvs[0].value, "saved");
            let mut stream = Stream::open(&client).await;
            stream.create(from(earlier + 1, key(name)));
            let (created, canceled) = (stream.next().await, stream.next().await);
            assert!(created.created && canceled.compact_revision > earlier + 1, "{created:?}, {canceled:?}");
            let past = client.range(RangeRequest { revision: earlier, ..get_request(name) }).await;
            let past = past.expect_err("a revision of the earlier cluster");
            assert!(past.code() == Code::OutOfRange && past.message().contains("compacted"), "{past}");
        }
    }
    let request = LockRequest { name: "lock".into(), lease: client.grant(60).await.expect("a lease") };
    let locked = LockClient::new(client.channel()).lock(request).await.expect("the lock");
    let token = locked.metadata().get("sinew-fence-token").and_then(|token| token.to_str().ok()?.parse().ok());
    let token: i64 = token.expect("a token");
    assert!(token > first && token < 1 << 53, "token {token} after revision {first}");
    token
}

async fn check_two_restores(file: &str, members: (usize, usize), flags: &[&str]) {
    let mut token = 1;
    for _ in 0..2 {
        token = check(&restore(file, members, flags), token).await;
    }
}

#[test]
fn a_snapshot_of_one_partition_is_restored_twice() {
    run(async {
        let (_source, file) = source(ONE_PARTITION, &[]).await;
        let mut token = 1;
        for _ in 0..2 {
            let started = clock_revision();
            token = check(&restore(&file, (1, 1), ONE_PARTITION), token).await;
            assert!((started + 1..=clock_revision() + 1).contains(&token), "token {token} after {started}");
        }
    });
}

#[test]
fn a_snapshot_of_hashed_partitions_is_restored_twice_with_two_of_three_members() {
    run(async {
        let flags = ["--partitions", "4", "--partition-rule", "=keys"];
        let (_source, file) = source(&flags, &[&["partition", "rule", "add", "later/=2"]]).await;
        check_two_restores(&file, (2, 3), &["--partitions", "4"]).await;
    });
}

#[test]
fn a_data_directory_is_recovered_twice() {
    run(async {
        let (mut cluster, _) = source(ONE_PARTITION, &[]).await;
        cluster.kill(0);
        let data_dir = cluster.nodes[0].data_dir.clone();
        let kept = data_dir.with_extension("kept");
        fs::rename(&data_dir, &kept).expect("a data directory");
        let mut token = 1;
        for _ in 0..2 {
            copy(&kept, &data_dir);
            let started = clock_revision();
            done(&["recover", &data_dir.display().to_string()]);
            cluster.restart(0);
            token = check(&cluster, token).await;
            assert!((started + 1..=clock_revision() + 1).contains(&token), "token {token} after {started}");
            cluster.kill(0);
            fs::remove_dir_all(&data_dir).expect("a data directory");
        }
    });
}

mod slow {
    use super::*;
    use crate::support::environment::has_partitions;
    use crate::support::scenario::skip;

    #[test]
    #[ignore = "slow"]
    fn a_snapshot_of_one_partition_is_restored_twice_with_two_of_three_members() {
        run(async {
            let (_source, file) = source(ONE_PARTITION, &[]).await;
            check_two_restores(&file, (2, 3), ONE_PARTITION).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_snapshot_of_ranges_is_restored_twice_also_where_no_member_holds_all() {
        if has_partitions() {
            return skip("it starts members without partition flags");
        }
        run(async {
            let splits: [&[&str]; 2] = [&["partition", "split", "--at", "g"], &["partition", "split", "--at", "q"]];
            let (_source, file) = source(&[], &splits).await;
            check_two_restores(&file, (2, 3), &[]).await;
            check_two_restores(&file, (3, 3), &["--replication-factor", "1"]).await;
        });
    }

    /// The margin that is added to its revision is ahead of the clock.
    #[test]
    #[ignore = "slow"]
    fn a_snapshot_of_a_cluster_that_was_just_restored_is_restored_twice() {
        run(async {
            let (_source, file) = source(ONE_PARTITION, &[]).await;
            let mut restored = restore(&file, (1, 1), ONE_PARTITION);
            restored.wait_ready().await;
            check_two_restores(&save(&restored), (1, 1), ONE_PARTITION).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn two_members_are_forced_into_new_clusters_one_after_the_other() {
        run(async {
            let mut cluster = Cluster::start(2).await;
            for name in KEYS {
                put(&cluster.client(0), name, "saved").await;
            }
            cluster.kill(0);
            cluster.kill(1);
            let mut token = 1;
            for _ in 0..2 {
                cluster.nodes[0].flags.push("--force-new-cluster".to_owned());
                cluster.restart(0);
                token = check(&cluster, token).await;
                cluster.kill(0);
                cluster.nodes.swap(0, 1);
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn two_standbys_of_one_source_are_promoted_one_after_the_other() {
        run(async {
            let (source, _) = source(&[], &[]).await;
            let mut token = 1;
            for _ in 0..2 {
                let standby = standby_of(&source, 1, &[]).await;
                let endpoint = standby.nodes[0].endpoint();
                exits(0, &format!("migrate --finish --force --command-timeout 30s --endpoints {endpoint}")).await;
                token = check(&standby, token).await;
            }
        });
    }
}
