//! Nodes that all run the same command with `--initial-cluster-state auto`, as the pods of the Helm chart do.

use std::collections::BTreeMap;
use std::path::PathBuf;

use tempfile::TempDir;

use crate::support::background::Background;
use crate::support::cli::Cli;
use crate::support::commands::exits;
use crate::support::ports::free_port;

const PODS_MAX: usize = 4;

/// The nodes n0 to n3.
pub(crate) struct Pods {
    pub(crate) running: BTreeMap<usize, Background>,
    /// How many of them `--initial-cluster` lists.
    pub(crate) listed: usize,
    pub(crate) flags: Vec<String>,
    pub(crate) peer_scheme: &'static str,
    ports: [[u16; 2]; PODS_MAX],
    volumes: TempDir,
}

impl Pods {
    pub(crate) fn new(listed: usize) -> Self {
        let (ports, volumes) = (std::array::from_fn(|_| [free_port(), free_port()]), tempfile::tempdir());
        let volumes = volumes.expect("a temporary directory");
        Self { running: BTreeMap::new(), listed, flags: Vec::new(), peer_scheme: "http", ports, volumes }
    }

    /// Starts these nodes, after killing them if they run.
    pub(crate) fn start(&mut self, ordinals: &[usize]) {
        let peer_url = |at: usize| format!("{}://127.0.0.1:{}", self.peer_scheme, self.ports[at][1]);
        let cluster = (0..self.listed).map(|at| format!("n{at}={}", peer_url(at))).collect::<Vec<_>>().join(",");
        for &at in ordinals {
            self.running.remove(&at);
            let (port, peer) = (self.ports[at][0], peer_url(at));
            let line = format!(
                "serve --name=n{at} --initial-cluster-state=auto --initial-cluster={cluster} --join-token=t \
                 --replication-factor=3 --listen-client-urls=http://127.0.0.1:{port} --listen-peer-urls={peer} \
                 --initial-advertise-peer-urls={peer} --data-dir"
            );
            let node = Cli::new(line.split(' ')).arg(self.data_dir(at)).args(&self.flags).spawn();
            self.running.insert(at, node);
        }
    }

    /// Kills these nodes, and starts them without data.
    pub(crate) fn lose_volumes(&mut self, ordinals: &[usize]) {
        for at in ordinals {
            self.running.remove(at);
            std::fs::remove_dir_all(self.data_dir(*at)).expect("a data directory");
        }
        self.start(ordinals);
    }

    pub(crate) fn data_dir(&self, at: usize) -> PathBuf {
        self.volumes.path().join(format!("n{at}"))
    }

    pub(crate) async fn all_print(&self, expected: &str) {
        for node in self.running.values() {
            node.prints(expected).await;
        }
    }

    pub(crate) async fn wait_ready(&self) {
        self.all_print("ready to serve client requests").await;
    }

    /// The flags with which a command reaches one node.
    pub(crate) fn endpoint(&self, at: usize) -> String {
        format!("--endpoints=127.0.0.1:{} --dial-timeout=30s --command-timeout=30s", self.ports[at][0])
    }

    /// Runs a command at one node, and returns its output.
    pub(crate) async fn run(&self, at: usize, line: &str) -> String {
        exits(0, &format!("{line} {}", self.endpoint(at))).await
    }

    /// Waits until every running node serves, and checks which keys with this prefix it has.
    pub(crate) async fn check_keys(&self, prefix: &str, expected: &[&str]) {
        self.wait_ready().await;
        for at in self.running.keys() {
            let keys = self.run(*at, &format!("get {prefix} --prefix --keys-only")).await;
            assert_eq!(keys.split_whitespace().collect::<Vec<_>>(), expected, "at n{at}");
        }
    }
}
