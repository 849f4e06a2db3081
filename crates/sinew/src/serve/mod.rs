//! `sinew serve`: runs one cluster member, configured with etcd's flags. `edge` runs an edge with some of them.
//!
//! ```text
//! arguments, variables, file -> flags -> member::config::Config -> running member -> signal or fault -> exit code
//! ```
//!
//! `flags` declares the flags, `file` reads them from a configuration file, and `config` validates them.
//! `compatibility` has the flags of etcd that are ignored. `data_dir` keeps a member from overlooking its data.

mod compatibility;
mod config;
mod data_dir;
mod edge;
mod file;
mod flags;
mod http_flags;
mod join;
mod partitioning;
mod ready;
mod sources;
mod systemd;
mod tls_flags;
mod urls;

pub(crate) use compatibility::{ignored_flags, with_compatibility};
pub(crate) use edge::{EdgeFlags, edge_command, run_edge};
pub(crate) use flags::ServeFlags;
pub(crate) use partitioning::partitioning;
pub(crate) use ready::when_ready;
pub(crate) use sources::{Sources, gather};

use std::io::{self, Write as _};
use std::sync::Arc;

use clap::{Args as _, FromArgMatches as _};
use connect::{Failure, private_files, rlimit};
use member::access::AuditLog;
use member::config::Config;
use systemd::ServiceManager;

use crate::logging::{self, AuditFile, Outputs, Rotation};
use crate::running_server::Member;
use crate::signals::{Signals, StopReason};
use sources::unknown_variables;

/// The checked configuration that these flags of `sinew serve` describe.
///
/// # Errors
/// Fails if the flags are invalid.
pub(crate) fn config_of(args: &[String]) -> Result<Config, Failure> {
    let command = ServeFlags::augment_args(clap::Command::new("serve").no_binary_name(true));
    let matches = command.try_get_matches_from(args).map_err(|error| Failure::Usage(error.to_string()))?;
    let flags = ServeFlags::from_arg_matches(&matches).map_err(|error| Failure::Usage(error.to_string()))?;
    config::from_flags(&flags).map_err(Failure::Usage)
}

/// Runs a member until a signal or a fault ends it.
///
/// # Errors
/// Fails if the settings are invalid, the member cannot start, or a fault stops it.
pub(crate) fn run(flags: &ServeFlags, sources: &Sources) -> Result<(), Failure> {
    if flags.version {
        return print_version();
    }
    serve(flags, sources).map_err(|failure| sources.substitute_in_failure(failure))
}

/// The first line is etcd's: scripts read the version from it.
fn print_version() -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    Ok(writeln!(out, "etcd Version: {}\nSinew Version: {}", member::config::API_VERSION, env!("CARGO_PKG_VERSION"))?)
}

fn serve(flags: &ServeFlags, sources: &Sources) -> Result<(), Failure> {
    let inherited_mode = private_files::by_default();
    let outputs = start_log(flags)?;
    warn_about_ignored_settings(sources);
    rlimit::raise_for_members()?;
    let mut config = config::from_flags(flags).map_err(Failure::Usage)?;
    // A working directory that has been deleted has no data.
    if let Ok(working_dir) = std::env::current_dir() {
        data_dir::refuse_overlooked_data(&working_dir, &flags.name, flags.data_dir.as_deref())
            .map_err(Failure::Request)?;
    }
    limit_memory(flags.memory_limit)?;
    // As in etcd, the umask with which the member is started decides who may connect to its Unix sockets.
    config.socket_mode = inherited_mode;
    let audit = start_audit(flags)?;
    if let Some(file) = &audit {
        let log = AuditLog::start(file.clone()).map_err(|error| Failure::Request(format!("--audit-log: {error}")))?;
        config.access.audit_log = Some(log);
    }
    let install_handlers = || {
        Signals::install(Some(move || {
            outputs.reopen();
            audit.iter().for_each(AuditFile::reopen);
        }))
    };
    let is_joining = !config.join.is_empty() && !server::knows_its_cluster(&config.data_dir);
    let may_wait = is_joining || config.initial_cluster_state.is_auto();
    let name = config.name.clone();
    let start = |config: Config| {
        tracing::info!(name, data_dir = %config.data_dir.display(), "starting");
        Member::start(config).map_err(Failure::Request)
    };
    let (signals, mut member) = if may_wait {
        // Joining may wait long for the cluster, and is safe to interrupt, so a signal ends it at once.
        let member = start(config.clone())?;
        (install_handlers()?, member)
    } else {
        // Install the handlers first, so that a signal during startup also causes a graceful shutdown.
        (install_handlers()?, start(config.clone())?)
    };
    let manager = Arc::new(ServiceManager::from_environment());
    loop {
        ready::announce(member.readiness(), member.client_addresses().to_vec(), Arc::clone(&manager))?;
        signals.monitor.watch(&name, member.ended())?;
        let StopReason::Fault(_, fault) = signals.wait() else { break };
        if !member.stop_for_repair().map_err(|error| Failure::Request(format!("{fault}; {error}")))? {
            manager.stopping();
            return Err(Failure::Request(fault));
        }
        // The cluster exists now, whatever the first start was to do.
        member = start(Config { force_new_cluster: false, ..config.clone() })?;
    }
    manager.stopping();
    tracing::info!("stopping; a second signal exits immediately");
    member.stop();
    Ok(())
}

/// Makes the memory for requests and responses follow the lowest limit of this process.
pub(crate) fn limit_memory(flag: Option<u64>) -> Result<(), Failure> {
    member::memory::follow_limit(flag).map_err(|error| Failure::Request(format!("cannot start a thread: {error}")))
}

fn start_log(flags: &ServeFlags) -> Result<Arc<Outputs>, Failure> {
    let rotation = flags.enable_log_rotation.then(|| Rotation::parse(&flags.log_rotation_config_json));
    let rotation = rotation.transpose().map_err(Failure::Usage)?;
    let level = if flags.debug { "debug" } else { &flags.log_level };
    logging::install(level, &flags.log_format, &flags.log_outputs, rotation)
}

fn start_audit(flags: &ServeFlags) -> Result<Option<AuditFile>, Failure> {
    let Some(path) = &flags.audit_log else { return Ok(None) };
    let rotation = Rotation::parse(&flags.log_rotation_config_json).map_err(Failure::Usage)?;
    let opened = AuditFile::open(path.clone(), rotation);
    opened.map(Some).map_err(|error| Failure::Usage(format!("--audit-log: cannot open {}: {error}", path.display())))
}

/// Warns about settings that are ignored.
fn warn_about_ignored_settings(sources: &Sources) {
    for note in &sources.notes {
        tracing::warn!("{note}");
    }
    let variables: Vec<_> = std::env::vars_os().map(|(name, _)| name).collect();
    let command = with_compatibility(ServeFlags::augment_args(clap::Command::new("serve")));
    let unknown = unknown_variables(variables.iter().map(AsRef::as_ref), &command);
    if !unknown.is_empty() {
        tracing::warn!("ignoring unknown environment variables: {}", unknown.join(", "));
    }
}
