//! Reads a member's `/metrics`.

use crate::support::cluster::Cluster;
use crate::support::http;
use crate::support::scenario::eventually;

pub(crate) async fn metrics(cluster: &Cluster, at: usize) -> Metrics {
    let port = cluster.nodes[at].client_port;
    let response = tokio::task::spawn_blocking(move || http::get(port, "/metrics")).await.expect("a thread");
    Metrics(response.expect("an answer").1)
}

pub(crate) struct Metrics(pub(crate) String);

/// Waits until the leader has compacted its log so far that a member needs a snapshot if it stopped near the start.
pub(crate) async fn wait_log_compacted(cluster: &Cluster, leader: usize) {
    /// Above the first entries of a test, and the large ones that are in flight to a paused follower.
    const INDEX: f64 = 30.0;
    eventually("the leader compacts its log", || async {
        let first = metrics(cluster, leader).await.values("sinew_log_first_index", "");
        if first.iter().any(|first| *first > INDEX) { Ok(()) } else { Err(format!("it starts at {first:?}")) }
    })
    .await;
}

impl Metrics {
    /// The values of all series of that name whose labels contain `label`.
    pub(crate) fn values(&self, name: &str, label: &str) -> Vec<f64> {
        let series = self.0.lines().filter_map(|line| line.strip_prefix(name));
        let series = series.filter(|rest| rest.starts_with([' ', '{']) && rest.contains(label));
        series.map(|rest| rest.rsplit(' ').next().expect("a value").parse().expect("a number")).collect()
    }

    pub(crate) fn sum(&self, name: &str) -> f64 {
        self.values(name, "").iter().sum()
    }
}

/// The cross-partition transactions that the running nodes have committed for their clients.
pub(crate) fn committed(cluster: &Cluster) -> u64 {
    total(cluster, "sinew_txn_total{outcome=\"committed\"} ")
}

fn total(cluster: &Cluster, series: &str) -> u64 {
    let count = |at: usize| {
        let (_, metrics) = http::get(cluster.nodes[at].client_port, "/metrics").ok()?;
        metrics.lines().find_map(|line| line.strip_prefix(series)?.parse::<u64>().ok())
    };
    cluster.running().into_iter().filter_map(count).sum()
}

/// Resident memory of the node, as it says itself.
pub(crate) async fn resident_bytes(port: u16) -> u64 {
    let text = tokio::task::spawn_blocking(move || http::get(port, "/metrics")).await.expect("a thread");
    let (_, text) = text.expect("metrics");
    let line = text.lines().find_map(|line| line.strip_prefix("process_resident_memory_bytes "));
    line.and_then(|bytes| bytes.parse().ok()).expect("a number")
}
