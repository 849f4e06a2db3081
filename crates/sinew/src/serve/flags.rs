//! The flags of `sinew serve` that do something. Where etcd has a flag, name, meaning and default are etcd's.

use std::path::PathBuf;
use std::time::Duration;

use base::limits;
use clap::Args;
use connect::flags::go_duration;
use ctl::PartitionFlags;
use kernel::Protocol;

use super::tls_flags::TlsFlags;

/// Flags of `sinew serve`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Every flag can come from the environment: --data-dir from SINEW_DATA_DIR or
ETCD_DATA_DIR. The command line wins over SINEW_, which wins over ETCD_. etcd's
other flags are known, too: one without effect here gives a warning, one whose
loss would change what you asked for an error. With --config-file, the file
takes the place of all flags and variables.

Examples:
  sinew serve
      one member for trying out; data in ./default.sinew

  sinew serve --name one --data-dir /var/lib/sinew \\
    --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://10.0.0.1:2379 \\
    --listen-peer-urls http://10.0.0.1:2380 --initial-advertise-peer-urls http://10.0.0.1:2380 \\
    --initial-cluster one=http://10.0.0.1:2380,two=http://10.0.0.2:2380,three=http://10.0.0.3:2380
      the first of three; the others get their own names and addresses

SIGINT or SIGTERM hands leadership over and stops; a second one exits at once.
SIGHUP opens log files again, after somebody has moved them away.

Exit codes:
  0    stopped by a signal
  1    could not start, or failed while running
  2    wrong usage
  130  second signal")]
pub(crate) struct ServeFlags {
    /// Name of this member, unique in the cluster
    #[arg(long, default_value = "default")]
    pub(crate) name: String,
    /// Where the member keeps its data [default: ./NAME.sinew]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Where the log goes, on a disk of its own [default: wal in the data directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) wal_dir: Option<PathBuf>,
    /// Read all settings from this YAML file; its keys are the names of flags
    #[arg(long, value_name = "FILE")]
    pub(crate) config_file: Option<PathBuf>,
    /// Print the version and exit
    #[arg(long)]
    pub(crate) version: bool,

    /// Where to listen for clients
    #[arg(long, value_name = "URL,...", default_value = "http://127.0.0.1:2379", help_heading = "Addresses")]
    pub(crate) listen_client_urls: String,
    /// Client URLs told to others [default: those listened at]
    #[arg(long, value_name = "URL,...", help_heading = "Addresses")]
    pub(crate) advertise_client_urls: Option<String>,
    /// Where to serve health and metrics alone, for probes that must not reach the data
    #[arg(long, value_name = "URL,...", help_heading = "Addresses")]
    pub(crate) listen_metrics_urls: Option<String>,
    /// The same under etcd's name for plain HTTP beside gRPC
    #[arg(long, value_name = "URL,...", hide = true)]
    pub(crate) listen_client_http_urls: Option<String>,
    /// Where to listen for other members [default: http://127.0.0.1:2380]
    #[arg(long, value_name = "URL,...", help_heading = "Addresses")]
    pub(crate) listen_peer_urls: Option<String>,
    /// Peer URLs told to others [default: this member's in --initial-cluster, or those listened at]
    #[arg(long, value_name = "URL,...", help_heading = "Addresses")]
    pub(crate) initial_advertise_peer_urls: Option<String>,

    /// The members the cluster starts with [default: this one alone]
    #[arg(long, value_name = "NAME=URL,...", help_heading = "Cluster")]
    pub(crate) initial_cluster: Option<String>,
    /// new, or existing to join a running cluster
    #[arg(long, value_name = "STATE", default_value = "new", help_heading = "Cluster")]
    pub(crate) initial_cluster_state: String,
    /// Keeps clusters with equal members apart
    #[arg(long, value_name = "TEXT", default_value = "etcd-cluster", help_heading = "Cluster")]
    pub(crate) initial_cluster_token: String,
    /// The other members are lost for good: go on alone, as a new cluster with what this member has. Once; see also
    /// `sinew recover`
    #[arg(long, help_heading = "Cluster")]
    pub(crate) force_new_cluster: bool,
    /// raft, multi-paxos, zab or paxos-raft, for all members alike; fixed when the cluster is created [default: the
    /// one in the data directory, or raft]
    #[arg(long, value_name = "PROTOCOL", help_heading = "Cluster")]
    pub(crate) consensus: Option<Protocol>,
    #[command(flatten)]
    pub(crate) partitions: PartitionFlags,
    /// The member with the highest number leads if there is a choice; 0 is no preference
    #[arg(long, value_name = "NUMBER", default_value_t = 0, help_heading = "Cluster")]
    pub(crate) leader_priority: u8,
    /// Milliseconds between a leader's heartbeats
    #[arg(long, value_name = "MS", default_value_t = limits::HEARTBEAT_INTERVAL.as_millis() as u64, help_heading = "Cluster")]
    pub(crate) heartbeat_interval: u64,
    /// Milliseconds without a leader before a member wants to lead
    #[arg(long, value_name = "MS", default_value_t = limits::ELECTION_TIMEOUT.as_millis() as u64, help_heading = "Cluster")]
    pub(crate) election_timeout: u64,

