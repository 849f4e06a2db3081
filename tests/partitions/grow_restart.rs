//! Members that crash during a growth or a merge, miss it, or join after it.

use std::collections::BTreeMap;

use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest};

use crate::support::client::{Client, prefix_request, put, put_request};
use crate::support::cluster::Cluster;
use crate::support::environment::has_partitions;
use crate::support::judge::Judge;
use crate::support::metrics::wait_log_compacted;
use crate::support::partitions::{partition, partition_of, wait_for_removal};
use crate::support::scenario::{TIMEOUT, eventually, random_value, run, seed, skip};

const KEYS: usize = 40;
const LEASE: i64 = 7;
/// Lines of a member's log that mark the phases of a split.
const PHASES: [&str; 3] = ["created a replica of a new partition", "sealed for a split", "the new replica serves"];

/// The value, the modification revision and the lease of each key.
type Contents = BTreeMap<Vec<u8>, (Vec<u8>, i64, i64)>;

/// Writes keys in many directories, of which every second one has a lease.
async fn populate(client: &Client) -> Contents {
    LeaseClient::new(client.channel()).lease_grant(LeaseGrantRequest { ttl: 600, id: LEASE }).await.expect("a lease");
    for number in 0..KEYS {
        let request = put_request(&format!("kept{number}/key"), number.to_string());
        let lease = if number % 2 == 0 { LEASE } else { 0 };
        client.put_request(PutRequest { lease, ..request }).await.expect("a put");
    }
    contents(client, false).await
}

async fn contents(client: &Client, serializable: bool) -> Contents {
    let request = RangeRequest { serializable, ..prefix_request("kept") };
    let read =
        eventually("a read", || async { client.range(request.clone()).await.map_err(|it| it.to_string()) }).await;
    read.kvs.into_iter().map(|pair| (pair.key.to_vec(), (pair.value.to_vec(), pair.mod_revision, pair.lease))).collect()
}

async fn assert_contents(cluster: &Cluster, expected: &Contents) {
    for at in cluster.running() {
        for serializable in [false, true] {
            assert_eq!(contents(&cluster.client(at), serializable).await, *expected, "at member {at}");
        }
    }
}

/// Starts a growth or resumes it, and waits for its end. A crash may make the command fail.
async fn grow(cluster: &Cluster, at: usize, count: &str) {
    partition_grow(cluster, at, &["--to", count]).await;
}

async fn partition_grow(cluster: &Cluster, at: usize, flags: &[&str]) {
    partition(cluster, at, &[&["grow"], flags].concat()).await;
}

/// Waits until a member has logged `line` at least `count` times.
async fn logged(cluster: &Cluster, at: usize, line: &str, count: usize) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    // The phases are short, so this polls more often than `eventually`.
    while cluster.output(at).matches(line).count() < count {
        assert!(std::time::Instant::now() < deadline, "no {line:?} in {}", cluster.output(at));
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }
}

async fn restart_all(cluster: &mut Cluster) {
    let members = cluster.running();
    members.iter().for_each(|at| cluster.kill(*at));
    members.iter().for_each(|at| cluster.restart(*at));
    cluster.wait_ready().await;
}

/// Revokes the lease, whose keys must then be gone in all partitions.
async fn assert_lease_ends(cluster: &Cluster, mut expected: Contents) {
    let mut leases = LeaseClient::new(cluster.client(0).channel());
    leases.lease_revoke(LeaseRevokeRequest { id: LEASE }).await.expect("a revocation");
    expected.retain(|_, (.., lease)| *lease != LEASE);
    assert_contents(cluster, &expected).await;
}

#[test]
fn a_growth_survives_the_crash_of_all_members_while_the_source_is_sealed() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        let mut cluster = Cluster::start(3).await;
        let expected = populate(&cluster.client(0)).await;
        let leader = cluster.leader().await;
        partition_grow(&cluster, leader, &["--to", "4", "--no-wait"]).await;
        logged(&cluster, leader, PHASES[1], 1).await;
        restart_all(&mut cluster).await;
        grow(&cluster, 0, "4").await;
        assert_contents(&cluster, &expected).await;
        assert_lease_ends(&cluster, expected).await;
    });
}

/// A member is down during two growths, and while `missed_megabytes` are written before them.
async fn check_catching_up(missed_megabytes: usize) -> (Cluster, usize) {
    let mut cluster = Cluster::start_with(3, &["--partitions=1"]).await;
    let leader = cluster.leader().await;
    let (behind, other, client) = ((leader + 1) % 3, (leader + 2) % 3, cluster.client(leader));
    cluster.kill(behind);
    let expected = populate(&client).await;
    if missed_megabytes > 0 {
        for _ in 0..missed_megabytes {
            put(&client, "large", vec![b'x'; 1_000_000]).await;
        }
        let revision = put(&client, "large", "").await.to_string();
        cluster.succeeds(leader, &["compaction", &revision]).await;
    }
    grow(&cluster, leader, "2").await;
    grow(&cluster, leader, "4").await;
    if missed_megabytes > 0 {
        wait_log_compacted(&cluster, leader).await;
    }
    let last = put(&client, "last/key", "").await;

    cluster.restart(behind);
    assert_contents(&cluster, &expected).await;
    // Without the third member, every partition needs the one that was behind.
    logged(&cluster, behind, PHASES[2], 4).await;
    cluster.kill(other);
    assert_eq!(contents(&cluster.client(behind), false).await, expected);
    cluster.restart(other);

    // The flags may have the founding or the current count.
    cluster.nodes[other].flags.retain(|flag| !flag.starts_with("--partitions"));
    cluster.nodes[other].flags.push("--partitions=4".to_owned());
    restart_all(&mut cluster).await;
    assert_contents(&cluster, &expected).await;
    assert!(put(&cluster.client(behind), "last/key", "").await > last);
    assert_lease_ends(&cluster, expected).await;
    (cluster, behind)
}

