//! The flags of `sinew serve` that have an effect. A flag that etcd also has keeps etcd's name, meaning and default.

use std::path::PathBuf;
use std::time::Duration;

use base::limits;
use clap::Args;
use connect::flags::duration;
use ctl::PartitionFlags;
use kernel::Protocol;
use member::access::AccessConfig;
use placement::Factor;

use super::http_flags::HttpFlags;
use super::tls_flags::TlsFlags;

/// Flags of `sinew serve`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Every flag can also be set with an environment variable. For example, --data-dir
can be set with SINEW_DATA_DIR or ETCD_DATA_DIR. Flags take precedence over
SINEW_ variables, which take precedence over ETCD_ variables. With
--config-file, all other flags and variables are ignored, and an error if they
name the data directory or a security setting that the file lacks.

A URL is http://HOST:PORT, https://HOST:PORT, or for a Unix socket unix://PATH
or, with TLS, unixs://PATH.

Sinew also recognises the etcd flags that are not listed here. Most have no
effect and produce a warning. Those that would be unsafe to ignore are rejected.

Examples:
  sinew serve
      Run a single member for testing, with its data in ./default.sinew.
  sinew serve --name one --data-dir /var/lib/sinew \\
    --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://10.0.0.1:2379 \\
    --listen-peer-urls http://10.0.0.1:2380 --initial-advertise-peer-urls http://10.0.0.1:2380 \\
    --initial-cluster one=http://10.0.0.1:2380,two=http://10.0.0.2:2380,three=http://10.0.0.3:2380
      Run the first of three members. Start the other two with their own names
      and addresses.
  sinew serve --name four --join 10.0.0.1:2380 --join-token TOKEN
      Add this machine to that cluster, with a token from `sinew node token`.

Signals:
  SIGINT, SIGTERM   Transfer leadership and shut down. A second signal exits
                    immediately.
  SIGHUP            Reopen the log files, for use with external log rotation.

Exit codes:
  0    Shut down by a signal
  1    Failed to start, or failed while running
  2    Invalid usage
  130  Terminated by a second signal")]
pub(crate) struct ServeFlags {
    /// Name of this member; must be unique in the cluster. With --join, the default is its peer address
    #[arg(long, default_value = DEFAULT_NAME)]
    pub(crate) name: String,
    /// Path to the data directory. The default is not created if the working directory has NAME.etcd or a store in
    /// ./data, or is a data directory itself [default: ./NAME.sinew]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Path to the write-ahead log directory, to keep the log on a dedicated disk [default: wal in the data directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) wal_dir: Option<PathBuf>,
    /// Read all settings from this YAML file, which uses the flag names as keys
    #[arg(long, value_name = "FILE")]
    pub(crate) config_file: Option<PathBuf>,
    /// Print the version and exit
    #[arg(long)]
    pub(crate) version: bool,

    /// URLs to listen on for client traffic [default: http://127.0.0.1:2379; with --join, the peer address with the
    /// port below it]
    #[arg(long, value_name = "URL,...", help_heading = "Addresses")]
    pub(crate) listen_client_urls: Option<String>,
    /// Client URLs of this member to advertise to clients and other members
    /// [default: the value of --listen-client-urls]
    #[arg(long, value_name = "URL,...", help_heading = "Addresses")]
    pub(crate) advertise_client_urls: Option<String>,
    /// URLs to listen on for traffic from other members [default: http://127.0.0.1:2380; with --join, the address from
    /// which this machine reaches the cluster, and the first free port of 2380, 2390, ...]
    #[arg(long, value_name = "URL,...", help_heading = "Addresses")]
    pub(crate) listen_peer_urls: Option<String>,
    /// Peer URLs of this member to advertise to other members
    /// [default: its entry in --initial-cluster, or the value of --listen-peer-urls]
    #[arg(long, value_name = "URL,...", help_heading = "Addresses")]
    pub(crate) initial_advertise_peer_urls: Option<String>,

