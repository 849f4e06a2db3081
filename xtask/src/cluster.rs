//! Starts and stops three members of Sinew or etcd, for the conformance clients and the benchmarks. Unlike the more
//! capable harness of the black-box suite, it needs no async runtime and polls for readiness over plain HTTP.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// How long three nodes may take to elect a leader on a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a graceful shutdown may take.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between health checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The ports for servers. They are below those of the black-box suite, and below those of outgoing connections, which
/// could otherwise take a port between its selection and its use.
const PORTS: Range<u16> = 10_000..12_000;
/// The environment variable that replaces [`PORTS`], as in `20000..21000`.
const PORTS_VARIABLE: &str = "XTASK_PORTS";

/// A running cluster; dropping it kills the nodes.
pub struct Cluster {
    nodes: Vec<Child>,
    clients: Vec<u16>,
    /// Each node's plain HTTP port for health checks.
    health: Vec<u16>,
    /// Free ports that no node uses.
    unused: Vec<u16>,
    logs: Vec<PathBuf>,
}

impl Cluster {
    /// Starts three fresh nodes with their data below `folder`, and waits until each is healthy. `arguments` precede
    /// the flags for names and addresses, and must name the certificates if `has_tls` is set.
    pub fn start(binary: &Path, folder: &Path, arguments: &[OsString], has_tls: bool) -> Result<Self, String> {
        clear(folder)?;
        let ports = free_ports(11)?;
        let (clients, rest) = ports.split_at(3);
        let (peers, rest) = rest.split_at(3);
        let (metrics, unused) = rest.split_at(3);
        let scheme = if has_tls { "https" } else { "http" };
        let url = |port: u16| format!("{scheme}://127.0.0.1:{port}");
        let members: Vec<String> =
            peers.iter().enumerate().map(|(at, port)| format!("node{at}={}", url(*port))).collect();
        let health = if has_tls { metrics } else { clients }.to_vec();
        let mut cluster =
            Self { nodes: Vec::new(), clients: clients.to_vec(), health, unused: unused.to_vec(), logs: Vec::new() };
        for at in 0..3 {
            let log = folder.join(format!("node{at}.log"));
            let output = File::create(&log).map_err(|cause| format!("creating {}: {cause}", log.display()))?;
            let errors = output.try_clone().map_err(|cause| format!("sharing {}: {cause}", log.display()))?;
            let mut command = Command::new(binary);
            command.args(arguments);
            command.arg("--name").arg(format!("node{at}")).arg("--data-dir").arg(folder.join(format!("node{at}")));
            command.args(["--listen-client-urls", &url(clients[at]), "--advertise-client-urls", &url(clients[at])]);
            command.args(["--listen-peer-urls", &url(peers[at]), "--initial-advertise-peer-urls", &url(peers[at])]);
            command.args(["--initial-cluster", &members.join(",")]);
            if has_tls {
                command.arg(format!("--listen-metrics-urls=http://127.0.0.1:{}", metrics[at]));
            }
            command.stdin(Stdio::null()).stdout(output).stderr(errors);
            let child = command.spawn().map_err(|cause| format!("starting {}: {cause}", binary.display()))?;
            cluster.nodes.push(child);
            cluster.logs.push(log);
        }
        cluster.wait_ready()?;
        Ok(cluster)
    }

    /// `host:port` of each node, comma separated.
    pub fn endpoints(&self) -> String {
        let each: Vec<String> = self.clients.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        each.join(",")
    }

    /// Two free ports for members that never start, comma separated.
    pub fn unused_ports(&self) -> String {
        joined(&self.unused)
    }

    /// The process id of each node.
    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.nodes.iter().map(Child::id)
    }

    /// The process id of each node, comma separated.
    pub fn process_ids(&self) -> String {
        let each: Vec<String> = self.pids().map(|pid| pid.to_string()).collect();
        each.join(",")
    }

    /// What the nodes printed, for the report of a failure.
    pub fn logs(&self) -> String {
        let read = |path: &PathBuf| fs::read_to_string(path).unwrap_or_else(|cause| cause.to_string());
        self.logs.iter().map(|path| format!("--- {}\n{}", path.display(), read(path))).collect()
    }

    /// Shuts the nodes down gracefully, and fails unless each exits with status 0.
    pub fn stop(mut self) -> Result<(), String> {
        for node in &self.nodes {
            kill_process(Pid::from_child(node), Signal::TERM).map_err(|cause| format!("stopping a node: {cause}"))?;
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        for at in 0..self.nodes.len() {
            loop {
                match self.nodes[at].try_wait().map_err(|cause| cause.to_string())? {
                    Some(status) if status.success() => break,
                    Some(status) => return Err(format!("node{at} failed ({status})\n{}", self.logs())),
                    None if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
                    None => return Err(format!("node{at} still runs after {STOP_TIMEOUT:?}\n{}", self.logs())),
                }
            }
        }
        Ok(())
    }

    fn wait_ready(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + READY_TIMEOUT;
        for at in 0..self.nodes.len() {
            while !is_healthy(self.health[at]) {
                let exited = self.nodes[at].try_wait().map_err(|cause| cause.to_string())?;
                if let Some(status) = exited {
                    return Err(format!("node{at} exited during startup ({status})\n{}", self.logs()));
                }
                if Instant::now() > deadline {
                    return Err(format!("node{at} is not healthy after {READY_TIMEOUT:?}\n{}", self.logs()));
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            // An error means that the process has already exited.
            let _ = node.kill();
            let _ = node.wait();
        }
    }
}

/// `GET /health` says 200 only when a linearizable read goes through.
fn is_healthy(port: u16) -> bool {
    get_health(port).is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
}

fn get_health(port: u16) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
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

fn port_range() -> Result<Range<u16>, String> {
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