#[test]
fn the_disk_space_of_a_retired_partition_is_freed() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        const STORED_BYTES: u64 = 4_000_000;
        let (mut prng, cluster) = (seed(302), Cluster::start(1).await);
        let client = cluster.client(0);
        for number in 0..KEYS {
            let value = random_value(&mut prng, STORED_BYTES / KEYS as u64);
            put(&client, &format!("kept{number}/key"), value).await;
        }
        // Without a compaction, the deleted rows would remain in the file that this writes.
        cluster.succeeds(0, &["defrag"]).await;
        grow(&cluster, 0, "2").await;
        // Without a flush the tables would not have the new copy, and the old one would suffice to pass.
        eventually("only one copy is left", || async {
            cluster.succeeds(0, &["defrag"]).await;
            let size = cluster.table_bytes(0);
            if size < STORED_BYTES * 3 / 2 { Ok(()) } else { Err(format!("{size} bytes")) }
        })
        .await;
    });
}

mod slow {
    use super::*;

    /// The third member also misses a merge and the removal of its sources.
    #[test]
    #[ignore = "slow"]
    fn a_merge_survives_the_crash_of_any_member_in_each_phase() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            let mut prng = seed(303);
            let mut cluster = Cluster::start(3).await;
            let expected = populate(&cluster.client(0)).await;
            let bounds = ["kept2", "kept3", "kept4", "kept5", "kept6"];
            for bound in bounds {
                partition(&cluster, 0, &["split", "--at", bound]).await;
            }
            let judge = Judge::start(&cluster.endpoints(), prng.below(1 << 32)).await;
            for (phase, bound) in PHASES.into_iter().zip(bounds) {
                let victim = prng.below(3) as usize;
                let pair = [partition_of(&cluster, victim, "a").await, partition_of(&cluster, victim, bound).await];
                let before = cluster.output(victim).matches(phase).count();
                partition(&cluster, victim, &["merge", &pair[0], &pair[1], "--no-wait"]).await;
                logged(&cluster, victim, phase, before + 1).await;
                cluster.kill(victim);
                cluster.restart(victim);
                eventually("the merge finishes", || async {
                    // This resumes a merge that has stopped.
                    let ran = cluster.command(victim, &["partition", "merge", &pair[0], &pair[1]]).await;
                    let is_merged =
                        partition_of(&cluster, victim, "a").await == partition_of(&cluster, victim, bound).await;
                    if is_merged { Ok(()) } else { Err(format!("{ran:?}")) }
                })
                .await;
                assert_contents(&cluster, &expected).await;
            }
            judge.verdict().await;
            cluster.kill(2);
            let pair = [partition_of(&cluster, 0, "a").await, partition_of(&cluster, 0, bounds[3]).await];
            partition(&cluster, 0, &["merge", &pair[0], &pair[1]]).await;
            wait_for_removal(&cluster).await;
            cluster.restart(2);
            assert_lease_ends(&cluster, expected).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_member_that_missed_a_growth_catches_up_by_snapshot() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            let (cluster, behind) = check_catching_up(100).await;
            assert!(cluster.output(behind).contains("installing a snapshot"));
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_growth_survives_the_crash_of_any_member_in_each_phase() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            let mut prng = seed(301);
            let mut cluster = Cluster::start(3).await;
            let expected = populate(&cluster.client(0)).await;
            let judge = Judge::start(&cluster.endpoints(), prng.below(1 << 32)).await;
            let first = prng.below(3) as usize;
            for (round, count) in ["2", "4", "8"].into_iter().enumerate() {
                let phase = PHASES[(first + round) % PHASES.len()];
                let victim = if round == 0 { cluster.leader().await } else { prng.below(3) as usize };
                let before = cluster.output(victim).matches(phase).count();
                partition_grow(&cluster, victim, &["--to", count, "--no-wait"]).await;
                logged(&cluster, victim, phase, before + 1).await;
                cluster.kill(victim);
                cluster.restart(victim);
                grow(&cluster, (victim + 1) % 3, count).await;
                assert_contents(&cluster, &expected).await;
            }
            judge.verdict().await;
            assert_lease_ends(&cluster, expected).await;
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_member_that_missed_a_growth_catches_up_by_log_and_a_new_one_joins() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            let (mut cluster, behind) = check_catching_up(0).await;
            assert!(!cluster.output(behind).contains("installing a snapshot"));
            let expected = contents(&cluster.client(0), false).await;
            cluster.join(&["--partitions=4"]).await;
            assert_contents(&cluster, &expected).await;
        });
    }
}