    /// Names and peer URLs of the initial members [default: only this member]
    #[arg(long, value_name = "NAME=URL,...", help_heading = "Cluster")]
    pub(crate) initial_cluster: Option<String>,
    /// Initial cluster state: new to create a cluster, existing to join a running one, or auto. With auto, a node
    /// without data creates the cluster if all nodes of --initial-cluster report that they have none, and otherwise
    /// joins it through them
    #[arg(long, value_name = "STATE", default_value = "new", help_heading = "Cluster")]
    pub(crate) initial_cluster_state: String,
    /// Token that distinguishes this cluster from others with the same initial members
    #[arg(long, value_name = "TEXT", default_value = "etcd-cluster", help_heading = "Cluster")]
    pub(crate) initial_cluster_token: String,
    /// Create a new single-member cluster from this member's data, after the other members are permanently lost. Takes
    /// effect only once. See also `sinew recover`
    #[arg(long, help_heading = "Cluster")]
    pub(crate) force_new_cluster: bool,
    /// Consensus protocol: raft, multi-paxos, zab or paxos-raft. Must be the same on all members, and cannot be changed
    /// after the cluster is created [default: the protocol of the existing data, or raft]
    #[arg(long, value_name = "PROTOCOL", help_heading = "Cluster")]
    pub(crate) consensus: Option<Protocol>,
    #[command(flatten)]
    pub(crate) partitions: PartitionFlags,
    /// Priority of this member for leadership. The member with the highest priority is preferred as leader; 0 means no
    /// preference
    #[arg(long, value_name = "NUMBER", default_value_t = 0, help_heading = "Cluster")]
    pub(crate) leader_priority: u8,
    /// Interval between the leader's heartbeats, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = limits::HEARTBEAT_INTERVAL.as_millis() as u64, help_heading = "Cluster")]
    pub(crate) heartbeat_interval: u64,
    /// Time without contact from a leader before a member starts an election, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = limits::ELECTION_TIMEOUT.as_millis() as u64, help_heading = "Cluster")]
    pub(crate) election_timeout: u64,

    /// Join the running cluster that has a member at one of these peer addresses, each HOST:PORT or a URL. The same
    /// command line also restarts this member
    #[arg(long, value_name = "ADDRESS,...", help_heading = "Scaling")]
    pub(crate) join: Option<String>,
    /// Token from `sinew node token` that admits this node. Required at the first start with --join, unless the cluster
    /// verifies its peers with --peer-trusted-ca-file. With --initial-cluster-state auto, any text that all nodes
    /// share; it does not expire
    #[arg(long, value_name = "TOKEN", help_heading = "Scaling")]
    pub(crate) join_token: Option<String>,
    /// Identifies this deployment of the node, such as the UID of its pod. With --initial-cluster-state auto, a removed
    /// node that starts with a new ID renames its data directory and joins as a new member
    #[arg(long, value_name = "TEXT", help_heading = "Scaling")]
    pub(crate) instance_id: Option<String>,
    /// URL of `sinew backup serve`. Where --initial-cluster-state auto would create an empty cluster, the nodes restore
    /// its snapshot instead, with their --join-token. It has no effect while any node has data
    #[arg(long, value_name = "URL", help_heading = "Scaling")]
    pub(crate) restore_from: Option<String>,
    /// Number of replicas of each partition in a new cluster: 1, 3, 5 or all. Must be the same on all initial members;
    /// change it later with `sinew node set` [default: all, until the first --join sets 3, or 5 with five or more
    /// voters]
    #[arg(long, value_name = "FACTOR", help_heading = "Scaling")]
    pub(crate) replication_factor: Option<Factor>,
    /// Failure domain of this member, such as a rack or an availability zone. The replicas of each partition are spread
    /// over the zones
    #[arg(long, value_name = "NAME", help_heading = "Scaling")]
    pub(crate) zone: Option<String>,
    /// Share of the replicas that this member holds, relative to the weights of the other members
    #[arg(long, value_name = "NUMBER", default_value_t = placement::WEIGHT, help_heading = "Scaling")]
    pub(crate) weight: u32,

