//! Several partitions behave as one store, regardless of key placement, leadership and member failures.

use api::etcdserverpb::{LeaseLeasesRequest, RangeRequest, TxnRequest};
use tonic::Code;

use crate::support::cli::Cli;
use crate::support::client::{Client, get_request, prefix_request, put_op, revision};
use crate::support::cluster::{Cluster, peer_url};
use crate::support::members::{listed, renew, votes};
use crate::support::metrics::metrics;
use crate::support::scenario::{eventually, run};

const FOUR: [&str; 2] = ["--partitions", "4"];

/// Directories that lie in all four partitions.
const DIRECTORIES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

fn key(directory: &str, number: usize) -> String {
    format!("{directory}/{number}")
}

/// `sinew partition WORDS` at a cluster.
fn partition(cluster: &Cluster, words: &[&str]) -> String {
    Cli::new(["partition"]).args(words).endpoints(&cluster.endpoints()).succeeds()
}

/// Writes one key in each directory; the revisions ascend.
async fn write_all(client: &Client, number: usize) -> i64 {
    let mut last = 0;
    for directory in DIRECTORIES {
        let put = eventually("a put", || async {
            client.put(&key(directory, number), "v").await.map_err(|status| status.to_string())
        })
        .await;
        let revision = revision(put.header.as_ref());
        assert!(revision > last, "{directory}: {revision} after {last}");
        last = revision;
    }
    last
}

async fn count(client: &Client, request: RangeRequest) -> i64 {
    let request = RangeRequest { count_only: true, ..request };
    eventually("a count", || async { client.range(request.clone()).await.map_err(|status| status.to_string()) })
        .await
        .count
}

#[test]
fn keys_of_several_partitions_are_one_store() {
    run(async {
        let mut cluster = Cluster::start_with(3, &FOUR).await;
        let (client, other) = (cluster.client(0), cluster.client(1));
        let all = || RangeRequest { key: "a".into(), range_end: vec![0].into(), ..Default::default() };
        let first = write_all(&client, 1).await;
        let second = write_all(&other, 2).await;
        assert!(second > first);

        // One order of keys, pages at one revision, the past.
        let found = client.range(all()).await.expect("a read over all partitions");
        let keys: Vec<_> = found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect();
        let expected: Vec<_> =
            DIRECTORIES.iter().flat_map(|directory| [key(directory, 1), key(directory, 2)]).collect();
        assert_eq!(keys, expected);
        assert!(revision(found.header.as_ref()) >= second);
        let past = RangeRequest { revision: first, ..all() };
        assert_eq!(count(&other, past).await, 8);
        let page = other.range(RangeRequest { limit: 3, ..all() }).await.expect("a page");
        assert_eq!((page.kvs.len(), page.count, page.more), (3, 16, true));

        // A transaction may need several partitions.
        let shown = partition(&cluster, &["show", "a/1", "b/1", "c/1", "d/1", "-w", "json"]);
        let places: serde_json::Value = serde_json::from_str(&shown).expect("JSON");
        let place = |at: usize| places[at]["partition"].as_u64().expect("a number");
        let apart = (1..4).find(|at| place(*at) != place(0)).expect("two partitions");
        let both = |other: usize| TxnRequest {
            success: vec![put_op("a/1", "new"), put_op(&key(DIRECTORIES[other], 1), "new")],
            ..Default::default()
        };
        let done = client.txn(both(apart)).await.expect("two partitions");
        let written = client.get("a/1").await.expect("a read").kvs.remove(0);
        assert_eq!((written.mod_revision, &written.value[..]), (revision(done.header.as_ref()), &b"new"[..]));
        client.txn(both(0)).await.expect_err("the same key twice");

        // Whoever leads dies; nothing is lost, and revisions go on.
        let leader = cluster.leader().await;
        cluster.kill(leader);
        let survivor = cluster.client((leader + 1) % 3);
        assert!(write_all(&survivor, 3).await > second);
        assert_eq!(count(&survivor, all()).await, 24);
        cluster.restart(leader);
        cluster.wait_ready().await;
        assert_eq!(count(&cluster.client(leader), all()).await, 24);

        // All at once, and without the flags.
        (0..3).for_each(|at| cluster.kill(at));
        for node in &mut cluster.nodes {
            node.flags.retain(|flag| !FOUR.contains(&flag.as_str()));
        }
        (0..3).for_each(|at| cluster.restart(at));
        cluster.wait_ready().await;
        assert_eq!(count(&cluster.client(0), all()).await, 24);
        let listed = partition(&cluster, &["list"]);
        assert_eq!(listed.lines().count(), 6, "{listed}");
    });
}

