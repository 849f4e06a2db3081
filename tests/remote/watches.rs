//! Watches through a member that holds no replica: it follows the partitions through its feed.

use std::time::Instant;

use api::etcdserverpb::TxnRequest;

use crate::support::client::{Client, compact, prefix_request, put_op, revision};
use crate::support::cluster::Cluster;
use crate::support::metrics::metrics;
use crate::support::scenario::{eventually, run};
use crate::support::watch::{Stream, events_through, from, key, prefix, revisions, shorts};

/// Writes these keys at one revision. An attempt with an unknown outcome may write them at an earlier one too.
async fn write(client: &Client, keys: &[String]) -> i64 {
    let txn = TxnRequest { success: keys.iter().map(|key| put_op(key, "v")).collect(), ..Default::default() };
    let attempt = || async { client.txn(txn.clone()).await.map_err(|status| status.to_string()) };
    revision(eventually("a write", attempt).await.header.as_ref())
}

async fn feed_calls(cluster: &Cluster, at: usize) -> u64 {
    metrics(cluster, at).await.values("sinew_remote_calls_total", "service=\"feed\"").iter().sum::<f64>() as u64
}

#[test]
fn watches_that_arrive_together_share_their_messages() {
    const WATCHES: u64 = 1000;
    run(async {
        let cluster = Cluster::start_with(2, &["--partitions=2", "--replication-factor=1"]).await;
        cluster.set_drained(1, true).await;
        let mut stream = Stream::open(&cluster.client(1)).await;
        stream.created(key("first")).await;
        let sent = || async { metrics(&cluster, 1).await.values("sinew_peer_sent_messages_total", "")[0] as u64 };
        let before = sent().await;
        (0..WATCHES).for_each(|number| stream.create(key(&format!("w{number}/k"))));
        stream.cancel(0);
        for id in 1..=WATCHES {
            let created = stream.next().await;
            assert!(created.created && !created.canceled && created.watch_id.cast_unsigned() == id, "{created:?}");
        }
        assert!(stream.next().await.canceled);
        let messages = sent().await - before;
        // On its own, each takes at least one. A busy machine makes the batches smaller.
        assert!(messages < WATCHES / 2, "{messages} messages");
        write(&cluster.client(0), &["w999/k".to_owned()]).await;
        assert_eq!(stream.next().await.watch_id.cast_unsigned(), WATCHES);
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_watch_reports_every_write_after_the_headers_of_its_call() {
        run(async {
            let cluster = Cluster::start_with(2, &["--partitions=2", "--replication-factor=1"]).await;
            for round in 0..200 {
                let mut stream = Stream::open_with(&cluster.client(round % 2), prefix("w")).await;
                let written = write(&cluster.client(round / 2 % 2), &[format!("w{round}/k")]).await;
                let created = stream.next().await;
                assert!(created.created && revision(created.header.as_ref()) < written, "{created:?} after {written}");
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_member_without_replicas_serves_watches_while_a_holder_is_killed() {
        run(async {
            let flags = ["--partitions=2", "--replication-factor=3", "--client-threads=2"];
            let mut cluster = Cluster::start_with(4, &flags).await;
            let leader = cluster.set_drained(3, true).await.leaders[0];
            let client = cluster.client(3);
            // These directories are in both partitions.
            let keys: Vec<_> = (0..8).map(|number| format!("w{number}/k")).collect();
            let start = write(&client, &["start".to_owned()]).await + 1;
            let (mut all, mut one) = (Stream::open(&client).await, Stream::open(&client).await);
            all.created(from(start, prefix("w"))).await;
            one.created(from(start, key(&keys[0]))).await;

            let (mut written, mut seen) = (Vec::new(), Vec::new());
            for round in 0..2 {
                for key in keys.chunks(1).chain([&keys[..]]) {
                    written.push((write(&client, key).await, key.len()));
                }
                seen.extend(events_through(&mut all, written.last().expect("a write").0).await);
                if round == 0 {
                    cluster.kill(leader);
                }
            }
            let (found, last) = (revisions(&seen), written.last().expect("a write").0);
            assert!(found.is_sorted(), "{found:?}");
            for (revision, count) in &written {
                assert_eq!(found.iter().filter(|found| *found == revision).count(), *count, "at {revision}: {found:?}");
            }
            let of_one: Vec<_> = shorts(&seen).into_iter().filter(|event| event.starts_with(&keys[0])).collect();
            assert_eq!(shorts(&events_through(&mut one, last).await), of_one);

            // History has the same events in the same order, and agrees with the store.
            let mut replay = Stream::open(&client).await;
            replay.created(from(start, prefix("w"))).await;
            assert_eq!(shorts(&events_through(&mut replay, last).await), shorts(&seen));
            let stored = eventually("a read", || async {
                client.range(prefix_request("w")).await.map_err(|status| status.to_string())
            });
            assert!(stored.await.kvs.iter().all(|kv| seen.iter().any(|event| event.kv.as_ref() == Some(kv))));

            // Progress covers writes to other keys.
            let elsewhere = write(&client, &["other".to_owned()]).await;
            for stream in [&mut all, &mut one] {
                stream.request_progress();
                let progress = stream.next().await;
                assert!(progress.events.is_empty() && revision(progress.header.as_ref()) >= elsewhere, "{progress:?}");
            }

            // A compaction cancels a watch from the past, and none that is up to date.
            compact(&client, elsewhere).await;
            replay = Stream::open(&client).await;
            replay.created(from(start, key(&keys[0]))).await;
            let end = replay.next().await;
            assert_eq!((end.canceled, end.compact_revision), (true, elsewhere), "{end:?}");
            let last = write(&client, &keys[..1]).await;
            for stream in [&mut all, &mut one] {
                assert_eq!(revisions(&events_through(stream, last).await).last(), Some(&last));
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn the_calls_between_members_grow_neither_with_the_watching_clients_nor_with_idle_partitions() {
        const CLIENTS: u64 = 100;
        const WRITES: u64 = 20;
        run(async {
            let flags = ["--partitions=2", "--replication-factor=1", "--client-threads=2"];
            let cluster = Cluster::start_with(3, &flags).await;
            let at = cluster.holders().await.empty[0];
            let (client, keys) = (cluster.client(at), ["w/k".to_owned()]);
            write(&client, &keys).await;
            let mut streams = Vec::new();
            for _ in 0..CLIENTS {
                // Connections of their own, so that all client threads have watches.
                let mut stream = Stream::open(&cluster.client(at)).await;
                stream.created(key(&keys[0])).await;
                streams.push(stream);
            }
            let (started, before) = (Instant::now(), feed_calls(&cluster, at).await);
            for _ in 0..WRITES {
                let last = write(&client, &keys).await;
                for stream in &mut streams {
                    events_through(stream, last).await;
                }
            }
            // One call for each write. Otherwise there is one per second, or five while the holder knows no leader.
            let calls = feed_calls(&cluster, at).await - before;
            let idle = 5 * (started.elapsed().as_secs() + 1);
            assert!((WRITES - 1..=2 * WRITES + idle).contains(&calls), "{calls} calls for {WRITES} writes");

            // A watch of a prefix also waits for the other partition, which takes two more calls unless it counts as
            // idle.
            drop(streams);
            let mut all = Stream::open(&client).await;
            all.created(prefix("w")).await;
            let (started, before) = (Instant::now(), feed_calls(&cluster, at).await);
            for _ in 0..5 * WRITES {
                events_through(&mut all, write(&client, &keys).await).await;
            }
            let calls = feed_calls(&cluster, at).await - before;
            let idle = 10 * (started.elapsed().as_secs() + 1);
            assert!(calls <= 7 * WRITES + idle, "{calls} calls for {} writes", 5 * WRITES);
        });
    }
}
