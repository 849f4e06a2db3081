//! Adds nodes to a test cluster with `--join`, runs client commands, and waits for the placement of replicas.

use std::process::{Command, Stdio};

use api::sinew::v1::node::State;
use api::sinew::v1::nodes_client::NodesClient;
use api::sinew::v1::{JoinTokenRequest, ListNodesRequest, ListNodesResponse, Node};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::cli::Ran;
use crate::support::cluster::Cluster;
use crate::support::environment::binary;
use crate::support::scenario::{TIMEOUT, eventually};

impl Cluster {
    /// Starts a new node that joins through the running ones, and waits until it serves. Returns its position.
    pub(crate) async fn join(&mut self, flags: &[&str]) -> usize {
        let token = eventually("a join token", || async {
            let mut client = NodesClient::new(self.client(self.running()[0]).channel());
            client.token(JoinTokenRequest::default()).await.map_err(|status| status.to_string())
        });
        let token = token.await.into_inner().token;
        let peers = self.running().into_iter().map(|at| format!("127.0.0.1:{}", self.nodes[at].peer_port));
        let peers = peers.collect::<Vec<_>>().join(",");
        let at = self.prepare_node(&[&["--join", &peers, "--join-token", &token], flags].concat());
        self.restart(at);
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
    pub(crate) fn client_command(&self, at: usize, arguments: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command.args(arguments).args(["--endpoints", &self.nodes[at].endpoint()]).stdin(Stdio::null());
        command
    }

    /// Runs a client command without blocking the other tasks of the scenario.
    pub(crate) async fn command(&self, at: usize, arguments: &[&str]) -> Ran {
        let mut command = self.client_command(at, arguments);
        let process = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the program starts");
        let pid = Pid::from_child(&process);
        let mut ended = tokio::task::spawn_blocking(|| process.wait_with_output());
        let output = match tokio::time::timeout(TIMEOUT, &mut ended).await {
            Ok(output) => output,
            // The result then has no exit code, and shows what the command waited for.
            Err(_) => {
                kill_process(pid, Signal::KILL).expect("kill -9");
                ended.await
            }
        };
        let output = output.expect("a thread").expect("the program ends");
        let text = |bytes| String::from_utf8(bytes).expect("output in UTF-8");
        Ran { code: output.status.code(), out: text(output.stdout), err: text(output.stderr) }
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
