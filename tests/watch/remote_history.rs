//! The traffic of a watch that reads its history from other nodes.

mod slow {
    use std::sync::atomic::Ordering;

    use futures_util::future::join_all;

    use crate::support::client::{prefix_request, put};
    use crate::support::cluster::Cluster;
    use crate::support::proxy::Network;
    use crate::support::scenario::{run, say, seed};
    use crate::support::watch::{Stream, from, prefix, revisions};

    const KEYS: usize = 1200;
    const VALUE_BYTES: usize = 2500;

    fn key(number: usize) -> String {
        format!("k{number:04}")
    }

    /// Writes each key once, in order. A list then transfers what a watch needs: the pairs of the other nodes.
    async fn check(flags: &[&str], ranges: usize) {
        let mut cluster = Cluster::prepare(4, &[flags, &["--replication-factor=1"]].concat());
        let network = Network::between(&mut cluster, &mut seed(834)).await;
        for at in 0..4 {
            cluster.restart(at);
        }
        cluster.wait_ready().await;
        cluster.settled().await;
        for nth in 1..ranges {
            cluster.succeeds(0, &["partition", "split", "--at", &key(nth * KEYS / ranges)]).await;
        }
        cluster.settled().await;
        let client = cluster.client(0);
        let mut written = Vec::new();
        for keys in (0..KEYS).map(key).collect::<Vec<_>>().chunks(20) {
            written.extend(join_all(keys.iter().map(|key| put(&client, key, vec![0; VALUE_BYTES]))).await);
        }
        written.sort_unstable();

        let take_bytes = || network.counts().call_bytes.swap(0, Ordering::Relaxed) as f64;
        take_bytes();
        assert_eq!(client.range(prefix_request("k")).await.expect("a list").kvs.len(), KEYS);
        let listed = take_bytes();
        let share = listed / (KEYS * VALUE_BYTES) as f64;
        assert!((0.5..1.1).contains(&share), "the list has transferred {share} of the values");
        let mut stream = Stream::open(&client).await;
        stream.created(from(written[0], prefix("k"))).await;
        assert_eq!(revisions(&stream.events(KEYS).await), written);
        let ratio = take_bytes() / listed;
        say(&format!("{ratio:.2} bytes for each byte of remote history"));
        assert!(ratio <= 1.5, "{ratio} bytes for each byte of remote history");
    }

    #[test]
    #[ignore = "slow"]
    fn the_history_of_12_ranges_is_fetched_once() {
        run(check(&["--partitions=1"], 12));
    }

    #[test]
    #[ignore = "slow"]
    fn the_history_of_128_hashed_partitions_is_fetched_once() {
        run(check(&["--partitions=128", "--partition-rule==keys"], 1));
    }
}
