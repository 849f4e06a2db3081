//! Snapshots of clusters with several partitions: saving under write load, restoring into any number of partitions, and
//! recovering from one surviving member.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use api::etcdserverpb::{LeaseRevokeRequest, RangeRequest};
use api::mvccpb::KeyValue;

use crate::support::client::{Client, prefix_request, revision};
use crate::support::cluster::{Cluster, peer_url};
use crate::support::commands::{done, restore_words};
use crate::support::members::{listed, renew, votes};
use crate::support::scenario::{eventually, run};

/// By how much the revision grows.
const BUMP: i64 = 1_000_000_000;

/// Keys of all partitions, in the order in which they are written.
fn key(number: usize) -> String {
    format!("{}/{number:05}", ["a", "b", "c", "d", "e", "f", "g", "h"][number % 8])
}

async fn all(client: &Client) -> (Vec<KeyValue>, i64) {
    let request = RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    let found =
        eventually("all keys", || async { client.range(request.clone()).await.map_err(|status| status.to_string()) })
            .await;
    (found.kvs, revision(found.header.as_ref()))
}

/// Writes one key after the other until told to stop; how many there are.
async fn write_until(client: &Client, stop: &AtomicBool) -> usize {
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        client.put(&key(number), "v").await.expect("a put");
        number += 1;
    }
    number
}

