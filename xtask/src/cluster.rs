//! Starts and stops the members of Sinew or etcd, for the conformance clients and the benchmarks. Unlike the more
//! capable harness of the black-box suite, it needs no async runtime and polls for readiness over plain HTTP.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::http::get;
use crate::relay::Relays;

/// How long the nodes may take to elect a leader on a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a graceful shutdown may take.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between health checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The ports for servers. They are below those of the black-box suite, and below those of outgoing connections, which
/// could otherwise take a port between its selection and its use.
const PORTS: Range<u16> = 10_000..12_000;
/// The environment variable that replaces [`PORTS`], as in `20000..21000`.
pub(crate) const PORTS_VARIABLE: &str = "XTASK_PORTS";

/// A child process; dropping it kills the process.
pub struct Process(Child);

/// A running cluster; dropping it kills the nodes.
pub struct Cluster {
    nodes: Vec<Node>,
    /// Free ports that no node uses.
    unused: Vec<u16>,
    folder: PathBuf,
    has_tls: bool,
    /// If present, the nodes reach each other through these.
    relays: Option<Relays>,
}

struct Node {
    process: Process,
    /// The program and its arguments.
    command_line: Vec<OsString>,
    client_port: u16,
    peer_port: u16,
    /// The plain HTTP port for health checks and metrics.
    http_port: u16,
    log: PathBuf,
}

impl Process {
    /// Starts `command` without input, and writes its output to `log`.
    pub fn spawn(command: &mut Command, log: &Path) -> Result<Self, String> {
        let output = File::create(log).map_err(|cause| format!("creating {}: {cause}", log.display()))?;
        let errors = output.try_clone().map_err(|cause| format!("sharing {}: {cause}", log.display()))?;
        let child = command.stdin(Stdio::null()).stdout(output).stderr(errors).spawn();
        child.map(Self).map_err(|cause| format!("starting {}: {cause}", command.get_program().display()))
    }

    /// Its process id.
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Whether it has exited. Any status but 0 is an error.
    pub fn has_exited(&mut self) -> Result<bool, String> {
        match self.0.try_wait().map_err(|cause| cause.to_string())? {
            Some(status) if !status.success() => Err(format!("failed ({status})")),
            status => Ok(status.is_some()),
        }
    }

    /// Sends it the signal of Ctrl-C.
    pub fn interrupt(&self) -> Result<(), String> {
        kill_process(Pid::from_child(&self.0), Signal::INT).map_err(|cause| format!("sending SIGINT: {cause}"))
    }

