//! Test clusters of real processes that can be started, killed, paused and restarted.
//!
//! Each cluster has its own directory and ports. A node's output is written to a file and printed if the test fails.
//! Dropping the cluster kills the remaining processes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use rustix::process::{Signal, WaitId, WaitIdOptions, waitid};

use crate::support::background::Background;
use crate::support::cli::Cli;
use crate::support::client::Client;
use crate::support::environment::{binary, is_reference};
use crate::support::ports::free_port;
use crate::support::resources::peak_resident_bytes;
use crate::support::scenario::{TIMEOUT, eventually};

/// Lines of each node's output that a failure shows.
const LOG_LINES_SHOWN: usize = 40;

/// Room that a cluster may need: a full one with its snapshots, beside the cluster of the test that runs next to it.
const FREE_BYTES_MIN: u64 = 2 << 30;

/// The program, with the verb that starts a node.
pub(crate) fn serve() -> Cli {
    if is_reference() { Cli::program(binary()) } else { Cli::new(["serve"]) }
}

/// One member and how to start it.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) data_dir: PathBuf,
    /// Where it listens.
    pub(crate) host: String,
    pub(crate) client_port: u16,
    pub(crate) peer_port: u16,
    pub(crate) log: PathBuf,
    /// The program it runs, unless that is the one under test.
    pub(crate) program: Option<PathBuf>,
    /// Flags this node is started with, without the program and its verb.
    pub(crate) flags: Vec<String>,
    /// A command that runs the program, which must become the program itself; empty for none.
    pub(crate) wrapper: Vec<String>,
    process: Option<Background>,
}

impl Node {
    /// What clients dial.
    pub(crate) fn endpoint(&self) -> String {
        format!("{}:{}", self.host, self.client_port)
    }

    /// The program and its flags, as they are to be run now.
    fn command(&self) -> Cli {
        let serve = self.program.as_ref().map_or_else(serve, |program| Cli::program(program).arg("serve"));
        serve.args(&self.flags).wrapped_in(&self.wrapper)
    }
}

/// On a disk that is nearly full, nodes stop one after the other and tests fail far from the cause: better said at
/// once.
fn assert_disk_space(folder: &Path) {
    let space = rustix::fs::statvfs(folder).expect("the disk of the temporary folder");
    let bytes = space.f_bavail * space.f_frsize;
    assert!(
        bytes >= FREE_BYTES_MIN,
        "only {} MiB are free at {}: a cluster under test needs {}; free some, or set TMPDIR to a larger disk",
        bytes >> 20,
        folder.display(),
        FREE_BYTES_MIN >> 20,
    );
}

/// A cluster of real processes on this machine.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    /// Holds data and logs; goes with the cluster.
    folder: tempfile::TempDir,
}

impl Cluster {
    /// Starts `size` fresh nodes and waits until each serves reads.
    pub(crate) async fn start(size: usize) -> Self {
        Self::start_with(size, &[]).await
    }

    /// The same with more flags.
    pub(crate) async fn start_with(size: usize, flags: &[&str]) -> Self {
        let mut cluster = Self::prepare(size, flags);
        for at in 0..size {
            cluster.restart(at);
        }
        cluster.wait_ready().await;
        cluster
    }

    /// Lays out a cluster without starting it.
    pub(crate) fn prepare(size: usize, flags: &[&str]) -> Self {
        let folder = tempfile::Builder::new().prefix("sinew-test-").tempdir().expect("a temporary folder");
        assert_disk_space(folder.path());
        let ports: Vec<(u16, u16)> = (0..size).map(|_| (free_port(), free_port())).collect();
        let mut members: Vec<String> =
            ports.iter().enumerate().map(|(at, (_, peer))| format!("n{at}=http://127.0.0.1:{peer}")).collect();
        let mut cluster = Self { nodes: Vec::new(), folder };
        for ports in ports {
            let founding = ["--initial-cluster", &members.join(","), "--initial-cluster-state", "new"];
            let more = std::env::var("SINEW_TEST_FLAGS").unwrap_or_default();
            // A scenario's own number of partitions takes precedence.
            // The added flags come last, because some scenarios read the others in pairs.
            let is_count = |flag: &&str| flag.starts_with("--partitions");
            let more = more.split_whitespace().filter(|flag| !is_count(flag) || !flags.iter().any(is_count));
            cluster.push_node(ports, &[&founding, flags, &more.collect::<Vec<_>>()].concat());
            // Every node is told the members in another order: identity must not depend on it.
            members.rotate_left(1);
        }
        cluster
    }

    /// Lays out another node without starting it, and returns its position. `flags` must say how it finds the cluster.
    pub(crate) fn prepare_node(&mut self, flags: &[&str]) -> usize {
        self.push_node((free_port(), free_port()), flags);
        self.nodes.len() - 1
    }

    fn push_node(&mut self, (client_port, peer_port): (u16, u16), flags: &[&str]) {
        let (client, peer) = (format!("http://127.0.0.1:{client_port}"), format!("http://127.0.0.1:{peer_port}"));
        let name = format!("n{}", self.nodes.len());
        let (data_dir, log) = (self.folder.path().join(&name), self.folder.path().join(format!("{name}.log")));
        let pairs = [
            ["--name", name.as_str()],
            ["--data-dir", data_dir.to_str().expect("a path in UTF-8")],
            ["--listen-client-urls", &client],
            ["--advertise-client-urls", &client],
            ["--listen-peer-urls", &peer],
            ["--initial-advertise-peer-urls", &peer],
        ];
        let flags = pairs.iter().flatten().chain(flags).map(|flag| (*flag).to_owned()).collect();
        let (host, program, wrapper, process) = ("127.0.0.1".to_owned(), None, Vec::new(), None);
        self.nodes.push(Node { name, data_dir, host, client_port, peer_port, log, program, flags, wrapper, process });
    }

