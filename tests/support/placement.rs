//! Adds nodes to a test cluster with `--join`, runs client commands, and waits for the placement of replicas.

use api::sinew::v1::node::State;
use api::sinew::v1::nodes_client::NodesClient;
use api::sinew::v1::{JoinTokenRequest, ListNodesRequest, ListNodesResponse, Node};

use crate::support::background::Ran;
use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::scenario::eventually;

impl Cluster {
    /// Starts a new node that joins through the running ones, and waits until it serves. Returns its position.
    pub(crate) async fn join(&mut self, flags: &[&str]) -> usize {
        self.join_with_token(JoinTokenRequest::default(), flags).await
    }

    /// Like [`Self::join`], with the request for the node's join token.
    pub(crate) async fn join_with_token(&mut self, request: JoinTokenRequest, flags: &[&str]) -> usize {
        let token = eventually("a join token", || async {
            let mut client = NodesClient::new(self.client(self.running()[0]).channel());
            client.token(request).await.map_err(|status| status.to_string())
        });
        let token = token.await.into_inner().token;
        let peers = self.running().into_iter().map(|at| format!("127.0.0.1:{}", self.nodes[at].peer_port));
        let peers = peers.collect::<Vec<_>>().join(",");
        let at = self.prepare_node(&[&["--join", &peers, "--join-token", &token], flags].concat());
        self.restart(at);
        // The node may admit a read before it knows that it is a learner, and serve it once it has caught up. Only a
        // later read shows that it no longer is one.
        self.wait_ready().await;
        self.wait_ready().await;
        at
    }

    /// Waits until every running node reports a placement that meets `condition`, and returns the last report.
    pub(crate) async fn wait_placement(
        &self,
        what: &str,
        condition: impl Fn(&ListNodesResponse) -> bool,
    ) -> ListNodesResponse {
        eventually(what, || async {
            let mut last = Err("no node is running".to_owned());
            for at in self.running() {
                let listed = NodesClient::new(self.client(at).channel()).list(ListNodesRequest {}).await;
                let listed = listed.map_err(|status| format!("node {at}: {status}"))?.into_inner();
                if !condition(&listed) {
                    return Err(format!("node {at} reports {listed:?}"));
                }
                last = Ok(listed);
            }
            last
        })
        .await
    }

    /// Waits until no running node is joining, nothing is moving, and every partition has a leader.
    pub(crate) async fn settled(&self) -> ListNodesResponse {
        self.wait_placement("the placement settles", |listed| {
            let has_joined = |at: &usize| {
                listed.nodes.iter().any(|node| node.name == self.nodes[*at].name && node.state() != State::Joining)
            };
            let has_leaders = listed.partitions.iter().all(|partition| partition.leader != 0);
            listed.settled && has_leaders && self.running().iter().all(has_joined)
        })
        .await
    }

    /// A client command whose only endpoint is the node `at`.
    pub(crate) fn client_command(&self, at: usize, arguments: &[&str]) -> Cli {
        Cli::new(arguments).args(["--endpoints", &self.nodes[at].endpoint()])
    }

    /// Runs a client command without blocking the other tasks of the scenario.
    pub(crate) async fn command(&self, at: usize, arguments: &[&str]) -> Ran {
        self.client_command(at, arguments).spawn_split().ended_split().await
    }

    /// Runs a client command that must succeed, and returns its standard output.
    pub(crate) async fn succeeds(&self, at: usize, arguments: &[&str]) -> String {
        let ran = self.command(at, arguments).await;
        assert_eq!(ran.code, Some(0), "{arguments:?}: {ran:?}");
        ran.out
    }
}

/// The entry of the node at this position; the default if the responding member does not know its name.
pub(crate) fn listed(placement: &ListNodesResponse, at: usize) -> Node {
    placement.nodes.iter().find(|node| node.name == format!("n{at}")).cloned().unwrap_or_default()
}

/// Checks that counts add up to `total` and differ by at most one.
pub(crate) fn assert_even(counts: impl Iterator<Item = u32>, total: u32) {
    let counts: Vec<u32> = counts.collect();
    let spread = counts.iter().max().expect("a count") - counts.iter().min().expect("a count");
    assert!(spread <= 1 && counts.iter().sum::<u32>() == total, "{counts:?} is not an even split of {total}");
}
