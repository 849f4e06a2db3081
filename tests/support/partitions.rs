//! Partition layouts for test clusters, and the commands that change and report them.

use serde_json::Value;

use crate::support::background::Ran;
use crate::support::cluster::Cluster;
use crate::support::metrics::metrics;
use crate::support::scenario::eventually;

/// Flags of members that spread each key by itself.
pub(crate) const SIXTEEN: [&str; 4] = ["--partitions", "16", "--partition-rule", "=keys"];

/// With three members, two hold one partition each, and the third holds none.
pub(crate) const ABSENT_REPLICAS: [&str; 2] = ["--partitions=2", "--replication-factor=1"];

/// Keys in ascending order, some in each partition.
pub(crate) fn keys(prefix: &str) -> Vec<String> {
    (0..10).map(|number| format!("{prefix}{number}/key")).collect()
}

/// Repeats a command until it succeeds. A new cluster refuses it until it has raised its version.
pub(crate) async fn partition(cluster: &Cluster, at: usize, arguments: &[&str]) -> Ran {
    eventually("sinew partition", || async {
        let ran = cluster.command(at, &[&["partition"], arguments].concat()).await;
        if ran.code == Some(0) { Ok(ran) } else { Err(format!("{ran:?}")) }
    })
    .await
}

/// The number of the partition that holds a key.
pub(crate) async fn partition_of(cluster: &Cluster, at: usize, key: &str) -> String {
    let shown = partition(cluster, at, &["show", key, "-w", "json"]).await.out;
    serde_json::from_str::<Value>(&shown).expect("JSON")[0]["partition"].to_string()
}

pub(crate) async fn wait_for_removal(cluster: &Cluster) {
    for at in cluster.running() {
        eventually("the retired groups are removed", || async {
            let retired = metrics(cluster, at).await.values("sinew_groups_retired", "");
            if retired == [0.0] { Ok(()) } else { Err(format!("{retired:?}")) }
        })
        .await;
    }
}
