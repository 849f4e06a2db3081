//! The memory of many watches that receive the previous values of one large delete.

mod slow {
    use api::etcdserverpb::{DeleteRangeRequest, RangeRequest, WatchCreateRequest, WatchResponse};
    use futures_util::future::join_all;

    use crate::support::client::{Client, prefix_request, put};
    use crate::support::cluster::Cluster;
    use crate::support::scenario::{TIMEOUT, eventually, run, say};
    use crate::support::watch::{Stream, from, prefix, revisions};

    const LIMIT_MIB: usize = 256;
    const VALUE_BYTES: usize = 100_000;
    /// Their values fit into a response, but not twice into the budget.
    const KEYS: usize = 150;
    const WATCHES: usize = 24;
    const SPREAD: [&str; 3] = ["--replication-factor=1", "--partitions=8", "--partition-rule==keys"];

    async fn filled(size: usize, flags: &[&str], keys: usize) -> Cluster {
        let limit = format!("--memory-limit={LIMIT_MIB}MiB");
        let cluster = Cluster::start_with(size, &[flags, &[&limit]].concat()).await;
        cluster.settled().await;
        let client = cluster.client(0).with_timeout(TIMEOUT);
        for number in 0..keys {
            put(&client, &format!("k{number:03}"), vec![7; VALUE_BYTES]).await;
        }
        cluster
    }

    async fn watch(client: &Client, start: i64) -> Stream {
        let mut stream = Stream::open(client).await;
        stream.created(WatchCreateRequest { prev_kv: true, ..from(start, prefix("k")) }).await;
        stream
    }

    async fn delete_all(cluster: &Cluster) -> i64 {
        let RangeRequest { key, range_end, .. } = prefix_request("k");
        let request = DeleteRangeRequest { key, range_end, prev_kv: false };
        let deleted = cluster.client(0).with_timeout(TIMEOUT).kv().delete_range(request).await.expect("a delete");
        deleted.into_inner().header.expect("a header").revision
    }

    fn assert_values(response: WatchResponse, revision: i64) {
        assert_eq!(revisions(&response.events), vec![revision; KEYS]);
        for event in response.events {
            assert!(event.prev_kv.expect("a previous pair").value == vec![7; VALUE_BYTES]);
        }
    }

    fn assert_cancelled(response: &WatchResponse, revision: i64) {
        assert_eq!((response.canceled, response.compact_revision), (true, revision + 1));
    }

    fn assert_within_limit(cluster: &Cluster) {
        let peaks_mib: Vec<_> = cluster.running().iter().map(|at| cluster.peak_resident_bytes(*at) >> 20).collect();
        say(&format!("the nodes have used {peaks_mib:?} MiB"));
        assert!(peaks_mib.iter().all(|peak| *peak < LIMIT_MIB), "{peaks_mib:?} MiB");
    }

    #[test]
    #[ignore = "slow"]
    fn watches_take_turns_for_deleted_values_on_other_nodes() {
        run(async {
            let cluster = filled(3, &SPREAD, KEYS).await;
            let clients: Vec<_> = [0; WATCHES].into_iter().chain([1, 2]).map(|at| cluster.client(at)).collect();
            let current = join_all(clients.iter().map(|client| watch(client, 0))).await;
            let revision = delete_all(&cluster).await;
            join_all(current.into_iter().map(async |mut stream| assert_values(stream.next().await, revision))).await;
            assert_within_limit(&cluster);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn watches_are_cancelled_if_the_deleted_values_of_all_nodes_exceed_a_response() {
        run(async {
            let cluster = filled(3, &SPREAD, 2 * KEYS).await;
            let client = cluster.client(0);
            let streams = join_all((0..WATCHES).map(|_| watch(&client, 0))).await;
            let revision = delete_all(&cluster).await;
            for mut stream in streams {
                assert_cancelled(&stream.next().await, revision);
            }
            assert_within_limit(&cluster);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn the_deleted_values_that_clients_do_not_read_are_limited() {
        run(async {
            let cluster = filled(1, &[], KEYS).await;
            let revision = delete_all(&cluster).await;
            let mut stalled = Vec::new();
            for _ in 0..WATCHES {
                stalled.push(watch(&cluster.client(0), revision).await);
            }
            let next = async || watch(&cluster.client(0), revision).await.next().await;
            eventually("a stalled client holds the memory", || async {
                let response = next().await;
                assert_within_limit(&cluster);
                if response.canceled { Ok(()) } else { Err("the watch was served".to_owned()) }
            })
            .await;

            let responses = join_all(stalled.iter_mut().map(Stream::next)).await;
            assert!(responses.iter().any(|response| !response.canceled));
            for response in responses {
                match response.canceled {
                    true => assert_cancelled(&response, revision),
                    false => assert_values(response, revision),
                }
            }
            assert_values(next().await, revision);
        });
    }
}
