//! `sinew edge`: runs an edge. It shares the flags for TLS and HTTP with `sinew serve`.
//!
//! Invariant: the certificate with which the edge follows its upstreams is not in the settings for forwarding.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::limits;
use clap::{Args, Command};
use connect::flags::{duration, go_style};
use connect::identity::Identity;
use connect::security::{Security, Target};
use connect::{Failure, Globals, Settings, private_files, rlimit};
use edge::{Edge, EdgeConfig};

use super::config::{auto_compaction, check_request_bytes, progress_interval};
use super::flags::CACHE_BYTES;
use super::http_flags::{self, HttpFlags};
use super::systemd::ServiceManager;
use super::tls_flags::{self, TlsFlags, Urls};
use super::{Sources, ready, urls};
use crate::logging;
use crate::signals::{Signals, StopReason};

const EXAMPLES: &str = "\
Each flag can also be set in the environment, such as SINEW_UPSTREAM_PASSWORD.

Examples:
  sinew edge --upstream 10.0.0.1:2379,10.0.0.2:2379 --prefix /config/ --data-dir /var/lib/sinew-edge
  sinew edge --upstream 127.0.0.1:2379 --listen-client-urls http://127.0.0.1:23790";

/// The flags of `sinew edge`.
#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct EdgeFlags {
    /// Members of the cluster or other edges, as HOST:PORT or URLs. They are tried in order
    #[arg(long, value_name = "URL,...", value_delimiter = ',', required = true)]
    upstream: Vec<String>,
    /// Copy only the keys with this prefix; requests for other keys are forwarded [default: all keys]
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Directory for the copy
    #[arg(long, value_name = "DIR", default_value = "edge.sinew")]
    data_dir: PathBuf,
    /// URLs to listen on for clients
    #[arg(long, value_name = "URL,...", default_value = "http://127.0.0.1:2379", help_heading = "Addresses")]
    listen_client_urls: String,
    /// URLs that replace those of the members in member lists, so that clients that update their endpoints stay at the
    /// edge [default: member lists are not changed]
    #[arg(long, value_name = "URL,...", help_heading = "Addresses")]
    advertise_client_urls: Option<String>,

    /// User with which the edge reads from its upstream if authentication is enabled: NAME or NAME:PASSWORD
    #[arg(long, value_name = "USER", help_heading = "Upstream")]
    upstream_user: Option<String>,
    /// Password, if --upstream-user does not include it
    #[arg(long, value_name = "PASSWORD", requires = "upstream_user", help_heading = "Upstream")]
    upstream_password: Option<String>,
    /// CA certificates used to verify the upstreams [default: --trusted-ca-file]
    #[arg(long, value_name = "FILE", help_heading = "Upstream")]
    upstream_cacert: Option<PathBuf>,
    /// Client certificate for the edge's own requests; never used for forwarded ones [default: --cert-file]
    #[arg(long, value_name = "FILE", requires = "upstream_key", help_heading = "Upstream")]
    upstream_cert: Option<PathBuf>,
    /// Private key for --upstream-cert
    #[arg(long, value_name = "FILE", requires = "upstream_cert", help_heading = "Upstream")]
    upstream_key: Option<PathBuf>,
    /// Another client certificate, with which clients' requests are forwarded to upstreams that require one. It opens
    /// the connection, but never identifies a user
    #[arg(long, value_name = "FILE", requires = "forward_key", help_heading = "Upstream")]
    forward_cert: Option<PathBuf>,
    /// Private key for --forward-cert
    #[arg(long, value_name = "FILE", requires = "forward_cert", help_heading = "Upstream")]
    forward_key: Option<PathBuf>,
    /// Time after which an upstream that does not respond is replaced by the next
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "3s", help_heading = "Upstream")]
    upstream_timeout: Duration,
    /// Let every client read the copy, even while the cluster has authentication enabled
    #[arg(long)]
    allow_unauthenticated_reads: bool,

    /// Amount of history to keep in the copy: a duration such as 30m, or a number of hours. 0 keeps all
    #[arg(long, value_name = "DURATION", default_value = "1h", help_heading = "Limits")]
    auto_compaction_retention: String,
    /// Maximum size of a client request, in bytes; use the value of the cluster
    #[arg(long, value_name = "BYTES", default_value_t = limits::REQUEST_BYTES_MAX, help_heading = "Limits")]
    #[arg(value_parser = connect::flags::size::<usize>)]
    max_request_bytes: usize,
    /// Memory that the edge may use, in bytes, which limits requests and responses. A lower limit of its cgroup or
    /// machine takes precedence; 0 ignores the cgroup [default: the limit of its cgroup or machine]
    #[arg(long, value_name = "BYTES", value_parser = connect::flags::size::<u64>, help_heading = "Limits")]
    memory_limit: Option<u64>,
    /// Size of the data cache, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = CACHE_BYTES, help_heading = "Limits")]
    #[arg(value_parser = connect::flags::size::<u64>)]
    cache_bytes: u64,
    /// Interval between progress notifications, for watches that request them [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Limits")]
    watch_progress_notify_interval: Option<Duration>,
    /// Number of threads that serve clients; 0 selects one thread per two CPU cores
    #[arg(long, value_name = "COUNT", default_value_t = 0, help_heading = "Limits")]
    client_threads: usize,

    /// Log level: debug, info, warn or error
    #[arg(long, value_name = "LEVEL", default_value = "info", help_heading = "Logging")]
    log_level: String,
    /// Log format: console or json
    #[arg(long, value_name = "FORMAT", default_value = "console", help_heading = "Logging")]
    log_format: String,
    /// Log destinations: stderr, stdout, or paths of files to append to
    #[arg(long, value_name = "WHERE,...", default_value = "stderr", help_heading = "Logging")]
    log_outputs: String,

    #[command(flatten)]
    http: HttpFlags,
    #[command(flatten)]
    tls: TlsFlags,
}

