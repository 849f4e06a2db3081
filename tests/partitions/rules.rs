//! Adding partition rules to a running cluster: no key is lost and no watch misses an event.

use std::collections::BTreeSet;
use std::time::Duration;

use api::etcdserverpb::{RangeRequest, RequestOp, TxnRequest, request_op};

use crate::support::background::Ended;
use crate::support::cli::Cli;
use crate::support::client::{Client, get_request, prefix_request, put_op, revision};
use crate::support::cluster::Cluster;
use crate::support::scenario::{eventually, run};
use crate::support::watch::{Stream, prefix, revisions};

const SIXTEEN: [&str; 2] = ["--partitions", "16"];

/// `sinew partition WORDS` at a cluster.
fn partition(cluster: &Cluster, words: &[&str]) -> Ended {
    Cli::new(["partition"]).args(words).endpoints(&cluster.endpoints()).run()
}

fn key(number: usize) -> String {
    format!("events/{number:02}")
}

/// In how many partitions the first twenty keys lie.
fn places(cluster: &Cluster) -> usize {
    let keys: Vec<String> = (0..20).map(key).collect();
    let words: Vec<&str> = ["show", "-w", "json"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    let Ended { output, .. } = partition(cluster, &words);
    let shown: serde_json::Value = serde_json::from_str(&output).expect("JSON");
    let places: BTreeSet<u64> = shown.as_array().expect("a list").iter().map(|one| number(&one["partition"])).collect();
    places.len()
}

fn number(value: &serde_json::Value) -> u64 {
    value.as_u64().expect("a number")
}

async fn count(client: &Client, at: i64) -> i64 {
    let request = RangeRequest { revision: at, count_only: true, ..prefix_request("events/") };
    client.range(request).await.expect("a read").count
}

/// A transaction writes a key while it reads another as it was before a rule came: the key is in one partition.
async fn write_beside_the_past(client: &Client, past: RangeRequest) {
    let read = RequestOp { request: Some(request_op::Request::RequestRange(past)) };
    let both = TxnRequest { success: vec![read, put_op("beside", "v")], ..TxnRequest::default() };
    assert!(client.txn(both).await.expect("a transaction").succeeded);
    let all =
        RangeRequest { key: vec![0].into(), range_end: vec![0].into(), count_only: true, ..RangeRequest::default() };
    assert_eq!(client.range(all.clone()).await.expect("a read").count, 21);
    client.delete("beside").await.expect("a delete");
    assert_eq!(client.range(all).await.expect("a read").count, 20);
}

#[test]
fn white_space_around_a_rule_is_not_part_of_its_prefix() {
    run(async {
        let mut cluster = Cluster::start_with(1, &["--partitions=2", "--partition-rule=users/=2, items/=2"]).await;
        cluster.kill(0);
        cluster.restart(0);
        cluster.wait_ready().await;
        cluster.client(0).put("orders/1", "v").await.expect("a put");
        let check = |words: &[&str], code, expected: &str| {
            let Ended { status, output } = partition(&cluster, words);
            assert!(status.code() == Some(code) && output.contains(expected), "{words:?}: {output}");
        };
        check(&["rule", "list"], 0, "users/=2\nitems/=2\n");
        let plan = ["grow", "--to=4", "--dry-run", "--rule=odrers/=keys, orders/=keys"];
        check(&plan, 0, "warning: the rule \"odrers/=keys\" matches no key\nthe rule \"orders/=keys\" matches 1 key\n");
        check(&["grow", "--to=4", "--rule=a/=keys;b/=keys"], 2, "looks like several rules");
        check(&["rule", "add", "a/=keys,b/=keys"], 1, "looks like several rules");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_rule_for_a_running_cluster_spreads_new_keys_and_loses_nothing() {
        run(async {
            let mut cluster = Cluster::start_with(3, &[&SIXTEEN[..], &["--replication-factor=1"]].concat()).await;
            let clients = cluster.clients();
            let mut watches = Vec::new();
            for client in &clients {
                let mut watch = Stream::open(client).await;
                watch.created(prefix("events/")).await;
                watches.push(watch);
            }
            let old = revision(clients[0].put(&key(0), "old").await.expect("a put").header.as_ref());
            let Ended { status, output } = partition(&cluster, &["rule", "add", "events/=keys"]);
            assert!(!status.success() && output.contains("a key begins with"), "{output}");
            clients[1].delete(&key(0)).await.expect("a delete");
            assert_eq!(places(&cluster), 1);
            let Ended { status, output } = partition(&cluster, &["rule", "add", "events/=keys"]);
            assert!(status.success(), "{output}");
            for again in [&["rule", "add", "events/=keys"][..], &["rule", "list"]] {
                let Ended { status, output } = partition(&cluster, again);
                assert!(status.success() && output.contains("events/=keys"), "{output}");
            }
            assert!(places(&cluster) > 4);

            // Through all members, which know of the rule by now or find out.
            for number in 0..20 {
                clients[number % 3].put(&key(number), "new").await.expect("a put");
            }
            for (client, watch) in clients.iter().zip(&mut watches) {
                assert_eq!((count(client, 0).await, count(client, old).await), (20, 1));
                assert_eq!(client.get(&key(7)).await.expect("a read").count, 1);
                let past = RangeRequest { revision: old, ..get_request(&key(0)) };
                assert_eq!(client.range(past).await.expect("the past").kvs[0].value, "old");
                let events = watch.events(22).await;
                assert!(revisions(&events).is_sorted(), "{:?}", revisions(&events));
            }

            write_beside_the_past(&clients[0], RangeRequest { revision: old, ..get_request(&key(0)) }).await;

            // What was agreed on outlives everybody.
            (0..3).for_each(|at| cluster.kill(at));
            (0..3).for_each(|at| cluster.restart(at));
            cluster.wait_ready().await;
            assert!(places(&cluster) > 4);
            assert_eq!(count(&cluster.client(2), 0).await, 20);
            for (wrong, says) in
                [("sinew-jobs/=keys", "where jobs are kept"), ("events/=2", "are for the same keys"), ("events", "=")]
            {
                let Ended { status, output } = partition(&cluster, &["rule", "add", wrong]);
                assert!(!status.success() && output.contains(says), "{wrong}: {output}");
            }
        });
    }

    /// Rules come a little earlier each time: at first behind the writers, then between them, at last before them. Some
    /// write in transactions that have to wait for each other.
    #[test]
    #[ignore = "slow"]
    fn keys_written_while_a_rule_is_added_stay_readable() {
        run(async {
            let cluster = Cluster::start_with(3, &SIXTEEN).await;
            let clients = cluster.clients();
            let (mut added, mut refused) = (0, 0);
            for round in 0.. {
                let write = async |member: usize| {
                    tokio::time::sleep(Duration::from_millis(15 * round)).await;
                    for nth in 0..6 {
                        let name = format!("busy{round}/{member}-{nth}");
                        let put = || async {
                            let success = if nth % 2 == 0 { vec![] } else { vec![put_op("beside", "v")] };
                            let success = success.into_iter().chain([put_op(&name, "v")]).collect();
                            let put = clients[member].txn(TxnRequest { success, ..TxnRequest::default() });
                            put.await.map_err(|status| status.to_string())
                        };
                        eventually("a put", put).await;
                    }
                };
                let command = Cli::new(["partition", "rule", "add", &format!("busy{round}/=keys"), "--endpoints"])
                    .arg(&cluster.endpoints()[round as usize % 3]);
                let add = tokio::task::spawn_blocking(|| command.run());
                let (.., ended) = tokio::join!(write(0), write(1), write(2), add);
                let Ended { status, output } = ended.expect("a command");
                assert!(status.success() || output.contains("would move keys"), "{output}");
                *(if status.success() { &mut added } else { &mut refused }) += 1;
                for client in &clients {
                    let found = client.range(prefix_request(&format!("busy{round}/"))).await.expect("a read");
                    assert_eq!(found.count, 18, "{round}: {output}");
                    for kv in found.kvs {
                        let name = String::from_utf8_lossy(&kv.key);
                        assert_eq!(client.get(&name).await.expect("a read").count, 1, "{name}: {output}");
                    }
                }
                if round >= 13 && added > 0 && refused > 0 {
                    break;
                }
                assert!(round < 50, "{added} rules were added, {refused} refused");
            }
        });
    }
}