    /// Kills it, and waits until it has exited.
    pub fn kill(&mut self) {
        // An error means that the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Cluster {
    /// Starts `size` fresh nodes with their data below `folder`, and waits until each is healthy. `arguments` precede
    /// the flags for names and addresses, and must name the certificates if `has_tls` is set.
    pub fn start(
        binary: &Path,
        folder: &Path,
        size: usize,
        arguments: &[impl AsRef<OsStr>],
        has_tls: bool,
    ) -> Result<Self, String> {
        Self::start_from(None, binary, folder, size, arguments, has_tls, None)
    }

    /// Like [`Self::start`], but with a relay in front of each peer port if there are `relays`.
    pub fn start_behind(
        relays: Option<&Relays>,
        binary: &Path,
        folder: &Path,
        size: usize,
        arguments: &[impl AsRef<OsStr>],
        has_tls: bool,
    ) -> Result<Self, String> {
        Self::start_from(None, binary, folder, size, arguments, has_tls, relays.cloned())
    }

    /// Starts a standby of Sinew from a snapshot.
    pub fn start_standby(snapshot: &Path, binary: &Path, folder: &Path, size: usize) -> Result<Self, String> {
        Self::start_from(Some((snapshot, &["--standby"])), binary, folder, size, &["serve"], false, None)
    }

    /// Starts one member of Sinew from a snapshot.
    pub fn restore(snapshot: &Path, binary: &Path, folder: &Path, arguments: &[&str]) -> Result<Self, String> {
        Self::start_from(Some((snapshot, &[])), binary, folder, 1, arguments, false, None)
    }

    /// `snapshot` has the file and the flags for `snapshot restore`.
    fn start_from(
        snapshot: Option<(&Path, &[&str])>,
        binary: &Path,
        folder: &Path,
        size: usize,
        arguments: &[impl AsRef<OsStr>],
        has_tls: bool,
        relays: Option<Relays>,
    ) -> Result<Self, String> {
        clear(folder)?;
        let mut cluster =
            Self { nodes: Vec::new(), unused: free_ports(2)?, folder: folder.to_owned(), has_tls, relays };
        let peers = free_ports(size)?;
        let members: Vec<String> =
            peers.iter().enumerate().map(|(at, port)| format!("node{at}={}", cluster.url(*port))).collect();
        for (at, port) in peers.into_iter().enumerate() {
            if let Some((snapshot, flags)) = snapshot {
                let (mut restore, name) = (Command::new(binary), format!("node{at}"));
                restore.args(["snapshot", "restore", "--name", &name]).args(flags).arg(snapshot);
                restore.args(["--initial-cluster", &members.join(","), "--initial-advertise-peer-urls"]);
                crate::output_of(restore.arg(cluster.url(port)).arg("--data-dir").arg(folder.join(name)))?;
            }
            cluster
                .spawn(Command::new(binary).args(arguments).args(["--initial-cluster", &members.join(",")]), port)?;
        }
        cluster.wait_ready()?;
        Ok(cluster)
    }

    /// Adds a node of Sinew with `--join`, and waits until it is healthy.
    pub fn join(&mut self, binary: &Path, token: &str) -> Result<(), String> {
        self.begin_join(binary, &["serve"], token)?;
        self.wait_ready()
    }

    /// Starts a node of Sinew with `arguments` and `--join`. Does not wait until it is healthy.
    pub fn begin_join(&mut self, binary: &Path, arguments: &[&str], token: &str) -> Result<(), String> {
        let peers: Vec<String> = self.nodes.iter().map(|node| self.url(node.peer_port)).collect();
        let flags = ["--join", &peers.join(","), "--join-token", token];
        self.spawn(Command::new(binary).args(arguments).args(flags), free_ports(1)?[0])
    }

    /// Kills the node at this position, which remains a member.
    pub fn kill(&mut self, at: usize) {
        self.nodes.remove(at);
    }

    /// Begins the graceful shutdown of the node at this position.
    pub fn terminate(&self, at: usize) -> Result<(), String> {
        let pid = Pid::from_child(&self.nodes[at].process.0);
        kill_process(pid, Signal::TERM).map_err(|cause| format!("stopping node{at}: {cause}"))
    }

    /// Whether the node at this position has exited. Any status but 0 is an error.
    pub fn has_stopped(&mut self, at: usize) -> Result<bool, String> {
        self.nodes[at].process.has_exited().map_err(|cause| format!("node{at} {cause}\n{}", self.logs()))
    }

    /// Starts the stopped node at this position with its data and a new log. Does not wait until it is healthy.
    pub fn restart(&mut self, at: usize) -> Result<(), String> {
        let Node { process, command_line, log, .. } = &mut self.nodes[at];
        *process = Process::spawn(Command::new(&command_line[0]).args(&command_line[1..]), log)?;
        Ok(())
    }

    /// Whether a linearizable read succeeds at the starting node at this position. It is an error if it has exited.
    pub fn is_healthy(&mut self, at: usize) -> Result<bool, String> {
        if get(self.nodes[at].http_port, "/health").is_ok() {
            return Ok(true);
        }
        match self.nodes[at].process.0.try_wait().map_err(|cause| cause.to_string())? {
            Some(status) => Err(format!("node{at} exited during startup ({status})\n{}", self.logs())),
            None => Ok(false),
        }
    }

    /// Waits until each node is healthy.
    pub fn wait_ready(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + READY_TIMEOUT;
        for at in 0..self.nodes.len() {
            while !self.is_healthy(at)? {
                if Instant::now() > deadline {
                    return Err(format!("node{at} is not healthy after {READY_TIMEOUT:?}\n{}", self.logs()));
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// `host:port` of each node, comma separated.
    pub fn endpoints(&self) -> String {
        let each: Vec<String> = self.nodes.iter().map(|node| format!("127.0.0.1:{}", node.client_port)).collect();
        each.join(",")
    }

    /// The port of each node that serves plain HTTP.
    pub fn http_ports(&self) -> Vec<u16> {
        self.nodes.iter().map(|node| node.http_port).collect()
    }

    /// Two free ports for members that never start, comma separated.
    pub fn unused_ports(&self) -> String {
        joined(&self.unused)
    }

    /// The process id of each node.
    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.nodes.iter().map(|node| node.process.id())
    }

    /// The process id of each node, comma separated.
    pub fn process_ids(&self) -> String {
        let each: Vec<String> = self.pids().map(|pid| pid.to_string()).collect();
        each.join(",")
    }

    /// What the nodes printed, for the report of a failure.
    pub fn logs(&self) -> String {
        let read = |path: &PathBuf| fs::read_to_string(path).unwrap_or_else(|cause| cause.to_string());
        self.nodes.iter().map(|node| format!("--- {}\n{}", node.log.display(), read(&node.log))).collect()
    }

    /// Shuts the nodes down gracefully, and fails unless each exits with status 0.
    pub fn stop(mut self) -> Result<(), String> {
        (0..self.nodes.len()).try_for_each(|at| self.terminate(at))?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        for at in 0..self.nodes.len() {
            while !self.has_stopped(at)? {
                if Instant::now() > deadline {
                    return Err(format!("node{at} still runs after {STOP_TIMEOUT:?}\n{}", self.logs()));
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    fn url(&self, port: u16) -> String {
        format!("{}://127.0.0.1:{port}", if self.has_tls { "https" } else { "http" })
    }

    /// Starts the next node with `command`, followed by the flags for its name and addresses.
    fn spawn(&mut self, command: &mut Command, peer_port: u16) -> Result<(), String> {
        let (name, client_port) = (format!("node{}", self.nodes.len()), free_ports(1)?[0]);
        let (client, peer) = (self.url(client_port), self.url(peer_port));
        command.args(["--name", &name]).arg("--data-dir").arg(self.folder.join(&name));
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        let mut listen_port = peer_port;
        if let Some(relays) = &self.relays {
            listen_port = free_ports(1)?[0];
            relays.add(peer_port, listen_port)?;
        }
        command.args(["--listen-peer-urls", &self.url(listen_port), "--initial-advertise-peer-urls", &peer]);
        let http_port = if self.has_tls { free_ports(1)?[0] } else { client_port };
        if self.has_tls {
            command.arg(format!("--listen-metrics-urls=http://127.0.0.1:{http_port}"));
        }
        let log = self.folder.join(format!("{name}.log"));
        let command_line = [command.get_program()].into_iter().chain(command.get_args()).map(Into::into).collect();
        let process = Process::spawn(command, &log)?;
        self.nodes.push(Node { process, command_line, client_port, peer_port, http_port, log });
        Ok(())
    }
}

/// Makes `folder` an empty directory.
pub fn clear(folder: &Path) -> Result<(), String> {
    if folder.exists() {
        fs::remove_dir_all(folder).map_err(|cause| format!("clearing {}: {cause}", folder.display()))?;
    }
    fs::create_dir_all(folder).map_err(|cause| format!("creating {}: {cause}", folder.display()))
}

/// Unused ports, which differ from those of earlier calls.
pub fn free_ports(count: usize) -> Result<Vec<u16>, String> {
    static TRIED: AtomicUsize = AtomicUsize::new(0);
    // Concurrent runs start at different ports.
    let start = std::process::id() as usize * 97;
    let range = port_range()?;
    // Each candidate is claimed in one step, because clusters may start on several threads.
    let claim = || range.clone().nth((start + TRIED.fetch_add(1, Ordering::Relaxed)) % range.len());
    let candidates = std::iter::from_fn(claim);
    let is_free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
    let ports: Vec<u16> = candidates.take(range.len()).filter(is_free).take(count).collect();
    if ports.len() == count { Ok(ports) } else { Err(format!("fewer than {count} of the ports {range:?} are free")) }
}

/// The ports that this process may use.
pub(crate) fn port_range() -> Result<Range<u16>, String> {
    let Some(text) = std::env::var_os(PORTS_VARIABLE) else { return Ok(PORTS) };
    let text = text.to_string_lossy();
    let range = text.split_once("..").and_then(|(start, end)| Some(start.parse().ok()?..end.parse().ok()?));
    let range = range.filter(|range: &Range<u16>| !range.is_empty());
    range.ok_or_else(|| format!("{PORTS_VARIABLE}={text}: expected a range such as {PORTS:?}"))
}

/// Ports as scripts take them: comma separated.
pub fn joined(ports: &[u16]) -> String {
    let each: Vec<String> = ports.iter().map(u16::to_string).collect();
    each.join(",")
}
