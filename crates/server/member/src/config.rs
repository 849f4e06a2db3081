//! The configuration of a node. The caller parses and validates it from flags and the environment; this crate trusts
//! it.

mod http;

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use kernel::Protocol;
use placement::{Factor, Partitioning};
use txn::CommitProtocol;

use crate::access::AccessConfig;

pub use self::http::{AllowList, GatewayUrls, HostName, HttpConfig, WebOrigin};

/// The cluster token if none is given; the same as etcd's.
pub const INITIAL_CLUSTER_TOKEN: &str = "etcd-cluster";

/// The longest instance ID of [`ClusterState::Auto`].
pub const INSTANCE_ID_BYTES_MAX: usize = 255;

/// Default of [`Config::max_learners`].
pub const LEARNERS_MAX: usize = 1;

/// Default of [`Config::slow_request`].
pub const SLOW_REQUEST: Duration = Duration::from_millis(500);

/// The value of [`Config::socket_mode`] that admits only the owner.
pub const PRIVATE_SOCKET_MODE: u32 = 0o700;

/// The etcd API version that this release implements. Clients parse it to detect features.
pub const API_VERSION: &str = "3.7.1";
/// Major and minor number of [`API_VERSION`].
pub(crate) const CLUSTER_VERSION: &str = "3.7";

/// How much history a cluster keeps when it compacts automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoCompaction {
    /// The history of this period.
    Periodic(Duration),
    /// This many revisions.
    Revisions(i64),
}

/// Everything `server::Server::start` needs.
#[derive(Debug, Clone)]
pub struct Config {
    /// Human-readable member name, unique in the cluster.
    pub name: String,
    /// The directory for the log and the state. Created if missing, and locked while the node runs.
    pub data_dir: PathBuf,
    /// The directory for the log, if it is not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Addresses to bind for clients.
    pub listen_client: Vec<Listen>,
    /// The client URLs to advertise. Port 0 is replaced by the port that the operating system assigns.
    pub advertise_client_urls: Vec<String>,
    /// Addresses to bind for the JSON gateway, health checks and metrics, without gRPC.
    pub listen_client_http: Vec<Listen>,
    /// Addresses to bind for health checks and metrics only.
    pub listen_http: Vec<Listen>,
    /// Addresses to bind for peers.
    pub listen_peer: Vec<Listen>,
    /// The listeners whose URLs the operator has not chosen. They must be as protected as those of the other members.
    pub default_listeners: Vec<PortKind>,
    /// The permission bits of Unix socket files.
    pub socket_mode: u32,
    /// How plain HTTP requests of clients are treated.
    pub http: HttpConfig,
    /// Certificates for clients, health and metrics.
    pub client_tls: Option<tls::Settings>,
    /// Certificates for other members.
    pub peer_tls: Option<tls::Settings>,
    /// The peer URLs to advertise. One of them must appear in `initial_cluster` under `name`.
    pub initial_advertise_peer_urls: Vec<String>,
    /// The members the cluster starts with.
    pub initial_cluster: Vec<InitialMember>,
    /// Distinguishes clusters that have the same members; an input to the cluster ID.
    pub initial_cluster_token: String,
    /// Whether the cluster is being created or already runs.
    pub initial_cluster_state: ClusterState,
    /// Peer URLs of the cluster to join. If there are any, the initial cluster settings above are not used.
    pub join: Vec<String>,
    /// The token that admits this node to the cluster at [`Self::join`]. Only its first start needs one. With
    /// [`ClusterState::Auto`], this member also admits the nodes that present the same token.
    pub join_token: Option<String>,
    /// Whether to restart this member as a new single-member cluster, because the other members are lost.
    pub force_new_cluster: bool,
    /// The consensus protocol. `None` means the one recorded in the data directory, or Raft for a new directory.
    pub consensus: Option<Protocol>,
    /// How a new cluster partitions its keys. `None` means the existing layout, or one partition for a new cluster.
    pub partitioning: Option<Partitioning>,
    /// The commit protocol for cross-partition transactions whose client does not choose one.
    pub commit_protocol: CommitProtocol,
    /// The member with the highest priority should lead, if it can. 0 is no preference.
    pub leader_priority: u8,
    /// The replication factor of a new cluster. `None` means that every member holds every partition until a node joins
    /// through [`Self::join`]. A cluster that exists keeps its own factor.
    pub replication_factor: Option<Factor>,
    /// Present if a new cluster splits and merges its partitions by itself. A cluster that exists keeps its setting.
    pub auto: Option<placement::Auto>,
    /// This node's failure domain; empty if it has none.
    pub zone: String,
    /// This node's share of the replicas, relative to the other nodes.
    pub weight: u32,
    /// Interval between a leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// Minimum time without a leader before a follower campaigns.
    pub election_timeout: Duration,
    /// Largest encoded client request in bytes.
    pub max_request_bytes: usize,
    /// Operations allowed per branch of a transaction. `None` is etcd's default, which a request may lift.
    pub max_txn_ops: Option<usize>,
    /// Learners that the cluster may have, not counting a new member that is promoted automatically.
    pub max_learners: usize,
    /// Concurrent streams per client connection.
    pub max_concurrent_streams: u32,
    /// Storage quota in bytes; 0 means the default, a negative number no limit.
    pub quota_backend_bytes: i64,
    /// Automatic compaction of history; `None` turns it off.
    pub auto_compaction: Option<AutoCompaction>,
    /// Whether all history is kept, even if jobs and queues fill the quota with it.
    pub keeps_history: bool,
    /// The interval at which the leader compares the members' data; `None` disables the check.
    pub corrupt_check_interval: Option<Duration>,
    /// The interval at which the member verifies its stored data; `None` leaves that to requests.
    pub scrub_interval: Option<Duration>,
    /// Requests that take longer than this are logged.
    pub slow_request: Duration,
    /// Keepalive settings for detecting dead clients.
    pub client_ping: ClientPing,
    /// The interval between progress notifications to an idle watch that requested them.
    pub watch_progress_interval: Duration,
    /// Threads that serve clients; 0 picks one for every two cores, at least one.
    pub client_threads: usize,
    /// The process's limit on file descriptors.
    pub descriptors_max: u64,
    /// Memory for cached blocks of the state engine, in bytes.
    pub cache_bytes: u64,
    /// How clients authenticate.
    pub access: AccessConfig,
    /// Skip fdatasync: for tests on throw-away data only (etcd `--unsafe-no-fsync`).
    pub unsafe_no_fsync: bool,
}

