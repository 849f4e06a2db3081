//! `sinew demo`: runs a whole cluster in one process, for experiments.
//!
//! Invariant: without `--data-dir`, no files remain after Ctrl-C. With it, the same command resumes the previous
//! cluster. The ports must then be the same, because the members identify each other by them.

mod console;
mod members;
mod moves;
mod output;
mod ports;
mod requests;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, ValueEnum};
use connect::{Failure, private_files, rlimit};
use ctl::PartitionFlags;
use kernel::Protocol;
use member::shared::readiness::Readiness;
use parking_lot::Mutex;
use storage::disk::create_directories;
use tokio::sync::watch;

use crate::cert::{self, Made};
use crate::logging;
use crate::serve::when_ready;
use crate::signals::{Signals, StopReason};
use members::{Blueprint, Members, NODES_MAX, name_of};
use output::{print_line, report};
use ports::PortChoice;

/// Highest `--base-port`: two ports for each member must follow.
const BASE_PORT_MAX: i64 = 65_535 - 2 * NODES_MAX as i64;
/// Long, because nothing renews the certificates while the demo runs.
const CERTIFICATE_DAYS: i32 = 3650;

/// Arguments of `demo`.
#[derive(Debug, Args)]
#[command(after_help = "While it runs, type `add`, `drain NODE`, `remove NODE`, `kill NODE`, `start NODE`,
`list` or `help` to change the cluster and see partitions move.

Examples:
  sinew demo                     Run three members; Ctrl-C deletes their data
  sinew demo --nodes 5 --base-port 4000
  sinew demo --consensus zab     Use a different consensus protocol
  sinew demo --partitions 16     Spread the keys over 16 replicated partitions
  sinew demo --data-dir ./demo   Keep the data; run it again to resume
  sinew demo --tls               Use TLS for members and clients
  sinew demo --nodes 1 --base-port 0 -w json   Run a server for tests")]
pub(crate) struct DemoArgs {
    /// Number of members
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: u16,
    /// Keep the data in this directory instead of a temporary one
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// First port to use; each member takes two consecutive ports. 0 selects any free ports
    /// [default: 2379, or any free ports if those are in use]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(0..=BASE_PORT_MAX))]
    base_port: Option<u16>,
    /// Consensus protocol: raft, multi-paxos, zab or paxos-raft [default: the protocol of the existing data, or raft]
    #[arg(long, value_name = "PROTOCOL")]
    consensus: Option<Protocol>,
    #[command(flatten)]
    partitions: PartitionFlags,
    /// Use TLS for peer and client connections; generates the certificates and prints how to use them
    #[arg(long)]
    tls: bool,
    /// Output format. With json, the first line has the endpoints and the data directory, once the cluster is ready
    #[arg(long, short = 'w', value_name = "FORMAT", default_value = "simple")]
    write_out: Format,
    /// Also stop when standard input ends, as when the program that has started the demo exits
    #[arg(long)]
    until_eof: bool,
    /// Log level: debug, info, warn or error
    #[arg(long, value_name = "LEVEL", default_value = "error")]
    log_level: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Simple,
    Json,
}

