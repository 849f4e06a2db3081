//! The traffic and the memory of watches that read their history from other nodes.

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

mod soak {
    use futures_util::future::join_all;

    use crate::support::client::put;
    use crate::support::cluster::Cluster;
    use crate::support::scenario::{run, say};
    use crate::support::watch::{Stream, from, prefix, revisions};

    const WATCHES: usize = 1000;
    const WATCHES_PER_CONNECTION: usize = 100;
    /// Each watch reads 1.5 MB, so that all of them would fetch twice the limit ahead if they could.
    const KEYS: usize = 100;
    const VALUE_BYTES: usize = 15_000;
    const LIMIT_MIB: usize = 256;

    #[test]
    #[ignore = "soak"]
    fn a_thousand_watches_catch_up_within_the_memory_limit() {
        run(async {
            let limit = format!("--memory-limit={LIMIT_MIB}MiB");
            let flags = [&limit, "--replication-factor=1", "--partitions=16", "--partition-rule==keys"];
            let cluster = Cluster::start_with(4, &flags).await;
            cluster.settled().await;
            let clients: Vec<_> = (0..WATCHES / WATCHES_PER_CONNECTION).map(|_| cluster.client(0)).collect();
            let mut written = Vec::new();
            for number in 0..KEYS {
                written.push(put(&clients[0], &format!("k{number:03}"), vec![7; VALUE_BYTES]).await);
            }
            // The watches of one stream would take turns.
            let streams = join_all(clients.iter().cycle().take(WATCHES).map(Stream::open)).await;
            let catch_up = async |mut stream: Stream| {
                stream.created(from(written[0], prefix("k"))).await;
                let mut received = Vec::new();
                while received.len() < KEYS {
                    let response = stream.next().await;
                    assert!(!response.canceled, "{response:?}");
                    received.extend(revisions(&response.events));
                }
                assert_eq!(received, written);
            };
            join_all(streams.into_iter().map(catch_up)).await;
            let peaks_mib = [0, 1, 2, 3].map(|at| cluster.peak_resident_bytes(at) >> 20);
            say(&format!("the nodes have used {peaks_mib:?} MiB"));
            assert!(peaks_mib.iter().all(|peak| *peak < LIMIT_MIB), "{peaks_mib:?} MiB");
        });
    }
}