impl Config {
    /// How long a request waits for a leader or for its decision, as in etcd.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout
    }

    /// The limits that a client's command is validated against.
    pub(crate) fn limits(&self, is_large_txn: bool) -> mvcc::Limits {
        let default = if is_large_txn { usize::MAX } else { mvcc::Limits::default().txn_ops_max };
        mvcc::Limits { txn_ops_max: self.max_txn_ops.unwrap_or(default) }
    }
}

/// The two kinds of port that serve data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortKind {
    /// `--listen-client-urls`.
    Client,
    /// `--listen-peer-urls`.
    Peer,
}

/// An address to bind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listen {
    /// Where to listen.
    pub address: Address,
    /// Whether the address serves plaintext, TLS or both.
    pub tls_mode: TlsMode,
}

/// The address of a listening socket.
#[derive(Clone, PartialEq, Eq)]
pub enum Address {
    /// An IP address and a port.
    Tcp(SocketAddr),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl Address {
    /// Whether the operating system chooses the port.
    #[must_use]
    pub fn has_any_port(&self) -> bool {
        matches!(self, Self::Tcp(address) if address.port() == 0)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => write!(out, "{address}"),
            Self::Unix(path) => write!(out, "unix://{}", path.display()),
        }
    }
}

/// Scripts read lists of addresses in this form from the log.
impl fmt::Debug for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{self}")
    }
}

/// Whether the address serves plaintext, TLS or both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsMode {
    /// Plaintext: `http://` or `unix://`.
    Plain,
    /// TLS: `https://` or `unixs://`.
    Tls,
    /// Either, detected per connection.
    Both,
}

/// Keepalive pings. A client that does not respond is disconnected, which releases its resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientPing {
    /// Time between two pings.
    pub interval: Duration,
    /// The timeout for the client's response.
    pub timeout: Duration,
}

impl Default for ClientPing {
    fn default() -> Self {
        Self { interval: Duration::from_secs(60), timeout: Duration::from_secs(20) }
    }
}

/// One `name=url` of `--initial-cluster`; several entries with one name are several URLs of that member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialMember {
    /// The member's `--name`.
    pub name: String,
    /// Its peer URLs, sorted.
    pub peer_urls: Vec<String>,
}

/// `--initial-cluster-state`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterState {
    /// All members start together for the first time.
    New,
    /// The cluster is already running, and this node was added to it.
    Existing,
    /// A node without data creates the cluster if no initial member has data, and joins it otherwise.
    Auto {
        /// Identifies this deployment of the node. A removed node joins again only if this has changed.
        instance: Option<String>,
        /// The URL of `sinew backup serve`, if a new cluster is to be restored from its snapshot.
        restore_from: Option<String>,
    },
}

impl ClusterState {
    /// Whether this is [`Self::Auto`].
    #[must_use]
    pub const fn is_auto(&self) -> bool {
        matches!(self, Self::Auto { .. })
    }
}
