//! The configuration of an edge. The caller parses and validates it from flags; this crate trusts it.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use connect::security::Target;
use member::config::{AutoCompaction, HttpConfig, Listen};

/// Everything [`crate::Edge::start`] needs.
#[derive(Debug, Clone)]
pub struct EdgeConfig {
    /// The directory for the copy. Created if missing, and locked while the edge runs.
    pub data_dir: PathBuf,
    /// The keys to copy; empty for all.
    pub prefix: Bytes,
    /// The upstreams, and the identity with which the edge follows them.
    pub following: connect::Settings,
    /// The same upstreams in the same order, without that identity.
    pub forwarding: Vec<Target>,
    /// Whether every client may read the whole copy while the cluster has authentication enabled.
    pub allows_unauthenticated_reads: bool,
    /// Whether a certificate identifies a user even if it does not at the upstream.
    pub certificates_name_users: bool,
    /// Addresses to bind for clients.
    pub listen_client: Vec<Listen>,
    /// If there are any, they replace the client URLs in member lists.
    pub advertise_client_urls: Vec<String>,
    /// Addresses to bind for the JSON gateway, health checks and metrics, without gRPC.
    pub listen_client_http: Vec<Listen>,
    /// Addresses to bind for health checks and metrics only.
    pub listen_http: Vec<Listen>,
    /// The permission bits of Unix socket files.
    pub socket_mode: u32,
    /// How plain HTTP requests of clients are treated.
    pub http: HttpConfig,
    /// Certificates for clients, health and metrics.
    pub client_tls: Option<tls::Settings>,
    /// How much history the copy keeps; `None` keeps all.
    pub auto_compaction: Option<AutoCompaction>,
    /// Largest encoded client request in bytes.
    pub max_request_bytes: usize,
    /// The interval between progress notifications to an idle watch that requested them.
    pub watch_progress_interval: Duration,
    /// Threads that serve clients; 0 picks one for every two cores, at least one.
    pub client_threads: usize,
    /// The process's limit on file descriptors.
    pub descriptors_max: u64,
    /// Memory for cached blocks of the engine, in bytes.
    pub cache_bytes: u64,
}

impl EdgeConfig {
    /// How long a client's request waits for an upstream: long enough to replace one that does not respond.
    pub(crate) fn failover_timeout(&self) -> Duration {
        self.following.command_timeout.saturating_mul(2)
    }
}
