//! Requests that are in progress on a member continue while its replicas leave and return.

use api::etcdserverpb::{AlarmRequest, RangeRequest};

use crate::support::client::{Client, compact, prefix_request, rest_of, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::prints;
use crate::support::contention::Contended;
use crate::support::scenario::{eventually, run};
use crate::support::watch::{Stream, events_through, from, key, prefix, revisions};

/// The first chunk of a stream has ten keys, and the others are limited by their size.
const LARGE_KEYS: usize = 24;
/// The values exceed the buffers between server and client, so a stream that is not read remains unfinished.
const LARGE_VALUE_BYTES: usize = 900_000;

async fn put(client: &Client, key: &str) -> i64 {
    revision(client.put(key, "v").await.expect("a put").header.as_ref())
}

/// The revision of the last write that a list of the written keys returns.
async fn last_listed(client: &Client, serializable: bool) -> Option<i64> {
    let read = client.range(RangeRequest { serializable, ..prefix_request("w") }).await.expect("a read");
    read.kvs.iter().map(|kv| kv.mod_revision).max()
}

/// Runs `change` while keys are written through `client`, which must get no error. Returns their revisions.
async fn write_during<T>(client: &Client, change: impl Future<Output = T>) -> Vec<i64> {
    let is_done = std::cell::Cell::new(false);
    let write = async {
        let (mut written, mut listed) = (Vec::new(), None);
        while !is_done.get() {
            let key = format!("w{}/key", written.len() % 8);
            written.push(put(client, &key).await);
            // While a drained leader hands over, a serializable read of several partitions may lack the last write.
            let serializable = last_listed(client, true).await;
            assert!(serializable >= listed, "revision {serializable:?} after {listed:?}");
            listed = last_listed(client, false).await;
            assert_eq!(listed, written.last().copied());
        }
        written
    };
    let change = async {
        change.await;
        is_done.set(true);
    };
    tokio::join!(write, change).0
}

mod slow {
    use super::*;

    /// The cluster starts unmanaged, so the member also changes from its own replicas to its feed.
    #[test]
    #[ignore = "slow"]
    fn watches_locks_and_streams_continue_while_replicas_leave_and_return() {
        run(async {
            let cluster =
                Cluster::start_with(4, &["--partitions=4", "--client-threads=2", "--corrupt-check-time=1s"]).await;
            let (client, other) = (cluster.client(0), cluster.client(1));
            let mut idle = Stream::open(&client).await;
            idle.created(key("idle/key")).await;
            for number in 0..LARGE_KEYS {
                client.put(&format!("large/{number:02}"), vec![number as u8; LARGE_VALUE_BYTES]).await.expect("a put");
            }
            let start = put(&client, "large/last").await;
            compact(&client, start).await;
            let mut all = Stream::open(&cluster.client(0)).await;
            all.created(from(start + 1, prefix("w"))).await;
            let leases = (other.grant(600).await.expect("a lease"), client.grant(600).await.expect("a lease"));
            let lock = Contended::new("lock".to_owned(), (&other, leases.0), (&client, leases.1)).await;
            let limited = RangeRequest { limit: LARGE_KEYS as i64, ..prefix_request("large/") };
            let chunks = cluster.client(0).kv().range_stream(limited).await.expect("a stream").into_inner();
            put(&client, "large/later").await;

            prints(&cluster.endpoints()[1], &["node", "set", "--replication-factor=3", "--no-wait"], "");
            let mut written = write_during(&client, cluster.set_drained(0, true)).await;
            let streamed = rest_of(chunks).await;
            assert!(streamed.kvs.iter().map(|kv| usize::from(kv.value[0])).eq(0..LARGE_KEYS));
            assert_eq!((streamed.count, streamed.more), (LARGE_KEYS as i64 + 1, true));
            lock.unlock(&other).await;
            written.extend(write_during(&client, cluster.set_drained(0, false)).await);

            assert_eq!(revisions(&events_through(&mut all, *written.last().expect("a write")).await), written);
            let last = put(&other, "idle/key").await;
            assert_eq!(revisions(&events_through(&mut idle, last).await), [last]);
            let alarms = eventually("the alarms", || async {
                client.maintenance().alarm(AlarmRequest::default()).await.map_err(|status| status.to_string())
            });
            assert_eq!(alarms.await.into_inner().alarms, []);
        });
    }
}
