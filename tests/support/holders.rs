//! Finds out which nodes of a test cluster hold which partitions, and changes that.

use api::sinew::v1::DrainNodeRequest;
use api::sinew::v1::nodes_client::NodesClient;

use crate::support::cluster::Cluster;
use crate::support::scenario::eventually;

/// A settled placement. Nodes are positions in the cluster, and the first partition is at index 0.
#[derive(Debug)]
pub(crate) struct Holders {
    pub(crate) leaders: Vec<usize>,
    /// The nodes that lack each partition.
    pub(crate) absent: Vec<Vec<usize>>,
    /// The nodes that hold no partition.
    pub(crate) empty: Vec<usize>,
}

impl Cluster {
    /// Waits until the placement has settled, and returns it.
    pub(crate) async fn holders(&self) -> Holders {
        let listed = self.settled().await;
        let position = |id: u64| {
            let name = &listed.nodes.iter().find(|node| node.id == id).expect("a member").name;
            self.nodes.iter().position(|node| node.name == *name).expect("a node of the test")
        };
        let absent = |voters: &[u64]| {
            listed.nodes.iter().filter(|node| !voters.contains(&node.id)).map(|node| position(node.id)).collect()
        };
        Holders {
            absent: listed.partitions.iter().map(|partition| absent(&partition.voters)).collect(),
            leaders: listed.partitions.iter().map(|partition| position(partition.leader)).collect(),
            empty: listed.nodes.iter().filter(|node| node.replicas == 0).map(|node| position(node.id)).collect(),
        }
    }

    /// Drains a node or cancels that, and waits until the placement has settled.
    pub(crate) async fn set_drained(&self, at: usize, is_drained: bool) -> Holders {
        let request = DrainNodeRequest { node: self.nodes[at].name.clone(), cancel: !is_drained, dry_run: false };
        eventually("the drain is changed", || async {
            NodesClient::new(self.client(at).channel())
                .drain(request.clone())
                .await
                .map_err(|status| status.to_string())
        })
        .await;
        self.wait_placement("the replicas move", |listed| {
            listed.nodes.iter().any(|node| node.name == self.nodes[at].name && (node.replicas == 0) == is_drained)
        })
        .await;
        self.holders().await
    }
}
