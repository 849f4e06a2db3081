//! The network side of `backup serve`: sends one snapshot to the founding members of a cluster, one at a time.
//!
//! Invariant: a snapshot is prepared only on request, and only for one set of data directories. A process that has run
//! for months therefore serves the latest state.

use std::time::{Duration, Instant};

use connect::Failure;
use ctl::{Seed, SeedSource};
use member::clock::random;
use member::peer::seed::{Credential, Listener, Offer, Upload};
use tokio::time::{sleep, timeout};
use tracing::{debug, error, info, warn};

use crate::serve;

/// A snapshot is deleted after this time without a connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// How long a failure is reported before the source is read again.
const RETRY_BACKOFF: Duration = Duration::from_secs(10);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The response to one set of data directories.
struct Prepared {
    founders: u64,
    id: u64,
    seed: Result<Seed, String>,
    at: Instant,
}

/// Serves until it is dropped.
pub(super) async fn run(serve_flags: &[String], source: &dyn SeedSource) -> Result<(), Failure> {
    // Nothing is advertised or founded. Without these flags, a wildcard address would cause a warning, and a token
    // would need --join.
    let unused =
        ["--initial-advertise-peer-urls=http://localhost:2380", "--initial-cluster=default=http://localhost:2380"];
    let config = serve::config_of(&[serve_flags, &unused.map(String::from)].concat())?;
    let credential = Credential::of(&config).ok_or_else(|| {
        Failure::Usage(String::from(
            "any node could download all keys and password hashes: set --join-token (SINEW_JOIN_TOKEN) to the token of \
             the nodes, or verify their certificates with --peer-trusted-ca-file and only https:// URLs",
        ))
    })?;
    let listener = Listener::bind(&config, credential).map_err(super::failure)?;
    info!("waiting for nodes without data");
    let mut prepared = None::<Prepared>;
    loop {
        match timeout(IDLE_TIMEOUT, listener.accept()).await {
            Ok(Ok(upload)) => {
                let current = match prepared.take().filter(|prepared| prepared.is_for(&upload)) {
                    Some(current) => current,
                    None => Prepared::new(source, upload.founders).await,
                };
                if let Err(reason) = prepared.insert(current).respond(upload).await {
                    warn!(reason, "cannot send the snapshot");
                }
            }
            // Nodes that have timed out during an extraction leave such connections.
            Ok(Err(reason)) => {
                debug!(reason, "a connection had no acceptable request");
                sleep(ACCEPT_BACKOFF).await;
            }
            Err(_) => prepared = None,
        }
    }
}

impl Prepared {
    async fn new(source: &dyn SeedSource, founders: u64) -> Self {
        let seed = source.prepare().await.map_err(Failure::reason);
        if let Err(reason) = &seed {
            error!(reason, "cannot restore; the nodes keep waiting");
        }
        Self { founders, id: random(), seed, at: Instant::now() }
    }

    fn is_for(&self, upload: &Upload) -> bool {
        self.founders == upload.founders && (self.seed.is_ok() || self.at.elapsed() < RETRY_BACKOFF)
    }

    async fn respond(&self, mut upload: Upload) -> Result<(), String> {
        let offer = self.seed.as_ref().map(|seed| Offer { id: self.id, bytes: seed.bytes }).map_err(String::as_str);
        if let (Some(cluster), Ok(seed)) = (upload.offer(offer).await, &self.seed) {
            (seed.write_receipt)(cluster.0)?;
            upload.send(&seed.file).await?;
            info!(cluster = format_args!("{:x}", cluster.0), "sent the snapshot to a node");
        }
        Ok(())
    }
}