#[test]
fn one_floor_for_all_partitions() {
    run(async {
        let cluster = Cluster::start_with(1, &FOUR).await;
        let client = cluster.client(0);
        let first = write_all(&client, 1).await;
        let second = write_all(&client, 1).await;
        let compact = |revision| api::etcdserverpb::CompactionRequest { revision, physical: true };
        let future = client.kv().compact(compact(second + 1_000_000)).await.expect_err("the future");
        assert_eq!(future.code(), Code::OutOfRange, "{future}");
        client.kv().compact(compact(second)).await.expect("a compaction");
        for directory in DIRECTORIES {
            let past = RangeRequest { revision: first, ..get_request(&key(directory, 1)) };
            let gone = client.range(past).await.expect_err("compacted");
            assert_eq!(gone.message(), "etcdserver: mvcc: required revision has been compacted", "{directory}");
            let now = RangeRequest { revision: second, ..get_request(&key(directory, 1)) };
            assert_eq!(client.range(now).await.expect("the floor is readable").count, 1);
        }
        let again = client.kv().compact(compact(second)).await.expect_err("compacted before");
        assert_eq!(again.code(), Code::OutOfRange, "{again}");
    });
}

#[test]
fn members_that_disagree_about_partitions_refuse_each_other_by_name() {
    run(async {
        let mut cluster = Cluster::prepare(3, &FOUR);
        let at = cluster.nodes[2].flags.iter().position(|flag| flag == "--partitions").expect("the flag") + 1;
        cluster.nodes[2].flags[at] = "8".to_owned();
        (0..3).for_each(|at| cluster.restart(at));
        eventually("a complaint", || async {
            let output = cluster.output(2);
            let says = "different partitions: n";
            if output.contains(says) && output.contains("has 4 partitions") {
                Ok(())
            } else {
                Err("nothing yet".to_owned())
            }
        })
        .await;
        let client = cluster.client(0);
        eventually("the others go on", || async { client.put("k", "v").await.map_err(|status| status.to_string()) })
            .await;
    });
}

#[test]
fn removing_one_of_two_members_keeps_all_partitions_writable() {
    run(async {
        let cluster = Cluster::start_with(2, &FOUR).await;
        let (stays, leaves) = (cluster.client(0), cluster.client(1).id().await);
        write_all(&stays, 1).await;
        eventually("removed", || async { stays.remove(leaves).await.map_err(|status| status.to_string()) }).await;
        write_all(&stays, 2).await;
    });
}

#[test]
fn a_new_member_gets_every_partition() {
    run(async {
        let mut cluster = Cluster::start_with(3, &FOUR).await;
        let client = cluster.client(0);
        write_all(&client, 1).await;
        let lost = cluster.client(2).id().await;
        cluster.kill(2);
        eventually("removed", || async { client.remove(lost).await.map_err(|status| status.to_string()) }).await;
        let url = peer_url(&cluster, 2);
        let added =
            eventually("added", || async { client.add(&url, false).await.map_err(|status| status.to_string()) }).await;
        renew(&mut cluster, 2, &added);
        cluster.restart(2);
        let new = added.member.as_ref().expect("the new member").id;
        listed(&client, "the new member votes", |members| votes(members, new)).await;
        cluster.wait_ready().await;

        // With one of the old ones gone, every partition needs the new one.
        let gone = if cluster.leader().await == 1 { 0 } else { 1 };
        cluster.kill(gone);
        let survivor = cluster.client(1 - gone);
        write_all(&survivor, 2).await;
        assert_eq!(count(&cluster.client(2), prefix_request("a")).await, 2);
    });
}

#[test]
fn lost_replicas_are_counted_and_the_last_member_reads_what_it_has() {
    run(async {
        let mut cluster = Cluster::start_with(3, &FOUR).await;
        let leader = cluster.leader().await;
        let client = cluster.client(leader);
        let lacking = async |cluster: &Cluster, expected: f64| {
            eventually("the number of partitions that lack a replica", || async {
                let mut found = Vec::new();
                for at in [leader, (leader + 2) % 3] {
                    found.extend(metrics(cluster, at).await.values("sinew_partitions_without_replica", ""));
                }
                if found.len() == 2 && found.iter().sum::<f64>() == expected {
                    Ok(())
                } else {
                    Err(format!("{found:?}"))
                }
            })
            .await;
        };
        lacking(&cluster, 0.0).await;
        // Three partitions stay idle, and nobody reads.
        let written = revision(client.put("a/1", "v").await.expect("a put").header.as_ref());
        let leases = client.leases().lease_leases(LeaseLeasesRequest {}).await.expect("the leases").into_inner();
        assert_eq!(revision(leases.header.as_ref()), written);
        cluster.kill((leader + 1) % 3);
        lacking(&cluster, 4.0).await;
        eventually("a follower's list of missing replicas", || async {
            let command = Cli::new([
                "partition",
                "list",
                "--write-out=json",
                "--endpoints",
                &cluster.nodes[(leader + 2) % 3].endpoint(),
            ]);
            let listed: serde_json::Value = serde_json::from_str(&command.run().output).expect("JSON");
            let lacks_one =
                |at: usize| listed["partitions"][at]["missing"].as_array().is_some_and(|ids| ids.len() == 1);
            if (0..4).all(lacks_one) { Ok(()) } else { Err(listed.to_string()) }
        })
        .await;
        eventually("the frontier", || async {
            let found = metrics(&cluster, leader).await.values("sinew_partitions_complete_revision", "");
            if found[0] >= written as f64 { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
        cluster.kill((leader + 2) % 3);
        let all = RangeRequest { key: "a".into(), range_end: vec![0].into(), serializable: true, ..Default::default() };
        assert_eq!(count(&client, all).await, 1);
    });
}