    /// Maximum size of a client request, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = limits::REQUEST_BYTES_MAX, help_heading = "Limits")]
    #[arg(value_parser = connect::flags::go_size::<usize>)]
    pub(crate) max_request_bytes: usize,
    /// Maximum number of operations in each branch of a transaction. Without this flag it is 128, which a client may
    /// lift with the metadata sinew-large-txn
    #[arg(long, value_name = "COUNT", help_heading = "Limits")]
    pub(crate) max_txn_ops: Option<usize>,
    /// Maximum number of learners (members added with --learner); set the same value on all members
    #[arg(long, value_name = "COUNT", default_value_t = member::config::LEARNERS_MAX, help_heading = "Limits")]
    pub(crate) max_learners: usize,
    /// Maximum number of concurrent requests per client connection
    #[arg(long, value_name = "COUNT", default_value_t = limits::STREAMS_PER_CONNECTION_MAX, help_heading = "Limits")]
    pub(crate) max_concurrent_streams: u32,
    /// Storage quota in bytes; 0 selects the default of 2 GiB, and a negative value disables the quota
    #[arg(long, value_name = "BYTES", default_value_t = 0, allow_hyphen_values = true, help_heading = "Limits")]
    #[arg(value_parser = connect::flags::go_size::<i64>)]
    pub(crate) quota_backend_bytes: i64,
    /// Unit of --auto-compaction-retention: periodic for a length of time, or revision for a number of revisions
    #[arg(long, value_name = "MODE", default_value = "periodic", help_heading = "Limits")]
    pub(crate) auto_compaction_mode: String,
    /// Amount of history to keep. In periodic mode, a duration such as 30m or a number of hours. In revision mode, a
    /// number of revisions. 0 keeps all [default: all, unless jobs or queues would fill the quota]
    #[arg(long, value_name = "COUNT", help_heading = "Limits")]
    pub(crate) auto_compaction_retention: Option<String>,
    /// Size of the data cache, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = CACHE_BYTES, help_heading = "Limits")]
    #[arg(value_parser = connect::flags::go_size::<u64>)]
    pub(crate) cache_bytes: u64,
    /// Memory that the member may use, in bytes, which limits requests and responses. A lower limit of its cgroup or
    /// machine takes precedence; 0 ignores the cgroup [default: the limit of its cgroup or machine]
    #[arg(long, value_name = "BYTES", value_parser = connect::flags::go_size::<u64>, help_heading = "Limits")]
    pub(crate) memory_limit: Option<u64>,
    /// Interval between scrubs, in which the member verifies the checksums of its stored data; 0 disables them
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "24h", help_heading = "Limits")]
    pub(crate) scrub_interval: Duration,
    /// Interval between corruption checks. The leader compares the data of the members, and raises the CORRUPT alarm if
    /// they disagree. The checks are disabled if this is 0 or unset
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Limits")]
    pub(crate) corrupt_check_time: Option<Duration>,
    /// Name of --corrupt-check-time before etcd 3.6
    #[arg(long, value_name = "DURATION", value_parser = duration, hide = true)]
    pub(crate) experimental_corrupt_check_time: Option<Duration>,
    /// Interval between progress notifications, for watches that request them [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Limits")]
    pub(crate) watch_progress_notify_interval: Option<Duration>,
    /// Name of --watch-progress-notify-interval before etcd 3.6
    #[arg(long, value_name = "DURATION", value_parser = duration, hide = true)]
    pub(crate) experimental_watch_progress_notify_interval: Option<Duration>,
    /// Number of threads that serve clients; 0 selects one thread per two CPU cores
    #[arg(long, value_name = "COUNT", default_value_t = 0, help_heading = "Limits")]
    pub(crate) client_threads: usize,
    /// Interval between keepalive pings to a client, from 1s to 1m. A client that does not respond is disconnected
    /// [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Limits")]
    pub(crate) grpc_keepalive_interval: Option<Duration>,
    /// Time to wait for a client to respond to a keepalive ping [default: 20s]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Limits")]
    pub(crate) grpc_keepalive_timeout: Option<Duration>,
    /// Disable fsync. A crash may lose acknowledged writes, so use this only for testing
    #[arg(long, help_heading = "Limits")]
    pub(crate) unsafe_no_fsync: bool,

    #[command(flatten)]
    pub(crate) http: HttpFlags,

    #[command(flatten)]
    pub(crate) tls: TlsFlags,

    /// While authentication is disabled, serve only clients at this member's own address, which can enable it
    #[arg(long, help_heading = "Authentication and auditing")]
    pub(crate) require_auth: bool,
    /// Type of token issued to authenticated clients: simple, or jwt,sign-method=RS256,priv-key=FILE,...
    #[arg(long, value_name = "KIND", default_value = "simple", help_heading = "Authentication and auditing")]
    pub(crate) auth_token: String,
    /// Time in seconds after which an unused simple token expires
    #[arg(long, value_name = "SECONDS", help_heading = "Authentication and auditing")]
    #[arg(default_value_t = AccessConfig::default().token_ttl.as_secs())]
    pub(crate) auth_token_ttl: u64,
    /// Cost factor for password hashing, from 4 to 31; each increment doubles the hashing time
    #[arg(long, value_name = "NUMBER", help_heading = "Authentication and auditing")]
    #[arg(default_value_t = AccessConfig::default().bcrypt_cost)]
    pub(crate) bcrypt_cost: u32,
    /// Write an audit log to this file, with one JSON line per request. The file is rotated according to
    /// --log-rotation-config-json
    #[arg(long, value_name = "FILE", help_heading = "Authentication and auditing")]
    pub(crate) audit_log: Option<PathBuf>,

    /// Log level: debug, info, warn or error
    #[arg(long, value_name = "LEVEL", default_value = "info", help_heading = "Logging")]
    pub(crate) log_level: String,
    /// Log format: console or json
    #[arg(long, value_name = "FORMAT", default_value = "console", help_heading = "Logging")]
    pub(crate) log_format: String,
    /// Log destinations: stderr, stdout, or paths of files to append to
    #[arg(long, value_name = "WHERE,...", default_value = "stderr", alias = "log-output", help_heading = "Logging")]
    pub(crate) log_outputs: String,
    /// Rotate log files according to --log-rotation-config-json
    #[arg(long, help_heading = "Logging")]
    pub(crate) enable_log_rotation: bool,
    /// Log rotation settings. maxsize is the size in megabytes at which a file is rotated. maxage is the number of days
    /// to keep old files, and maxbackups the number of old files to keep; for these two, 0 means no limit
    #[arg(long, value_name = "JSON", default_value = ROTATION, help_heading = "Logging")]
    pub(crate) log_rotation_config_json: String,
    /// Log a timing breakdown of each request that takes longer than this [default: 500ms]
    #[arg(long, value_name = "DURATION", value_parser = duration, help_heading = "Logging")]
    pub(crate) warning_unary_request_duration: Option<Duration>,
    /// Name of --warning-unary-request-duration before etcd 3.6
    #[arg(long, value_name = "DURATION", value_parser = duration, hide = true)]
    pub(crate) experimental_warning_unary_request_duration: Option<Duration>,
    /// etcd's name for `--log-level debug` before 3.5
    #[arg(long, hide = true)]
    pub(crate) debug: bool,
}

/// Default of `--name`.
pub(super) const DEFAULT_NAME: &str = "default";
/// Default of `--cache-bytes`.
pub(super) const CACHE_BYTES: u64 = 64 * 1024 * 1024;
/// Default of `--log-rotation-config-json`, as in etcd: old files are never removed.
const ROTATION: &str = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0}"#;