    /// Largest client request, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = limits::REQUEST_BYTES_MAX, help_heading = "Limits")]
    pub(crate) max_request_bytes: usize,
    /// Operations in one branch of a transaction
    #[arg(long, value_name = "COUNT", default_value_t = limits::TXN_OPS_MAX, help_heading = "Limits")]
    pub(crate) max_txn_ops: usize,
    /// Members that may be added with --learner; set the same value on all members
    #[arg(long, value_name = "COUNT", default_value_t = 1, help_heading = "Limits")]
    pub(crate) max_learners: usize,
    /// Concurrent requests of one client connection
    #[arg(long, value_name = "COUNT", default_value_t = limits::STREAMS_PER_CONNECTION_MAX, help_heading = "Limits")]
    pub(crate) max_concurrent_streams: u32,
    /// Storage quota in bytes; 0 is the default of 2 GiB, a negative number switches it off
    #[arg(long, value_name = "BYTES", default_value_t = 0, allow_hyphen_values = true, help_heading = "Limits")]
    pub(crate) quota_backend_bytes: i64,
    /// periodic: keep the history of a time; revision: of a number of revisions
    #[arg(long, value_name = "MODE", default_value = "periodic", help_heading = "Limits")]
    pub(crate) auto_compaction_mode: String,
    /// How much history to keep: a time like 30m, a bare number of hours, or of revisions; 0 keeps all of it
    #[arg(long, value_name = "COUNT", default_value = "0", help_heading = "Limits")]
    pub(crate) auto_compaction_retention: String,
    /// Memory for cached data, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = CACHE_BYTES, help_heading = "Limits")]
    pub(crate) cache_bytes: u64,
    /// How often the leader compares what the members hold, and raises the alarm CORRUPT if they differ; 0 is never
    #[arg(long, value_name = "DURATION", value_parser = go_duration, help_heading = "Limits")]
    pub(crate) corrupt_check_time: Option<Duration>,
    /// The same under its name before etcd 3.6
    #[arg(long, value_name = "DURATION", value_parser = go_duration, hide = true)]
    pub(crate) experimental_corrupt_check_time: Option<Duration>,
    /// Time between two notes about progress to a watch that asked for them
    #[arg(long, value_name = "DURATION", value_parser = go_duration, help_heading = "Limits")]
    pub(crate) watch_progress_notify_interval: Option<Duration>,
    /// The same under its name before etcd 3.6
    #[arg(long, value_name = "DURATION", value_parser = go_duration, hide = true)]
    pub(crate) experimental_watch_progress_notify_interval: Option<Duration>,
    /// Threads that serve clients; 0 is one for every two cores
    #[arg(long, value_name = "COUNT", default_value_t = 0, help_heading = "Limits")]
    pub(crate) client_threads: usize,
    /// Longest time between two pings to a client; one that does not answer is cut off [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = go_duration, help_heading = "Limits")]
    pub(crate) grpc_keepalive_interval: Option<Duration>,
    /// How long a client may take to answer a ping [default: 20s]
    #[arg(long, value_name = "DURATION", value_parser = go_duration, help_heading = "Limits")]
    pub(crate) grpc_keepalive_timeout: Option<Duration>,
    /// Do not wait for the disk: a crash may lose acknowledged writes. For tests only
    #[arg(long, help_heading = "Limits")]
    pub(crate) unsafe_no_fsync: bool,

    #[command(flatten)]
    pub(crate) tls: TlsFlags,

    /// simple, or jwt,sign-method=RS256,priv-key=FILE,...: what clients get for their password
    #[arg(long, value_name = "KIND", default_value = "simple", help_heading = "Users")]
    pub(crate) auth_token: String,
    /// Seconds for which a simple token is good after its last use
    #[arg(long, value_name = "SECONDS", default_value_t = 300, help_heading = "Users")]
    pub(crate) auth_token_ttl: u64,
    /// How slow hashes of passwords are, from 4 to 31: each step doubles their time
    #[arg(long, value_name = "NUMBER", default_value_t = 10, help_heading = "Users")]
    pub(crate) bcrypt_cost: u32,
    /// Write down who did what: a line of JSON for each request. The file is rotated as --log-rotation-config-json says
    #[arg(long, value_name = "FILE", help_heading = "Users")]
    pub(crate) audit_log: Option<PathBuf>,

    /// debug, info, warn or error
    #[arg(long, value_name = "LEVEL", default_value = "info", help_heading = "Logging")]
    pub(crate) log_level: String,
    /// console for people, json for machines
    #[arg(long, value_name = "FORMAT", default_value = "console", help_heading = "Logging")]
    pub(crate) log_format: String,
    /// stderr, stdout or files to append to
    #[arg(long, value_name = "WHERE,...", default_value = "stderr", alias = "log-output", help_heading = "Logging")]
    pub(crate) log_outputs: String,
    /// Begin a new log file when one is full
    #[arg(long, help_heading = "Logging")]
    pub(crate) enable_log_rotation: bool,
    /// When a log file is full, in megabytes, and how many old ones stay, for how many days; 0 is no limit
    #[arg(long, value_name = "JSON", default_value = ROTATION, help_heading = "Logging")]
    pub(crate) log_rotation_config_json: String,
    /// A request that takes longer gives a line that says where its time went [default: 500ms]
    #[arg(long, value_name = "DURATION", value_parser = go_duration, help_heading = "Logging")]
    pub(crate) warning_unary_request_duration: Option<Duration>,
    /// The same under its name before etcd 3.6
    #[arg(long, value_name = "DURATION", value_parser = go_duration, hide = true)]
    pub(crate) experimental_warning_unary_request_duration: Option<Duration>,
    /// etcd's name for `--log-level debug` before 3.5
    #[arg(long, hide = true)]
    pub(crate) debug: bool,
}

/// Default of `--cache-bytes`.
const CACHE_BYTES: u64 = 64 * 1024 * 1024;
/// Default of `--log-rotation-config-json`, as in etcd: old files are never removed.
const ROTATION: &str = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0}"#;
