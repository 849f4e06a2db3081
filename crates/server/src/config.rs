//! What a node is told at start. Parsed and checked at the edge (flags, environment); trusted from here on.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use kernel::Protocol;
use placement::Partitioning;
use txn::CommitProtocol;

use crate::access::AccessConfig;

/// The cluster token if none is given; the same as etcd's.
pub const INITIAL_CLUSTER_TOKEN: &str = "etcd-cluster";

/// Default of [`Config::slow_request`].
pub const SLOW_REQUEST: Duration = Duration::from_millis(500);

/// The etcd version whose API this release speaks; clients parse it to decide what they may use.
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

/// Everything [`crate::Server::start`] needs.
#[derive(Debug, Clone)]
pub struct Config {
    /// Human-readable member name, unique in the cluster.
    pub name: String,
    /// Where the node keeps its log and state. Created if missing, locked while the node runs.
    pub data_dir: PathBuf,
    /// Where the log goes if not into the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Addresses to bind for clients.
    pub listen_client: Vec<Listen>,
    /// Client URLs told to others; port 0 stands for the one that the system picks.
    pub advertise_client_urls: Vec<String>,
    /// Addresses to bind for health and metrics alone.
    pub listen_http: Vec<Listen>,
    /// Addresses to bind for peers.
    pub listen_peer: Vec<Listen>,
    /// Certificates for clients, health and metrics.
    pub client_tls: Option<tls::Settings>,
    /// Certificates for other members.
    pub peer_tls: Option<tls::Settings>,
    /// Peer URLs told to others; one of them must stand in `initial_cluster` under `name`.
    pub initial_advertise_peer_urls: Vec<String>,
    /// The members the cluster starts with.
    pub initial_cluster: Vec<InitialMember>,
    /// Keeps apart clusters with equal members; part of the cluster id.
    pub initial_cluster_token: String,
    /// Whether the cluster is being created or already runs.
    pub initial_cluster_state: ClusterState,
    /// Whether this member is to go on alone, as a new cluster, because the others are lost.
    pub force_new_cluster: bool,
    /// The consensus protocol; `None` is the one that the data directory has, and Raft for a new one.
    pub consensus: Option<Protocol>,
    /// How the keys of a new cluster are spread; `None` is one partition, or what the cluster has.
    pub partitioning: Option<Partitioning>,
    /// How a transaction over several partitions is decided, if its client does not say.
    pub commit_protocol: CommitProtocol,
    /// The member with the highest priority should lead, if it can. 0 is no preference.
    pub leader_priority: u8,
    /// Interval between a leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// Minimum time without a leader before a follower campaigns.
    pub election_timeout: Duration,
    /// Largest encoded client request in bytes.
    pub max_request_bytes: usize,
    /// Operations allowed per branch of a transaction.
    pub max_txn_ops: usize,
    /// Learners that the cluster may have, not counting a new member that is promoted automatically.
    pub max_learners: usize,
    /// Concurrent streams per client connection.
    pub max_concurrent_streams: u32,
    /// Storage quota in bytes; 0 means the default, a negative number no limit.
    pub quota_backend_bytes: i64,
    /// Automatic compaction of history; `None` turns it off.
    pub auto_compaction: Option<AutoCompaction>,
    /// How often the leader compares what the members hold; `None` is never.
    pub corrupt_check_interval: Option<Duration>,
    /// A request that takes longer gives a line in the log.
    pub slow_request: Duration,
    /// How the server finds clients that have vanished.
    pub client_ping: ClientPing,
    /// Time between two progress responses to a watch that asked for them and sees no events.
    pub watch_progress_interval: Duration,
    /// Threads that serve clients; 0 picks one for every two cores, at least one.
    pub client_threads: usize,
    /// Open files and connections that the system allows this node.
    pub descriptors_max: u64,
    /// Memory for cached blocks of the state engine, in bytes.
    pub cache_bytes: u64,
    /// How clients prove who they are.
    pub access: AccessConfig,
    /// Skip fdatasync: for tests on throw-away data only (etcd `--unsafe-no-fsync`).
    pub unsafe_no_fsync: bool,
}

/// An address to bind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listen {
    /// The IP address and port.
    pub address: SocketAddr,
    /// Whether the address serves plaintext, TLS or both.
    pub speaks: Speaks,
}

/// Whether the address serves plaintext, TLS or both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Speaks {
    /// Plain text: `http://`.
    Plain,
    /// TLS: `https://`.
    Tls,
    /// Either, as each client likes.
    Both,
}

/// Pings to clients. A client that does not answer is disconnected, which frees what it holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientPing {
    /// Time between two pings.
    pub interval: Duration,
    /// Time that the client has to answer.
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
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterState {
    /// All members start together for the first time.
    New,
    /// The cluster runs already; this node was added to it.
    Existing,
}