    /// The positions of the nodes that were started and have not been seen to stop.
    pub(crate) fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| self.nodes[*at].process.is_some()).collect()
    }

    /// Waits until every running node answers a linearizable read.
    pub(crate) async fn wait_ready(&mut self) {
        for at in self.running() {
            let client = self.client(at);
            let deadline = Instant::now() + TIMEOUT;
            // After a switch, the refusal shows that the read has passed the quorum.
            while let Err(status) = client.get("ready").await
                && api::ErrorCode::of(&status) != Some(api::ErrorCode::Fenced)
            {
                if let Some(exit) = self.exited(at) {
                    panic!("node {at} stopped ({exit}) instead of becoming ready");
                }
                assert!(Instant::now() < deadline, "node {at} not ready after {TIMEOUT:?}: {status}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }

    /// A new connection to a node.
    pub(crate) fn client(&self, at: usize) -> Client {
        Client::new(&self.nodes[at].endpoint())
    }

    /// The size of the table files of a node that has never received a snapshot.
    pub(crate) fn table_bytes(&self, at: usize) -> u64 {
        let tables = fs::read_dir(self.nodes[at].data_dir.join("engine/00000001/tables")).expect("the tables");
        tables.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
    }

    /// What clients dial, of all nodes.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(Node::endpoint).collect()
    }

    /// Connections to all nodes.
    pub(crate) fn clients(&self) -> Vec<Client> {
        (0..self.nodes.len()).map(|at| self.client(at)).collect()
    }

    /// Starts a stopped node, with the data it has.
    pub(crate) fn restart(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        assert!(node.process.is_none(), "node {at} is running");
        node.process = Some(node.command().log_to(&node.log).spawn());
    }

    /// kill -9, and waits until the process is gone.
    pub(crate) fn kill(&mut self, at: usize) {
        self.nodes[at].process.take().expect("the node is running").kill();
    }

    /// Freezes a node (SIGSTOP): it keeps its sockets open and sends nothing. Returns when all its threads have
    /// stopped; on a busy machine some keep running for a while after the signal.
    pub(crate) fn pause(&self, at: usize) {
        self.signal(at, Signal::STOP);
        let process = self.nodes[at].process.as_ref().expect("the node is running");
        let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(process.pid()), stopped).expect("a child process");
    }

    pub(crate) fn pid(&self, at: usize) -> i32 {
        self.nodes[at].process.as_ref().expect("the node is running").pid().as_raw_nonzero().get()
    }

    /// The most resident memory that a node has had since it started.
    pub(crate) fn peak_resident_bytes(&self, at: usize) -> usize {
        peak_resident_bytes(self.pid(at)).expect("a running node") as usize
    }

    /// Lets a frozen node go on.
    pub(crate) fn resume(&self, at: usize) {
        self.signal(at, Signal::CONT);
    }

    /// Asks a node to stop (SIGTERM).
    pub(crate) fn terminate(&self, at: usize) {
        self.signal(at, Signal::TERM);
    }

    fn signal(&self, at: usize, signal: Signal) {
        self.nodes[at].process.as_ref().expect("the node is running").signal(signal);
    }

    /// The exit status of a node that stopped by itself; `None` while it runs.
    pub(crate) fn exited(&mut self, at: usize) -> Option<ExitStatus> {
        let process = self.nodes[at].process.as_mut()?;
        let status = process.exited();
        if status.is_some() {
            self.nodes[at].process = None;
        }
        status
    }

    /// Waits until a node has stopped by itself.
    pub(crate) async fn wait_exit(&mut self, at: usize) -> ExitStatus {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.exited(at) {
                return status;
            }
            assert!(Instant::now() < deadline, "node {at} still runs after {TIMEOUT:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Everything a node has printed.
    pub(crate) fn output(&self, at: usize) -> String {
        fs::read(&self.nodes[at].log).map_or_default(String::from_utf8_lossy_owned)
    }

    /// The running node that leads, as soon as the running nodes agree on one.
    pub(crate) async fn leader(&self) -> usize {
        eventually("a leader everybody knows", || async {
            let mut leaders = Vec::new();
            for (at, node) in self.nodes.iter().enumerate() {
                if node.process.is_some() {
                    let status = self.client(at).status().await.map_err(|status| status.to_string())?;
                    let member = status.header.map_or(0, |header| header.member_id);
                    leaders.push((at, member, status.leader));
                }
            }
            let named = leaders.first().map_or(0, |(_, _, leader)| *leader);
            let agreed = named != 0 && leaders.iter().all(|(_, _, leader)| *leader == named);
            let found = leaders.iter().find(|(_, member, _)| agreed && *member == named);
            found.map(|(at, _, _)| *at).ok_or_else(|| format!("nodes say {leaders:?}"))
        })
        .await
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.process = None;
        }
        if std::thread::panicking() {
            for node in &self.nodes {
                show_tail(&node.name, &node.log);
            }
        }
    }
}

#[expect(clippy::print_stderr, reason = "a failed test shows what the nodes said")]
pub(crate) fn show_tail(name: &str, log: &Path) {
    let bytes = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let shown = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
    eprintln!("--- last words of {name}\n{}", shown.join("\n"));
}

/// Replaces the value of a flag that is already in `flags`.
pub(crate) fn set_flag(flags: &mut [String], flag: &str, value: &str) {
    let at = flags.iter().position(|found| found == flag).expect("the flag is there");
    flags[at + 1] = value.to_owned();
}

pub(crate) fn peer_url(cluster: &Cluster, at: usize) -> String {
    format!("http://127.0.0.1:{}", cluster.nodes[at].peer_port)
}