/// Runs the cluster until Ctrl-C.
///
/// # Errors
/// Fails if a port is in use, the directory is unusable, or a member does not start.
pub(crate) fn run(arguments: &DemoArgs) -> Result<(), Failure> {
    private_files::by_default();
    // That module logs why a member stops, which the demo prints itself. After `remove`, it is no error.
    logging::install_without(&arguments.log_level, "member::shared::failure")?;
    rlimit::raise_for_members()?;
    crate::serve::limit_memory(None)?;
    let port_choice = PortChoice { base: arguments.base_port, is_kept: arguments.data_dir.is_some() };
    let founders = port_choice.pick(0..arguments.nodes).map_err(Failure::Usage)?;
    let signals = Signals::install(None::<fn()>)?;
    let directory = DataDir::new(arguments.data_dir.as_deref())?;
    let partitioning = crate::serve::partitioning(&arguments.partitions, &directory.path().join(name_of(0)), false);
    let blueprint = Blueprint {
        directory: directory.path().to_path_buf(),
        founders,
        port_choice,
        consensus: arguments.consensus,
        certificates: certificates(directory.path(), arguments.tls)?,
        partitioning: partitioning.map_err(Failure::Usage)?,
        auto: arguments.partitions.auto(),
        commit_protocol: arguments.partitions.commit_protocol,
    };
    let members = Members::start(blueprint, signals.monitor.clone())?;
    let (text, readiness) = (welcome(&members, arguments), members.readiness());
    let members = Arc::new(Mutex::new(members));
    let result = serve(&members, readiness, text, &signals, arguments.until_eof);
    // Other threads share the members, so they must be stopped explicitly before their directory is removed.
    members.lock().stop_all();
    result
}

/// Prints the welcome once the members are ready, and accepts commands until a signal arrives.
fn serve(
    members: &Arc<Mutex<Members>>,
    readiness: Vec<watch::Receiver<Readiness>>,
    welcome: String,
    signals: &Signals,
    stops_at_eof: bool,
) -> Result<(), Failure> {
    let shared = Arc::clone(members);
    let at_eof = stops_at_eof.then(|| signals.monitor.clone());
    when_ready(readiness, move || {
        report(&welcome);
        if let Err(error) = console::spawn(shared, at_eof) {
            report(&format!("cannot read commands: {error}"));
        }
    })?;
    // The cluster survives the loss of a member, so the demo continues.
    while let StopReason::Fault(name, fault) = signals.wait() {
        print_line(&format!("{name} stopped: {fault}"))?;
        members.lock().on_fault(&name);
    }
    print_line("\nstopping")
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

fn welcome(members: &Members, arguments: &DemoArgs) -> String {
    let Blueprint { directory, certificates, .. } = members.blueprint();
    let endpoints: Vec<String> = members.running().map(|(_, ports)| format!("127.0.0.1:{}", ports.client)).collect();
    if arguments.write_out == Format::Json {
        return serde_json::json!({"endpoints": endpoints, "data_dir": directory.to_string_lossy()}).to_string();
    }
    let mut text = format!("A cluster of {} is running.\n\n", endpoints.len());
    let endpoints = endpoints.join(",");
    for (name, ports) in members.running() {
        text.push_str(&format!("  {name}  {}\n", members.blueprint().url(ports.client)));
    }
    if let Some((_, ports)) = members.running().next() {
        text.push_str(&format!("\nConsole: {}/console", members.blueprint().url(ports.client)));
        if certificates.is_some() {
            text.push_str(" (the browser needs the certificates below)");
        }
    }
    // Use the name as invoked, because `sinew` may not be on the `PATH`.
    let sinew = std::env::args().next().unwrap_or_else(|| "sinew".to_owned());
    let certificates = certificates.as_ref().map(|made| format!("{}\n", cert::for_clients(&made.ca, &made.client)));
    let certificates = certificates.unwrap_or_default();
    let retention = if arguments.data_dir.is_some() { "kept" } else { "deleted after Ctrl-C" };
    text.push_str(&format!(
        "\nData: {} ({retention})\n\nIn another terminal:\n\n  export ETCDCTL_ENDPOINTS={endpoints}\n{certificates}  \
         {sinew} put greeting hello\n  {sinew} get greeting\n  \
         printf 'create(\"color\") = \"0\"\\n\\nput color blue\\n\\nget color\\n\\n' | {sinew} txn\n  \
         {sinew} status\n  {sinew} bench --endpoints {endpoints}\n\n\
         In this terminal, type `add` to add a node, or `help` for more commands.\n\nCtrl-C stops it.",
        directory.display()
    ));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_persistent_demo_keeps_its_tls_setting() {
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
