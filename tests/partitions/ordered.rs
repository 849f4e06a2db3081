//! Partitions that are key ranges: `sinew partition split --at`, and the requests that span them.

use api::etcdserverpb::{DeleteRangeRequest, RangeRequest, WatchCreateRequest};

use crate::support::client::{Client, put};
use crate::support::cluster::Cluster;
use crate::support::metrics::metrics;
use crate::support::scenario::{eventually, run};
use crate::support::watch::{Stream, events_through, from, revisions};

/// Four keys in each of the ranges below `f`, below `m`, and from there on.
const KEYS: [&str; 12] = ["a/1", "a/2", "b", "e/1", "f", "f/1", "k/1", "k/2", "m", "m/1", "n", "p/1"];

/// The keys, the count and `more`.
async fn list(client: &Client, key: &str, range_end: &str, limit: i64) -> (Vec<String>, i64, bool) {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    let request = RangeRequest { key, range_end, limit, ..Default::default() };
    let attempt = || async { client.range(request.clone()).await.map_err(|status| status.to_string()) };
    let response = eventually("a range", attempt).await;
    let keys = response.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect();
    (keys, response.count, response.more)
}

fn span(key: &'static str, range_end: &'static str) -> WatchCreateRequest {
    WatchCreateRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
}

async fn split_twice(cluster: &Cluster) {
    for (arguments, code, reason) in [
        (&["--at="][..], 1, "no key is below"),
        (&["--at=sinew-jobs/0/"], 1, "under sinew-jobs/"),
        (&["--at=m", "--into=2"], 2, "cannot be used with"),
        (&[], 2, "--rule"),
    ] {
        let ran = cluster.command(0, &[&["partition", "split"], arguments].concat()).await;
        assert!(ran.code == Some(code) && ran.err.contains(reason), "{arguments:?}: {ran:?}");
    }
    let checked = cluster.succeeds(0, &["partition", "split", "--at=m", "--dry-run"]).await;
    assert!(checked.contains("partition 0: split into 2"), "{checked}");
    cluster.succeeds(0, &["partition", "split", "--at=m", "--replication-factor=1"]).await;
    cluster.succeeds(0, &["partition", "split", "--at=f"]).await;
    assert!(cluster.succeeds(0, &["partition", "split", "--at=m"]).await.contains("already has 3 partitions"));

    let shown = cluster.succeeds(0, &["partition", "show", "e", "f", "m"]).await;
    let expected = [r#"3, below "f""#, r#"4, from "f" below "m""#, r#"2, from "m""#];
    assert!(shown.lines().zip(expected).all(|(line, range)| line.ends_with(range)), "{shown}");
    let listed = cluster.succeeds(0, &["partition", "list"]).await;
    assert!(listed.contains(r#"from "f" below "m""#) && listed.ends_with("the keys of a range\n"), "{listed}");
    let grown = cluster.command(0, &["partition", "grow", "--to=6", "--dry-run"]).await;
    assert!(grown.err.contains("this hashes ordered keys"), "{grown:?}");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn requests_involve_only_the_ranges_that_they_overlap() {
        run(async {
            let mut cluster = Cluster::start_with(3, &["--partitions=1"]).await;
            let mut early = Stream::open(&cluster.client(0)).await;
            early.created(span("a", "zz")).await;
            let mut written = Vec::new();
            for key in KEYS {
                written.push(put(&cluster.client(0), key, "v").await);
            }
            split_twice(&cluster).await;
            let is_spread =
                |listed: &api::sinew::v1::ListNodesResponse| listed.nodes.iter().all(|node| node.replicas == 1);
            cluster.wait_placement("each node has one partition", is_spread).await;
            // The partitions are listed by number, so the first is that from "m" on.
            let victim = cluster.holders().await.leaders[0];

            for client in cluster.clients() {
                for (first, limit) in [(0, 0), (0, 3), (0, 4), (2, 7), (3, 9), (6, 1)] {
                    let rest = &KEYS[first..];
                    let page = if limit == 0 { rest } else { &rest[..limit] };
                    let (keys, count, more) = list(&client, rest[0], "q", limit as i64).await;
                    assert_eq!(
                        (&keys[..], count, more),
                        (
                            &page.iter().map(|key| (*key).to_owned()).collect::<Vec<_>>()[..],
                            rest.len() as i64,
                            page != rest
                        )
                    );
                }
            }
            // Whichever node is called, one partition serves the range, and one replica applies the delete.
            let totals = async |name, label| {
                let mut sum = 0.0;
                for at in 0..3 {
                    sum += metrics(&cluster, at).await.values(name, label).iter().sum::<f64>();
                }
                sum
            };
            let counts = async || {
                (
                    totals("sinew_remote_calls_total", "\"read\"").await,
                    totals("sinew_txn_total", "").await,
                    totals("sinew_commands_applied_total", "").await,
                )
            };
            let before = counts().await;
            for client in cluster.clients().iter().cycle().take(30) {
                list(client, "k/", "k0", 50).await;
                let delete = DeleteRangeRequest { key: "c/".into(), range_end: "c0".into(), prev_kv: false };
                client.kv().delete_range(delete).await.expect("a delete");
            }
            let after = counts().await;
            let (calls, transactions, entries) = (after.0 - before.0, after.1 - before.1, after.2 - before.2);
            assert!(calls <= 36.0 && transactions == 0.0 && entries < 60.0, "{calls}, {transactions}, {entries}");

            written.push(put(&cluster.client(0), "z", "v").await);
            assert_eq!(revisions(&events_through(&mut early, written[KEYS.len()]).await), written);

            cluster.kill(victim);
            let client = cluster.client((victim + 1) % 3);
            assert_eq!(list(&client, "b", "k/2", 0).await.1, 5);
            let mut lower = Stream::open(&client).await;
            lower.created(from(written[0], span("a", "m"))).await;
            let delete = DeleteRangeRequest { key: "e".into(), range_end: "g".into(), prev_kv: false };
            let attempt =
                || async { client.kv().delete_range(delete.clone()).await.map_err(|status| status.to_string()) };
            eventually("a delete over two ranges", attempt).await;
            let events = lower.events(8 + 3).await;
            let deleted: Vec<_> = events[8..].iter().filter_map(|event| Some(&event.kv.as_ref()?.key[..])).collect();
            assert_eq!(deleted, [&b"e/1"[..], b"f", b"f/1"]);
        });
    }
}
