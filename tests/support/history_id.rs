//! Reads history IDs, and gives a cluster another history under the same cluster ID.

use api::sinew::v1::replication_client::ReplicationClient;
use api::sinew::v1::{ReplicationStatusRequest, ReplicationStatusResponse};
use base::HistoryId;

use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::commands::{done, restore_words};
use crate::support::scenario::eventually;

/// The state of replication, from a linearizable read.
pub(crate) async fn replication_status(client: &Client) -> ReplicationStatusResponse {
    eventually("the state of replication", || async {
        let request = ReplicationStatusRequest { linearizable: true };
        let response = ReplicationClient::new(client.channel()).status(request).await;
        response.map(tonic::Response::into_inner).map_err(|status| status.to_string())
    })
    .await
}

/// The history ID, which the first successful response must have.
pub(crate) async fn history_id(client: &Client) -> HistoryId {
    HistoryId::new(replication_status(client).await.history_id).expect("a history ID")
}

/// Deletes the data of a cluster of one, and starts it with the same flags: from a snapshot, or else empty.
pub(crate) async fn replace_data(cluster: &mut Cluster, snapshot: Option<&str>) {
    cluster.kill(0);
    std::fs::remove_dir_all(&cluster.nodes[0].data_dir).expect("a data directory");
    if let Some(file) = snapshot {
        done(&restore_words(file, &cluster.nodes[0]));
    }
    cluster.restart(0);
    cluster.wait_ready().await;
}