impl std::fmt::Debug for EdgeFlags {
    /// Omits the password.
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("EdgeFlags").field("upstream", &self.upstream).finish_non_exhaustive()
    }
}

/// Completes the definition of the subcommand. An edge has no peers, so it accepts their TLS flags and ignores them.
pub(crate) fn edge_command(command: Command) -> Command {
    go_style(command).mut_args(|flag| {
        let is_about_peers = flag.get_long().is_some_and(|long| long.starts_with("peer-"));
        if is_about_peers { flag.hide(true) } else { flag }
    })
}

/// Runs an edge until a signal or a fault ends it.
///
/// # Errors
/// Fails if the settings are invalid, the edge cannot start, or a fault stops it.
pub(crate) fn run_edge(flags: &EdgeFlags, sources: &Sources) -> Result<(), Failure> {
    let socket_mode = private_files::by_default();
    let outputs = logging::install(&flags.log_level, &flags.log_format, &flags.log_outputs, None)?;
    for note in &sources.notes {
        tracing::warn!("{note}");
    }
    rlimit::raise_for_members()?;
    let config = config(flags, socket_mode).map_err(|failure| sources.substitute_in_failure(failure))?;
    let signals = Signals::install(Some(move || outputs.reopen()))?;
    super::limit_memory(flags.memory_limit)?;
    let edge = Edge::start(config).map_err(|error| Failure::Request(error.to_string()))?;
    let manager = Arc::new(ServiceManager::from_environment());
    let (clients, notified) = (edge.client_addresses().to_vec(), Arc::clone(&manager));
    ready::when_ready(vec![edge.readiness()], move || {
        tracing::info!(?clients, "{}", ready::READY);
        notified.ready(ready::READY);
    })?;
    let ended = edge.ended();
    signals.monitor.watch("edge", move || ended().map_err(|fault| fault.to_string()))?;
    let reason = signals.wait();
    manager.stopping();
    drop(edge);
    match reason {
        StopReason::Signal => Ok(()),
        StopReason::Fault(_, fault) => Err(Failure::Request(fault)),
    }
}

fn config(flags: &EdgeFlags, socket_mode: u32) -> Result<EdgeConfig, Failure> {
    let defaults = Globals::default().settings()?;
    checked(flags, socket_mode, defaults).map_err(Failure::Usage)
}

fn checked(flags: &EdgeFlags, socket_mode: u32, defaults: Settings) -> Result<EdgeConfig, String> {
    check_request_bytes(flags.max_request_bytes)?;
    let client_urls = urls::parse_list("listen-client-urls", &flags.listen_client_urls)?;
    let listen_client = urls::listen_addresses("listen-client-urls", &client_urls)?;
    let advertised = flags.advertise_client_urls.as_ref().map(|text| urls::parse_list("advertise-client-urls", text));
    let advertised = advertised.transpose()?.unwrap_or_default();
    let http = http_flags::settings(&flags.http, &flags.tls, &client_urls, &listen_client)?;
    let all = Urls { client: &client_urls, probes: &http.urls, peer: &[], advertised: &advertised };
    let (client_tls, _) = tls_flags::settings(&flags.tls, &all, &flags.data_dir)?;
    let (following, forwarding) = upstreams(flags, defaults)?;
    Ok(EdgeConfig {
        data_dir: flags.data_dir.clone(),
        prefix: flags.prefix.clone().unwrap_or_default().into_vec().into(),
        following,
        forwarding,
        allows_unauthenticated_reads: flags.allow_unauthenticated_reads,
        certificates_name_users: flags.tls.client_cert_auth,
        listen_client,
        advertise_client_urls: advertised.iter().map(ToString::to_string).collect(),
        listen_client_http: http.listen_gateway,
        listen_http: http.listen_probes,
        socket_mode,
        http: http.config,
        client_tls,
        auto_compaction: auto_compaction("periodic", &flags.auto_compaction_retention)?,
        max_request_bytes: flags.max_request_bytes,
        watch_progress_interval: progress_interval(flags.watch_progress_notify_interval),
        client_threads: flags.client_threads,
        descriptors_max: rlimit::descriptors(),
        cache_bytes: flags.cache_bytes,
    })
}

