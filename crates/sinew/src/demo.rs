//! `sinew demo`: runs a whole cluster in one process, for experiments.
//!
//! Invariant: without `--data-dir`, no files remain after Ctrl-C. With it, the same command resumes the previous
//! cluster. The ports must then be the same, because the members identify each other by them.

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

use base::limits;
use clap::Args;
use connect::{Failure, private_files, rlimit};
use ctl::PartitionFlags;
use kernel::Protocol;
use placement::Partitioning;
use server::{ClientPing, ClusterState, Config, InitialMember, Listen, TlsMode};
use storage::disk::create_directories;
use txn::CommitProtocol;

use crate::cert::{self, Made};
use crate::logging;
use crate::running_server::Member;
use crate::serve::when_ready;
use crate::signals::{Signals, StopReason};

/// Maximum number of members. More would only compete for the same CPUs.
const NODES_MAX: u16 = 9;
/// First port tried.
const BASE_PORT: u16 = 2379;
/// Highest `--base-port`: two ports for each member must follow.
const BASE_PORT_MAX: i64 = 65_535 - 2 * NODES_MAX as i64;
/// Long, because nothing renews the certificates while the demo runs.
const CERTIFICATE_DAYS: i32 = 3650;
/// Cached data per member, in bytes: several members share one machine.
const CACHE_BYTES: u64 = 32 * 1024 * 1024;

/// Arguments of `demo`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  sinew demo                     Run three members; Ctrl-C deletes their data
  sinew demo --nodes 5 --base-port 4000
  sinew demo --consensus zab     Use a different consensus protocol
  sinew demo --partitions 16     Spread the keys over 16 replicated partitions
  sinew demo --data-dir ./demo   Keep the data; run it again to resume
  sinew demo --tls               Use TLS for members and clients")]
pub(crate) struct DemoArgs {
    /// Number of members
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: u16,
    /// Keep the data in this directory instead of a temporary one
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// First port to use; each member takes two consecutive ports
    /// [default: 2379, or any free ports if those are in use]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=BASE_PORT_MAX))]
    base_port: Option<u16>,
    /// Consensus protocol: raft, multi-paxos, zab or paxos-raft [default: the protocol of the existing data, or raft]
    #[arg(long, value_name = "PROTOCOL")]
    consensus: Option<Protocol>,
    #[command(flatten)]
    partitions: PartitionFlags,
    /// Use TLS for peer and client connections; generates the certificates and prints how to use them
    #[arg(long)]
    tls: bool,
    /// Log level: debug, info, warn or error
    #[arg(long, value_name = "LEVEL", default_value = "error")]
    log_level: String,
}

/// The two ports of one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ports {
    client: u16,
    peer: u16,
}

/// Runs the cluster until Ctrl-C.
///
/// # Errors
/// Fails if a port is in use, the directory is unusable, or a member does not start.
pub(crate) fn run(arguments: &DemoArgs) -> Result<(), Failure> {
    private_files::by_default();
    logging::install(&arguments.log_level, "console", "stderr", None)?;
    rlimit::raise_for_members()?;
    let ports = pick_ports(arguments).map_err(Failure::Usage)?;
    let signals = Signals::install(None::<fn()>)?;
    let directory = DataDir::new(arguments.data_dir.as_deref())?;
    let certificates = certificates(directory.path(), arguments.tls)?;

    let mut members = Vec::new();
    let partitioning = arguments.partitions.partitioning().map_err(Failure::Usage)?;
    for mut config in
        configs(&ports, directory.path(), arguments.consensus, partitioning.as_ref(), certificates.as_ref())
    {
        config.commit_protocol = arguments.partitions.commit_protocol;
        // If this returns early, the members that are already running shut down cleanly.
        members.push(Member::start(config).map_err(Failure::Request)?);
    }
    let text = welcome(&ports, &directory, arguments, certificates.as_ref());
    let readiness = members.iter().map(Member::readiness).collect();
    when_ready(readiness, move || {
        if let Err(error) = print_line(&text) {
            tracing::error!(?error, "cannot print the endpoints of the cluster");
        }
    })?;
    for (number, member) in members.iter().enumerate() {
        signals.watch(&format!("node{}", number + 1), member.ended())?;
    }
    // The cluster survives the loss of a member, so the demo continues.
    while let StopReason::Fault(name, fault) = signals.wait() {
        print_line(&format!("{name} stopped: {fault}"))?;
    }
    print_line("\nstopping")?;
    members.into_iter().for_each(Member::stop);
    Ok(())
}

/// Generates certificates if TLS is enabled. Members identify each other by URL, so the choice cannot change later.
fn certificates(directory: &Path, is_wanted: bool) -> Result<Option<Made>, Failure> {
    let folder = directory.join("certs");
    if directory.join(name_of(0)).exists() && folder.exists() != is_wanted {
        let directory = directory.display();
        return Err(Failure::Usage(match is_wanted {
            true => {
                format!("the cluster in {directory} was created without --tls; omit --tls or use another --data-dir")
            }
            false => format!("the cluster in {directory} uses TLS; add --tls"),
        }));
    }
    is_wanted.then(|| cert::make(&folder, &[], CERTIFICATE_DAYS).map_err(Failure::Request)).transpose()
}

