//! What counts towards the quota, and the disk space that returns without an operator.

use std::ops::Range;
use std::time::Duration;

use api::etcdserverpb::{CompactionRequest, DefragmentRequest};
use base::Prng;

use crate::support::client::{Client, put};
use crate::support::cluster::Cluster;
use crate::support::commands::done_at;
use crate::support::scenario::{eventually, random_value, run, seed};

const VALUE_BYTES: u64 = 50_000;

/// Returns the last revision.
async fn fill(client: &Client, prefix: &str, numbers: Range<u64>, prng: &mut Prng) -> i64 {
    let mut last = 0;
    for number in numbers {
        let value = random_value(prng, VALUE_BYTES);
        last = put(client, &format!("{prefix}{number:04}"), value).await;
    }
    last
}

/// Unlike a physical compaction, this leaves it to the member to free the space.
async fn compact_lazily(client: &Client, revision: i64) {
    client.kv().compact(CompactionRequest { revision, physical: false }).await.expect("a compaction");
}

/// Waits until the tables are at most as large as this many values.
async fn tables_shrink_to(cluster: &Cluster, values: u64) {
    eventually("free disk space", || async {
        let found = cluster.table_bytes(0) / VALUE_BYTES;
        if found <= values { Ok(()) } else { Err(format!("the tables are as large as {found} values")) }
    })
    .await;
}

async fn start_with_quota(values: u64) -> (Cluster, Client) {
    let cluster = Cluster::start_with(1, &[&format!("--quota-backend-bytes={}", values * VALUE_BYTES)]).await;
    let client = cluster.client(0).with_timeout(Duration::from_secs(60));
    (cluster, client)
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_delete_does_not_count_towards_the_quota() {
        run(async {
            let ((cluster, client), mut prng) = (start_with_quota(400).await, seed(652));
            fill(&client, "a/", 0..380, &mut prng).await;
            client.maintenance().defragment(DefragmentRequest {}).await.expect("a flush");
            done_at(&cluster, &["del", "--prefix", "a/"]);
            for first in 0..10 {
                fill(&client, "b/", first..first + 1, &mut prng).await;
                let values = client.status().await.expect("a status").db_size.unsigned_abs() / VALUE_BYTES;
                assert!((375..400).contains(&values), "{values} values count");
                tokio::time::sleep(Duration::from_millis(150)).await;
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn an_idle_member_frees_a_small_part_of_its_store_even_after_a_restart() {
        run(async {
            let ((mut cluster, client), mut prng) = (start_with_quota(2000).await, seed(653));
            fill(&client, "a/", 0..500, &mut prng).await;
            fill(&client, "b/", 0..200, &mut prng).await;
            done_at(&cluster, &["del", "--prefix", "b/"]);
            compact_lazily(&client, put(&client, "c", "").await).await;
            cluster.kill(0);
            cluster.restart(0);
            cluster.wait_ready().await;
            tables_shrink_to(&cluster, 550).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_split_leaves_one_copy_of_the_keys() {
        run(async {
            let ((mut cluster, client), mut prng) = (start_with_quota(400).await, seed(654));
            fill(&client, "a/", 0..350, &mut prng).await;
            done_at(&cluster, &["partition", "split", "--at", "a/0100", "--at", "a/0200"]);
            fill(&client, "b/", 0..10, &mut prng).await;
            tables_shrink_to(&cluster, 380).await;
            cluster.kill(0);
            cluster.restart(0);
            cluster.wait_ready().await;
            assert_eq!(done_at(&cluster, &["get", "--prefix", "a/", "--keys-only"]).matches("a/").count(), 350);
            assert!(!cluster.output(0).contains("quota used up"), "{}", cluster.output(0));
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn overwrites_are_not_refused_while_the_keys_and_their_history_fit_the_quota() {
        run(async {
            let ((cluster, client), mut prng) = (start_with_quota(1000).await, seed(651));
            fill(&client, "a/", 0..700, &mut prng).await;
            for first in (0..700).step_by(50) {
                let revision = fill(&client, "a/", first..first + 50, &mut prng).await;
                compact_lazily(&client, revision).await;
            }
            assert!(!cluster.output(0).contains("quota used up"), "{}", cluster.output(0));
        });
    }
}