/// The new cluster has the partitions that it should have, and goes on.
async fn goes_on(cluster: &Cluster, partitions: usize, expected: &[KeyValue], past: i64) {
    let client = cluster.client(0);
    let (found, now) = all(&client).await;
    assert_eq!(found, expected);
    assert!(now >= past + BUMP, "{now} after {past}");
    let shown = done(&["partition", "list", &format!("--endpoints={}", cluster.nodes[0].endpoint())]);
    let listed = shown.lines().filter(|line| line.starts_with(|first: char| first.is_ascii_digit())).count();
    assert_eq!(listed, partitions, "{shown}");

    let old = RangeRequest { revision: past, ..prefix_request("a/") };
    let gone = client.range(old).await.expect_err("a revision of the old cluster");
    assert!(gone.message().contains("compacted"), "{gone}");
    let mut last = now;
    for number in 0..8 {
        let put = client.put(&key(number), "again").await.expect("a put");
        let at = revision(put.header.as_ref());
        assert!(at > last, "{at} after {last}");
        last = at;
    }
    let (found, _) = all(&client).await;
    let again = found.iter().filter(|kv| kv.value == "again");
    assert_eq!(again.map(|kv| kv.version).collect::<Vec<_>>(), [2; 8]);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_busy_cluster_is_saved_at_one_revision_and_restored_into_any_number_of_partitions() {
        run(async {
            let folder = tempfile::tempdir().expect("a temporary folder");
            let file = folder.path().join("backup.snap").to_str().expect("a path in UTF-8").to_owned();
            let old = Cluster::start_with(3, &["--partitions", "4"]).await;
            let (stop, client) = (AtomicBool::new(false), old.client(1));
            let endpoints = format!("--endpoints={}", old.endpoints().join(","));
            let save = async {
                eventually("many keys", || async {
                    let found = old.client(0).get(&key(200)).await.map_err(|status| status.to_string())?;
                    if found.count == 1 { Ok(()) } else { Err("not yet".to_owned()) }
                })
                .await;
                let words = ["snapshot".to_owned(), "save".to_owned(), file.clone(), endpoints.clone()];
                let saving = tokio::task::spawn_blocking(move || done(&words.each_ref().map(String::as_str)));
                saving.await.expect("saved");
                stop.store(true, Ordering::Relaxed);
            };
            let (written, ()) = tokio::join!(write_until(&client, &stop), save);
            let (now, _) = all(&client).await;
            assert_eq!(now.len(), written);
            drop(old);

            let mut restored = Vec::new();
            for partitions in [1, 8] {
                let count = partitions.to_string();
                let flags = ["--partitions", &count[..]];
                let mut new = Cluster::prepare(1, &flags);
                done(&restore_words(&file, &new.nodes[0]));
                new.restart(0);
                new.wait_ready().await;
                let (found, _) = all(&new.client(0)).await;
                // One was written after the other, so what is there ends with the last one before the snapshot.
                let expected: BTreeMap<_, _> = (0..found.len()).map(|number| (key(number), number)).collect();
                let keys = found.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned());
                assert!(keys.eq(expected.into_keys()), "a gap");
                assert!(found.len() > 200 && found.iter().all(|kv| now.contains(kv)), "{} keys", found.len());
                let past = found.iter().map(|kv| kv.mod_revision).max().expect("many keys");
                goes_on(&new, partitions, &found, past).await;
                restored.push(found);
            }
            assert_eq!(restored[0], restored[1]);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_cluster_grows_from_one_partition_to_several_by_way_of_a_file() {
        run(async {
            let folder = tempfile::tempdir().expect("a temporary folder");
            let file = folder.path().join("backup.snap").to_str().expect("a path in UTF-8").to_owned();
            let old = Cluster::start(1).await;
            for number in 0..100 {
                old.client(0).put(&key(number), "v").await.expect("a put");
            }
            old.client(0).delete(&key(50)).await.expect("a delete");
            let lease = old.client(0).grant(600).await.expect("a lease");
            for directory in ["a", "b", "c", "d"] {
                old.client(0).put_leased(&format!("{directory}/leased"), lease).await;
            }
            let (expected, past) = all(&old.client(0)).await;
            done(&["snapshot", "save", &file, &format!("--endpoints={}", old.nodes[0].endpoint())]);
            drop(old);

            let mut new = Cluster::prepare(3, &["--partitions", "4", "--partition-rule", "b/=keys"]);
            new.nodes.iter().for_each(|node| drop(done(&restore_words(&file, node))));
            (0..3).for_each(|at| new.restart(at));
            new.wait_ready().await;
            goes_on(&new, 4, &expected, past).await;
            let revoke = LeaseRevokeRequest { id: lease };
            new.client(1).leases().lease_revoke(revoke).await.expect("revoked");
            assert_eq!(all(&new.client(0)).await.0.len(), expected.len() - 4, "keys of the lease are left");

            // A member that comes later hears where the clock has started, and gives out revisions itself.
            let (client, lost) = (new.client(0), new.client(2).id().await);
            new.kill(2);
            eventually("removed", || async { client.remove(lost).await.map_err(|status| status.to_string()) }).await;
            let url = peer_url(&new, 2);
            let added =
                eventually("added", || async { client.add(&url, false).await.map_err(|status| status.to_string()) })
                    .await;
            renew(&mut new, 2, &added);
            new.restart(2);
            let id = added.member.as_ref().expect("the new member").id;
            listed(&client, "the new member votes", |members| votes(members, id)).await;
            new.wait_ready().await;
            let (found, before) = all(&client).await;
            new.kill(1);
            let put = eventually("a put", || async {
                new.client(2).put("a/new", "v").await.map_err(|status| status.to_string())
            })
            .await;
            assert!(revision(put.header.as_ref()) > before);
            assert_eq!(all(&new.client(2)).await.0.len(), found.len() + 1);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn the_member_that_is_left_keeps_its_partitions() {
        run(async {
            let mut cluster = Cluster::start_with(3, &["--partitions", "4"]).await;
            for number in 0..100 {
                cluster.client(number % 3).put(&key(number), "v").await.expect("a put");
            }
            let (expected, _) = all(&cluster.client(1)).await;
            let past = expected.iter().map(|kv| kv.mod_revision).max().expect("many keys");
            (0..3).for_each(|at| cluster.kill(at));
            let data_dir = cluster.nodes[1].data_dir.to_str().expect("a path in UTF-8").to_owned();
            let looked = done(&["recover", "--dry-run", &data_dir]);
            assert!(looked.contains(&format!("100 keys, up to revision {past}.")), "{looked}");
            done(&["recover", &data_dir]);
            cluster.nodes.swap(0, 1);
            cluster.restart(0);
            goes_on(&cluster, 4, &expected, past).await;
            cluster.kill(0);
            cluster.restart(0);
            assert_eq!(all(&cluster.client(0)).await.0.len(), 100);
        });
    }
}