/// The directory that holds the data of all members.
enum DataDir {
    Kept(PathBuf),
    Temporary(PathBuf),
}

impl DataDir {
    fn new(kept: Option<&Path>) -> Result<Self, Failure> {
        let directory = match kept {
            Some(path) => Self::Kept(path.to_path_buf()),
            None => Self::Temporary(std::env::temp_dir().join(format!("sinew-demo-{}", std::process::id()))),
        };
        create_directories(directory.path()).map_err(|fault| Failure::Request(fault.to_string()))?;
        Ok(directory)
    }

    fn path(&self) -> &Path {
        match self {
            Self::Kept(path) | Self::Temporary(path) => path,
        }
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        if let Self::Temporary(path) = self
            && let Err(error) = std::fs::remove_dir_all(&*path)
        {
            tracing::warn!("cannot remove {}: {error}", path.display());
        }
    }
}

/// Picks two ports per member: the preferred ones, or any free ones if the arguments allow that.
fn pick_ports(arguments: &DemoArgs) -> Result<Vec<Ports>, String> {
    let base = arguments.base_port.unwrap_or(BASE_PORT);
    let wanted: Vec<Ports> =
        (0..arguments.nodes).map(|number| Ports { client: base + 2 * number, peer: base + 2 * number + 1 }).collect();
    let taken = wanted.iter().flat_map(|ports| [ports.client, ports.peer]).find(|port| !is_free(*port));
    let Some(taken) = taken else { return Ok(wanted) };
    if arguments.base_port.is_some() {
        return Err(format!("port {taken} is in use; choose another --base-port"));
    }
    if arguments.data_dir.is_some() {
        return Err(format!(
            "port {taken} is in use, and a cluster with --data-dir needs the same ports on every run; choose a free \
             --base-port and use it every time"
        ));
    }
    free_ports(arguments.nodes).map_err(|error| format!("no free ports: {error}"))
}

fn is_free(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

/// Free ports, all held until the last is found so that none comes twice.
fn free_ports(nodes: u16) -> io::Result<Vec<Ports>> {
    let mut held = Vec::new();
    let mut next = || -> io::Result<u16> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let port = listener.local_addr()?.port();
        held.push(listener);
        Ok(port)
    };
    (0..nodes).map(|_| Ok(Ports { client: next()?, peer: next()? })).collect()
}

fn name_of(number: usize) -> String {
    format!("node{}", number + 1)
}

fn url(port: u16, is_secure: bool) -> String {
    let scheme = if is_secure { "https" } else { "http" };
    format!("{scheme}://127.0.0.1:{port}")
}

/// Members and clients present certificates from the same authority.
fn tls_settings(made: &Made) -> tls::Settings {
    let certificate = tls::Certificate::Files(made.server.clone());
    tls::Settings { certificate, trusted: Some(made.ca.clone()), ..tls::Settings::default() }
}

/// The members' configurations.
fn configs(
    ports: &[Ports],
    directory: &Path,
    consensus: Option<Protocol>,
    partitioning: Option<&Partitioning>,
    certificates: Option<&Made>,
) -> Vec<Config> {
    let tls_mode = if certificates.is_some() { TlsMode::Tls } else { TlsMode::Plain };
    let listen = |port: u16| vec![Listen { address: (Ipv4Addr::LOCALHOST, port).into(), tls_mode }];
    let url = |port: u16| url(port, certificates.is_some());
    // The members share the descriptor limit of one process.
    let descriptors_max = rlimit::descriptors() / ports.len() as u64;
    let cluster: Vec<InitialMember> = ports
        .iter()
        .enumerate()
        .map(|(number, ports)| InitialMember { name: name_of(number), peer_urls: vec![url(ports.peer)] })
        .collect();
    ports
        .iter()
        .enumerate()
        .map(|(number, ports)| Config {
            name: name_of(number),
            data_dir: directory.join(name_of(number)),
            wal_dir: None,
            listen_client: listen(ports.client),
            advertise_client_urls: vec![url(ports.client)],
            listen_http: Vec::new(),
            listen_peer: listen(ports.peer),
            client_tls: certificates.map(tls_settings),
            peer_tls: certificates.map(tls_settings),
            initial_advertise_peer_urls: vec![url(ports.peer)],
            initial_cluster: cluster.clone(),
            initial_cluster_token: "sinew-demo".to_owned(),
            initial_cluster_state: ClusterState::New,
            consensus,
            partitioning: partitioning.cloned(),
            commit_protocol: CommitProtocol::default(),
            leader_priority: 0,
            spread_partitions: false,
            partition_replicas: None,
            heartbeat_interval: limits::HEARTBEAT_INTERVAL,
            election_timeout: limits::ELECTION_TIMEOUT,
            max_request_bytes: limits::REQUEST_BYTES_MAX,
            max_txn_ops: limits::TXN_OPS_MAX,
            max_learners: 1,
            max_concurrent_streams: limits::STREAMS_PER_CONNECTION_MAX,
            quota_backend_bytes: 0,
            auto_compaction: None,
            corrupt_check_interval: None,
            slow_request: server::SLOW_REQUEST,
            client_ping: ClientPing::default(),
            watch_progress_interval: limits::WATCH_PROGRESS_INTERVAL,
            client_threads: 1,
            descriptors_max,
            cache_bytes: CACHE_BYTES,
            access: server::AccessConfig::default(),
            force_new_cluster: false,
            unsafe_no_fsync: false,
        })
        .collect()
}

