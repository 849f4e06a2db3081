//! Limits client connections, so that log, engine and peers keep the open files that they need.
//!
//! Without the limit, a flush that finds no file descriptor stops the node, and does so again after each restart, since
//! the clients come back.

use base::limits;
use tokio::sync::Semaphore;
use tracing::{info, warn};

/// With fewer connections the operator is warned: the API servers of one Kubernetes cluster take some hundred.
const FEW: usize = 1000;

/// One permit for each client connection of a node that may have this many open files and connections.
pub(crate) fn of_clients(descriptors: u64) -> Semaphore {
    let places = count(descriptors);
    if places < FEW {
        warn!(
            open_files = descriptors,
            client_connections = places,
            "the system allows this node few open files, clients beyond this number are refused: raise the hard limit \
             (LimitNOFILE=, ulimit -Hn)"
        );
    } else {
        info!(open_files = descriptors, client_connections = places, "what the system allows this node");
    }
    Semaphore::new(places)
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
    fn the_node_keeps_what_it_needs() {
        let counts = [300, 1024, 4096, 524_288, u64::MAX].map(count);
        assert_eq!(counts, [150, 512, 3584, limits::CONNECTIONS_MAX, limits::CONNECTIONS_MAX]);
    }
}
