//! Limits client connections, so that log, engine and peers keep the open files that they need.
//!
//! Without the limit, a flush that finds no file descriptor stops the node, and does so again after each restart, since
//! the clients reconnect.

use base::limits;
use tokio::sync::Semaphore;
use tracing::{info, warn};

/// A lower connection limit causes a warning: the API servers of one Kubernetes cluster use several hundred.
const LOW_LIMIT_THRESHOLD: usize = 1000;

/// Creates a semaphore with one permit for each client connection that a limit of `descriptors` open files allows.
pub(crate) fn of_clients(descriptors: u64) -> Semaphore {
    let permits = count(descriptors);
    if permits < LOW_LIMIT_THRESHOLD {
        warn!(
            open_files = descriptors,
            client_connections = permits,
            "the open file limit is low, and client connections beyond this number are refused: raise the hard limit \
             (LimitNOFILE=, ulimit -Hn)"
        );
    } else {
        info!(open_files = descriptors, client_connections = permits, "open file and client connection limits");
    }
    Semaphore::new(permits)
}

/// The connection limit. With a very low descriptor limit, the node keeps half of the descriptors for itself.
fn count(descriptors: u64) -> usize {
    let left = descriptors.saturating_sub(limits::DESCRIPTORS_RESERVED).max(descriptors / 2);
    usize::try_from(left).unwrap_or(usize::MAX).min(limits::CONNECTIONS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_reserved_for_the_node() {
        let counts = [300, 1024, 4096, 524_288, u64::MAX].map(count);
        assert_eq!(counts, [150, 512, 3584, limits::CONNECTIONS_MAX, limits::CONNECTIONS_MAX]);
    }
}