/// The settings for following the upstreams, and their addresses for forwarding.
fn upstreams(flags: &EdgeFlags, defaults: Settings) -> Result<(Settings, Vec<Target>), String> {
    let endpoints: Vec<String> =
        flags.upstream.iter().map(|endpoint| endpoint.trim().to_owned()).filter(|text| !text.is_empty()).collect();
    if endpoints.is_empty() {
        return Err("--upstream is empty; use for example 10.0.0.1:2379".to_owned());
    }
    // This comes first and quotes nothing, because a password with a comma is split over several endpoints.
    let is_socket = |endpoint: &str| endpoint.starts_with("unix:") || endpoint.starts_with("unixs:");
    if endpoints.iter().any(|endpoint| endpoint.contains('@') && !is_socket(endpoint)) {
        return Err("--upstream: a URL must not contain a user or a password; use --upstream-user, and \
                    SINEW_UPSTREAM_PASSWORD or --upstream-password"
            .to_owned());
    }
    let is_unknown = |(scheme, _): (&str, _)| !["http", "https", "unix", "unixs"].contains(&scheme);
    if let Some(url) = endpoints.iter().find(|endpoint| endpoint.split_once("://").is_some_and(is_unknown)) {
        return Err(format!("--upstream: '{url}': the scheme must be http, https, unix or unixs"));
    }
    if flags.upstream_timeout.is_zero() {
        return Err("--upstream-timeout: 0 would fail every request; use 3s or omit the flag".to_owned());
    }
    let pair =
        |certificate, key, name| tls_flags::pair((certificate, key), &format!("--{name}cert"), &format!("--{name}key"));
    let own = pair(&flags.upstream_cert, &flags.upstream_key, "upstream-")?;
    let forward = pair(&flags.forward_cert, &flags.forward_key, "forward-")?;
    let uses_tls_by_default = own.is_some() || forward.is_some() || flags.upstream_cacert.is_some();
    let own = own.or(tls_flags::pair((&flags.tls.cert_file, &flags.tls.key_file), "--cert-file", "--key-file")?);
    // Unreadable files are reported when they are loaded.
    let contents = |pair: &Option<tls::Pair>| std::fs::read(&pair.as_ref()?.certificate).ok();
    if contents(&forward).is_some_and(|forward| Some(forward) == contents(&own)) {
        return Err("--forward-cert is the certificate with which the edge follows its upstreams; issue another \
                    one, whose name is not that of a user"
            .to_owned());
    }
    let trusted = flags.upstream_cacert.clone().or_else(|| flags.tls.trusted_ca_file.clone());
    let trusted = trusted.filter(|file| !file.as_os_str().is_empty());
    let with = |client_certificate| {
        let settings = tls::Settings { client_certificate, trusted: trusted.clone(), ..tls::Settings::default() };
        let security = Security::new(settings, uses_tls_by_default);
        let target =
            |text: &String| security.target(text).map_err(|problem| format!("--upstream: '{text}': {problem}"));
        endpoints.iter().map(target).collect::<Result<Vec<_>, _>>().map(|targets| (security, targets))
    };
    let ((security, _), (_, forwarding)) = (with(own)?, with(forward)?);
    let (dial_timeout, command_timeout, identity) = (flags.upstream_timeout, flags.upstream_timeout, identity(flags)?);
    Ok((Settings { endpoints, security, identity, dial_timeout, command_timeout, ..defaults }, forwarding))
}

fn identity(flags: &EdgeFlags) -> Result<Identity, String> {
    let Some(user) = &flags.upstream_user else { return Ok(Identity::Anonymous) };
    let given = flags.upstream_password.as_deref().map(|password| (user.as_str(), password));
    let (name, password) = given.or_else(|| user.split_once(':')).ok_or(
        "--upstream-user needs a password: set SINEW_UPSTREAM_PASSWORD or --upstream-password, or use NAME:PASSWORD",
    )?;
    Ok(Identity::Password { name: name.to_owned(), password: password.to_owned() })
}
