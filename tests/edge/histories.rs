//! Edges whose upstream is replaced by a cluster with the same cluster ID, which no sample distinguishes from it.

use serde_json::Value;

use crate::support::client::put;
use crate::support::cluster::Cluster;
use crate::support::edge::{Edge, Mode, Relay, read};
use crate::support::history_id::{history_id, replace_data};
use crate::support::scenario::run;

const FOLLOWING: &str = "sinew_edge_following";
const LOADS: &str = "sinew_edge_loads_total";

/// Writes a history that differs from the others only in the value of its first change, and not in its last change.
async fn fill(cluster: &Cluster, value: &str) {
    put(&cluster.client(0), "first", value).await;
    put(&cluster.client(0), "last", "same").await;
}

/// Checks the copy once the edge follows its upstream.
async fn check(edge: &Edge, expected: &str) {
    edge.wait_metric(FOLLOWING, |following| following == 1.0).await;
    assert_eq!(read(&edge.client(), "eventual", "first").await.expect("a read").value, expected);
}

/// Stops an edge, and leaves its directory as release 0.4 would. Returns the history ID that it had.
fn remove_history(edge: &mut Edge) -> Option<u64> {
    edge.kill();
    let path = edge.data_dir().join("EDGE");
    let mut record: Value = serde_json::from_slice(&std::fs::read(&path).expect("a record")).expect("JSON");
    let history = record.as_object_mut().expect("an object").remove("history");
    std::fs::write(path, record.to_string()).expect("a writable file");
    history?.as_u64()
}

#[test]
fn a_running_edge_and_a_restarted_one_behind_it_load_the_new_history() {
    run(async {
        let mut cluster = Cluster::start_with(1, &["--partitions", "1"]).await;
        fill(&cluster, "old").await;
        let relay = Relay::to(cluster.nodes[0].endpoint()).await;
        let near = Edge::start(&relay.endpoint, &[]).await;
        let mut far = Edge::start(&near.endpoint(), &[]).await;
        far.kill();
        relay.set(Mode::Cut);
        near.wait_metric(FOLLOWING, |following| following == 0.0).await;
        replace_data(&mut cluster, None).await;
        fill(&cluster, "new").await;
        relay.set(Mode::Open);
        check(&near, "new").await;
        far.restart();
        check(&far, "new").await;
        assert_eq!(remove_history(&mut far), Some(history_id(&cluster.client(0)).await.get()));
    });
}

#[test]
fn a_copy_without_a_history_id_is_kept_only_if_all_its_pairs_match() {
    run(async {
        let mut cluster = Cluster::start_with(1, &["--partitions", "1"]).await;
        fill(&cluster, "old").await;
        let mut edge = Edge::start(&cluster.nodes[0].endpoint(), &[]).await;
        let history = remove_history(&mut edge);
        edge.restart();
        check(&edge, "old").await;
        assert_eq!(edge.metric(LOADS).await, 0.0);
        assert_eq!(remove_history(&mut edge), history);

        replace_data(&mut cluster, None).await;
        fill(&cluster, "new").await;
        edge.restart();
        check(&edge, "new").await;
    });
}