fn welcome(ports: &[Ports], directory: &DataDir, arguments: &DemoArgs, certificates: Option<&Made>) -> String {
    let endpoints: Vec<String> = ports.iter().map(|ports| format!("127.0.0.1:{}", ports.client)).collect();
    let endpoints = endpoints.join(",");
    let mut text = format!("A cluster of {} is running.\n\n", ports.len());
    for (number, ports) in ports.iter().enumerate() {
        text.push_str(&format!("  {}  {}\n", name_of(number), url(ports.client, arguments.tls)));
    }
    // Use the name as invoked, because `sinew` may not be on the `PATH`.
    let sinew = std::env::args().next().unwrap_or_else(|| "sinew".to_owned());
    let certificates = certificates.map(|made| format!("{}\n", cert::for_clients(&made.ca, &made.client)));
    let certificates = certificates.unwrap_or_default();
    let retention = if arguments.data_dir.is_some() { "kept" } else { "deleted after Ctrl-C" };
    text.push_str(&format!(
        "\nData: {} ({retention})\n\nIn another terminal:\n\n  export ETCDCTL_ENDPOINTS={endpoints}\n{certificates}  \
         {sinew} put greeting hello\n  {sinew} get greeting\n  \
         printf 'create(\"color\") = \"0\"\\n\\nput color blue\\n\\nget color\\n\\n' | {sinew} txn\n  \
         {sinew} status\n  {sinew} bench --endpoints {endpoints}\n\nCtrl-C stops it.",
        directory.path().display()
    ));
    text
}

fn print_line(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        // The cluster keeps running even if the reader has closed the pipe.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        other => Ok(other?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments(base_port: Option<u16>, data_dir: Option<PathBuf>) -> DemoArgs {
        DemoArgs {
            nodes: 3,
            data_dir,
            base_port,
            consensus: None,
            partitions: PartitionFlags::default(),
            tls: false,
            log_level: "warn".to_owned(),
        }
    }

    #[test]
    fn wanted_ports_are_used_or_refused() {
        let held = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        let port = held.local_addr().expect("an address").port();
        let error = pick_ports(&arguments(Some(port), None)).expect_err("taken");
        assert!(error.contains(&format!("port {port} is in use")), "{error}");
    }

    #[test]
    fn free_ports_are_all_different() {
        let ports = free_ports(3).expect("ports");
        let mut all: Vec<u16> = ports.iter().flat_map(|ports| [ports.client, ports.peer]).collect();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 6);
    }

    #[test]
    fn members_know_each_other() {
        let ports = [Ports { client: 1, peer: 2 }, Ports { client: 3, peer: 4 }];
        let configs = configs(&ports, Path::new("/d"), None, None, None);
        assert_eq!(configs[1].data_dir, Path::new("/d/node2"));
        assert_eq!(configs[0].initial_cluster, configs[1].initial_cluster);
        assert_eq!(configs[1].initial_cluster[1].peer_urls, configs[1].initial_advertise_peer_urls);
    }

    #[test]
    fn a_cluster_that_is_kept_stays_with_tls_or_without() {
        let directory = tempfile::tempdir().expect("temporary directory");
        assert!(certificates(directory.path(), false).is_ok_and(|made| made.is_none()));
        assert!(certificates(directory.path(), true).is_ok_and(|made| made.is_some()));
        std::fs::create_dir(directory.path().join("node1")).expect("made");
        assert!(matches!(certificates(directory.path(), false), Err(Failure::Usage(_))));
        std::fs::remove_dir_all(directory.path().join("certs")).expect("removed");
        assert!(matches!(certificates(directory.path(), true), Err(Failure::Usage(_))));
    }

    #[test]
    fn temporary_data_is_removed_and_kept_data_is_not() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let kept = directory.path().join("kept");
        drop(DataDir::new(Some(&kept)).expect("created"));
        assert!(kept.exists());
        let temporary = DataDir::new(None).expect("created");
        let path = temporary.path().to_path_buf();
        assert!(path.exists());
        drop(temporary);
        assert!(!path.exists());
    }
}
