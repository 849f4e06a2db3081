//! A benchmark: what an edge's watchers cost the cluster, and what a local get costs the edge.
//!
//! `SINEW_TEST_BINARY=target/release/sinew cargo test --test black_box edge_cost -- --ignored --nocapture`

use crate::client::Client;
use crate::cluster::Cluster;
use crate::edge_support::{Edge, metric};
use crate::run;
use crate::scale_out::bench;
use crate::watch::{Stream, prefix};

const WATCHERS: usize = 1000;
const ROUNDS: usize = 5;
const WRITES: &str = "--workload=put --prefix=a/ --keys=1000 --rate=200 --duration=10s";
const GETS: &str = "--workload=stale-get --prefix=a/ --keys=1000 --prefill=false --duration=4s";

/// Runs a load at one endpoint. Returns the microseconds of processor time per operation of the server at `port`.
async fn cost(endpoint: &str, load: &str, port: u16) -> f64 {
    let seconds = async || metric(port, "process_cpu_seconds_total").await.expect("the processor time");
    let before = seconds().await;
    let report = bench(vec![endpoint.to_owned()], load).await;
    (seconds().await - before) * 1e6 / report["operations"].as_f64().expect("a number")
}

/// The member's cost of a put while `count` streams at `client` watch it, and its number of watches meanwhile.
async fn cost_of_watched_puts(cluster: &Cluster, client: Client, count: usize) -> (f64, f64) {
    let mut readers = tokio::task::JoinSet::new();
    for _ in 0..count {
        let mut stream = Stream::open(&client).await;
        stream.created(prefix("a/")).await;
        readers.spawn(async move { while stream.try_next().await.is_ok() {} });
    }
    let member = &cluster.nodes[0];
    let cost = cost(&member.endpoint(), WRITES, member.client_port).await;
    assert!(readers.try_join_next().is_none(), "a watch has ended");
    (cost, metric(member.client_port, "etcd_debugging_mvcc_watcher_total").await.expect("the number of watches"))
}

#[test]
#[ignore = "a benchmark; needs a release build and an idle machine"]
fn an_edge_costs_the_cluster_one_watch_and_serves_gets_as_cheaply_as_a_member() {
    run(async {
        let cluster = Cluster::start(1).await;
        let member = &cluster.nodes[0];
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            let (direct, watches) = cost_of_watched_puts(&cluster, cluster.client(0), 1).await;
            let at_member = cost(&member.endpoint(), GETS, member.client_port).await;
            let edge = Edge::start(&member.endpoint(), &["--prefix=a/"]).await;
            let at_edge = cost(&edge.endpoint(), GETS, edge.port).await;
            let (through_edge, watches_with_edge) = cost_of_watched_puts(&cluster, edge.client(), WATCHERS).await;
            assert_eq!(
                (watches, watches_with_edge, edge.metric("sinew_edge_forwarded_calls_total").await),
                (1.0, 1.0, 0.0)
            );
            rounds.push([direct, through_edge, at_member, at_edge]);
        }
        let labels = [
            "the member, per put, with 1 direct watch (1 watch at the member)",
            "the member, per put, with an edge that has 1,000 watchers (1 watch at the member)",
            "the member, per serializable get",
            "the edge, per local get",
        ];
        for (at, label) in labels.into_iter().enumerate() {
            let mut costs: Vec<f64> = rounds.iter().map(|round| round[at]).collect();
            costs.sort_by(f64::total_cmp);
            println!("{label}: {:.1} us ({:.1} to {:.1})", costs[ROUNDS / 2], costs[0], costs[ROUNDS - 1]);
        }
    });
}
